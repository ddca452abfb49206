//! Which drives hold a band: pure functions over failure domains and free capacity.
//!
//! - [`propose`]: bands onto drives, a batch at a time; [`propose_replacement`]: a fresh drive for one column.
//! - [`depth_mib`]: how much of unequal domains bands can reach at all.
//!
//! It promises:
//! - The columns of a band lie on distinct drives, and no failure domain has more of them than the policy allows. Where
//!   domains are scarce k shrinks; m and that limit never change.
//! - Domains, and drives within them, are used in proportion to their free space, within a batch too; and a batch
//!   that fits in any way is placed.
//! - Equal input gives equal output: no clock, no randomness but the seed, integers only.
//! - **Minimal movement**: a band's columns stay where they are. A changed topology changes where later bands go; a
//!   replacement moves one column and leaves the others.
//!
//! It commits nothing and remembers nothing: the metadata service checks a proposal again when it is applied. Which
//! columns move when drives are filled unevenly is decided by their owners (`docs/design/healing.md`).
//!
//! The reasons are in `docs/design/placement.md`.

mod depth;
mod propose;
mod request;
mod spread;
mod survivable;
mod topology;

pub use depth::{column_space, depth_mib};
pub use propose::{propose, propose_replacement};
pub use request::{Placement, Policy, Refusal, Request};
pub use survivable::Survivable;
pub use topology::{Domain, DomainLevel, Drive, FreeChunks, Home, Topology};
pub use weft_proto::band::DriveClass;
