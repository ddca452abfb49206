//! Every metric of this crate, declared once.
//!
//! [`METRICS`] is the list that `weft metrics list` prints; [`Recorder`] and the functions below are the only places
//! that record. Labels come from closed enums: no address, no NQN, no LBA.

use std::time::Duration;

use metrics::{Counter, Histogram, counter, gauge, histogram};

weft_proto::metrics! {
    COMMANDS = "weft_initiator_commands_total", Counter, "commands", ["op"],
        "I/O commands from this agent's NVMe/TCP initiator that completed with any status or were lost with \
         their connection.";
    COMMAND_ERRORS = "weft_initiator_command_errors_total", Counter, "commands", ["op"],
        "I/O commands from this agent's NVMe/TCP initiator that completed with an error status or were lost \
         with their connection.";
    COMMAND_SECONDS = "weft_initiator_command_seconds", Histogram, "seconds", ["op"],
        "Latency of I/O commands from this agent's NVMe/TCP initiator, from submission to completion, \
         including the wait for a queue slot.";
    BYTES = "weft_initiator_bytes_total", Counter, "bytes", ["op"],
        "Payload bytes of successful I/O commands from this agent's NVMe/TCP initiator.";
    CONTROLLERS = "weft_initiator_controllers", Gauge, "controllers", [],
        "Remote controllers that this agent's NVMe/TCP initiator is connected to.";
    CONNECTS = "weft_initiator_connects_total", Counter, "attempts", ["result"],
        "Attempts by this agent's NVMe/TCP initiator to connect to a controller, by result: connected or \
         failed.";
    DISCONNECTS = "weft_initiator_disconnects_total", Counter, "associations", ["reason"],
        "Associations of this agent's NVMe/TCP initiator that ended, by reason: disconnected (by this \
         agent), peer_closed, peer_terminated, socket, protocol, command_timeout or keep_alive.";
    HOST_RETRIES = "weft_initiator_host_retries_total", Counter, "retries", [],
        "Operations that the initiator's multipath layer resubmitted after a path failed.";
    HOST_ERRORS = "weft_initiator_host_errors_total", Counter, "operations", [],
        "Operations that the initiator's multipath layer failed to its caller, because the error was not \
         retryable or the retries timed out.";
}

/// An I/O command, as the label `op` has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Flush,
    Write,
    Read,
    WriteZeroes,
    Deallocate,
}

impl Op {
    const ALL: [(Self, &'static str); 5] = [
        (Self::Flush, "flush"),
        (Self::Write, "write"),
        (Self::Read, "read"),
        (Self::WriteZeroes, "write_zeroes"),
        (Self::Deallocate, "deallocate"),
    ];
}

/// Handles of one controller's metrics, looked up once.
pub(crate) struct Recorder {
    ops: [OpRecorder; Op::ALL.len()],
}

struct OpRecorder {
    commands: Counter,
    errors: Counter,
    bytes: Counter,
    seconds: Histogram,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self {
            ops: Op::ALL.map(|(_, op)| OpRecorder {
                commands: counter!(COMMANDS, "op" => op),
                errors: counter!(COMMAND_ERRORS, "op" => op),
                bytes: counter!(BYTES, "op" => op),
                seconds: histogram!(COMMAND_SECONDS, "op" => op),
            }),
        }
    }

    pub(crate) fn finished(&self, op: Op, bytes: u64, took: Duration, succeeded: bool) {
        let recorder = &self.ops[op as usize];
        recorder.commands.increment(1);
        recorder.seconds.record(took);
        if succeeded {
            recorder.bytes.increment(bytes);
        } else {
            recorder.errors.increment(1);
        }
    }
}

pub(crate) fn connect_finished(connected: bool) {
    let result = if connected { "connected" } else { "failed" };
    counter!(CONNECTS, "result" => result).increment(1);
}

pub(crate) fn controller_added() {
    gauge!(CONTROLLERS).increment(1.0);
}

pub(crate) fn controller_removed(reason: &'static str) {
    gauge!(CONTROLLERS).decrement(1.0);
    counter!(DISCONNECTS, "reason" => reason).increment(1);
}

pub(crate) fn host_retry() {
    counter!(HOST_RETRIES).increment(1);
}

pub(crate) fn host_error() {
    counter!(HOST_ERRORS).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_numbered_as_they_are_listed() {
        for (index, (op, _)) in Op::ALL.into_iter().enumerate() {
            assert_eq!(op as usize, index);
        }
    }
}
