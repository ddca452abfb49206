//! Fault tests on real agents, as binaries: nothing depends on this crate. The simulator is the crate `weft-sim`.
//!
//! - `guest` (`src/bin/guest`): the Linux kernel as a host of a volume, and its nvmet as an external drive, in
//!   QEMU guests ([`guest`]).
//! - `chaos` and `weft-chaos` ([`command`]): real agents under a seeded [`nemesis`], [`clients`] that record a [`history`],
//!   and a [`checker`] that says whether any correct volume could have behaved so. A [`scenario`] replaces the nemesis
//!   with permanent losses or planned changes, and measures how the cluster heals.

pub mod clients;
pub mod command;
pub mod guest;
mod interrupt;
pub mod isolation;
pub mod mirror;
pub mod nemesis;
pub mod scenario;
pub mod snapshots;
pub mod upgrade;

pub use weft_volume::testing::{checker, history};
