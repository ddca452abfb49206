//! Raw images as `weft volume import` reads and `weft volume export` writes them: files, devices and pipes.
//!
//! All of it blocks, and runs on a thread of its own.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use tempfile::NamedTempFile;
use weft_client::CHUNK_BYTES;
use weft_proto::units::BLOCK_BYTES;
use weft_transfer::is_zero;

static ZEROES: [u8; CHUNK_BYTES as usize] = [0; CHUNK_BYTES as usize];

pub(super) fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

fn hex(hash: Sha256) -> String {
    hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// An image that is read from its start to its end.
pub(super) struct ImageReader {
    file: File,
    /// Unknown for a pipe.
    pub(super) bytes: Option<u64>,
    hash: Sha256,
    read_bytes: u64,
}

impl ImageReader {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut file = match is_standard_stream(path) {
            true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
            false => File::open(path)?,
        };
        let kind = file.metadata()?.file_type();
        if kind.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let mut bytes = None;
        if kind.is_file() || kind.is_block_device() {
            let start = file.stream_position()?;
            bytes = Some(file.seek(SeekFrom::End(0))?.saturating_sub(start));
            file.seek(SeekFrom::Start(start))?;
        }
        Ok(Self {
            file,
            bytes,
            hash: Sha256::new(),
            read_bytes: 0,
        })
    }

    /// Returns the next MiB, which zeroes complete at the end, or `None` after it.
    pub(super) fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::with_capacity(ZEROES.len());
        self.read_bytes += (&self.file).take(CHUNK_BYTES).read_to_end(&mut chunk)? as u64;
        self.hash.update(&chunk);
        Ok((!chunk.is_empty()).then(|| {
            chunk.resize(ZEROES.len(), 0);
            chunk
        }))
    }

    /// Returns the number and the SHA-256 of the bytes that were read.
    pub(super) fn finish(self) -> (u64, String) {
        (self.read_bytes, hex(self.hash))
    }
}

/// Where an image goes.
enum Sink {
    /// A regular file, which gets holes for zeroes, and its name only when it is complete.
    Sparse(NamedTempFile, PathBuf),
    /// A device or a pipe, which gets every byte.
    Stream(File),
}

/// An image that is written from its start to its end.
pub(super) struct ImageWriter {
    sink: Sink,
    position: u64,
    hash: Sha256,
}

impl ImageWriter {
    /// Opens the place for an image of `bytes`. A file or block device that exists is refused, unless `overwrite` is set.
    pub(super) fn create(path: &Path, bytes: u64, overwrite: bool) -> io::Result<Self> {
        let kind = path.metadata().ok().map(|found| found.file_type());
        let holds_data = kind.is_some_and(|kind| kind.is_file() || kind.is_block_device());
        let sink = if is_standard_stream(path) {
            Sink::Stream(io::stdout().as_fd().try_clone_to_owned()?.into())
        } else if holds_data && !overwrite {
            return Err(io::Error::other(
                "it exists; choose another name, or overwrite it with --force",
            ));
        } else if kind.is_none_or(|kind| kind.is_file()) {
            let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
            let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            let file = NamedTempFile::with_prefix_in(".weft-export-", directory.unwrap_or(Path::new(".")));
            // The error would name the temporary file.
            let file = file.map_err(|error| io::Error::from(error.kind()))?;
            file.as_file().set_len(bytes)?;
            Sink::Sparse(file, path)
        } else {
            let mut file = File::options().write(true).open(path)?;
            if holds_data {
                if file.seek(SeekFrom::End(0))? < bytes {
                    return Err(io::Error::other("it is smaller than the volume"));
                }
                file.rewind()?;
            }
            Sink::Stream(file)
        };
        Ok(Self {
            sink,
            position: 0,
            hash: Sha256::new(),
        })
    }

    /// Writes `data` at `offset`, which lies behind all that was written. What is in between reads as zeroes.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        while self.position < offset {
            self.append(&ZEROES[..CHUNK_BYTES.min(offset - self.position) as usize])?;
        }
        self.append(data)
    }

    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.hash.update(data);
        match &mut self.sink {
            Sink::Stream(file) => file.write_all(data)?,
            Sink::Sparse(file, _) => {
                let blocks: Vec<bool> = data.chunks(BLOCK_BYTES).map(is_zero).collect();
                let mut at = 0;
                for run in blocks.chunk_by(|one, next| one == next) {
                    let end = data.len().min(at + run.len() * BLOCK_BYTES);
                    if !run[0] {
                        std::os::unix::fs::FileExt::write_all_at(
                            file.as_file(),
                            &data[at..end],
                            self.position + at as u64,
                        )?;
                    }
                    at = end;
                }
            }
        }
        self.position += data.len() as u64;
        Ok(())
    }

    /// Makes the image durable, and returns its SHA-256.
    pub(super) fn finish(self) -> io::Result<String> {
        match self.sink {
            Sink::Sparse(file, path) => {
                file.as_file().sync_all()?;
                file.persist(&path)?;
                let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
                File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
            }
            Sink::Stream(file) if file.metadata()?.file_type().is_block_device() => file.sync_all()?,
            Sink::Stream(_) => {}
        }
        Ok(hex(self.hash))
    }
}
