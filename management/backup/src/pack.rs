//! A pack: changed blocks of one index page, with their numbers.

/// The unit in which a backup differs from its parent.
pub(crate) const BLOCK_BYTES: usize = 4096;

pub(crate) const BLOCKS_MAX: usize = 256;

/// It keeps a pack from being all zeroes, which is never stored.
const MAGIC: [u8; 4] = *b"pack";

/// Returns the length of a pack of `count` blocks.
pub(crate) fn length(count: usize) -> usize {
    MAGIC.len() + count * (BLOCK_BYTES + size_of::<u32>())
}

/// Returns the pack of `blocks`, whose contents follow each other in `data`.
pub(crate) fn encode(blocks: &[usize], mut data: Vec<u8>) -> Vec<u8> {
    data.extend(blocks.iter().flat_map(|block| (*block as u32).to_le_bytes()));
    data.extend(MAGIC);
    data
}

/// Returns the number and the contents of each block of a pack.
pub(crate) fn blocks(pack: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let count = pack.len() / (BLOCK_BYTES + size_of::<u32>());
    let (data, numbers) = pack.split_at(count * BLOCK_BYTES);
    let numbers = numbers.as_chunks().0.iter();
    let numbers = numbers.map(|number| u32::from_le_bytes(*number) as usize);
    numbers.zip(data.chunks(BLOCK_BYTES))
}
