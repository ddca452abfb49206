//! The data that the benchmarks write.

use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use weft_block::huge::HugeMemory;

/// Bytes per block.
pub(crate) const BLOCK: usize = weft_proto::units::BLOCK_BYTES;

/// Returns pseudo-random bytes, the same on every call.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut memory = vec![0; bytes];
    SmallRng::seed_from_u64(7).fill_bytes(&mut memory);
    memory
}

/// Returns pseudo-random bytes in huge pages, the kind of memory that a memory drive uses.
pub(crate) fn noise_in_huge_pages(bytes: usize) -> HugeMemory {
    let mut memory = HugeMemory::zeroed(bytes);
    SmallRng::seed_from_u64(7).fill_bytes(&mut memory);
    memory
}

/// Returns pseudo-random words of a small vocabulary, which zstd compresses to about a half.
pub(crate) fn text(bytes: usize) -> Vec<u8> {
    let letters = Vec::from_iter(noise(4096).into_iter().map(|byte| b'a' + byte % 26));
    let words = Vec::from_iter(letters.chunks(7).take(256));
    let choices = noise(bytes).into_iter();
    let text = choices.flat_map(|choice| words[usize::from(choice)].iter().copied().chain([b' ']));
    text.take(bytes).collect()
}
