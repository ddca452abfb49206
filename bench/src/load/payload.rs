//! The data that the benchmarks write.

use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use weft_block::huge::HugeMemory;

/// A block.
pub(crate) const BLOCK: usize = weft_proto::units::BLOCK_BYTES;

/// Bytes that are no zeroes and do not repeat.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut memory = vec![0; bytes];
    SmallRng::seed_from_u64(7).fill_bytes(&mut memory);
    memory
}

/// The same, as large as a drive and in memory as of one.
pub(crate) fn noise_in_huge_pages(bytes: usize) -> HugeMemory {
    let mut memory = HugeMemory::zeroed(bytes);
    SmallRng::seed_from_u64(7).fill_bytes(&mut memory);
    memory
}
