//! Black-box tests on real agents. They are one binary, so that other tests use the CPUs while one waits.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod adapter;
mod api;
mod backup;
mod bad_days;
mod bad_input;
mod bench_volume;
mod changed_drives;
mod common;
mod compression;
mod confinement;
mod control_plane;
mod csi;
mod dashboards;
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
mod http;
mod identify;
mod interrupted;
mod listeners;
mod log_budget;
mod many_servers;
mod many_threads;
mod members;
mod operations;
mod ordinary_input;
mod qos;
mod recovery;
mod redfish;
mod replaced;
mod resize;
mod salvage;
mod security;
mod service;
mod shared_volumes;
mod shipped;
mod sigterm;
mod snapshots;
#[cfg(debug_assertions)]
mod supervision;
mod transfer;
mod trash;
mod volume_change;
