//! Placement through its public interface.

#![allow(clippy::unwrap_used, reason = "test code")]

mod bands;
mod depth;
mod properties;
mod shards_per_domain;
