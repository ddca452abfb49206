//! The stored record of a volume's data services. The fields from which dependencies, keys and retention follow are private to
//! the model, so other code has to ask for a verdict.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::compression::Compression;
use weft_proto::filter::FilterSpec;
use weft_proto::id::{ClusterId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::defaults::is_default;
use crate::labels::{Labels, Selector};
use crate::map::options::StoredOptions;
use crate::map::qos::{PartialQos, Qos};
use crate::map::replication::{PointId, Replication};
use crate::map::schedules::{BackupSchedule, BackupStatus, Schedule};
use crate::map::security::Authors;
use crate::map::services::{
    Base, Filling, Flattening, Hold, Reservations, Revert, SnapshotState, Trashed, Update, WrappedKey,
};
use crate::map::share::Share;

/// The data services of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Services {
    /// The snapshots, from the oldest to the newest.
    pub snapshots: BTreeMap<SnapshotId, Snapshot>,
    /// The number of the last snapshot that was requested.
    pub last_snapshot: u64,
    /// The snapshot schedules, by their interval in seconds.
    pub schedules: BTreeMap<u64, Schedule>,
    /// The last revert that was requested.
    pub revert: Option<Revert>,
    /// The snapshot that the volume is a clone of, until the clone is flattened.
    pub(super) base: Option<Base>,
    /// The wrapped key of an encrypted volume.
    pub(super) key: Option<WrappedKey>,
    /// The cluster key that wrapped `key` before, for as long as the volume's root may still have that wrapping.
    pub(super) previous_cluster_key: Option<String>,
    /// The codec of new writes.
    pub compression: Compression,
    /// The volume has been compressed at some time, so its page map may be large compared with its stored data.
    pub was_compressed: bool,
    /// The volume's limits and weight.
    pub qos: Qos,
    /// The limits and weight that an administrator has set, and that a volume operator cannot exceed. Level 7.
    #[serde(skip_serializing_if = "is_default")]
    pub qos_ceiling: PartialQos,
    /// The NVMe registrations and the reservation of the volume's hosts.
    #[serde(skip_serializing_if = "Reservations::is_unused")]
    pub reservations: Reservations,
    /// Set while the volume is in the trash, from where it can be restored.
    pub(super) trashed: Option<Trashed>,
    /// Set while an import or a restore has not finished writing the volume. Level 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filling: Option<Filling>,
    /// Set while an import or a restore has changed only a part of the volume. Level 9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<Update>,
    /// The writer that has last finished an update, which alone may repeat that. Level 9.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) updated_by: u64,
    /// The volume's own backup schedules, by repository. Level 7.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) backup_schedules: BTreeMap<String, BackupSchedule>,
    /// The results of all backup schedules that cover the volume, by repository. Level 7.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backups: BTreeMap<String, BackupStatus>,
    /// The repositories to which the volume was last backed up by a schedule, at this site or the other. Level 9.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub expected_backups: BTreeSet<String>,
    /// The volume's labels. Level 7.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// The intervals of the `schedules` that come from selectors. Level 7.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub selected_schedules: BTreeSet<u64>,
    /// The selectors with backup schedules that the volume no longer matches. Their retention still applies. Level 7.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) former_selectors: BTreeSet<Selector>,
    /// Set if the volume is the store of its pool's shared blocks. Level 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
    /// The volume's state in de-duplication. Level 7.
    #[serde(skip_serializing_if = "is_default")]
    pub sharing: Sharing,
    /// The volume's filters, from the host's side down. They never change. Level 7.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterSpec>,
    /// The volume's further settings. Level 8.
    #[serde(skip_serializing_if = "is_default")]
    pub extra: StoredOptions,
    /// Why the clone is flattened. Level 8.
    #[serde(skip_serializing_if = "is_default")]
    pub flattening: Flattening,
    /// The volume's part in a replication to or from another site. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<Replication>>,
    /// Who has made the volume's settings. Level 8.
    #[serde(skip_serializing_if = "is_default")]
    pub authors: Authors,
    /// Set if the volume is a share. Level 9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) share: Option<Box<Share>>,
}

impl Services {
    /// Whether the volume has never used a data service.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the services as a root records them.
    ///
    /// A root does not follow the progress of snapshots: after a recovery the owner confirms each snapshot that it finds,
    /// and aborts the other snapshots.
    #[must_use]
    pub fn for_root(&self) -> Self {
        let mut services = self.clone();
        services.previous_cluster_key = None;
        services.reservations.notices.clear();
        for snapshot in services.snapshots.values_mut() {
            snapshot.state = SnapshotState::Cut;
            snapshot.uptime = None;
            snapshot.holds.retain(|_, hold| hold.lease.is_none());
        }
        // A root may lag behind the end of an import, and a recovered volume must not be deleted as a leftover.
        services.filling = None;
        services.backups.clear();
        services.share = services.share.map(|share| Box::new(share.settings()));
        if let Some(record) = &mut services.replication {
            record.keep_only_role();
        }
        // A recovery starts with a new pass.
        services.store = services.store.map(|_| Store::default());
        services.sharing = Sharing {
            store: services.sharing.store,
            holds: services.sharing.holds,
            ..Sharing::default()
        };
        // The uptime starts again after a recovery.
        if let Some(trashed) = &mut services.trashed {
            trashed.uptime = None;
        }
        services
    }

