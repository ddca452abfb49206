//! Black-box tests on real agents. One program, so that what waits in one of them leaves the processors to the others.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_days;
mod bad_input;
mod common;
mod external_drives;
mod fixtures;
mod full_pool;
mod ghost_writes;
mod guests;
mod interrupted;
mod log_budget;
mod replaced;
mod resize;
