//! Every metric of this crate, declared once.
//!
//! [`METRICS`] is the list that `weft metrics list` prints; the functions below are the only places that record.
//! Labels come from closed enums: no host's name, no LBA, no NSID.

use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

weft_proto::metrics! {
    COMMANDS = "weft_target_commands_total", Counter, "commands", ["op"],
        "NVMe commands that this agent's target completed, with any status.";
    COMMAND_ERRORS = "weft_target_command_errors_total", Counter, "commands", ["op"],
        "NVMe commands that this agent's target completed with an error status.";
    COMMAND_SECONDS = "weft_target_command_seconds", Histogram, "seconds", ["op"],
        "Latency of NVMe commands at this agent's target, from the arrival of the command and its data \
         until the completion is queued.";
    BYTES = "weft_target_bytes_total", Counter, "bytes", ["op"],
        "Payload bytes of NVMe commands that this agent's target completed successfully.";
    INFLIGHT = "weft_target_commands_in_flight", Gauge, "commands", [],
        "NVMe commands that this agent's target has received and not yet completed, over all connections.";
    CONNECTIONS = "weft_target_connections", Gauge, "connections", [],
        "Open NVMe/TCP connections to this agent's target.";
    CONNECTIONS_EVICTED = "weft_target_connections_evicted_total", Counter, "connections", [],
        "Unauthenticated NVMe/TCP connections, including discovery controllers, that this agent's target closed to \
         make room for a new connection or controller.";
    LIMIT_REFUSALS = "weft_target_limit_refusals_total", Counter, "connections", ["limit"],
        "NVMe/TCP connections that this agent's target refused, by the key of `[limits]` that the peer had reached: \
         address_connections, host_connections or host_controllers.";
    CONNECTIONS_THROTTLED = "weft_target_connections_throttled_total", Counter, "connections", [],
        "Times that this agent's target began to slow an NVMe/TCP connection down because its host, or all \
         unauthenticated peers, had too much data in flight.";
    CONNECT_TIMEOUTS = "weft_target_connect_timeouts_total", Counter, "connections", [],
        "NVMe/TCP and vfio-user connections that this agent's target closed because they had not completed \
         their Connect, authentication or version negotiation in time.";
    GUESTS_REFUSED = "weft_target_guests_refused_total", Counter, "connections", [],
        "vfio-user connections that this agent's target refused because the socket already had a client.";
    CONNECTIONS_TERMINATED = "weft_target_connections_terminated_total", Counter, "connections", [],
        "NVMe/TCP connections that this agent's target terminated with a C2HTermReq after a fatal transport \
         error.";
    CONTROLLERS = "weft_target_controllers", Gauge, "controllers", [],
        "NVMe controllers of this agent's target that have a host connected.";
    KEEP_ALIVE_EXPIRED = "weft_target_keep_alive_expired_total", Counter, "controllers", [],
        "NVMe controllers that this agent's target closed because the host's keep-alive timeout expired.";
    COMMANDS_LATE = "weft_target_commands_late_total", Counter, "commands", [],
        "NVMe commands that this agent's target rejected as stale, to prevent ghost writes: they waited so \
         long that the host may have retried them on another path.";
    RESERVATION_CONFLICTS = "weft_target_reservation_conflicts_total", Counter, "commands", [],
        "Operations that this agent's target rejected with Reservation Conflict, including late writes from \
         a fenced incarnation.";
    DOORBELLS_TRAPPED = "weft_target_doorbells_trapped_total", Counter, "doorbells", [],
        "Guest doorbell writes that arrived as vfio-user messages instead of through mapped memory. Each \
         one costs the guest a VM exit.";
}

/// The label `op`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Admin and fabrics commands.
    Admin,
    /// Read.
    Read,
    /// Write.
    Write,
    /// Flush.
    Flush,
    /// Write Zeroes.
    WriteZeroes,
    /// Dataset Management.
    Deallocate,
    /// Compare, alone or fused.
    Compare,
    /// Verify.
    Verify,
    /// Reservation commands.
    Reservation,
    /// An I/O command that was not understood.
    Other,
    /// Copy.
    Copy,
}

