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

pub use crate::command::pools::SpaceCommand;
pub use crate::layout::usage::VolumeUsage;
pub use crate::map::pool::RebuildRoom;
pub use budget::{Budget, bands_max};
pub(crate) use ledger::{Ledger, Reserve, room_in};
