//! Finds zeroes, and writes them as holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

const BLOCK_BYTES: usize = 4096;

pub(crate) fn is_zero(data: &[u8]) -> bool {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    data.chunks(BLOCK_BYTES)
        .all(|block| *block == ZEROES[..block.len()])
}

/// Writes the blocks of `data` that are not all zeroes. The range must not have been written before.
pub(crate) fn write_sparse(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let blocks: Vec<bool> = data.chunks(BLOCK_BYTES).map(is_zero).collect();
    let mut at = 0;
    for run in blocks.chunk_by(|one, next| one == next) {
        let end = data.len().min(at + run.len() * BLOCK_BYTES);
        if !run[0] {
            file.write_all_at(&data[at..end], offset + at as u64)?;
        }
        at = end;
    }
    Ok(())
}
