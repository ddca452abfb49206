//! The real host and the real target in one process, over loopback sockets ([`rig`]).

#![allow(unreachable_pub, clippy::unwrap_used, reason = "test code")]

mod association;
mod authentication;
mod commands;
mod gather;
mod in_doubt;
mod link;
mod multipath;
mod rdma;
mod remote_drive;
mod replacement;
mod rig;
mod slow_link;
