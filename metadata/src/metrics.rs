//! The metrics of this crate: one table, and the functions that count.

use std::time::Duration;

use weft_proto::band::BandPurpose;
use weft_proto::units::MIB;

use weft_state::events::Cause;
use weft_state::reserve::PoolSpace;

weft_proto::metrics! {
    APPLIED_INDEX = "weft_raft_applied_index", Gauge, "", [],
        "Index of the last Raft log entry that this agent has applied.";
    COMMANDS = "weft_metadata_commands_total", Counter, "", ["result"],
        "Metadata commands that this agent applied from the Raft log, by result: applied, unchanged or \
         refused.";
    DEATHS = "weft_metadata_incarnations_declared_dead_total", Counter, "", ["cause"],
        "Agent incarnations that this agent declared dead as Raft leader, by cause: refused (the control \
         port refused connections) or silent (heartbeat timeout).";
    IS_LEADER = "weft_raft_is_leader", Gauge, "", [],
        "1 if this agent is the Raft leader and a majority has acknowledged it in the last 3 s, otherwise 0.";
    LOG_BYTES = "weft_raft_log_bytes", Gauge, "bytes", [],
        "Size of the Raft write-ahead log on disk.";
    LOG_FLUSH = "weft_raft_log_flush_seconds", Histogram, "seconds", [],
        "Time to write and flush one batch of the Raft write-ahead log.";
    MAP_VERSION = "weft_metadata_map_version", Gauge, "", [],
        "Version of the cluster map that this agent has applied.";
    POOL_AVAILABLE = "weft_metadata_pool_available_bytes", Gauge, "bytes", ["pool"],
        "Raw space in a pool that is still available for host writes, including their parity; 0 when the \
         pool is full. Every agent reports the same value.";
    POOL_CAPACITY = "weft_metadata_pool_capacity_bytes", Gauge, "bytes", ["pool"],
        "Raw capacity that volumes can use on a pool's in-service drives, including parity and the reserve. \
         Every agent reports the same value.";
    SNAPSHOTS = "weft_raft_snapshots_total", Counter, "", ["origin"],
        "Raft snapshots persisted, by origin: built (by this agent) or installed (from the leader).";
    TERM = "weft_raft_term", Gauge, "", [],
        "Current Raft term of this agent.";
    TAKEOVERS = "weft_metadata_takeovers_total", Counter, "", [],
        "Volume epochs that this agent, as Raft leader, granted to a new owner in a takeover.";
}

pub(crate) fn log_flushed(elapsed: Duration, disk_bytes: u64) {
    metrics::histogram!(LOG_FLUSH).record(elapsed.as_secs_f64());
    metrics::gauge!(LOG_BYTES).set(disk_bytes as f64);
}

pub(crate) fn applied(index: u64, map_version: u64) {
    metrics::gauge!(APPLIED_INDEX).set(index as f64);
    metrics::gauge!(MAP_VERSION).set(map_version as f64);
}

pub(crate) fn command(result: &'static str) {
    metrics::counter!(COMMANDS, "result" => result).increment(1);
}

pub(crate) fn pool(name: &str, space: &PoolSpace) {
    let available = space.available_mib(BandPurpose::User) * MIB;
    metrics::gauge!(POOL_AVAILABLE, "pool" => name.to_owned()).set(available as f64);
    metrics::gauge!(POOL_CAPACITY, "pool" => name.to_owned()).set((space.allocatable_mib * MIB) as f64);
}

pub(crate) fn snapshot(origin: &'static str) {
    metrics::counter!(SNAPSHOTS, "origin" => origin).increment(1);
}

/// Has the series of deaths begin at 0: an alert on an increase would miss a first event that one begins with.
pub(crate) fn no_deaths_yet() {
    for cause in [Cause::Refused, Cause::Silent] {
        metrics::counter!(DEATHS, "cause" => cause.label()).increment(0);
    }
}

pub(crate) fn declared_dead(cause: &'static str) {
    metrics::counter!(DEATHS, "cause" => cause).increment(1);
}

pub(crate) fn takeovers(count: u64) {
    metrics::counter!(TAKEOVERS).increment(count);
}

pub(crate) fn raft(term: u64, is_leader: bool) {
    metrics::gauge!(TERM).set(term as f64);
    metrics::gauge!(IS_LEADER).set(if is_leader { 1.0 } else { 0.0 });
}
