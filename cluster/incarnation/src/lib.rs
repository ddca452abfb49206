//! One incarnation of an agent: what it does with the drives of the cluster and with the volumes that it owns
//! (`docs/design/overview.md`, "Ownership and fencing").
//!
//! ```text
//!  cluster map ─► ownership ─ take over, serve, hand over, delete ─► engines (weft-volume)
//!                    │ │                                               │ Seams
//!                    │ └─ fence ─► fabric ◄─ lease, drives ────────────┤
//!                    │               │ DriveTransport                  │
//!                    │            each drive: local_drive, or the      │
//!                    │            agent's, over the wire               │
//!                    └──────────► metadata ◄─ directory ◄──────────────┘
//! ```
//!
//! Promises:
//!
//! - **An incarnation registers with a drive once.** A registration that is missing later means that it was fenced, and
//!   ends it, unless the drive has forgotten everybody's (`docs/design/fencing.md`).
//! - **An epoch is served only** after every incarnation that died was fenced on n − m drives of each band that is recovered,
//!   that is on record, the former epoch was recovered, and the former owner's lease has run out.
//! - **An epoch that cannot go on is surrendered.** If surrender fails or is not available, and the cluster still takes the node for
//!   the owner, the incarnation ends.
//!
//! It reads no clock and spawns on no runtime of its own: time and tasks come from [`weft_volume::seams::Env`], so that
//! the agent runs it over tokio and the simulator over simulated time, unchanged. What is woken is woken in order.
//!
//! It does not speak NVMe or gRPC: how a drive is reached is [`transport::DriveTransport`], how the metadata service is
//! asked [`metadata::Metadata`]. What becomes of volumes is told to an [`ownership::Observer`].
//!
//! [`healing`] rebuilds, drains and rebalances the bands of the volumes that it owns, and [`scrub`] verifies them.
//!
//! [`threads`] spreads the volumes over several data threads, each with a fabric and an ownership of its own.
//!
//! [`base_cache`] keeps the blocks that the clones of all threads read from their bases.
//!
//! [`recovery`] works out the metadata from the drives alone.
//!
//! [`forwarding`] decides where a host's command goes: to the local engine, to the owner, or back to the host.

pub mod base_cache;
mod batching;
pub mod bounds;
pub mod deallocation;
pub mod directory;
pub mod fabric;
pub mod forwarding;
pub mod healing;
pub mod lease_loss;
pub mod local_drive;
mod marks;
pub mod metadata;
pub mod ownership;
pub mod published;
pub mod recovery;
pub mod reservations;
pub mod scan_sets;
pub mod scrub;
mod strays;
pub mod threads;
mod time;
pub mod transport;
pub mod write_marks;
