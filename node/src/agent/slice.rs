//! How long checkpoints, merges and compaction may compute before the data thread looks at its sockets again.
//!
//! A short slice keeps commands from waiting. But that work grows with the hosts' load and must not fall behind it, so a
//! slice is as long as the others' last turn was: it gets half of the thread if it needs that.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// About as long as a lone write takes.
const SHORTEST: Duration = Duration::from_micros(50);

/// Whatever took longer was hardly a turn of hosts: the process stood still. A guess.
const LONGEST: Duration = Duration::from_millis(5);

/// Of one thread, for all its volumes.
pub(super) struct Slice {
    ends: Cell<Instant>,
    /// When such work was last seen, of whichever task: what another one of them has taken is no turn of hosts.
    seen: Cell<Instant>,
}

impl Slice {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            ends: Cell::new(now),
            seen: Cell::new(now),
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
        self.seen.set(now);
        now >= self.ends.get()
    }

    fn begin(&self, now: Instant) {
        self.ends
            .set(now + (now - self.seen.get()).clamp(SHORTEST, LONGEST));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_slice_is_as_long_as_the_others_took_within_its_bounds() {
        let (slice, micros) = (Slice::new(), Duration::from_micros);
        let mut now = slice.ends.get();
        for (others, own) in [(1, 50), (700, 700), (0, 50), (9_000_000, 5000)] {
            now += micros(others);
            slice.begin(now);
            now += micros(own);
            assert!(!slice.is_over(now - micros(1)) && slice.is_over(now), "{others}");
        }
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
