//! The exit codes of `weft`. `weft --help` and the command reference are generated from this table.

use weft_client::ErrorKind;

/// An exit code. The values are a released interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command has succeeded.
    Success = 0,
    /// A failure without a code of its own.
    Failed = 1,
    /// Also the code with which clap exits.
    Usage = 2,
    /// The named object does not exist.
    NotFound = 3,
    /// The request was refused, or did not finish in time.
    Refused = 4,
    /// No agent or no leader is reachable.
    Unreachable = 5,
    /// As a shell reports a process that SIGINT has ended.
    Interrupted = 130,
}

impl Exit {
    /// Every exit code with its meaning.
    pub(crate) const ALL: [(Self, &str); 7] = [
        (Self::Success, "Success"),
        (
            Self::Failed,
            "An invalid name or configuration, or any other failure",
        ),
        (
            Self::Usage,
            "Usage error in the command line or in an environment variable",
        ),
        (
            Self::NotFound,
            "The named node, drive, pool, volume or host does not exist",
        ),
        (
            Self::Refused,
            "The request was refused, or a move, a deletion or a wait did not finish in time",
        ),
        (
            Self::Unreachable,
            "No agent or no leader is reachable; the request may still have taken effect",
        ),
        (Self::Interrupted, "A signal ended a wait; the work continues"),
    ];

    /// Returns the number with which the process exits.
    pub const fn code(self) -> u8 {
        self as u8
    }
}

impl From<ErrorKind> for Exit {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            // Code 2 is only for errors that are found before a command starts.
            ErrorKind::Invalid | ErrorKind::Other => Self::Failed,
            ErrorKind::NotFound => Self::NotFound,
            ErrorKind::Refused => Self::Refused,
            ErrorKind::Unreachable => Self::Unreachable,
        }
    }
}
