//! Measures the load of the hosts of a thread's volumes.

use std::cell::Cell;
use std::time::Duration;

use crate::seams::Timestamp;

/// Hosts count as present for this long after a command: several intervals of a guest with 50 commands a second.
const PRESENCE: Duration = Duration::from_millis(100);

/// The load is averaged over at least this time.
const SAMPLE: Duration = Duration::from_millis(10);

/// A command that arrives this soon after a completion has probably waited for that completion.
const PROMPT: Duration = Duration::from_micros(250);

/// What the hosts of a thread have done lately.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    /// The mean number of commands in flight.
    pub(super) depth: f64,
    /// Nine of ten commands are prompt. Hosts then send fewer commands while they are held up.
    pub(super) is_back_to_back: bool,
}

#[derive(Default)]
pub(super) struct Hosts {
    completed_at: Cell<Timestamp>,
    /// The arrivals since the last sample, and those of them that were not prompt.
    arrivals: Cell<u64>,
    late_arrivals: Cell<u64>,
    arrived_at: Cell<Option<Timestamp>>,
    /// The first arrival since the last completion.
    waiting_since: Cell<Option<Timestamp>>,
    bytes: Cell<u64>,
    /// The sum of the commands' latencies.
    time: Cell<Duration>,
    /// When `load` was computed, and the value of `time` then.
    sample: Cell<(Timestamp, Duration)>,
    load: Cell<Load>,
}

impl Hosts {
    #[inline]
    pub(super) fn note_arrival(&self, now: Timestamp, bytes: u64) {
        self.arrived_at.set(Some(now));
        self.arrivals.update(|count| count + 1);
        let is_late = now.0.saturating_sub(self.completed_at.get().0) > PROMPT.as_nanos() as u64;
        self.late_arrivals.update(|count| count + u64::from(is_late));
        self.waiting_since.update(|since| since.or(Some(now)));
        self.bytes.update(|sum| sum + bytes);
    }

    #[inline]
    pub(super) fn note_completion(&self, now: Timestamp, latency: Duration) {
        self.completed_at.set(now);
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

    /// Returns `None` if no host is present.
    pub(super) fn load(&self, now: Timestamp) -> Option<Load> {
        let (sampled_at, before) = self.sample.get();
        if now.since(sampled_at) >= SAMPLE {
            self.sample.set((now, self.time.get()));
            let waited = self.time.get().saturating_sub(before);
            let (arrivals, late) = (self.arrivals.take(), self.late_arrivals.take());
            self.load.update(|last| Load {
                depth: waited.div_duration_f64(now.since(sampled_at)),
                is_back_to_back: if arrivals == 0 {
                    last.is_back_to_back
                } else {
                    late * 10 <= arrivals
                },
            });
        }
        (now.since(self.arrived_at.get()?) < PRESENCE).then(|| self.load.get())
    }
}
