//! The time that a drive takes for its commands, as a simple model: one medium that serves them in turn.

use std::time::Duration;

use weft_proto::media::IndirectionUnit;
use weft_proto::units::BLOCK_BYTES;

use crate::seams::Timestamp;

/// The parameters of a model drive. It has no garbage collection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Speed {
    /// From the end of a read's turn to its completion.
    pub read_latency: Duration,
    /// The same for a write.
    pub write_latency: Duration,
    /// The rate at which the medium is read.
    pub read_mb_per_second: u64,
    /// The rate at which it is written, in whole indirection units.
    pub write_mb_per_second: u64,
    /// What a command takes besides, unless it starts where the last one has ended.
    pub seek: Duration,
}

/// What a drive's medium has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wear {
    /// Bytes of the indirection units that writes have touched.
    pub media_bytes: u64,
    /// Writes that were not whole units.
    pub unaligned_writes: u64,
}

/// The state of the model.
#[derive(Default)]
pub(super) struct Model {
    pub(super) wear: Wear,
    busy_until: u64,
    next_block: u64,
}

impl Model {
    /// Counts a write, and returns the bytes of the units that it touches.
    pub(super) fn count_write(&mut self, unit: IndirectionUnit, start: u64, count: u64) -> u64 {
        let rows = u64::from(unit.rows());
        let touched = (start + count).next_multiple_of(rows) - (start - start % rows);
        self.wear.unaligned_writes += u64::from(touched != count);
        self.wear.media_bytes += touched * BLOCK_BYTES as u64;
        touched * BLOCK_BYTES as u64
    }

    /// Queues a command on `count` blocks from `start` on, and returns its latency. A write has its `media_bytes`, and reads
    /// those of them that it does not bring.
    pub(super) fn queue(
        &mut self,
        speed: &Speed,
        now: Timestamp,
        (start, count): (u64, u64),
        media_bytes: Option<u64>,
    ) -> Duration {
        let bytes = count * BLOCK_BYTES as u64;
        let read_bytes = media_bytes.map_or(bytes, |media| media - bytes);
        let seek = if start == self.next_block {
            Duration::ZERO
        } else {
            speed.seek
        };
        self.next_block = start + count;
        self.busy_until = self.busy_until.max(now.0)
            + seek.as_nanos() as u64
            + read_bytes * 1000 / speed.read_mb_per_second
            + media_bytes.unwrap_or(0) * 1000 / speed.write_mb_per_second;
        Timestamp(self.busy_until).since(now)
            + media_bytes.map_or(speed.read_latency, |_| speed.write_latency)
    }
}
