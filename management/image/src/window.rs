//! Random access to an image in a regular file or on a block device.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::SystemTime;

use crate::error::{Result, refused, truncated};

/// The part of a file from its initial position to its end. A read beyond the end is an error.
#[derive(Clone)]
pub(crate) struct Window {
    file: Arc<File>,
    start: u64,
    end: u64,
    modified: SystemTime,
}

impl Window {
    pub(crate) fn new(mut file: File) -> io::Result<Self> {
        let start = file.stream_position()?;
        let end = file.seek(SeekFrom::End(0))?;
        let modified = file.metadata()?.modified()?;
        Ok(Self {
            file: Arc::new(file),
            start,
            end,
            modified,
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    pub(crate) fn require(&self, offset: u64, length: u64) -> Result<()> {
        let needed = offset.saturating_add(length);
        let bytes = self.bytes();
        if needed > bytes {
            return Err(truncated(format!(
                "it has {bytes} bytes, but its metadata needs at least {needed}"
            )));
        }
        Ok(())
    }

    pub(crate) fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.require(offset, buffer.len() as u64)?;
        self.file
            .read_exact_at(buffer, self.start + offset)
            .or_else(|error| {
                self.check_length()?;
                Err(error.into())
            })
    }

    /// Returns exactly `length` bytes. The caller bounds `length`.
    pub(crate) fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>> {
        self.require(offset, length)?;
        let mut buffer = vec![0; length as usize];
        self.read_into(offset, &mut buffer)?;
        Ok(buffer)
    }

    /// Returns the end of the hole at `offset`, or `offset` if the file system reports no hole there.
    pub(crate) fn hole_end(&self, offset: u64) -> u64 {
        match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(self.start + offset)) {
            Ok(data) => data.min(self.end).saturating_sub(self.start).max(offset),
            Err(rustix::io::Errno::NXIO) => self.bytes(),
            Err(_) => offset,
        }
    }

    pub(crate) fn check_length(&self) -> Result<()> {
        if (&*self.file).seek(SeekFrom::End(0))? != self.end {
            return Err(refused(
                "changed its length while it was read; wait until it is complete",
            ));
        }
        Ok(())
    }

    pub(crate) fn was_modified(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.modified()? != self.modified)
    }
}
