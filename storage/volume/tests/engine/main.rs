//! The volume engine in a simulated world.

#![allow(clippy::unwrap_used, reason = "test code")]

mod atomic;
mod common;
mod copies;
mod crash;
mod model;
mod no_parity;
mod salvage;
mod snapshots;
mod strays;