    /// Returns these settings for the contents that `former` describes, as a rewind needs them.
    #[must_use]
    pub fn with_contents_of(self, former: Self) -> Self {
        let keep_settings = |(id, mut snapshot): (SnapshotId, Snapshot)| {
            let present = self
                .snapshots
                .get(&id)
                .filter(|present| present.uuid == snapshot.uuid);
            // A snapshot that was deleted meanwhile cannot be told from one that only the earlier contents have.
            snapshot.allowed_hosts.clear();
            (id, present.cloned().unwrap_or(snapshot))
        };
        let mut services = Self {
            snapshots: former.snapshots.into_iter().map(keep_settings).collect(),
            last_snapshot: self.last_snapshot.max(former.last_snapshot),
            revert: former.revert,
            update: former.update,
            base: former.base,
            flattening: former.flattening,
            was_compressed: self.was_compressed || former.was_compressed,
            sharing: former.sharing,
            ..self
        };
        if services.replication.is_none() {
            services.snapshots.values_mut().for_each(Snapshot::forget_point);
        }
        services
    }

    /// Returns the services without hosts, keys and the snapshots that are no points.
    pub(crate) fn for_second_site(&self) -> Self {
        let mut services = Self {
            snapshots: self.snapshots.clone(),
            last_snapshot: self.last_snapshot,
            revert: self.revert,
            key: self.key.clone(),
            compression: self.compression,
            qos: self.qos,
            qos_ceiling: self.qos_ceiling,
            labels: self.labels.clone(),
            filters: self.filters.clone(),
            expected_backups: self.expected_backups.clone(),
            replication: self.replication.clone(),
            ..Self::default()
        };
        services.extra.share = self.extra.share;
        services.key.iter_mut().for_each(|key| key.wrapped.clear());
        services.snapshots.retain(|_, snapshot| {
            snapshot.allowed_hosts.clear();
            snapshot.holds.clear();
            snapshot.point().is_some()
        });
        services
    }
}

/// A volume's contents at one point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot's name, unique among the volume's snapshots.
    pub name: String,
    /// The UUID of the snapshot's namespace.
    pub uuid: [u8; 16],
    /// When the snapshot was requested, in seconds since 1970.
    pub created_at: u64,
    /// The size of the volume at the time.
    pub size_bytes: u64,
    /// The owner's progress in taking the snapshot.
    pub state: SnapshotState,
    /// The group ID, which snapshots that were taken at one point share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u64>,
    /// The interval of the schedule that has taken the snapshot and will delete it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) schedule: Option<u64>,
    /// The hosts that may read the snapshot.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allowed_hosts: BTreeSet<Nqn>,
    /// The cluster's [uptime](crate::time) when a schedule took the snapshot. Negative if that was before uptime was
    /// counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uptime: Option<i64>,
    /// The holds that keep the snapshot from being deleted, by name. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holds: BTreeMap<String, Hold>,
    /// The snapshot is deleted as soon as nothing uses it. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_temporary: bool,
    /// The snapshot existed when its volume was salvaged, or while the volume had lost blocks. A snapshot's own lost blocks
    /// are not counted. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) may_lack_blocks: bool,
    /// A schedule has taken the snapshot, and no schedule deletes it any more. Level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) was_scheduled: bool,
    /// An estimate of what the volume stored when the snapshot was taken, with its shared blocks and without parity. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// Set while the snapshot is a point of a replication. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) point: Option<PointId>,
    /// The snapshot was a demoted volume's final point, which the other site has never got. It stays when the point is retired.
    /// Level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_diverged: bool,
}

impl Snapshot {
    /// Returns a snapshot that its owner has yet to take.
    pub(crate) fn requested(name: String, uuid: [u8; 16], created_at: u64, size_bytes: u64) -> Self {
        Self {
            name,
            uuid,
            created_at,
            size_bytes,
            state: SnapshotState::Requested,
            group: None,
            schedule: None,
            allowed_hosts: BTreeSet::new(),
            uptime: None,
            holds: BTreeMap::new(),
            is_temporary: false,
            may_lack_blocks: false,
            was_scheduled: false,
            stored_bytes: None,
            point: None,
            is_diverged: false,
        }
    }

