//! Numbers of any width within a block: least significant bit first, as in a little-endian integer of the whole block.
//!
//! Reading touches the eight bytes around a number and never a byte outside of the block, whatever it is asked for.

use weft_proto::units::BLOCK_BYTES;

/// The bytes of a block.
pub(crate) type Block = [u8; BLOCK_BYTES];

/// Bits of a block.
pub(crate) const BLOCK_BITS: usize = BLOCK_BYTES * 8;
/// Wherever a number of so many bits begins, eight bytes hold it.
const WORD_BITS: u32 = 57;
/// Where the last eight bytes begin.
const LAST_WORD: usize = BLOCK_BYTES - 8;

/// How many bits `value` takes.
pub(crate) fn width(value: u64) -> u32 {
    u64::BITS - value.leading_zeros()
}

/// The highest number of `width` bits.
pub(crate) fn mask(width: u32) -> u64 {
    u64::MAX.checked_shr(u64::BITS - width).unwrap_or(0)
}

/// The number of `width` bits at bit `at`, which lies in the block.
#[inline]
pub(crate) fn read(block: &Block, at: usize, width: u32) -> u64 {
    if width > WORD_BITS {
        return read_short(block, at, 32) | read_short(block, at + 32, width - 32) << 32;
    }
    read_short(block, at, width)
}

/// The same of [`WORD_BITS`] at most.
#[inline]
fn read_short(block: &Block, at: usize, width: u32) -> u64 {
    let byte = (at / 8).min(LAST_WORD);
    let shift = (at - byte * 8) as u32;
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&block[byte..byte + 8]);
    // At the very end, where nothing but a number of no bits can be, the shift wraps; the mask leaves nothing of it.
    u64::from_le_bytes(bytes).wrapping_shr(shift) & ((1 << width) - 1)
}

/// Puts numbers behind each other into a block of zeroes. They are gathered in a word of their own: to add each to the
/// eight bytes around it would be to read what was written a moment ago in other pieces, which processors wait for.
pub(crate) struct Writer<'a> {
    words: &'a mut [[u8; 8]],
    /// What the next word has so far, and how many bits that are: fewer than all.
    word: u64,
    filled: u32,
}

impl<'a> Writer<'a> {
    /// From byte `at` on, a multiple of eight.
    pub(crate) fn new(block: &'a mut Block, at: usize) -> Self {
        debug_assert!(at.is_multiple_of(8));
        let (words, _) = block[at..].as_chunks_mut();
        Self {
            words,
            word: 0,
            filled: 0,
        }
    }

    /// `value` has `width` bits at most, and the block room for them.
    #[inline]
    pub(crate) fn put(&mut self, width: u32, value: u64) {
        debug_assert!(value <= mask(width));
        self.word |= value << self.filled;
        let room = u64::BITS - self.filled;
        if width < room {
            self.filled += width;
            return;
        }
        self.next_word();
        // What had no room; nothing when the number was a whole word.
        self.word = value.checked_shr(room).unwrap_or(0);
        self.filled = width - room;
    }

    /// Puts down what waits for more.
    pub(crate) fn finish(mut self) {
        if self.filled > 0 {
            self.next_word();
        }
    }

    fn next_word(&mut self) {
        let words = std::mem::take(&mut self.words);
        let (first, rest) = words.split_first_mut().expect("the block has room for it");
        *first = self.word.to_le_bytes();
        self.words = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn bits_are_counted_from_the_least_significant_one() {
        let mut block = [0; BLOCK_BYTES];
        let mut writer = Writer::new(&mut block, 8);
        writer.put(4, 0);
        writer.put(12, 0xabc);
        writer.finish();
        assert_eq!(block[7..12], [0, 0xc0, 0xab, 0, 0]);
        assert_eq!(read(&block, 72, 4), 0xb);
    }

    #[test]
    fn a_number_of_no_bits_is_nothing_even_at_the_end() {
        assert_eq!(read(&[0xff; BLOCK_BYTES], BLOCK_BITS, 0), 0);
        assert_eq!((mask(0), mask(1), mask(64)), (0, 1, u64::MAX));
        assert_eq!((width(0), width(1), width(u64::MAX)), (0, 1, 64));
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_beside_its_neighbours(
            numbers in prop::collection::vec((0u32..=64, any::<u64>()), 1..400),
            up_to_the_end in any::<bool>(),
        ) {
            let bits: usize = numbers.iter().map(|(width, _)| *width as usize).sum();
            let start = if up_to_the_end { (BLOCK_BITS - bits) / 64 * 8 } else { 0 };
            let mut block = [0; BLOCK_BYTES];
            let mut writer = Writer::new(&mut block, start);
            for (width, value) in &numbers {
                writer.put(*width, value & mask(*width));
            }
            writer.finish();
            let mut at = start * 8;
            for (width, value) in &numbers {
                prop_assert_eq!(read(&block, at, *width), value & mask(*width));
                at += *width as usize;
            }
        }
    }
}
