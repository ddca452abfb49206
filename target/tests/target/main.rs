//! The target as hosts and guests see it.

#![allow(clippy::unwrap_used, reason = "test code")]

mod common;
mod fencing;
mod gather;
mod late;
mod paused;
mod rdma;
mod reservation_file;
mod transports;
mod vfio_user;
mod vhost_user;
mod wire;
