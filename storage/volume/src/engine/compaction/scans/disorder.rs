//! Judges how many drive reads a range of blocks takes, and which copies would save most of them.

use std::collections::BTreeMap;

use weft_proto::units::Lba;

use crate::engine::compaction::liveness::Candidate;
use crate::entry::MapEntry;
use crate::map::Mapping;

/// Blocks are *scattered* if they lie in so many extents at least, with fewer than so many blocks each on average.
const EXTENTS_MIN: usize = 4;
const EXTENT_BLOCKS_MIN: usize = 8;

/// A stripe stores its compressed blocks behind the others, so neighbours can be a shard's depth apart.
const PACKED_DISTANCE_ROWS: u32 = 32;

/// A drive reads across a gap of so many rows.
const GAP_ROWS_MAX: u32 = 6;

/// A *stray* is a block whose drive read returns fewer than so many blocks of the range.
const READ_BLOCKS_MIN: usize = 4;

/// The strays are copied once they are the range's blocks divided by this.
const STRAYS_DIVISOR: usize = 16;

/// All blocks are copied once the strays, or the gaps in the other reads, are the blocks divided by this.
const DISORDER_DIVISOR: usize = 3;

fn is_packed_nearby(last: &MapEntry, next: &MapEntry) -> bool {
    let is_packed = last.packing.is_compressed() || next.packing.is_compressed();
    is_packed && next.row.abs_diff(last.row) <= PACKED_DISTANCE_ROWS
}

#[inline]
pub(super) fn is_scattered(mappings: &[Mapping]) -> bool {
    if mappings.len() < EXTENT_BLOCKS_MIN {
        return false;
    }
    let follows = |last: &MapEntry, next: &MapEntry| {
        let is_near = next.row == last.row + 1 || is_packed_nearby(last, next);
        is_near && (next.band, next.column) == (last.band, last.column)
    };
    let mut last = None;
    let mut extents = 0;
    let mut blocks = 0;
    for mapping in mappings {
        if let Mapping::Data(entry) = mapping {
            extents += usize::from(last.replace(entry).is_none_or(|last| !follows(last, entry)));
            blocks += 1;
        }
    }
    extents >= EXTENTS_MIN && blocks < extents * EXTENT_BLOCKS_MIN
}

/// Returns the blocks to copy in order, of those that `mappings` has from `start` on.
///
/// Copies of the strays alone lie together, and one read spans the gaps that they have left among the others. Each such copy
/// widens the gaps, so all blocks are copied once the others take many reads, or reads that are wasteful.
pub(super) fn worth_copying(start: Lba, mappings: &[Mapping]) -> Vec<Candidate> {
    let blocks = (start.0..).zip(mappings);
    let blocks = Vec::from_iter(blocks.filter_map(|(lba, mapping)| Some((Lba(lba), mapping.entry()?))));
    if !is_scattered(mappings) {
        return Vec::new();
    }
    let mut reads: Vec<Vec<Candidate>> = Vec::new();
    // The last read of each column.
    let mut open = BTreeMap::new();
    for (lba, entry) in &blocks {
        let continues = |index: &usize| {
            reads[*index].last().is_some_and(|(_, last)| {
                (last.row + 1..=last.row + 1 + GAP_ROWS_MAX).contains(&entry.row)
                    || is_packed_nearby(last, entry)
            })
        };
        match open.get(&(entry.band, entry.column)).copied().filter(continues) {
            Some(index) => reads[index].push((*lba, *entry)),
            None => {
                open.insert((entry.band, entry.column), reads.len());
                reads.push(vec![(*lba, *entry)]);
            }
        }
    }
    let strays = Vec::from_iter(
        reads
            .extract_if(.., |read| read.len() < READ_BLOCKS_MIN)
            .flatten(),
    );
    let pairs = reads.iter().flat_map(|read| read.windows(2));
    let pairs = pairs.filter(|pair| !is_packed_nearby(&pair[0].1, &pair[1].1));
    let gap_rows: u32 = pairs.map(|pair| pair[1].1.row - pair[0].1.row - 1).sum();
    if strays.len().max(gap_rows as usize) * DISORDER_DIVISOR > blocks.len()
        || reads.len() * EXTENT_BLOCKS_MIN > blocks.len()
    {
        blocks
    } else if strays.len() * STRAYS_DIVISOR >= blocks.len() {
        strays
    } else {
        Vec::new()
    }
}
