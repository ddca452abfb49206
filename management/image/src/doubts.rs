//! Signs that an image is not the whole, settled disk. Each is a refusal, unless the user has forced the import.

use std::fmt::Display;

use weft_message::message;

use crate::error::{Result, refused};
use crate::format::Format;

pub(crate) struct Doubts {
    pub(crate) format: Format,
    is_forced: bool,
    pub(crate) warnings: Vec<String>,
}

impl Doubts {
    pub(crate) fn new(format: Format, is_forced: bool) -> Self {
        Self {
            format,
            is_forced,
            warnings: Vec::new(),
        }
    }

    /// `problem` follows the image's name. The advice names the format, because `--force` alone decodes nothing.
    pub(crate) fn raise(&mut self, problem: impl Display) -> Result<()> {
        if !self.is_forced {
            let format = self.format;
            return Err(refused(message!(
                "{problem}; use `--force --format {format}` to import it anyway"
            )));
        }
        self.warnings.push(problem.to_string());
        Ok(())
    }
}