    /// Whether the snapshot can be read, cloned and reverted to.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.state == SnapshotState::Ready
    }

    /// Returns the NQN of the subsystem that presents the snapshot.
    #[must_use]
    pub fn subnqn(&self, cluster: ClusterId) -> Nqn {
        let uuid = u128::from_be_bytes(self.uuid);
        let nqn = format!("nqn.2026-11.io.weft:{cluster}:snapshot:{uuid:032x}");
        nqn.parse().expect("two UUIDs make an NQN of less than 223 bytes")
    }

    /// Returns the interval of the schedule that will delete the snapshot.
    #[must_use]
    pub fn schedule(&self) -> Option<u64> {
        self.schedule
    }

    /// Returns the point of a replication that the snapshot is.
    #[must_use]
    pub fn point(&self) -> Option<PointId> {
        self.point
    }

    /// Ends the snapshot's point, and leaves the snapshot to the user.
    pub(super) fn forget_point(&mut self) {
        self.point = None;
    }
}

/// The state of a pool's store of shared blocks, and of its passes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Store {
    /// The number of the last pass that was requested.
    pub requested: u64,
    /// When that pass was requested, in seconds since 1970.
    pub requested_at: u64,
    /// The number of the last pass that has finished.
    pub finished: u64,
    /// The bytes that the running pass has listed and copied.
    pub done_bytes: u64,
    /// The result of the last pass.
    pub last: Option<PassResult>,
    /// A member was deleted or has got more parity, so the next pass should not wait for its period.
    pub is_due: bool,
    /// The store's owner last reported full redundancy and no damage.
    ///
    /// Only then may volumes drop their own copies of blocks. A successful read proves nothing, because an owner goes on
    /// serving from its memory the blocks that the drives have lost.
    pub is_sound: bool,
    /// The failures that the store's bands could survive when the leader last examined them. A member drops its own copies
    /// of blocks only if this strength covers the member's promise. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survives: Option<Strength>,
    /// A member has dropped shared blocks since the last pass started, so a pass may free space. Level 8.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub may_have_garbage: bool,
    /// A volume has not joined because the store's bands were still too weak, so a pass is due once the bands are rewritten.
    /// Level 8.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub has_deferred_volumes: bool,
}

impl Store {
    /// Whether a pass is running or waits for the store's owner.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.requested > self.finished
    }
}

/// The result of a de-duplication pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassResult {
    /// When the pass was requested, in seconds since 1970.
    pub started_at: u64,
    /// How long the pass took.
    pub seconds: u64,
    /// The shared data in the store after the pass, before compression.
    pub data_bytes: u64,
    /// The size of the shared data after compression, in thousandths of its original size, if known.
    pub stored_per_mille: Option<u16>,
    /// The data that the pass read to compute fingerprints. The fingerprints of all other data were already known.
    pub hashed_bytes: u64,
    /// The number of volumes that did not respond or could not be read.
    pub absent_volumes: u32,
    /// The pool had no room for some of the duplicates.
    pub lacked_room: bool,
}

/// A volume's state in de-duplication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// Counts the changes that owners have made to the other fields, so that a delayed command changes nothing.
    pub serial: u64,
    /// The store that the volume has joined.
    pub(crate) store: Option<VolumeId>,
    /// The snapshots of stores that the volume keeps from being deleted. The volume's root names at most one of these
    /// snapshots.
    pub(super) holds: Vec<Base>,
    /// The UUID of the store's last snapshot whose matches the volume has processed.
    pub matched: Option<[u8; 16]>,
    /// Why the owner cannot copy shared blocks back into the volume.
    pub obstacle: Option<Obstacle>,
}

impl Sharing {
    /// Returns the store that the volume has joined, even if it has to leave that store.
    #[must_use]
    pub fn joined(&self) -> Option<VolumeId> {
        self.store
    }

    /// Returns the held snapshots of stores. [`crate::ClusterMap::all_sources`] has all volumes that hold the volume's bytes.
    pub fn held_snapshots(&self) -> impl Iterator<Item = &Base> {
        self.holds.iter()
    }
}

/// Why shared blocks cannot be copied back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The pool has no room for the copies.
    NoRoom,
    /// The store has lost some of the shared blocks.
    LostBlocks,
}

impl Obstacle {
    /// Describes the obstacle for an operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::NoRoom => "the pool has no room for copies of its shared blocks",
            Self::LostBlocks => "some of its shared blocks are lost",
        }
    }
}

/// How many drives, or else servers, or else racks may be lost at once without a loss of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Strength {
    /// Drives.
    pub drives: u8,
    /// Servers, each with all its drives.
    pub servers: u8,
    /// Racks. 0 unless the pool's failure domains are racks.
    pub racks: u8,
}

impl Strength {
    /// Returns the failures that both survive.
    #[must_use]
    pub fn least(self, other: Self) -> Self {
        Self {
            drives: self.drives.min(other.drives),
            servers: self.servers.min(other.servers),
            racks: self.racks.min(other.racks),
        }
    }

    /// Whether this survives every failure that `other` survives.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.least(other) == other
    }
}
