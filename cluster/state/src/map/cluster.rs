//! The records of the cluster as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};
use weft_message::{Message, message};
use weft_proto::band::{GrantMark, WINDOW_ROWS_DEFAULT};
use weft_proto::id::{BandId, ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, NodeId, VolumeId};

/// The cluster's identity and settings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The ID in every label and every stripe header.
    pub id: ClusterId,
    /// The name that is shown to people.
    pub name: String,
    /// Authenticates labels and stripe headers, so that a guest's data can never be taken for a header.
    pub authentication_key: [u8; 32],
    /// The Host Identifier of the cluster's own registration on every drive. That registration is used only to fence.
    pub fencing_host_id: HostId,
    /// Reservation key of that registration, never 0.
    pub fencing_key: u64,
    /// The settings that an operator may change.
    pub settings: Settings,
    /// Counts recoveries from the drives.
    #[serde(default)]
    pub generation: u64,
    /// The drives that recoveries did not find, oldest recovery first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absences: Vec<Absence>,
}

impl Cluster {
    /// Returns the ID by which Raft members and agents recognise their own cluster. The ID differs between the generations
    /// of one cluster, so a voter from before a recovery is refused like a voter of another cluster.
    #[must_use]
    pub fn group_id(id: ClusterId, generation: u64) -> ClusterId {
        ClusterId((u128::from_be_bytes(id.0) ^ u128::from(generation)).to_be_bytes())
    }
}

impl std::fmt::Debug for Cluster {
    // The keys are secrets, and must not reach a log through a debug print.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Cluster-wide settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The number of Raft voters that the leader aims at: 1, 3 or 5.
    pub voters: u8,
    /// The largest size of a volume.
    pub volume_bytes_max: u64,
    /// The window of bands granted from now on: the rows that a band's writes in flight may span. A takeover reads that many
    /// rows past the last write that it finds. At least [`WINDOW_ROWS_DEFAULT`], which holds the root of the largest volume.
    pub window_rows: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            voters: 3,
            // Derived: 2^34 blocks of 4 KiB, which a page-map key holds with room to spare.
            volume_bytes_max: 64 << 40,
            window_rows: WINDOW_ROWS_DEFAULT,
        }
    }
}

/// The evidence that the state is outdated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outdated {
    /// The name of the drive.
    pub drive: String,
    /// The mark on the drive.
    pub found: GrantMark,
    /// The last grant on it that the state knows.
    pub known: GrantMark,
}

impl Outdated {
    /// What an operator should do.
    #[must_use]
    pub fn remedy() -> Message {
        message!(
            "put the newest data directories back, or run `weft recover --dry-run` to see what the drives hold and then \
             `weft recover`"
        )
    }
}

/// The drives that one recovery did not find, and the volumes that may depend on these drives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// The generation that the recovery began.
    pub generation: u64,
    /// The UUID in each drive's label, or `None` if no catalog listed the drive. The map has the drive under a random UUID.
    pub drives: BTreeMap<DriveId, Option<DriveUuid>>,
    /// Bands from this ID on were granted after the recovery.
    pub first_band: BandId,
    /// The volumes that were restored as doubtful, each with the epoch of its root.
    pub doubtful: BTreeMap<VolumeId, Epoch>,
    /// The volumes that could not be restored.
    pub lost: BTreeSet<VolumeId>,
    /// The IDs that the missing servers may have given to volumes while they ran alone.
    pub unknown: Range<VolumeId>,
}

impl Absence {
    /// Whether the recovery may have lost acknowledged writes.
    #[must_use]
    pub fn has_losses(&self) -> bool {
        !self.doubtful.is_empty() || !self.lost.is_empty() || !self.unknown.is_empty()
    }

    /// Whether the recovery may have failed to restore `volume`.
    #[must_use]
    pub fn may_have_dropped(&self, volume: VolumeId) -> bool {
        self.lost.contains(&volume) || self.unknown.contains(&volume)
    }
}

/// A shutdown that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// A node has started again if it has this incarnation, or a later one.
    pub first_incarnation: IncarnationId,
    /// The nodes that were down before, and are not waited for.
    pub absent: BTreeSet<NodeId>,
}

/// The right of one caller to stop some nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopReservation {
    /// The caller's name. A reservation without a holder also ends when all its nodes have started again.
    pub holder: Option<String>,
    /// The ID of the last request that has taken or renewed the reservation.
    pub request: u64,
    /// The reserved nodes, each with its incarnation at the time of that request.
    pub nodes: BTreeMap<NodeId, Option<IncarnationId>>,
    /// The duration of the reservation, in seconds.
    pub seconds: u64,
    /// The expected end, in seconds since 1970. For display only.
    pub until: u64,
    /// The uptime at which the reservation ends. `None` until the next tick starts the period.
    pub end: Option<u64>,
}

impl StopReservation {
    /// The range of [`Self::seconds`].
    pub const SECONDS: RangeInclusive<u64> = 5..=86_400;
}

impl StopReservation {
    /// Whether this reservation has the same named holder and the same nodes as `earlier`.
    pub(crate) fn renews(&self, earlier: &Self) -> bool {
        self.holder.is_some() && self.holder == earlier.holder && self.nodes.keys().eq(earlier.nodes.keys())
    }
}
