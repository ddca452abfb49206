//! Lost records, which say that a range of blocks was given up and reads as an error.
//!
//! A lost record is stored like a zero record. It differs by the counter of its sequence, which is 0, while an engine
//! assigns counters from 1. So it supersedes every version of earlier epochs, and any write or TRIM from its own epoch on
//! supersedes it. Unlike a zero record, it is never dropped by a merge.

use weft_proto::id::{Epoch, Sequence};
use weft_proto::units::{Lba, LbaRange};

use super::Mapping;

/// Most ranges in a [`LostRanges`]. The list is part of the cluster map, which every agent follows.
pub const LOST_RANGES_MAX: usize = 100;

/// Returns the sequence of the lost records that `epoch` enters.
pub(crate) fn lost_sequence(epoch: Epoch) -> Sequence {
    Sequence { epoch, counter: 0 }
}

/// Whether a record without data that has this sequence is a lost record.
pub(crate) fn is_lost_sequence(sequence: Sequence) -> bool {
    sequence.counter == 0
}

impl Mapping {
    /// Whether the block was given up. It must read as an error, although it is a [`Mapping::Zero`].
    #[must_use]
    pub fn is_lost(self) -> bool {
        matches!(self, Self::Zero(sequence) if is_lost_sequence(sequence))
    }
}

/// The lost blocks of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostRanges {
    /// Their exact number.
    pub blocks: u64,
    /// At most [`LOST_RANGES_MAX`] ranges that contain them all, ascending. If there were more, the closest ones have
    /// been joined, so that the ranges contain readable blocks too.
    pub ranges: Vec<LbaRange>,
}

impl LostRanges {
    /// Adds lost blocks that lie behind all earlier ones. [`Self::finish`] has to follow the last call.
    pub(super) fn push(&mut self, start: u64, count: u64) {
        self.blocks += count;
        match self.ranges.last_mut() {
            Some(last) if last.start.0 + last.count == start => last.count += count,
            _ => self.ranges.push(LbaRange {
                start: Lba(start),
                count,
            }),
        }
        if self.ranges.len() >= 4 * LOST_RANGES_MAX {
            self.join_closest();
        }
    }

    pub(super) fn finish(mut self) -> Self {
        self.join_closest();
        self
    }

    /// Keeps only the widest gaps between the ranges.
    fn join_closest(&mut self) {
        let ranges = std::mem::take(&mut self.ranges);
        let gap_before =
            |index: usize| ranges[index].start.0 - ranges[index - 1].start.0 - ranges[index - 1].count;
        let mut kept: Vec<usize> = (1..ranges.len()).collect();
        kept.sort_by_key(|index| std::cmp::Reverse(gap_before(*index)));
        kept.truncate(LOST_RANGES_MAX - 1);
        kept.sort_unstable();
        for (index, range) in ranges.iter().enumerate() {
            match self.ranges.last_mut() {
                Some(last) if kept.binary_search(&index).is_err() => {
                    last.count = range.start.0 + range.count - last.start.0;
                }
                _ => self.ranges.push(*range),
            }
        }
    }
}
