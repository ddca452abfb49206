//! The simulator, and the fault tests of an existing cluster.

#![allow(clippy::unwrap_used, reason = "test code")]

#[cfg(feature = "agents")]
mod existing_cluster;
mod sim;
