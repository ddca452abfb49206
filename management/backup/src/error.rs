//! Why an operation on a repository has failed.

/// The result of an operation on a repository.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each message names the way out, where there is one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location or a name is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The repository or the backup does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The repository is locked, needs another key, or has a backup of that name.
    #[error("{0}")]
    Refused(String),
    /// An object is missing, or does not match its checksum.
    #[error("{path} {problem}")]
    Damaged {
        /// Its path in the repository.
        path: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The directory or the object store has failed.
    #[error("the repository cannot be used: {0}")]
    Store(#[from] object_store::Error),
    /// The volume could not be read or written.
    #[error(transparent)]
    Volume(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    pub(crate) fn damaged(path: &object_store::path::Path, problem: &'static str) -> Self {
        let path = path.to_string();
        Self::Damaged { path, problem }
    }
}

/// Turns an object that does not exist into `None`.
pub(crate) fn if_exists<T>(result: object_store::Result<T>) -> Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}
