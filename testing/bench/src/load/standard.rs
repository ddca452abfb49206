//! The loads of `weft bench agents` and `weft bench volume`.

use std::time::Duration;

use super::host::Workload;
use crate::measure::pairs::Window;

/// One load, whatever generates it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standard {
    /// Share of reads, in per cent.
    pub(crate) reads: u32,
    /// Commands of 4 KiB are random, and larger ones sequential.
    pub(crate) kib: u32,
    pub(crate) depth: usize,
    /// The time between two commands of a host. `None` sends the next command as soon as there is room.
    pub(crate) interval: Option<Duration>,
}

/// Reads come first, so that they find the data as the preparation left it.
pub(crate) const LOADS: [Standard; 11] = [
    Standard::new(100, 4, 1),
    Standard::new(100, 4, 32),
    Standard::new(100, 4, 128),
    Standard::new(100, 128, 16),
    Standard::new(100, 1024, 8),
    Standard::new(0, 4, 1),
    Standard::new(0, 4, 32),
    Standard::new(0, 4, 128),
    Standard::new(70, 4, 32),
    Standard::new(0, 128, 16),
    Standard::new(0, 1024, 8),
];

impl Standard {
    pub(crate) const fn new(reads: u32, kib: u32, depth: usize) -> Self {
        Self {
            reads,
            kib,
            depth,
            interval: None,
        }
    }

    /// Returns this load with one command of each host in every `interval`.
    pub(crate) const fn every(self, interval: Duration) -> Self {
        Self {
            interval: Some(interval),
            ..self
        }
    }

    pub(crate) fn is_sequential(self) -> bool {
        self.kib > 4
    }

    pub(crate) fn bytes(self) -> u64 {
        u64::from(self.kib) << 10
    }

    pub(crate) fn name(self) -> String {
        let size = match self.kib {
            1024 => "1 MiB".to_owned(),
            kib => format!("{kib} KiB"),
        };
        let kind = match self.reads {
            100 => "read".to_owned(),
            0 => "write".to_owned(),
            reads => format!("{reads}/{}", 100 - reads),
        };
        let order = if self.is_sequential() { "seq." } else { "random" };
        format!("{size} {order} {kind}, depth {}", self.depth)
    }

    pub(crate) fn unit(self) -> &'static str {
        if self.is_sequential() { "GB/s" } else { "IOPS" }
    }

    /// Converts a window's commands per second to [`Self::unit`].
    pub(crate) fn convert(self, window: &mut Window) {
        if self.is_sequential() {
            window.value *= self.bytes() as f64 / 1e9;
        }
    }

    /// The commands of each of `connections`, on a volume of `bytes`.
    pub(crate) fn workload(self, bytes: u64, connections: usize) -> Workload {
        Workload {
            reads: self.reads,
            blocks: self.kib / 4,
            area: (0, bytes / 4096),
            sequential: self.is_sequential(),
            depth: self.depth / connections,
        }
    }
}
