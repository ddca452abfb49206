//! The set of LBAs that a run may have, so that a lookup passes the run without searching it.
//!
//! It is a Bloom filter, or a bitmap of the volume where that is smaller. Both can be halved, at the price of more false
//! matches. [`super::filters`] decides which runs have one.

use std::rc::Rc;

/// Bits for each record. With four probes in one word, about one lookup in a hundred is a false match.
const BITS_PER_RECORD: u64 = 12;

/// With fewer bits for each record, a third of the lookups would be false matches.
const BITS_PER_RECORD_MIN: u64 = 3;

/// A Bloom filter starts with a multiple of so many words, so that it can be halved twice.
const WORDS_MULTIPLE: u64 = 4;

/// A range up to this length is entered block by block.
const SHORT_RANGE_BLOCKS: u64 = 4;

/// Longer ranges that are kept apart. Beyond this number neighbours are joined, which only adds false matches.
const RANGES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Bloom,
    /// One bit for each 2^`shift` blocks.
    Bitmap {
        shift: u32,
    },
}

/// The hash of an LBA, which is the same for all Bloom filters.
#[derive(Clone, Copy)]
pub(super) struct BloomKey {
    hash: u64,
    bits: u64,
}

impl BloomKey {
    #[inline]
    pub(super) fn of(lba: u64) -> Self {
        let hash = lba.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = (hash ^ hash >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = [8, 14, 20, 26].map(|shift| 1 << (hash >> shift & 63));
        let bits = bits[0] | bits[1] | bits[2] | bits[3];
        Self { hash, bits }
    }

    #[inline]
    fn word(self, words: &[u64]) -> usize {
        ((u128::from(self.hash) * words.len() as u128) >> 64) as usize
    }

    /// Whether the Bloom filter with these `words` matches.
    #[inline]
    pub(super) fn is_in(self, words: &[u64]) -> bool {
        words[self.word(words)] & self.bits == self.bits
    }
}

/// The LBAs that a run may have.
#[derive(Debug)]
pub(super) struct Filter {
    kind: Kind,
    words: Rc<[u64]>,
    /// The number of records that it was sized for.
    records: u64,
    /// Start and end of the long ranges, ascending.
    ranges: Vec<(u64, u64)>,
    /// The first LBA that was entered, and the end of the last record.
    start: u64,
    end: u64,
}

impl Filter {
    /// Returns an empty filter for `records` of a volume of `blocks`, if a useful one fits into `bytes_max`.
    pub(super) fn new(records: u64, blocks: u64, bytes_max: usize) -> Option<Self> {
        let bloom = (records * BITS_PER_RECORD).div_ceil(64).max(1);
        let mut shape = (Kind::Bloom, bloom.next_multiple_of(WORDS_MULTIPLE));
        if blocks.div_ceil(64) <= shape.1 {
            shape = (Kind::Bitmap { shift: 0 }, blocks.div_ceil(64).max(1));
        }
        while shape.1 * 8 > bytes_max as u64 {
            shape = halved(shape, records)?;
        }
        Some(Self {
            kind: shape.0,
            words: std::iter::repeat_n(0, shape.1 as usize).collect(),
            records,
            ranges: Vec::new(),
            start: u64::MAX,
            end: 0,
        })
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.words) + size_of_val(&*self.ranges)
    }

    /// Returns the word of `lba` and its bits there. A bitmap has no word for blocks by which the volume has grown.
    #[inline]
    fn probe(&self, lba: u64) -> (usize, u64) {
        if let Kind::Bitmap { shift } = self.kind {
            return ((lba >> shift >> 6) as usize, 1 << (lba >> shift & 63));
        }
        let key = BloomKey::of(lba);
        (key.word(&self.words), key.bits)
    }

    /// Returns the words of a Bloom filter that has no long ranges, so that a [`BloomKey`] alone decides.
    pub(super) fn bloom_words(&self) -> Option<Rc<[u64]>> {
        (self.kind == Kind::Bloom && self.ranges.is_empty()).then(|| Rc::clone(&self.words))
    }