impl Op {
    const ALL: [(Self, &'static str); 11] = [
        (Self::Admin, "admin"),
        (Self::Read, "read"),
        (Self::Write, "write"),
        (Self::Flush, "flush"),
        (Self::WriteZeroes, "write_zeroes"),
        (Self::Deallocate, "deallocate"),
        (Self::Compare, "compare"),
        (Self::Verify, "verify"),
        (Self::Reservation, "reservation"),
        (Self::Other, "other"),
        (Self::Copy, "copy"),
    ];
}

struct OpHandles {
    commands: Counter,
    errors: Counter,
    bytes: Counter,
    seconds: Histogram,
}

/// Handles, looked up once per thread: the lookup is dearer than the count. The recorder has to be installed before
/// the thread serves its first command.
struct Handles {
    by_op: [OpHandles; Op::ALL.len()],
    inflight: Gauge,
}

thread_local! {
    static HANDLES: Handles = Handles {
        by_op: Op::ALL.map(|(_, op)| OpHandles {
            commands: counter!(COMMANDS, "op" => op),
            errors: counter!(COMMAND_ERRORS, "op" => op),
            bytes: counter!(BYTES, "op" => op),
            seconds: histogram!(COMMAND_SECONDS, "op" => op),
        }),
        inflight: gauge!(INFLIGHT),
    };
}

pub(crate) fn connection_evicted() {
    counter!(CONNECTIONS_EVICTED).increment(1);
}

pub(crate) fn limit_exceeded(limit: &'static str, connections: u64) {
    counter!(LIMIT_REFUSALS, "limit" => limit).increment(connections);
}

pub(crate) fn connection_throttled() {
    counter!(CONNECTIONS_THROTTLED).increment(1);
}

pub(crate) fn connect_timed_out() {
    counter!(CONNECT_TIMEOUTS).increment(1);
}

pub(crate) fn guest_refused() {
    counter!(GUESTS_REFUSED).increment(1);
}

/// A command has arrived.
pub(crate) fn command_started() {
    HANDLES.with(|handles| handles.inflight.increment(1));
}

/// A command has left without a completion: its connection is gone.
pub(crate) fn command_dropped() {
    HANDLES.with(|handles| handles.inflight.decrement(1));
}

/// A command is completed. `bytes` is its payload.
pub(crate) fn command_completed(op: Op, success: bool, bytes: u64, took: Duration) {
    HANDLES.with(|handles| {
        let by_op = &handles.by_op[op as usize];
        by_op.commands.increment(1);
        if success {
            by_op.bytes.increment(bytes);
        } else {
            by_op.errors.increment(1);
        }
        by_op.seconds.record(took);
        handles.inflight.decrement(1);
    });
}

/// Commands that were completed in the instant in which they arrived, to be counted together: nobody could have seen
/// them in flight, and one look at the clock does for all.
#[derive(Default)]
pub(crate) struct Tally {
    by_op: [Completed; Op::ALL.len()],
    any: bool,
}

#[derive(Clone, Copy, Default)]
struct Completed {
    commands: usize,
    errors: u64,
    bytes: u64,
}

impl Tally {
    /// A command that has not been counted as started is completed. `bytes` is its payload.
    pub(crate) fn add(&mut self, op: Op, success: bool, bytes: u64) {
        let completed = &mut self.by_op[op as usize];
        completed.commands += 1;
        if success {
            completed.bytes += bytes;
        } else {
            completed.errors += 1;
        }
        self.any = true;
    }

    /// Counts all of them. They arrived at `arrived`.
    pub(crate) fn count(&mut self, arrived: Instant) {
        if !std::mem::take(&mut self.any) {
            return;
        }
        let took = arrived.elapsed();
        HANDLES.with(|handles| {
            for (by_op, completed) in handles.by_op.iter().zip(&mut self.by_op) {
                let Completed {
                    commands,
                    errors,
                    bytes,
                } = std::mem::take(completed);
                if commands == 0 {
                    continue;
                }
                by_op.commands.increment(commands as u64);
                by_op.bytes.increment(bytes);
                by_op.errors.increment(errors);
                by_op.seconds.record_many(took, commands);
            }
        });
    }
}

/// Counts a thing that is open while it lives.
pub(crate) struct Open(Gauge);

impl Open {
    pub(crate) fn connection() -> Self {
        Self::new(gauge!(CONNECTIONS))
    }

    pub(crate) fn controller() -> Self {
        Self::new(gauge!(CONTROLLERS))
    }

    fn new(gauge: Gauge) -> Self {
        gauge.increment(1);
        Self(gauge)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// This side ended a connection with a TermReq.
pub(crate) fn connection_terminated() {
    counter!(CONNECTIONS_TERMINATED).increment(1);
}

/// A command may have waited for longer than its host does.
pub(crate) fn command_late() {
    counter!(COMMANDS_LATE).increment(1);
}

/// A host was silent for too long.
pub(crate) fn keep_alive_expired() {
    counter!(KEEP_ALIVE_EXPIRED).increment(1);
}

/// An operation was refused because of a reservation.
pub(crate) fn reservation_conflict() {
    counter!(RESERVATION_CONFLICTS).increment(1);
}

/// A guest's doorbell came as a message.
pub(crate) fn doorbell_trapped() {
    counter!(DOORBELLS_TRAPPED).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_table_is_in_the_order_of_the_enum() {
        for (index, (op, _)) in Op::ALL.iter().enumerate() {
            assert_eq!(*op as usize, index);
        }
    }
}
