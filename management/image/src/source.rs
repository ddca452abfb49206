//! Reads the input from its start to its end, and counts and hashes its bytes.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt as _;

use crate::CHUNK_BYTES;
use crate::checksum::Hasher;
use crate::error::{Error, Result, refused, truncated};
use crate::window::Window;

/// The bytes of an image.
pub enum Input {
    /// A regular file, a block device or a pipe, from its current position.
    File(File),
    /// A stream, with its length if that is known.
    Stream(Box<dyn Read + Send>, Option<u64>),
}

enum Origin {
    Seekable(Window),
    Stream(Box<dyn Read + Send>, Option<u64>),
}

pub(crate) struct Source {
    origin: Origin,
    position: u64,
    has_ended: bool,
    hasher: Hasher,
}

impl Source {
    pub(crate) fn new(input: Input, hasher: Hasher) -> io::Result<Self> {
        let origin = match input {
            Input::Stream(stream, bytes) => Origin::Stream(stream, bytes),
            Input::File(file) => {
                let kind = file.metadata()?.file_type();
                if kind.is_file() || kind.is_block_device() {
                    Origin::Seekable(Window::new(file)?)
                } else {
                    Origin::Stream(Box::new(file), None)
                }
            }
        };
        Ok(Self {
            origin,
            position: 0,
            has_ended: false,
            hasher,
        })
    }

    pub(crate) fn window(&self) -> Option<&Window> {
        match &self.origin {
            Origin::Seekable(window) => Some(window),
            Origin::Stream(..) => None,
        }
    }

    /// The length of the input, if it was known from the start.
    pub(crate) fn known_bytes(&self) -> Option<u64> {
        match &self.origin {
            Origin::Seekable(window) => Some(window.bytes()),
            Origin::Stream(_, bytes) => *bytes,
        }
    }

    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Skips whole chunks of a hole, and only one if a checksum needs them. Returns the number of skipped bytes.
    pub(crate) fn skip_hole(&mut self) -> u64 {
        let end = self
            .window()
            .map_or(self.position, |window| window.hole_end(self.position));
        let skipped = self
            .hasher
            .skip((end - self.position) / CHUNK_BYTES * CHUNK_BYTES);
        self.position += skipped;
        skipped
    }

    /// Advances by about `bytes`. A file is read only if a checksum needs it.
    pub(crate) fn advance(&mut self, bytes: u64) -> Result<()> {
        let end = self.position.saturating_add(bytes);
        while self.position < end {
            if let Some(window) = self.window().filter(|_| !self.hasher.is_active()) {
                self.position = window.bytes().min(end);
                break;
            }
            if self.skip_hole() == 0 && io::copy(&mut self.take(CHUNK_BYTES), &mut io::sink())? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Advances to the end, checks the length and the checksum, and returns the SHA-256. It can be repeated.
    pub(crate) fn verify(&mut self) -> Result<Option<String>> {
        self.advance(u64::MAX)?;
        self.window().map_or(Ok(()), Window::check_length)?;
        self.hasher.verify()?;
        Ok(self.hasher.sha256())
    }

    fn read_checked(&mut self, buffer: &mut [u8]) -> Result<usize> {
        if self.has_ended || buffer.is_empty() {
            return Ok(0);
        }
        let count = match &mut self.origin {
            Origin::Seekable(window) => {
                let count = (window.bytes() - self.position).min(buffer.len() as u64) as usize;
                window.read_into(self.position, &mut buffer[..count])?;
                count
            }
            Origin::Stream(stream, _) => loop {
                match stream.read(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    result => break result.map_err(Error::Io)?,
                }
            },
        };
        self.position += count as u64;
        if let Some(bytes) = self.known_bytes() {
            if self.position > bytes {
                return Err(refused(format!("is longer than the announced {bytes} bytes")));
            } else if count == 0 && self.position < bytes {
                return Err(truncated(format!(
                    "it ends after {} of {bytes} bytes",
                    self.position
                )));
            }
        }
        self.has_ended = count == 0;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

impl Read for Source {
    /// Every error wraps an [`Error`], which distinguishes it from the errors of a decompressor.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_checked(buffer).map_err(io::Error::other)
    }
}
