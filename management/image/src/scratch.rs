//! Copies a packed or piped container into a file, because its tables need random access.

use std::io;
use std::path::Path;

use crate::CHUNK_BYTES;
use crate::error::{Error, Result, refused};
use crate::sparse::write_sparse;
use crate::unpack::Unpacker;
use crate::window::Window;

/// A container may have twice the size of its disk and this much more, for tables, snapshots and unused clusters. Guessed.
const OVERHEAD_BYTES_MAX: u64 = 256 << 20;

/// Returns an unlinked sparse file in `directory` that holds all unpacked bytes of a container for a disk of `disk_bytes`.
pub(crate) fn copy(unpacker: &mut Unpacker, directory: &Path, disk_bytes: u64) -> Result<Window> {
    let bytes_max = 2 * disk_bytes + OVERHEAD_BYTES_MAX;
    let failed = |error: io::Error| {
        let text = format!(
            "cannot write a scratch file in {}: {error}; \
             set TMPDIR to a directory with room for the unpacked image",
            directory.display()
        );
        Error::Io(io::Error::new(error.kind(), text))
    };
    let file = tempfile::tempfile_in(directory).map_err(failed)?;
    let mut bytes = 0;
    loop {
        let chunk = unpacker.read_chunk()?;
        write_sparse(&file, bytes, &chunk).map_err(failed)?;
        bytes += chunk.len() as u64;
        if bytes > bytes_max {
            return Err(refused(format!(
                "holds more than {bytes_max} bytes for a disk of {disk_bytes} bytes; if you trust the image, \
                 save it as an uncompressed file and import that file"
            )));
        }
        if chunk.len() < CHUNK_BYTES as usize {
            file.set_len(bytes).map_err(failed)?;
            return Window::new(file).map_err(failed);
        }
    }
}
