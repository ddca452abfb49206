//! Fits compressed blocks into the shards of a stripe, by the rules of [`crate::format::packing`].

use weft_buffer::{AlignedBuf, Bytes, List};
use weft_proto::units::BLOCK_BYTES;

use super::work::BlockWork;
use crate::format::packing::{Position, UNIT_BYTES, fill, positions};

impl BlockWork {
    pub(super) fn is_compressed(&self) -> bool {
        self.data.len() < BLOCK_BYTES
    }
}

/// Returns the lowest depth up to `d_max` at which `w` shards hold blocks of these `lengths`, and how many they hold.
pub(super) fn fit(lengths: &[usize], w: u8, d_max: u32) -> (u32, usize) {
    let rows = lengths
        .iter()
        .sum::<usize>()
        .div_ceil(usize::from(w) * BLOCK_BYTES);
    let mut d = (rows as u32).max(1).min(d_max);
    loop {
        let carried = fill(d, lengths.iter().copied())
            .take_while(|shard| *shard < w)
            .count();
        if carried == lengths.len() || d == d_max {
            return (d, carried);
        }
        d += 1;
    }
}

/// Puts the blocks of a planned stripe into the order in which they are stored, and returns their positions. The
/// result is empty if none is compressed.
pub(super) fn arrange(blocks: &mut [BlockWork], w: u8, d: u32) -> List<Position> {
    if !blocks.iter().any(BlockWork::is_compressed) {
        return List::new();
    }
    let shards: List<u8> = fill(d, blocks.iter().map(|block| block.data.len())).collect();
    let mut rest = &mut *blocks;
    for shard in shards.chunk_by(u8::eq) {
        let own = rest.split_off_mut(..shard.len()).expect("a shard for each block");
        own.sort_by_key(BlockWork::is_compressed);
    }
    let units = blocks
        .iter()
        .map(|block| (block.data.len() % BLOCK_BYTES / UNIT_BYTES) as u8);
    let blocks = shards.iter().zip(units).map(|(shard, units)| [*shard, units]);
    positions(w, d as u16, blocks).expect("the plan has room for these blocks")
}

/// Returns the `d` rows of one data shard.
pub(super) fn payload(blocks: &[BlockWork], positions: &[Position], shard: usize, d: usize) -> Bytes {
    let (mut payload, mut end) = (AlignedBuf::new(d * BLOCK_BYTES), 0);
    for (block, position) in blocks.iter().zip(positions) {
        if usize::from(position.shard) == shard {
            payload[position.bytes()].copy_from_slice(&block.data);
            end = position.bytes().end;
        }
    }
    // A pooled buffer holds other volumes' data.
    payload[end..].fill(0);
    payload.freeze()
}
