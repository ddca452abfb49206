//! The metadata service: Raft over the cluster state, which is a crate of its own (`weft-state`).
//!
//! ```text
//!   agents, command line ──► client ──► service ──► openraft ──► store ──► cluster state
//!                                          ▲           │
//!                             a leader's decisions    log
//! ```
//!
//! - `log`, `store`: the write-ahead log, the state machine and its snapshots; [`envelope`]: how bytes are wrapped;
//! - [`service`]: a member of the group, over gRPC; [`client`]: everybody else's way to it;
//! - [`transport`]: connections with TLS; [`access`]: who may make which call.
//!
//! Architecture invariant: metadata is off the data path. It is asked per band, per root and per change of owner,
//! never per I/O; and what it has acknowledged survives the restart of any or all members.

// The fuzzer knocks at neither `client` nor `service`, and they are most of what there is to compile.
#![cfg_attr(
    fuzzing,
    allow(dead_code, unused_imports, reason = "used by the two that are left out")
)]

#[cfg(not(fuzzing))]
pub mod access;
#[cfg(not(fuzzing))]
mod actor;
#[cfg(not(fuzzing))]
mod belonging;
#[cfg(not(fuzzing))]
pub mod client;
#[cfg(test)]
mod crash;
mod disk;
pub mod envelope;
#[cfg(fuzzing)]
pub mod fuzzing;
mod log;
pub mod metrics;
mod raft;
#[cfg(not(fuzzing))]
pub mod service;
#[cfg(not(fuzzing))]
pub mod status;
mod store;
#[cfg(all(feature = "testing", not(fuzzing)))]
pub mod testing;
#[cfg(not(fuzzing))]
pub mod transport;
mod wire;

#[cfg(not(fuzzing))]
pub use client::{ClientError, MetadataClient};
#[cfg(not(fuzzing))]
pub use service::{Config, MetadataService};
pub use wire::{DriveUsage, Status, VolumeCounts};
