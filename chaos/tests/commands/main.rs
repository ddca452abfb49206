//! The binaries `chaos` and `weft-chaos`, as an operator runs them.

#![allow(clippy::unwrap_used, reason = "test code")]

mod existing_cluster;
mod own_cluster;
