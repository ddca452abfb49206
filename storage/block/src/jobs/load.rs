//! Whether a thread is saturated.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The share of a core from which a thread is saturated. A guess: its queues grow well before it is fully used.
const SATURATED: f64 = 0.75;

/// The load is measured over at least this long, with one system call.
pub(super) const WINDOW: Duration = Duration::from_millis(2);

/// A thread's load over its last window.
pub(super) struct Load {
    since: Cell<Instant>,
    worked: Cell<Duration>,
    is_saturated: Cell<bool>,
}

impl Load {
    pub(super) fn new(now: Instant, worked: Duration) -> Self {
        Self {
            since: Cell::new(now),
            worked: Cell::new(worked),
            is_saturated: Cell::new(false),
        }
    }

    /// `worked` returns the time that the thread's own work has taken so far, on whichever thread.
    pub(super) fn is_saturated(&self, now: Instant, worked: impl FnOnce() -> Duration) -> bool {
        let window = now.saturating_duration_since(self.since.get());
        if window >= WINDOW {
            let worked = worked();
            let in_window = worked.saturating_sub(self.worked.replace(worked));
            self.is_saturated.set(in_window >= window.mul_f64(SATURATED));
            self.since.set(now);
        }
        self.is_saturated.get()
    }
}

/// Returns the CPU time of the calling thread. Unlike the clock it leaves out the time in which the core was taken away,
/// so threads that compete for cores hand nothing to each other.
pub(super) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_saturated_while_its_last_window_was() {
        let start = Instant::now();
        let load = Load::new(start, Duration::ZERO);
        let at = |micros, worked| {
            load.is_saturated(start + Duration::from_micros(micros), || {
                Duration::from_micros(worked)
            })
        };
        assert!(!at(1000, 1000), "the window is not over");
        assert!(at(2000, 1600));
        assert!(at(3999, 1600), "the window is not over");
        assert!(at(4000, 5000), "other threads have done some of it");
        assert!(!at(6000, 6400));
        assert!(!at(1_006_000, 9000), "it has slept");
    }
}
