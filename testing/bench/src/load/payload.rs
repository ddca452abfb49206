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
