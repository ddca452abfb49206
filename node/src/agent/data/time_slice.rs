//! How long checkpoints, merges and compaction may compute before the data thread looks at its sockets again.
//!
//! Short slices keep commands from waiting, and fill the moments in which the thread waits for drives. But that work grows
//! with the hosts' load and must not fall behind it. So where it is kept waiting most of the time, a slice is as long as
//! the others' last turn was: it gets half of the thread if it needs that.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// Of work that is not behind: an eighth of the others' last turn, and no less than this. Measured: a thirty-second gains
/// nothing more.
const SHORTEST: Duration = Duration::from_micros(5);
const PART: u32 = 8;

/// Of work that is: about as long as a lone write takes.
const SHORTEST_BEHIND: Duration = Duration::from_micros(50);

/// Work is behind that has waited for its turn so much longer than it did not. A guess: a checkpoint of a busy volume is
/// over sooner, and the log grows by little meanwhile.
const BEHIND: Duration = Duration::from_millis(30);

/// Whatever took longer was hardly a turn of hosts: the process stood still. A guess.
const LONGEST: Duration = Duration::from_millis(5);

/// Of one thread, for all its volumes.
pub(super) struct Slice {
    ends: Cell<Instant>,
    /// When such work was last seen, of whichever task: what another one of them has taken is no turn of hosts.
    seen: Cell<Instant>,
    /// Grows while such work waits for its turn, and shrinks at all other times.
    delay: Cell<Duration>,
}

impl Slice {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            ends: Cell::new(now),
            seen: Cell::new(now),
            delay: Cell::default(),
        }
    }

    /// Goes on at once within a slice. After it, whatever has arrived has its turn, and the next one begins.
    pub(super) async fn give_way(&self) {
        if self.is_over(Instant::now()) {
            // A task that only wakes itself is polled 61 times before the runtime looks at its event queue.
            tokio::task::yield_now().await;
            self.begin(Instant::now());
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        let since = now - self.seen.replace(now);
        self.delay.set(self.delay.get().saturating_sub(since));
        now >= self.ends.get()
    }

    fn begin(&self, now: Instant) {
        let others = (now - self.seen.replace(now)).min(LONGEST);
        self.delay.set((self.delay.get() + others).min(2 * BEHIND));
        let slice = if self.delay.get() > BEHIND {
            others.max(SHORTEST_BEHIND)
        } else {
            (others / PART).max(SHORTEST)
        };
        self.ends.set(now + slice);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// The slice that follows a turn of others, to its end: both in microseconds.
    fn after(slice: &Slice, others: u64) -> u128 {
        let begins = slice.seen.get() + Duration::from_micros(others);
        slice.begin(begins);
        let ends = slice.ends.get();
        assert!(!slice.is_over(ends - Duration::from_nanos(1)) && slice.is_over(ends));
        (ends - begins).as_micros()
    }

    #[test]
    fn a_slice_is_an_eighth_of_what_the_others_took_within_its_bounds() {
        let slice = Slice::new();
        assert_eq!(
            [1, 800, 0, 9_000_000].map(|others| after(&slice, others)),
            [5, 100, 5, 625]
        );
    }

    #[test]
    fn work_that_is_kept_waiting_gets_half_of_the_thread_until_it_has_had_a_rest() {
        let slice = Slice::new();
        let short = (0..1000).take_while(|_| after(&slice, 800) == 100).count();
        assert_eq!(short, 42, "30 ms, of which each turn adds 0.7");
        assert!((0..1000).all(|_| after(&slice, 800) == 800));
        assert_eq!(
            [9_000_000, 5000].map(|others| after(&slice, others)),
            [5000, 5000]
        );
        slice.is_over(slice.seen.get() + BEHIND);
        assert_eq!(after(&slice, 800), 100);
    }

    #[tokio::test(flavor = "local")]
    async fn what_arrives_during_a_slice_has_its_turn_before_the_next() {
        let (ours, mut theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let ours = tokio::net::UnixStream::from_std(ours).unwrap();
        let host = tokio::task::spawn_local(async move { ours.readable().await });
        let background = tokio::task::spawn_local(async move {
            theirs.write_all(b"command").unwrap();
            Slice::new().give_way().await;
            host.is_finished()
        });
        assert!(background.await.unwrap());
    }
}
