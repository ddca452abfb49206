//! A number that any thread may add to, and the one that does so first without a locked instruction.
//!
//! A read is counted a dozen times at its owner, all of them on the data thread, and a locked instruction waits for every
//! store before it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use metrics::{CounterFn, GaugeFn};

/// Two parts: of counts, or the bits of two `f64`.
#[derive(Debug, Default)]
struct Parts {
    /// The [`thread`] that added first; 0 before.
    first: AtomicUsize,
    /// What that one has added. Nobody else writes it.
    own: AtomicU64,
    others: AtomicU64,
}

impl Parts {
    /// Changes this thread's part.
    #[inline]
    fn update(&self, change: impl Fn(u64) -> u64) {
        let thread = thread();
        let first = self.first.load(Relaxed);
        if first == thread || first == 0 && self.first.compare_exchange(0, thread, Relaxed, Relaxed).is_ok() {
            self.own.store(change(self.own.load(Relaxed)), Relaxed);
        } else {
            self.others.update(Relaxed, Relaxed, change);
        }
    }

    fn get(&self) -> [u64; 2] {
        [self.own.load(Relaxed), self.others.load(Relaxed)]
    }
}

/// A number that no other living thread has, and not 0.
#[inline]
fn thread() -> usize {
    thread_local!(static PLACE: u8 = const { 0 });
    PLACE.with(|place| std::ptr::from_ref(place).addr())
}

/// A sum of whole numbers: a counter.
#[derive(Debug, Default)]
pub(super) struct Count(Parts);

impl Count {
    pub(super) fn get(&self) -> u64 {
        self.0.get().into_iter().fold(0, u64::wrapping_add)
    }
}

impl CounterFn for Count {
    #[inline]
    fn increment(&self, count: u64) {
        self.0.update(|part| part.wrapping_add(count));
    }

    fn absolute(&self, count: u64) {
        let Parts { own, others, .. } = &self.0;
        others.fetch_max(count.saturating_sub(own.load(Relaxed)), Relaxed);
    }
}

/// A sum of any numbers: a gauge.
#[derive(Debug, Default)]
pub(super) struct Amount(Parts);

impl Amount {
    pub(super) fn get(&self) -> f64 {
        self.0.get().map(f64::from_bits).iter().sum()
    }
}

impl GaugeFn for Amount {
    #[inline]
    fn increment(&self, amount: f64) {
        self.0.update(|part| (f64::from_bits(part) + amount).to_bits());
    }

    fn decrement(&self, amount: f64) {
        self.increment(-amount);
    }

    fn set(&self, amount: f64) {
        let Parts { own, others, .. } = &self.0;
        others.store((amount - f64::from_bits(own.load(Relaxed))).to_bits(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_of_what_threads_add_at_once() {
        let (count, amount) = (Count::default(), Amount::default());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500_000 {
                        count.increment(1);
                        amount.increment(3.0);
                        amount.decrement(1.0);
                    }
                });
            }
        });
        assert_eq!((count.get(), amount.get()), (2_000_000, 4_000_000.0));
    }

    #[test]
    fn what_is_set_takes_the_place_of_what_was_added() {
        let (count, amount) = (Count::default(), Amount::default());
        count.increment(5);
        count.absolute(3);
        assert_eq!(count.get(), 5, "a counter never falls");
        count.absolute(8);
        count.increment(1);
        amount.increment(5.0);
        amount.set(2.0);
        amount.increment(1.0);
        assert_eq!((count.get(), amount.get()), (9, 3.0));
    }
}
