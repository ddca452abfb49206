//! One look at the clock for all commands that are begun, or ended, together.
//!
//! Target, engine and initiator each time a command at both of its ends, and a look at the clock waits for every
//! instruction before it. Whoever handles many commands in a row says so with a [`Batch`], and the layers below ask
//! [`recent`].
//!
//! That is for latencies and for how long somebody is waited for. What must not happen after a certain time (a
//! completion after a lease, a write after its host gave it up) asks the clock itself: a process may be stopped inside
//! a batch.

use std::cell::Cell;
use std::marker::PhantomData;
use std::time::Instant;

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Work of this thread that does not wait. It ends when this is dropped, which has to be before the task yields.
#[derive(Debug)]
#[must_use = "a batch ends when it is dropped"]
pub struct Batch(PhantomData<*const ()>);

impl Batch {
    /// Begins one; `now` was read from the clock a moment ago.
    #[inline]
    pub fn begin(now: Instant) -> Self {
        BEGAN.set(Some(now));
        Self(PhantomData)
    }
}

impl Drop for Batch {
    #[inline]
    fn drop(&mut self) {
        BEGAN.set(None);
    }
}

/// When the batch began that this thread is in; outside of one, now.
#[inline]
#[must_use]
pub fn recent() -> Instant {
    BEGAN.get().unwrap_or_else(Instant::now)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn time_stands_still_within_a_batch_and_no_longer() {
        let began = Instant::now() - Duration::from_secs(1);
        let batch = Batch::begin(began);
        assert_eq!(recent(), began);
        drop(batch);
        let after = Instant::now();
        assert!(recent() >= after);
    }
}
