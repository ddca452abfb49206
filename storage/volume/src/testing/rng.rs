//! Seeded random numbers, so that one seed reproduces a whole simulated history.
//!
//! The generator is [`SplitMix64`]. Ranges and shuffles are computed here and not by `rand`, whose results may change
//! between its versions: tests name seeds that must keep their histories.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

/// The amount by which SplitMix64 advances its state for each number. [`Rng`] tracks the state itself, because
/// [`Rng::fork`] needs it and [`SplitMix64`] does not expose it.
const STATE_INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// A stream of random numbers. Streams forked with different labels are independent.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// The stream of `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A stream of its own for `label`, which does not advance this one: what one part of a simulation draws never
    /// shifts what another part sees.
    #[must_use]
    pub fn fork(&self, label: u64) -> Self {
        let mut stream = Self(self.0 ^ label.wrapping_mul(0xd6e8_feb8_6659_fd93));
        stream.next_u64();
        stream
    }

    /// The next number.
    pub fn next_u64(&mut self) -> u64 {
        let number = SplitMix64::seed_from_u64(self.0).next_u64();
        self.0 = self.0.wrapping_add(STATE_INCREMENT);
        number
    }

    /// A number below `bound`, which is not 0. Slightly biased for bounds near 2^64, which nobody asks for.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "nothing is below 0");
        self.next_u64() % bound
    }

    /// [`Rng::below`] for indices.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A number in `low ..= high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// True `numerator` times out of `denominator`.
    pub fn chance(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    /// Puts `items` into a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_names_one_stream() {
        let draw = |mut rng: Rng| -> Vec<u64> { (0..8).map(|_| rng.next_u64()).collect() };
        assert_eq!(draw(Rng::new(7)), draw(Rng::new(7)));
        assert_ne!(draw(Rng::new(7)), draw(Rng::new(8)));
        assert_ne!(draw(Rng::new(7).fork(1)), draw(Rng::new(7).fork(2)));
    }

    #[test]
    fn streams_and_forks_keep_their_numbers() {
        let mut rng = Rng::new(7);
        assert_eq!(rng.next_u64(), 0x63cb_e1e4_5932_0dd7);
        assert_eq!(rng.fork(3).next_u64(), 0x910a_1634_1da4_45b5);
        assert_eq!(rng.next_u64(), 0x044c_3cd7_f43c_661c);
    }
}