    /// Enters blocks that lie behind all earlier ones.
    pub(super) fn push(&mut self, start: u64, count: u64) {
        self.start = self.start.min(start);
        self.end = start + count;
        if count <= SHORT_RANGE_BLOCKS {
            for lba in start..start + count {
                let (word, bits) = self.probe(lba);
                let words =
                    Rc::get_mut(&mut self.words).expect("a filter is shared only once it is complete");
                if let Some(word) = words.get_mut(word) {
                    *word |= bits;
                }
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
        let is_set = |(word, bits): (usize, u64)| self.words.get(word).is_none_or(|word| word & bits == bits);
        let next = self.ranges.partition_point(|(_, its_end)| *its_end <= start);
        self.ranges
            .get(next)
            .is_some_and(|(its_start, _)| *its_start < end)
            || (start.max(self.start)..end.min(self.end)).any(|lba| is_set(self.probe(lba)))
    }

    /// Returns the same filter in half the memory, unless that would be useless.
    pub(super) fn halve(self) -> Option<Self> {
        let (kind, _) = halved((self.kind, self.words.len() as u64), self.records)?;
        let join = |pair: &[u64]| match kind {
            Kind::Bloom => pair[0] | pair[1],
            // Blocks behind the last word may have been entered.
            Kind::Bitmap { .. } => join_pairs(pair[0]) | join_pairs(*pair.get(1).unwrap_or(&u64::MAX)) << 32,
        };
        let words = self.words.chunks(2).map(join).collect();
        Some(Self { kind, words, ..self })
    }
}

/// Returns the kind and the words of a filter for `records` after it has been halved.
fn halved((kind, words): (Kind, u64), records: u64) -> Option<(Kind, u64)> {
    let kind = match kind {
        Kind::Bloom => words.is_multiple_of(2).then_some(kind)?,
        Kind::Bitmap { shift } => (words > 1).then_some(Kind::Bitmap { shift: shift + 1 })?,
    };
    let half = words.div_ceil(2);
    (half * 64 >= records * BITS_PER_RECORD_MIN).then_some((kind, half))
}

/// Returns 32 bits, each of which is set if one of two neighbours in `word` is.
fn join_pairs(word: u64) -> u64 {
    let masks = [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ];
    let spread = (word | word >> 1) & 0x5555_5555_5555_5555;
    masks
        .into_iter()
        .fold(spread, |bits, (shift, mask)| (bits | bits >> shift) & mask)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a filter of every `step`th of 10,000 × `step` blocks, and the share of the others that it matches.
    fn false_matches(step: u64, bytes_max: usize) -> Option<(usize, f64)> {
        let mut filter = Filter::new(10_000, 10_000 * step, bytes_max)?;
        (0..10_000).for_each(|record| filter.push(record * step, 1));
        let others = (0..10_000 * step).filter(|lba| lba % step != 0);
        let wrong = others.filter(|lba| filter.may_have(*lba, lba + 1)).count();
        Some((filter.bytes(), wrong as f64 / (10_000 * (step - 1)) as f64))
    }

    #[test]
    fn less_memory_gives_more_false_matches() {
        let (bytes, wrong) = false_matches(50, usize::MAX).unwrap();
        assert!(bytes < 15_100 && wrong < 0.02, "{bytes} bytes, {wrong}");
        let (bytes, wrong) = false_matches(50, 8_000).unwrap();
        assert!(bytes < 8_000 && wrong < 0.1, "{bytes} bytes, {wrong}");
        assert_eq!(false_matches(50, 3_000), None);
    }

    #[test]
    fn the_filter_of_a_dense_run_is_exact_and_smaller() {
        assert_eq!(false_matches(4, usize::MAX), Some((5_000, 0.0)));
    }

    proptest! {
        #[test]
        fn a_filter_has_all_that_was_entered_however_often_it_is_halved(
            records in prop::collection::vec((0u64..40, prop_oneof![4 => Just(1u64), 1 => 1u64..30]), 1..1500),
            blocks in prop_oneof![0u64..3000, Just(u64::MAX)],
            sized_for in 0u64..3000,
        ) {
            let mut filter = Filter::new(sized_for, blocks, usize::MAX);
            let mut entered = Vec::new();
            for (gap, count) in records {
                let start = entered.last().map_or(0, |last| last + 1) + gap;
                filter.as_mut().unwrap().push(start, count);
                entered.extend(start..start + count);
            }
            while let Some(current) = filter {
                prop_assert!(entered.iter().all(|lba| current.may_have(*lba, lba + 1)));
                filter = current.halve();
            }
        }
    }
}
