//! The structure of a backup: a manifest, and the index pages that the manifest refers to.

use std::collections::BTreeMap;
use std::fmt;

use object_store::path::Path;
use serde::{Deserialize, Serialize};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_proto::id::PoolId;
use weft_state::labels::{IN_DOUBT, Labels};
use weft_state::services::BackupRules;
use weft_state::settings::{StoredOptions, VolumeOptions};

use crate::CHUNK_BYTES;
use crate::codec::Id;
use crate::page::PAGE_BYTES;

/// The largest size that a manifest may state: above the largest volume, and low enough that no offset overflows.
const SIZE_BYTES_MAX: u64 = 1 << 50;

/// Identifies a backup in its repository.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupName {
    /// The volume's name at the time of the backup.
    pub volume: String,
    /// The backup's name, unique among the backups of volumes called `volume`.
    pub name: String,
}

impl BackupName {
    pub(crate) fn path(&self, directory: &str) -> Path {
        Path::from_iter([directory, &self.volume, &self.name])
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Describes the snapshot that a backup holds, with the settings that are needed to recreate the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The backup's name.
    #[serde(flatten)]
    pub name: BackupName,
    /// The UUID of the volume.
    #[serde(with = "hex")]
    pub volume_uuid: [u8; 16],
    /// The UUID of the snapshot.
    #[serde(with = "hex")]
    pub snapshot_uuid: [u8; 16],
    /// When the snapshot was taken, in seconds since 1970.
    pub created_at: u64,
    /// Increases with each snapshot of the volume, and so orders the backups.
    pub snapshot_number: u64,
    /// The volume's size, a multiple of [`CHUNK_BYTES`].
    pub size_bytes: u64,
    /// The logical block size that hosts saw.
    pub block_bytes: u32,
    /// The volume's erasure code.
    pub geometry: Geometry,
    /// The volume's pool, in the cluster of [`Manifest::origin`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Whether the volume was encrypted.
    pub encrypted: bool,
    /// The volume's compression.
    pub compression: Compression,
    /// The volume's filters. The backup holds the blocks as hosts saw them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<weft_proto::filter::FilterSpec>,
    /// The volume's labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// The volume's further settings.
    #[serde(default, skip_serializing_if = "StoredOptions::is_empty")]
    pub extra: StoredOptions,
}

impl Description {
    /// Returns the settings that the volume had. The pool is left out, because it belongs to one cluster.
    #[must_use]
    pub fn options(&self) -> VolumeOptions {
        let mut labels = self.labels.clone();
        labels.remove(IN_DOUBT);
        VolumeOptions {
            size_bytes: Some(self.size_bytes),
            pool: None,
            geometry: Some(self.geometry),
            no_redundancy: self.geometry.m == 0,
            block_bytes: Some(self.block_bytes),
            encrypt: self.encrypted,
            // A volume without compression takes that of its new pool.
            compression: Some(self.compression).filter(|codec| !codec.is_off()),
            labels,
            filters: self.filters.clone(),
            ..VolumeOptions::from(&self.extra)
        }
    }
}

/// The cluster that a backup comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's ID.
    pub cluster_id: String,
    /// The cluster generation: the number of recoveries from the drives.
    pub generation: u64,
    /// Whether a schedule made the backup, and may therefore delete it.
    pub is_scheduled: bool,
    /// The cluster's committed uptime in this generation, in seconds. The value is current only for a scheduled backup.
    pub uptime: u64,
    /// The schedules under which the backup was taken. No other schedule deletes the backup sooner.
    #[serde(default, skip_serializing_if = "BackupRules::is_empty")]
    pub rules: BackupRules,
}

/// The record of a complete backup, or of the part of a backup that has been stored so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The snapshot that the backup holds.
    #[serde(flatten)]
    pub description: Description,
    /// The cluster that the backup comes from. Manifests of release 0.1 lack this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Whether every chunk was written, even if the repository already had the chunk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// The backup against which the changes were computed. This backup does not depend on its parent.
    pub parent: Option<BackupName>,
    /// The UUID of the parent's snapshot. From `done_bytes` on, the pages still describe that snapshot.
    pub(crate) since: Option<[u8; 16]>,
    /// Every chunk before this offset has been stored.
    pub done_bytes: u64,
    /// Bytes read from the volume.
    pub read_bytes: u64,
    /// Bytes that the backup's chunks have added to the repository.
    pub added_bytes: u64,
    /// The IDs of the index pages, by ascending page number. A missing page stands for a range of zeroes.
    #[serde(with = "pairs")]
    pub(crate) pages: BTreeMap<u64, Id>,
}

impl Manifest {
    pub(crate) fn empty(description: Description, origin: Option<Origin>, is_full: bool) -> Self {
        Self {
            description,
            origin,
            is_full,
            parent: None,
            since: None,
            done_bytes: 0,
            read_bytes: 0,
            added_bytes: 0,
            pages: BTreeMap::new(),
        }
    }

    /// Whether both manifests hold the same snapshot under the same name. The volume's settings may differ.
    pub(crate) fn is_same_backup(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|manifest| &manifest.description);
        one.name == other.name
            && one.volume_uuid == other.volume_uuid
            && one.snapshot_uuid == other.snapshot_uuid
    }

    /// Whether a schedule made the backup.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.is_scheduled)
    }

    /// Whether the volume was in doubt, so that an earlier backup may have writes which this one lacks.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.description.labels.contains_key(IN_DOUBT)
    }

    /// Parses a manifest. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let manifest: Self = serde_json::from_slice(json).ok()?;
        let size = manifest.description.size_bytes;
        let is_inside = |page: &u64| *page < size.div_ceil(PAGE_BYTES);
        let is_valid = size <= SIZE_BYTES_MAX
            && size.is_multiple_of(CHUNK_BYTES)
            && manifest.pages.keys().all(is_inside);
        is_valid.then_some(manifest)
    }
}

/// Serializes the pages as a list of pairs, because the keys of a JSON object cannot be numbers.
mod pairs {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::{BTreeMap, Id};

    pub(super) fn serialize<S: Serializer>(
        pages: &BTreeMap<u64, Id>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(pages)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<u64, Id>, D::Error> {
        Ok(Vec::<(u64, Id)>::deserialize(deserializer)?.into_iter().collect())
    }
}
