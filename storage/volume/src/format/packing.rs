//! The layout of a stripe's blocks in its data shards when some blocks are compressed.
//!
//! Blocks follow each other without a gap. A compressed block may cross a row boundary, but never a shard boundary. In each
//! shard the uncompressed blocks come first, so each uncompressed block is one whole row, as in any other stripe.

use std::ops::Range;

use weft_buffer::List;
use weft_proto::units::BLOCK_BYTES;

/// Offsets and lengths of compressed blocks are multiples of this, which is also the block size of AES.
pub const UNIT_BYTES: usize = 16;

/// The part of a row that a block occupies. The block may extend into the next row. The default is one whole row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packing {
    /// The block's offset in the row, in units.
    pub offset: u8,
    /// The block's length in units, or 0 for an uncompressed block.
    pub units: u8,
}

impl Packing {
    /// Whether the block is compressed.
    #[must_use]
    pub fn is_compressed(self) -> bool {
        self.units != 0
    }

    /// Returns the range of the block's stored bytes, counted from the start of its row.
    #[must_use]
    pub fn bytes(self) -> Range<usize> {
        let start = usize::from(self.offset) * UNIT_BYTES;
        start..start + length(self.units)
    }

    /// Returns the number of rows that the block touches: 1 or 2.
    #[must_use]
    pub fn rows(self) -> u32 {
        1 + u32::from(self.bytes().end > BLOCK_BYTES)
    }

    /// Returns the units that compression has saved.
    #[must_use]
    pub fn saved_units(self) -> u64 {
        u64::from(self.units.wrapping_neg())
    }
}

/// Returns the length in bytes of a block with this value of [`Packing::units`].
fn length(units: u8) -> usize {
    match units {
        0 => BLOCK_BYTES,
        units => usize::from(units) * UNIT_BYTES,
    }
}

/// The position of a block in its stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The index of the block's data shard.
    pub shard: u8,
    /// The payload row of that shard in which the block starts.
    pub depth: u8,
    /// The block's offset in that row, and its length.
    pub packing: Packing,
}

impl Position {
    /// Returns the range of the block's stored bytes, counted from the start of its shard's payload.
    #[must_use]
    pub fn bytes(self) -> Range<usize> {
        let (row, bytes) = (usize::from(self.depth) * BLOCK_BYTES, self.packing.bytes());
        row + bytes.start..row + bytes.end
    }
}

/// Returns the shard of each block of these `lengths`, when shards of `d` rows are filled one after the other. Leaving a
/// block out never moves a later block to a later shard.
pub(crate) fn fill(d: u32, lengths: impl Iterator<Item = usize>) -> impl Iterator<Item = u8> {
    lengths.scan((0_u8, 0), move |(shard, used), length| {
        if *used + length > d as usize * BLOCK_BYTES {
            (*shard, *used) = (shard.saturating_add(1), 0);
        }
        *used += length;
        Some(*shard)
    })
}

/// Returns the positions of blocks, each given as its shard and its [`Packing::units`]. Returns `None` unless the blocks
/// follow the layout rules of this module, and fit in `w` shards of `d` rows.
pub(crate) fn positions(w: u8, d: u16, blocks: impl Iterator<Item = [u8; 2]>) -> Option<List<Position>> {
    let (mut positions, mut current, mut used) = (List::new(), 0, 0);
    for [shard, units] in blocks {
        if shard > current {
            (current, used) = (shard, 0);
        }
        let offset = (used % BLOCK_BYTES / UNIT_BYTES) as u8;
        positions.push(Position {
            shard,
            depth: u8::try_from(used / BLOCK_BYTES).ok()?,
            packing: Packing { offset, units },
        });
        used += length(units);
        if shard != current || shard >= w || used > usize::from(d) * BLOCK_BYTES || units == 0 && offset != 0
        {
            return None;
        }
    }
    Some(positions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_block_crosses_a_row_and_never_a_shard() {
        let shards: Vec<u8> = fill(2, [4096, 3200, 1600, 3200, 3200, 16].into_iter()).collect();
        assert_eq!(shards, [0, 0, 1, 1, 1, 1]);
        let blocks = shards.into_iter().zip([0, 200, 100, 200, 200, 1]);
        let found = positions(2, 2, blocks.map(<[u8; 2]>::from)).unwrap();
        let bytes: Vec<_> = found.iter().map(|position| position.bytes()).collect();
        assert_eq!(
            bytes,
            [0..4096, 4096..7296, 0..1600, 1600..4800, 4800..8000, 8000..8016]
        );
        let rows: Vec<u32> = found.iter().map(|position| position.packing.rows()).collect();
        assert_eq!(rows, [1, 1, 1, 2, 1, 1]);
        assert_eq!([0, 1].map(|index| found[index].packing.saved_units()), [0, 56]);
    }

    #[test]
    fn what_no_writer_makes_is_refused() {
        for blocks in [
            &[[2, 1]][..],
            &[[1, 1], [0, 1]],
            &[[0, 1], [0, 0]],
            &[[0, 0], [0, 0], [0, 1]],
        ] {
            assert!(positions(2, 2, blocks.iter().copied()).is_none(), "{blocks:?}");
        }
    }
}
