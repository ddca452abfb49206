//! A Bloom filter of the LBAs in a run, so that a lookup passes a snapshot's layer without searching it.
//!
//! Filters exist only in memory. They are built from the leaves in the background, and a run without one is searched.

use std::rc::Rc;

use super::leaves::Leaves;
use super::store::MapError;
use super::tree::DISCARDED;
use super::{PageMap, Run};

/// Bits for each record. With four probes in one word, about one lookup in a hundred searches the run in vain.
const BITS_PER_RECORD: u64 = 12;

/// A range up to this length is entered block by block.
const SHORT_RANGE_BLOCKS: u64 = 4;

/// Longer ranges that are kept apart. Beyond this number neighbours are joined, which only adds false matches.
const RANGES_MAX: usize = 1024;

/// The filters of a map take up to this share of its cache's limit, in addition to the cache.
const CACHE_BYTES_PER_FILTER_BYTE: usize = 2;

/// The LBAs that a run may have.
#[derive(Debug)]
pub(super) struct Filter {
    words: Box<[u64]>,
    /// Start and end of the long ranges, ascending.
    ranges: Vec<(u64, u64)>,
}

impl Filter {
    fn bytes_for(records: u64) -> usize {
        (records * BITS_PER_RECORD).div_ceil(64) as usize * size_of::<u64>()
    }

    fn new(records: u64) -> Self {
        Self {
            words: vec![0; (Self::bytes_for(records) / size_of::<u64>()).max(1)].into(),
            ranges: Vec::new(),
        }
    }

    /// Returns the word of `lba` and its bits there.
    #[inline]
    fn probe(&self, lba: u64) -> (usize, u64) {
        let hash = lba.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = (hash ^ hash >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let word = (u128::from(hash) * self.words.len() as u128) >> 64;
        let bits = [8, 14, 20, 26].map(|shift| 1 << (hash >> shift & 63));
        (word as usize, bits[0] | bits[1] | bits[2] | bits[3])
    }

    /// Enters blocks that lie behind all earlier ones.
    fn push(&mut self, start: u64, count: u64) {
        if count <= SHORT_RANGE_BLOCKS {
            for lba in start..start + count {
                let (word, bits) = self.probe(lba);
                self.words[word] |= bits;
            }
            return;
        }
        if self.ranges.len() == RANGES_MAX {
            self.ranges = self
                .ranges
                .chunks_exact(2)
                .map(|pair| (pair[0].0, pair[1].1))
                .collect();
        }
        self.ranges.push((start, start + count));
    }

    /// Whether the run may have a record for any LBA of `start..end`.
    #[inline]
    pub(super) fn may_have(&self, start: u64, end: u64) -> bool {
        let next = self.ranges.partition_point(|(_, its_end)| *its_end <= start);
        let is_set = |(word, bits): (usize, u64)| self.words[word] & bits == bits;
        self.ranges
            .get(next)
            .is_some_and(|(its_start, _)| *its_start < end)
            || (start..end).any(|lba| is_set(self.probe(lba)))
    }
}

impl PageMap {
    /// Builds the filter of one run that lookups pass on their way down. Returns `false` if none needs one, or fits.
    pub(super) async fn build_filter(&self) -> Result<bool, MapError> {
        let Some(run) = self.run_without_filter() else {
            return Ok(false);
        };
        let mut filter = Filter::new(run.descriptor.records);
        let mut leaves = Leaves::new(Rc::clone(&self.pages), run.descriptor);
        while let Some(leaf) = leaves.next().await? {
            for item in (0..leaf.len()).map(|slot| leaf.item(slot)) {
                filter.push(item.lba, item.count);
            }
        }
        // Merges, which alone call this, take turns.
        run.filter.get_or_init(|| filter);
        Ok(true)
    }

    /// Returns the smallest run above the bottom layer that has no filter, if one fits.
    fn run_without_filter(&self) -> Option<Rc<Run>> {
        if !self.is_layered() {
            return None;
        }
        let (layers, runs) = (self.layers.borrow(), self.runs.borrow());
        let bottom = layers.chain.last()?.number;
        let bytes = |run: &Rc<Run>| Filter::bytes_for(run.descriptor.records);
        let (filtered, others): (Vec<_>, Vec<_>) = runs.values().partition(|run| run.filter.get().is_some());
        let is_passed = |run: &&Rc<Run>| ![bottom, DISCARDED].contains(&run.layer.get()) && !run.lost.get();
        let smallest = others
            .into_iter()
            .filter(is_passed)
            .min_by_key(|run| bytes(run))?;
        let used: usize = filtered.into_iter().map(bytes).sum();
        let limit = self.settings.cache_bytes / CACHE_BYTES_PER_FILTER_BYTE;
        (used + bytes(smallest) <= limit).then(|| Rc::clone(smallest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_all_that_was_entered_and_little_else() {
        let mut filter = Filter::new(10_000);
        (0..10_000).for_each(|record| filter.push(record * 10, 1));
        (0..3000).for_each(|range| filter.push(1_000_000 + range * 100, 50));
        let has = |lba: u64| filter.may_have(lba, lba + 1);
        assert!((0..10_000).all(|record| has(record * 10)));
        assert!((0..3000).all(|range| has(1_000_000 + range * 100) && has(1_000_049 + range * 100)));
        let wrong = (0..100_000).filter(|lba| lba % 10 != 0 && has(*lba)).count();
        assert!(wrong < 90_000 / 50, "{wrong} false matches");
    }
}
