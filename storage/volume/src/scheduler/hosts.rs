//! Measures the load of the hosts of a thread's volumes.

use std::cell::Cell;
use std::time::Duration;

use crate::seams::Timestamp;

/// Hosts count as present for this long after a command: several intervals of a guest with 50 commands a second.
const PRESENCE: Duration = Duration::from_millis(100);

/// The depth is averaged over at least this time.
const SAMPLE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Hosts {
    arrived_at: Cell<Option<Timestamp>>,
    /// The first arrival since the last completion.
    waiting_since: Cell<Option<Timestamp>>,
    bytes: Cell<u64>,
    /// The sum of the commands' latencies.
    time: Cell<Duration>,
    /// When `depth` was computed, and the value of `time` then.
    sample: Cell<(Timestamp, Duration)>,
    depth: Cell<f64>,
}

impl Hosts {
    #[inline]
    pub(super) fn note_arrival(&self, now: Timestamp, bytes: u64) {
        self.arrived_at.set(Some(now));
        self.waiting_since.update(|since| since.or(Some(now)));
        self.bytes.update(|sum| sum + bytes);
    }

    #[inline]
    pub(super) fn note_completion(&self, latency: Duration) {
        self.waiting_since.set(None);
        self.time.update(|sum| sum.saturating_add(latency));
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Returns since when a command has waited without any completing.
    pub(super) fn waiting_since(&self) -> Option<Timestamp> {
        self.waiting_since.get()
    }

    /// Returns the mean number of commands in flight, or `None` if no host is present.
    pub(super) fn depth(&self, now: Timestamp) -> Option<f64> {
        let (sampled_at, before) = self.sample.get();
        if now.since(sampled_at) >= SAMPLE {
            self.sample.set((now, self.time.get()));
            let waited = self.time.get().saturating_sub(before);
            self.depth.set(waited.div_duration_f64(now.since(sampled_at)));
        }
        (now.since(self.arrived_at.get()?) < PRESENCE).then(|| self.depth.get())
    }
}
