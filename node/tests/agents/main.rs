//! Black-box tests on real agents. They are one binary, so that other tests use the CPUs while one waits.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adapter;
mod backup;
mod bad_days;
mod bad_input;
mod changed_drives;
mod common;
mod compression;
mod confinement;
mod control_plane;
mod drive_faults;
mod drive_transport;
mod encryption;
mod external_drives;
mod fabric;
mod fixtures;
mod full_pool;
mod ghost_writes;
mod guests;
mod healing;
mod health;
mod host_secrets;
mod host_tls;
mod identify;
mod interrupted;
mod listeners;
mod log_budget;
mod members;
mod operations;
mod ordinary_input;
mod qos;
mod recovery;
mod replaced;
mod resize;
mod salvage;
mod security;
mod shared_volumes;
mod sigterm;
mod snapshots;
mod transfer;
mod trash;
