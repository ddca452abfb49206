//! The one model of a volume (`docs/design/volume-model.md`). The stored fields from which damage, dependencies, keys and
//! retention follow are private to this module, which therefore also has the commands that change them.
//!
//! - [`Kind`] says what a volume is, and [`Kind::allows`] what may be done with it.
//! - [`Source`] names another volume that holds some of a volume's bytes.
//! - [`Protection`] compares what a volume has achieved on the drives with what its settings promise.
//! - A [`Gap`] between the two is work, which the leader starts with a [`GapCommand`].
//! - [`Damage`] is found in a volume and in all its sources at once.
//! - A [`Doubt`] about a volume's contents stops the automatic steps that would destroy its other copies.
//! - A [`Lowering`] of protection or retention needs an operator's consent.

pub(crate) mod backups;
pub(crate) mod clones;
mod consent;
mod damage;
pub(crate) mod dedup;
mod gaps;
pub(crate) mod keys;
mod kind;
mod promise;
mod protection;
pub(crate) mod purpose;
pub(crate) mod record;
mod remedies;
mod shapes;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod trash;

pub use crate::command::recovery::Doubt;
pub use crate::command::services::GapCommand;
pub use crate::map::services::Flattening;
pub use consent::{Lowering, protection_is_kept};
pub(crate) use damage::doubts_keep_snapshots;
pub use damage::{Damage, Harm};
pub use gaps::{Cause, Closing, Gap};
pub use kind::{Kind, Operation};
pub use protection::Protection;
pub use record::Strength;
pub(crate) use shapes::{ShapeCounts, shapes_are_current};
pub use sources::{Need, Source, SourceRole};
