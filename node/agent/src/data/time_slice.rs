//! Time slices for background work: how long checkpoints, merges and compaction may run before the data thread polls
//! its sockets again.
//!
//! Short slices keep command latency low and use the time in which the thread waits for drives. But background work
//! grows with the hosts' load and must keep up with it. So when it is starved, a slice lasts as long as the preceding
//! run of foreground work, which gives background work up to half of the thread.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// A normal slice is the preceding foreground run divided by [`FOREGROUND_DIVISOR`], and at least this long. Measured:
/// a divisor of 32 gains nothing over 8.
const MIN_SLICE: Duration = Duration::from_micros(5);
const FOREGROUND_DIVISOR: u32 = 8;

/// Minimum slice of starved background work: about the duration of a QD1 write.
const MIN_STARVED_SLICE: Duration = Duration::from_micros(50);

/// Background work counts as starved once its waiting time exceeds its other time by this much. A guess: a checkpoint
/// of a busy volume finishes sooner, and the log grows little in that time.
const STARVATION_THRESHOLD: Duration = Duration::from_millis(30);

/// Cap on a measured foreground run. A longer gap most likely means that the process was paused. A guess.
const MAX_FOREGROUND_RUN: Duration = Duration::from_millis(5);

/// The time slice that the background tasks of all volumes on one thread share.
pub(super) struct TimeSlice {
    ends: Cell<Instant>,
    /// When any background task last ran, so that the time of one does not count as foreground time for another.
    last_ran: Cell<Instant>,
    /// Grows while background work waits to run, and shrinks at all other times.
    delay: Cell<Duration>,
}

impl TimeSlice {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            ends: Cell::new(now),
            last_ran: Cell::new(now),
            delay: Cell::default(),
        }
    }

    /// Returns at once within a slice. At its end, yields to pending I/O and then starts the next slice.
    pub(super) async fn give_way(&self) {
        if self.is_over(Instant::now()) {
            // A task that only wakes itself is polled 61 times before the runtime polls its event queue.
            tokio::task::yield_now().await;
            self.start(Instant::now());
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        let since = now - self.last_ran.replace(now);
        self.delay.set(self.delay.get().saturating_sub(since));
        now >= self.ends.get()
    }

    fn start(&self, now: Instant) {
        let foreground = (now - self.last_ran.replace(now)).min(MAX_FOREGROUND_RUN);
        self.delay
            .set((self.delay.get() + foreground).min(2 * STARVATION_THRESHOLD));
        let slice = if self.delay.get() > STARVATION_THRESHOLD {
            foreground.max(MIN_STARVED_SLICE)
        } else {
            (foreground / FOREGROUND_DIVISOR).max(MIN_SLICE)
        };
        self.ends.set(now + slice);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Runs the slice that follows `foreground` microseconds of foreground work. Returns its length in microseconds.
    fn after(slice: &TimeSlice, foreground: u64) -> u128 {
        let starts = slice.last_ran.get() + Duration::from_micros(foreground);
        slice.start(starts);
        let ends = slice.ends.get();
        assert!(!slice.is_over(ends - Duration::from_nanos(1)) && slice.is_over(ends));
        (ends - starts).as_micros()
    }

    #[test]
    fn a_slice_is_an_eighth_of_the_foreground_run_within_limits() {
        let slice = TimeSlice::new();
        assert_eq!(
            [1, 800, 0, 9_000_000].map(|foreground| after(&slice, foreground)),
            [5, 100, 5, 625]
        );
    }

    #[test]
    fn starved_work_gets_half_of_the_thread_until_it_has_been_idle() {
        let slice = TimeSlice::new();
        let short = (0..1000).take_while(|_| after(&slice, 800) == 100).count();
        assert_eq!(short, 42, "30 ms, of which each turn adds 0.7");
        assert!((0..1000).all(|_| after(&slice, 800) == 800));
        assert_eq!(
            [9_000_000, 5000].map(|foreground| after(&slice, foreground)),
            [5000, 5000]
        );
        slice.is_over(slice.last_ran.get() + STARVATION_THRESHOLD);
        assert_eq!(after(&slice, 800), 100);
    }

    #[tokio::test(flavor = "local")]
    async fn io_that_arrives_during_a_slice_runs_before_the_next_slice() {
        let (ours, mut theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let ours = tokio::net::UnixStream::from_std(ours).unwrap();
        let host = tokio::task::spawn_local(async move { ours.readable().await });
        let background = tokio::task::spawn_local(async move {
            theirs.write_all(b"command").unwrap();
            TimeSlice::new().give_way().await;
            host.is_finished()
        });
        assert!(background.await.unwrap());
    }
}
