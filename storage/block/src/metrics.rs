//! The metrics of this crate: the list, and the handles a drive records through.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

weft_proto::metrics! {
    BYTES = "weft_block_bytes_total", Counter, "bytes", ["drive", "op"],
        "Bytes that local drives read, wrote, zeroed or deallocated in successful operations.";
    GONE = "weft_block_drive_gone", Gauge, "drives", ["drive"],
        "1 if a local drive is gone, otherwise 0. A drive is gone if it was removed, deleted or truncated, \
         failed a durable write or a flush, or could not be opened.";
    ERRORS = "weft_block_errors_total", Counter, "operations", ["drive", "op"],
        "Operations that a local drive completed with an error.";
    IN_FLIGHT = "weft_block_in_flight", Gauge, "operations", ["drive"],
        "Operations submitted to a local drive and not yet completed.";
    pub(crate) JOBS = "weft_block_jobs_total", Counter, "jobs", ["kind", "thread"],
        "Jobs that saturated data threads offered to the others, by kind: target (accepted connections), initiator \
         (opened connections and local drives), data (compression, encryption, checksums, parity). \
         `thread` is other if another thread ran the job, and own if none had time.";
    SECONDS = "weft_block_operation_seconds", Histogram, "seconds", ["drive", "op"],
        "Latency of operations on a local drive, from submission to completion, including queueing.";
    OPERATIONS = "weft_block_operations_total", Counter, "operations", ["drive", "op"],
        "Operations that a local drive completed, with or without an error.";
}

/// The label `op`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Deallocate,
    Flush,
    Read,
    Write,
    WriteZeroes,
}

impl Op {
    const ALL: [Self; 5] = [
        Self::Deallocate,
        Self::Flush,
        Self::Read,
        Self::Write,
        Self::WriteZeroes,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::Deallocate => "deallocate",
            Self::Flush => "flush",
            Self::Read => "read",
            Self::Write => "write",
            Self::WriteZeroes => "write_zeroes",
        }
    }
}

/// The handles of one drive, looked up once: a recorder installed later does not see them.
pub(crate) struct DriveMetrics {
    in_flight: Gauge,
    /// By [`Op`], in the order of its variants.
    ops: [OpMetrics; 5],
}

struct OpMetrics {
    operations: Counter,
    bytes: Counter,
    errors: Counter,
    seconds: Histogram,
}

/// Notes that a drive has been opened, and returns the gauge to set when it is gone.
pub(crate) fn opened(drive: &str) -> Gauge {
    let gone = gauge!(GONE, "drive" => drive.to_owned());
    gone.set(0);
    gone
}

/// A drive that could not be opened is gone as well. `drive` is the label's value.
pub fn not_opened(drive: &str) {
    gauge!(GONE, "drive" => drive.to_owned()).set(1);
}

/// Nobody expects the drive any more that was gone. `drive` is the label's value.
pub fn taken_out(drive: &str) {
    gauge!(GONE, "drive" => drive.to_owned()).set(0);
}

impl DriveMetrics {
    /// `drive` is the label's value.
    pub(crate) fn new(drive: &str) -> Self {
        let drive = drive.to_owned();
        Self {
            in_flight: gauge!(IN_FLIGHT, "drive" => drive.clone()),
            ops: Op::ALL.map(|op| {
                let labels = [("drive", drive.clone()), ("op", op.label().to_owned())];
                OpMetrics {
                    operations: counter!(OPERATIONS, &labels),
                    bytes: counter!(BYTES, &labels),
                    errors: counter!(ERRORS, &labels),
                    seconds: histogram!(SECONDS, &labels),
                }
            }),
        }
    }

    pub(crate) fn in_flight(&self, count: usize) {
        self.in_flight.set(count as f64);
    }

    pub(crate) fn record(&self, op: Op, bytes: u64, elapsed: Duration, good: bool) {
        let metrics = &self.ops[op as usize];
        metrics.operations.increment(1);
        metrics.seconds.record(elapsed);
        if good {
            metrics.bytes.increment(bytes);
        } else {
            metrics.errors.increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_op_has_its_own_handles() {
        for (index, op) in Op::ALL.into_iter().enumerate() {
            assert_eq!(op as usize, index);
        }
    }
}
