//! The records of a volume's data services.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_proto::id::{Epoch, SnapshotId, VolumeId};
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

use crate::defaults::is_default;
use crate::refusal::{Refusal, invalid};

/// The progress of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// The owner has yet to cut the snapshot, which fixes the writes that it contains.
    Requested,
    /// The owner of this epoch has cut the snapshot, and holds writes back until the rest of the group is cut.
    Held(Epoch),
    /// The whole group is cut. An owner that has the snapshot must confirm it, and any other owner must abort it.
    Cut,
    /// A root names the snapshot, but the rest of the group is not confirmed yet.
    Confirmed,
    /// The snapshot is complete and usable.
    Ready,
    /// A recovery has found the snapshot in a root. Like [`Self::Cut`], but the snapshot is confirmed or aborted alone,
    /// since its group may have been ready for a long time.
    Recovered,
}

/// A return to a snapshot's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revert {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Identifies the request, so that the revert is carried out only once.
    pub request: u64,
    /// The owner has confirmed the revert.
    pub is_done: bool,
}

/// The number of renewals so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lease(pub u64);

impl Lease {
    /// The interval of renewals.
    pub const RENEWAL: Duration = Duration::from_secs(5);

    /// The leader ends a lease that was not renewed for this long.
    pub const EXPIRY: Duration = Duration::from_secs(60);

    pub(crate) fn renew(&mut self) {
        self.0 = self.0.wrapping_add(1);
    }
}

/// One hold on a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// `None` for an operator's hold.
    pub lease: Option<Lease>,
    /// Whether only an administrator can release it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_administrators: bool,
}

/// The snapshot that a clone reads from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The snapshot's volume.
    pub volume: VolumeId,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Its UUID. After a recovery another snapshot could have its number.
    pub uuid: [u8; 16],
    /// Its size.
    pub size_bytes: u64,
    /// The clone's owner is copying it.
    pub is_flattening: bool,
}

/// Why a clone is flattened. Level 8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flattening {
    /// The clone was moved to another pool, so its inherited data should be in that pool too.
    #[serde(skip_serializing_if = "is_default")]
    pub follows_move: bool,
    /// The value of `follows_move` before the move that can still be cancelled.
    #[serde(skip_serializing_if = "is_default")]
    pub followed_earlier_move: bool,
    /// The leader has started the flattening. The flattening runs at the rates of healing, and stops if the gap
    /// disappears.
    #[serde(skip_serializing_if = "is_default")]
    pub closes_gap: bool,
    /// The UUID of the snapshot that was the volume's base before the flattening. The UUID identifies a repeated request to
    /// create the clone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_base: Option<[u8; 16]>,
}

/// A volume's key, encrypted with a cluster key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The ID of that cluster key.
    pub cluster_key: String,
    /// In Base64.
    pub wrapped: String,
}

impl WrappedKey {
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        check_id(&self.cluster_key)?;
        match self.wrapped.len() {
            1..=256 => Ok(()),
            _ => Err(invalid("wrapped key", "1 to 256 characters")),
        }
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), Refusal> {
    let is_valid = id.len() == 16 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid
        .then_some(())
        .ok_or_else(|| invalid("key ID", "16 hexadecimal digits"))
}

/// What is known of a deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// The name that the volume had.
    pub name: String,
    /// When it was deleted, in seconds since 1970.
    pub at: u64,
    /// From when on it is purged, as soon as it has no clones.
    pub until: u64,
    /// The cluster's [uptime](crate::time) shortly after the deletion. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uptime: Option<u64>,
}

impl Trashed {
    /// Returns the uptime at which its period ends, once that has started.
    pub(crate) fn retained_until(&self) -> Option<u64> {
        match self.until.saturating_sub(self.at) {
            0 => Some(0),
            period => Some(self.uptime?.saturating_add(period)),
        }
    }
}

/// The progress of an unfinished volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filling {
    /// The name that it gets at the end.
    pub name: String,
    /// The UUID of the snapshot that is restored. Without one, the volume is deleted when its writer stops.
    pub source: Option<[u8; 16]>,
    /// Everything before this offset has been written.
    pub done_bytes: u64,
    /// Drawn by the client that may write, or 0 if there is none.
    pub writer: u64,
    /// The writer's lease.
    pub lease: Lease,
}

/// An import or a restore that changes a volume in place. The update lasts until its writer finishes, or the volume is reverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Drawn by the client that may write.
    pub writer: u64,
    /// The snapshot with the contents from before the update.
    pub former: SnapshotId,
}

/// The reservations of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reservations {
    /// Counts the changes of the table.
    pub serial: u64,
    /// Who is registered, and what is held.
    pub table: ReservationTable,
    /// What hosts are to be told of the latest changes, each with the serial of its change.
    pub notices: VecDeque<(u64, Notice)>,
}

impl Reservations {
    /// Whether no host has ever registered.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.serial == 0
    }

    /// Returns the notices of the changes after `serial`.
    pub fn notices_after(&self, serial: u64) -> impl Iterator<Item = Notice> {
        let newer = self.notices.iter().filter(move |(of, _)| *of > serial);
        newer.map(|(_, notice)| *notice)
    }
}
