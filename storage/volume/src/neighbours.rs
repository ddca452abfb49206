//! What the engines of one thread know of each other, so that compaction pauses for the hosts of every volume.

use std::cell::Cell;
use std::time::Duration;

/// The state that the engines of one thread share.
#[derive(Debug, Default)]
pub struct Neighbours {
    host_time: Cell<Duration>,
    pauses: Cell<u32>,
}

/// Counts a relocation as pausing, until this value is dropped.
pub(crate) struct Pause<'a>(&'a Neighbours);

impl Neighbours {
    /// Records a host's read or write that has taken `latency`.
    #[inline]
    pub(crate) fn record_command(&self, latency: Duration) {
        self.host_time.update(|sum| sum.saturating_add(latency));
    }

    /// Returns the sum of the latencies of all hosts' reads and writes.
    pub(crate) fn host_time(&self) -> Duration {
        self.host_time.get()
    }

    /// Counts a relocation as pausing.
    pub(crate) fn pause(&self) -> Pause<'_> {
        self.pauses.update(|count| count + 1);
        Pause(self)
    }
}

impl Pause<'_> {
    /// Returns how many relocations pause now, including this relocation.
    pub(crate) fn count(&self) -> u32 {
        self.0.pauses.get()
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.pauses.update(|count| count - 1);
    }
}
