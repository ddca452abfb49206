//! Who gets a pool's space, and when its volumes collect garbage (`docs/design/capacity.md`). Level 7.
//!
//! Two limits apply. Live data may fill only part of the bands, so that compaction always finds garbage for a host that
//! overwrites. And each purpose of a band leaves free what the more urgent ones need. `apply` computes with all of this,
//! so a change to its results needs a new level.

mod budget;
mod commands;
mod guarantees;
mod ledger;
mod pressure;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use budget::Budget;
pub use budget::bands_max;
pub use commands::{RebuildRoom, SpaceCommand};
pub(crate) use ledger::{Ledger, Reserve, room_in};
pub use usage::VolumeUsage;
pub(crate) use usage::{UsageSums, usage_counts_every_band};

/// The share of the bands that live data fills at the stated capacity, in percent.
pub(crate) const FILL_STATED: u64 = 90;
/// The share at which a pool is full. The difference covers page maps and the error of the owners' estimates.
pub(crate) const FILL_ADMITTED: u64 = 92;
/// The share at which guaranteed volumes are refused too. The difference covers what others write until they learn of a full pool.
const FILL_GUARANTEED: u64 = 95;
/// The share at which background copies stop: just above 95 % of the stated capacity.
pub(crate) const FILL_BY_COPIES: u64 = 86;
/// Background copies leave the capacity, and the quota, divided by this to hosts.
pub(crate) const KEPT_FOR_HOSTS_DIVISOR: u64 = 20;
