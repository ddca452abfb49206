//! Scan sets: the parts of a drive that a recovery has to read (`docs/design/recovery.md`, "Scan sets").

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::id::BandId;

/// Most ranges of a [`ScanSet`].
pub const RANGES_MAX: usize = 16_000;

/// The chunks of one drive that no root covers, and the free space from which its next ones are granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanSet {
    /// The cluster's generation.
    pub generation: u64,
    /// Counts the drive's sets in that generation, from 1.
    pub number: u64,
    /// The number of the confirmed set that this one replaces, or 0.
    pub previous: u64,
    /// The ID of the cluster's next band at the time.
    pub next_band: u64,
    /// What has to be read.
    pub ranges: MibRanges,
}

/// The bands that a root lists as sealed, and that no earlier root has covered. A recovery takes their chunks from the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    /// All bands of earlier epochs, without the columns that this owner has replaced.
    pub earlier_epochs: bool,
    /// Further bands, each with the version that the root lists.
    pub bands: Vec<(BandId, u64)>,
}

impl Coverage {
    /// Whether it covers nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.earlier_epochs && self.bands.is_empty()
    }
}

/// Ascending ranges of a drive, in MiB, that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MibRanges(Vec<Range<u32>>);

impl FromIterator<Range<u32>> for MibRanges {
    fn from_iter<T: IntoIterator<Item = Range<u32>>>(ranges: T) -> Self {
        let mut sorted = Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()));
        sorted.sort_unstable_by_key(|range| range.start);
        Self(sorted).without_gaps_up_to(0)
    }
}

impl MibRanges {
    /// Returns the ranges.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Range<u32>> {
        self.0.iter().cloned()
    }

    /// Returns their total length.
    #[must_use]
    pub fn mib(&self) -> u64 {
        self.iter().map(|range| range.len() as u64).sum()
    }

    /// Whether all of `range` lies in them.
    #[must_use]
    pub fn contains(&self, range: &Range<u32>) -> bool {
        let index = self.0.partition_point(|own| own.end < range.end);
        self.0.get(index).is_some_and(|own| own.start <= range.start)
    }

    /// Closes the smallest gaps until there are at most `count` ranges, which is not 0.
    #[must_use]
    pub fn at_most(self, count: usize) -> Self {
        let mut gaps = Vec::from_iter(self.0.windows(2).map(|pair| pair[1].start - pair[0].end));
        gaps.sort_unstable();
        let widest_closed = gaps.len().checked_sub(count).map_or(0, |index| gaps[index]);
        self.without_gaps_up_to(widest_closed)
    }

    fn without_gaps_up_to(mut self, gap: u32) -> Self {
        self.0.dedup_by(|next, last| {
            let joins = next.start.saturating_sub(last.end) <= gap;
            if joins {
                last.end = last.end.max(next.end);
            }
            joins
        });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_and_lose_nothing_when_there_are_too_many() {
        let ranges = MibRanges::from_iter([20..30, 1..3, 3..5, 22..24, 7..8, 9..9]);
        assert_eq!(Vec::from_iter(ranges.iter()), [1..5, 7..8, 20..30]);
        assert_eq!(
            [2..5, 4..8, 7..8, 29..31].map(|range| ranges.contains(&range)),
            [true, false, true, false]
        );
        assert_eq!(ranges.clone().at_most(3), ranges);
        assert_eq!(Vec::from_iter(ranges.at_most(2).iter()), [1..8, 20..30]);
    }
}
