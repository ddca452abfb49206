//! Why a command does not exit with 0, and how that is reported.

use serde::Serialize;
use weft_client::{Error, ErrorData, ErrorKind};
use weft_message::{Message, Reason, shorten};

use crate::exit::Exit;
use crate::output::Output;

/// Why a command does not exit with 0.
#[derive(Debug)]
pub(crate) enum Failure {
    /// An error of the command line itself, which has not been printed yet.
    Error(Exit, Box<Message>),
    /// An error of an operation, which has not been printed yet.
    Operation(Box<Error>),
    /// The command has printed its result, and this exit code is part of it.
    Verdict(u8),
}

/// What `--json` prints for an error.
#[derive(Serialize)]
struct Report<'a> {
    error: &'a str,
    #[serde(flatten)]
    data: ErrorData,
}

impl Failure {
    /// Creates an error of the command line itself.
    pub(crate) fn new(exit: Exit, message: impl Into<Message>) -> Self {
        Self::Error(exit, Box::new(message.into()))
    }

    /// Returns the exit code and the text of an error, or else the exit code of a verdict.
    pub(crate) fn error(&self) -> Result<(Exit, String), u8> {
        match self {
            Self::Error(exit, message) => Ok((*exit, message.to_string())),
            Self::Operation(error) => Ok((error.kind().into(), error.to_string())),
            Self::Verdict(code) => Err(*code),
        }
    }

    /// Prints the failure of the command `operation`, such as `volume create`, and returns the process's exit code.
    pub(crate) fn report(self, output: Output, operation: &str) -> u8 {
        let (exit, message, data) = match self {
            Self::Verdict(code) => return code,
            Self::Operation(error) => {
                let error = error.of_request(Some(operation), &format!("weft {operation}"));
                (error.kind().into(), error.to_string(), error.data())
            }
            Self::Error(exit, message) => {
                let error = Error::new(ErrorKind::Other, &*message).because(reason_of(exit));
                let lines = Vec::from_iter(message.split('\n').map(shorten));
                (exit, lines.join("\n"), error.data())
            }
        };
        // With --json, the error also goes to standard output.
        output.one(
            &Report {
                error: &message,
                data,
            },
            |_| String::new(),
        );
        eprintln!("weft: {message}");
        exit.code()
    }
}

fn reason_of(exit: Exit) -> Reason {
    match exit {
        Exit::Usage => Reason::Invalid,
        Exit::NotFound => Reason::NotFound {
            noun: None,
            name: None,
        },
        Exit::Refused => Reason::Refused,
        Exit::Unreachable => Reason::Unreachable,
        Exit::Success | Exit::Failed | Exit::Interrupted => Reason::Failed,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Operation(Box::new(error))
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::new(Exit::Failed, weft_proto::nqn::escape(&format!("{error:#}")))
    }
}

impl From<weft_security::Error> for Failure {
    fn from(error: weft_security::Error) -> Self {
        Error::from(error).into()
    }
}
