//! Copies a packed or piped container into a file, because its tables need random access.

use std::io;
use std::path::Path;

use crate::CHUNK_BYTES;
use crate::disk::check_size;
use crate::error::{Error, Result};
use crate::sparse::write_sparse;
use crate::unpack::Unpacker;
use crate::window::Window;

/// Returns an unlinked sparse file in `directory` that holds all unpacked bytes.
pub(crate) fn copy(unpacker: &mut Unpacker, directory: &Path) -> Result<Window> {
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
        check_size(bytes)?;
        if chunk.len() < CHUNK_BYTES as usize {
            file.set_len(bytes).map_err(failed)?;
            return Window::new(file).map_err(failed);
        }
    }
}
