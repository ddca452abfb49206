//! Incarnations over simulated drives and metadata.

#![allow(clippy::unwrap_used, reason = "test code")]

mod fabric;
mod ownership;
mod recovery;
