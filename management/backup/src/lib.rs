//! Backups of volumes, in a directory or in S3 (`docs/format/backup.md`).
//!
//! ```text
//! manifest ─► an index page for each GiB ─► a chunk for each MiB that is not all zeroes
//!                                        └► packs of the blocks that have changed since their chunks were stored
//! ```
//!
//! Pages, chunks and packs are named by their checksum. So each backup is complete by itself, shares what has not changed with
//! all others, and can be deleted in any order. This crate knows no cluster: volumes are a [`Source`] or a [`Sink`].

pub mod codec;
mod create;
mod damage;
mod error;
mod foreign;
mod listing;
mod location;
mod lock;
mod manifest;
mod pack;
mod page;
mod plan;
mod prune;
mod reader;
mod repository;
mod restore;
mod retention;
mod roster;
mod store;
mod successors;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

pub use create::Source;
pub use error::{Error, Result};
pub use listing::Entry;
pub use location::Location;
pub use manifest::{BackupName, Description, Manifest, Origin};
pub use page::Page;
pub use prune::Pruned;
pub use reader::Reader;
pub use repository::Repository;
pub use restore::Sink;
pub use retention::{expired, expired_under_own_rules};
pub use verify::Verified;

/// The unit in which data is stored.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// Calls to a volume, or listings, that are in flight at once.
const DEPTH: usize = 8;
