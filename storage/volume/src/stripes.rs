//! Stripe numbers and the closed-stripe watermark.
//!
//! A stripe is closed when it is complete, or when all its blocks are in other complete stripes. `closed_through` is
//! the highest number up to which all stripes are closed. Every header carries it, and recovery relies on it.

use std::collections::BTreeSet;

use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::StripeNumber;

/// The stripe numbers of one epoch.
#[derive(Debug, Default)]
pub(crate) struct StripeNumbers {
    last: u64,
    open: BTreeSet<u64>,
    /// The highest number assigned to a stripe that re-appends an abandoned one.
    reappended: u64,
    /// The highest number of an abandoned stripe.
    abandoned: u64,
    /// The epoch's final root has been captured. That root lists bands as sealed that still take stripes.
    is_final: bool,
}

impl StripeNumbers {
    /// Assigns the next number, which is open until [`Self::close`].
    pub(crate) fn next(&mut self, reappends: bool) -> StripeNumber {
        self.last += 1;
        self.open.insert(self.last);
        if reappends {
            self.reappended = self.last;
        }
        StripeNumber(self.last)
    }

    /// Closes a stripe whose blocks are all durable, in it or elsewhere.
    pub(crate) fn close(&mut self, number: StripeNumber) {
        let was_open = self.open.remove(&number.0);
        assert!(was_open, "a stripe number is assigned once and closed once");
    }

    /// Returns the highest number up to which all stripes are closed.
    pub(crate) fn closed_through(&self) -> StripeNumber {
        if planted(Bug::ClosedThroughTooHigh) {
            return self.last();
        }
        StripeNumber(self.open.first().map_or(self.last, |lowest| lowest - 1))
    }

    /// Records that a stripe may be missing from the drives. The stripe stays open until [`Self::close`].
    pub(crate) fn abandon(&mut self, number: StripeNumber) {
        self.abandoned = self.abandoned.max(number.0);
    }

    /// Records that a recovery may not scan the stripes that follow.
    pub(crate) fn set_final(&mut self) {
        self.is_final = true;
    }

    /// Returns the number from which a recovery must find every closed stripe.
    pub(crate) fn complete_from(&self) -> Option<StripeNumber> {
        (!self.is_final).then_some(StripeNumber(self.abandoned + 1))
    }

    /// Returns the last number assigned.
    pub(crate) fn last(&self) -> StripeNumber {
        StripeNumber(self.last)
    }

    /// Returns the highest number assigned to a stripe with re-appended blocks.
    pub(crate) fn reappended(&self) -> StripeNumber {
        StripeNumber(self.reappended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_through_stops_below_the_lowest_open_stripe() {
        let mut numbers = StripeNumbers::default();
        assert_eq!(numbers.closed_through(), StripeNumber(0));
        let [first, second, third] = [(); 3].map(|()| numbers.next(false));
        numbers.close(first);
        numbers.close(third);
        assert_eq!(numbers.closed_through(), first);
        numbers.close(second);
        assert_eq!(numbers.closed_through(), third);
    }
}
