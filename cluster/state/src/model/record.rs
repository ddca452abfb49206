//! The stored record of a volume's data services. The fields from which dependencies, keys and retention follow are private to
//! the model, so other code has to ask for a verdict.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::compression::Compression;
use weft_proto::filter::FilterSpec;
use weft_proto::id::SnapshotId;

use super::Flattening;
use crate::labels::{Labels, Selector};
use crate::services::{
    BackupSchedule, BackupStatus, Base, Filling, PartialQos, Qos, Reservations, Revert, Schedule, Sharing,
    Snapshot, SnapshotState, Store, Trashed, WrappedKey, replication,
};
use crate::settings::StoredOptions;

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
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub qos_ceiling: PartialQos,
    /// The NVMe registrations and the reservation of the volume's hosts.
    #[serde(skip_serializing_if = "Reservations::is_unused")]
    pub reservations: Reservations,
    /// Set while the volume is in the trash, from where it can be restored.
    pub(super) trashed: Option<Trashed>,
    /// Set while an import or a restore has not finished writing the volume. Level 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filling: Option<Filling>,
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
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub sharing: Sharing,
    /// The volume's filters, from the host's side down. They never change. Level 7.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterSpec>,
    /// The volume's further settings. Level 8.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub extra: StoredOptions,
    /// Why the clone is flattened. Level 8.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub flattening: Flattening,
    /// The volume's part in a replication to or from another site. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<replication::Replication>>,
    /// Who has made the volume's settings. Level 8.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub authors: crate::security::authors::Authors,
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
        services.key.iter_mut().for_each(|key| key.wrapped.clear());
        services.snapshots.retain(|_, snapshot| {
            snapshot.allowed_hosts.clear();
            snapshot.holds.clear();
            snapshot.point().is_some()
        });
        services
    }
}
