//! The errors of reading an image.

use std::fmt::Display;
use std::io;

use weft_message::Message;

/// The reason why an image cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The image is damaged, unsupported or ambiguous. The text follows the image's name: "is empty".
    #[error("{0}")]
    Refused(Message),
    /// The input or the scratch file failed.
    #[error(transparent)]
    Io(io::Error),
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) const CONVERT: &str = "make it raw with `qemu-img convert -O raw`";

impl From<io::Error> for Error {
    /// Unwraps an `Error` that has passed through [`io::Read`].
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

pub(crate) fn refused(text: impl Into<Message>) -> Error {
    Error::Refused(text.into())
}

pub(crate) fn damaged(detail: impl Display) -> Error {
    refused(format!("is damaged: {detail}"))
}

pub(crate) fn truncated(detail: impl Display) -> Error {
    refused(format!("is truncated: {detail}"))
}

pub(crate) fn unsupported(feature: impl Display) -> Error {
    refused(format!("has {feature}, which Weft does not read; {CONVERT}"))
}
