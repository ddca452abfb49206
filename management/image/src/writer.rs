//! Writes a raw image to a file, a device or a pipe.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use crate::checksum::Hasher;
use crate::detect::Claim;
use crate::pending_file::{PendingFile, exists_error};
use crate::sparse::write_sparse;

static ZEROES: [u8; 64 << 10] = [0; _];

pub(crate) enum Sink {
    /// A regular file, which gets holes for zeroes.
    Sparse(PendingFile),
    /// A device or a pipe, which gets every byte.
    Stream(File),
}

impl Sink {
    fn create_file(path: &Path, bytes: u64) -> io::Result<Self> {
        if let Some(noun) = Claim::other_than_raw(&path.file_name().unwrap_or_default().to_string_lossy()) {
            return Err(io::Error::other(format!(
                "it is named like {noun}, and an export is raw; choose a name that ends in .raw, and convert that file \
                 with `qemu-img convert`, or export to - and pipe it into a compressor"
            )));
        }
        PendingFile::create(path, bytes).map(Self::Sparse)
    }

    pub(crate) fn open(path: &Path, bytes: u64, overwrite: bool) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        let names_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/");
        let kind = match path.metadata().or_else(|_| path.symlink_metadata()) {
            Ok(metadata) => metadata.file_type(),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !names_directory => {
                return Self::create_file(path, bytes);
            }
            Err(error) => return Err(error),
        };
        let is_replaced = kind.is_file() || kind.is_symlink();
        if (is_replaced || kind.is_block_device()) && !overwrite {
            return Err(exists_error());
        }
        if is_replaced {
            let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
            return Self::create_file(&path, bytes);
        }
        let mut file = File::options().write(true).open(path)?;
        if kind.is_block_device() {
            if file.seek(SeekFrom::End(0))? < bytes {
                return Err(io::Error::other("it is smaller than the volume"));
            }
            file.rewind()?;
        }
        Ok(Self::Stream(file))
    }

    pub(crate) fn file(&self) -> &File {
        match self {
            Self::Sparse(pending) => pending.file(),
            Self::Stream(file) => file,
        }
    }

    /// Makes what was written durable, and gives a regular file its name.
    pub(crate) fn finish(self, overwrite: bool) -> io::Result<()> {
        match self {
            Self::Sparse(pending) => pending.publish(overwrite),
            Self::Stream(file) if file.metadata()?.file_type().is_block_device() => file.sync_all(),
            Self::Stream(_) => Ok(()),
        }
    }
}

/// Writes a raw image from its start to its end. A regular file has mode 0600, and appears only in [`Writer::finish`].
pub struct Writer {
    sink: Sink,
    bytes: u64,
    overwrite: bool,
    position: u64,
    hasher: Hasher,
}

impl Writer {
    /// Opens the destination for an image of `bytes`. The path `-` is standard output.
    ///
    /// # Errors
    /// If a file or block device exists and `overwrite` is not set, the device is too small, or the file is named like
    /// another format.
    pub fn create(path: &Path, bytes: u64, overwrite: bool, no_checksum: bool) -> io::Result<Self> {
        Ok(Self {
            sink: Sink::open(path, bytes, overwrite)?,
            bytes,
            overwrite,
            position: 0,
            hasher: Hasher::new(None, no_checksum),
        })
    }

    /// Writes `data` at `offset`. The gap after the previous write reads as zeroes.
    ///
    /// # Errors
    /// `InvalidInput` if the range starts before the end of the previous write, or ends beyond the image.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset.saturating_add(data.len() as u64);
        if offset < self.position || end > self.bytes {
            let text = format!("a write at byte {offset} is out of order or beyond the image's end");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        self.fill_gap(offset - self.position)?;
        self.hasher.update(data);
        match &mut self.sink {
            Sink::Sparse(pending) => write_sparse(pending.file(), offset, data)?,
            Sink::Stream(file) => file.write_all(data)?,
        }
        self.position = end;
        Ok(())
    }

    fn fill_gap(&mut self, mut bytes: u64) -> io::Result<()> {
        while bytes > 0 {
            bytes -= match &mut self.sink {
                Sink::Sparse(_) => self.hasher.skip(bytes),
                Sink::Stream(file) => {
                    let zeroes = &ZEROES[..bytes.min(ZEROES.len() as u64) as usize];
                    self.hasher.update(zeroes);
                    file.write_all(zeroes)?;
                    zeroes.len() as u64
                }
            };
        }
        Ok(())
    }

    /// Completes the image with zeroes and makes it durable. Returns its SHA-256, unless `no_checksum` was set or a
    /// file has more than 8 GiB of holes.
    ///
    /// # Errors
    /// If a file has taken the name in the meantime and `overwrite` was not set.
    pub fn finish(mut self) -> io::Result<Option<String>> {
        self.fill_gap(self.bytes - self.position)?;
        self.sink.finish(self.overwrite)?;
        Ok(self.hasher.sha256())
    }
}
