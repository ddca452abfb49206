//! Why an operation on a repository has failed.

use weft_message::{Message, Reason};

/// The result of an operation on a repository.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each message names the way out, where there is one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location or a name is malformed.
    #[error("{0}")]
    Invalid(Message),
    /// The repository or the backup does not exist.
    #[error("{0}")]
    NotFound(Message),
    /// The repository is locked, needs another key, or has a backup of that name.
    #[error("{0}")]
    Refused(Message),
    /// An object is missing, or does not match its checksum.
    #[error("{path} {problem}")]
    Damaged {
        /// Its path in the repository.
        path: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The object store has failed.
    #[error("the repository cannot be used: {}", crate::store::without_secrets(.0))]
    Store(#[from] object_store::Error),
    /// The volume could not be read or written.
    #[error(transparent)]
    Volume(Box<dyn std::error::Error + Send + Sync>),
    /// The directory cannot be read or written.
    #[error("{0}")]
    Directory(Message),
}

impl Error {
    /// Whether the lock of another command is in the way, so that a later attempt may succeed.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        matches!(self, Self::Refused(message) if message.reason() == Some(&Reason::RepositoryLocked))
    }

    pub(crate) fn damaged(path: &object_store::path::Path, problem: &'static str) -> Self {
        let path = path.to_string();
        Self::Damaged { path, problem }
    }
}
