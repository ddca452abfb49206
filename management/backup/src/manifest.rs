//! What a backup consists of: its manifest, and the index pages that this names.

use std::collections::BTreeMap;
use std::fmt;

use object_store::path::Path;
use serde::{Deserialize, Serialize};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;

use crate::CHUNK_BYTES;
use crate::codec::Id;

/// Chunks of one index page.
pub(crate) const PAGE_CHUNKS: u64 = 1024;

/// The IDs of a page's chunks.
pub(crate) type Page = Vec<Id>;

/// Above the largest volume, and low enough that no offset overflows.
const SIZE_BYTES_MAX: u64 = 1 << 50;

/// Identifies a backup in its repository.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupName {
    /// The name that the volume had.
    pub volume: String,
    /// Unique among the backups of volumes of that name.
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

/// The snapshot that a backup holds, and all that is needed to create its volume again.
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
    /// Higher for each later snapshot of the volume. It orders the backups.
    pub snapshot_number: u64,
    /// A multiple of [`CHUNK_BYTES`].
    pub size_bytes: u64,
    /// The size of the blocks that hosts saw.
    pub block_bytes: u32,
    /// The volume's erasure code.
    pub geometry: Geometry,
    /// Whether the volume was encrypted.
    pub encrypted: bool,
    /// The volume's compression.
    pub compression: Compression,
    /// The volume's filters. The backup holds the blocks as hosts saw them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<weft_proto::filter::FilterSpec>,
}

/// The cluster that a backup comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Its name.
    pub cluster: String,
    /// Its ID.
    pub cluster_id: String,
    /// The number of its recoveries.
    pub generation: u64,
    /// A schedule has made the backup, and may delete it.
    pub is_scheduled: bool,
    /// Its committed uptime in this generation, in seconds. That is current only for a scheduled backup.
    pub uptime: u64,
}

/// A backup, or as much of one as has been stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// What it holds.
    #[serde(flatten)]
    pub description: Description,
    /// Where it comes from. Release 0.1 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Every chunk was written, even if the repository had it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// The backup that it was compared with. It does not depend on that one.
    pub parent: Option<BackupName>,
    /// The UUID of the parent's snapshot, which the pages still describe from `done_bytes` on.
    pub(crate) since: Option<[u8; 16]>,
    /// Every chunk before this offset has been stored.
    pub done_bytes: u64,
    /// What was read from the volume.
    pub read_bytes: u64,
    /// What its chunks have added to the repository.
    pub added_bytes: u64,
    /// Each with its number, ascending. A page that is missing has only zeroes.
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

    /// Whether both hold one snapshot under one name. The volume's settings may have changed in between.
    pub(crate) fn is_same_backup(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|manifest| &manifest.description);
        one.name == other.name
            && one.volume_uuid == other.volume_uuid
            && one.snapshot_uuid == other.snapshot_uuid
    }

    /// Whether a schedule has made it.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.is_scheduled)
    }

    /// Reads a manifest, unless it is malformed.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let manifest: Self = serde_json::from_slice(json).ok()?;
        let size = manifest.description.size_bytes;
        let is_inside = |page: &u64| *page < size.div_ceil(PAGE_CHUNKS * CHUNK_BYTES);
        let is_valid = size <= SIZE_BYTES_MAX
            && size.is_multiple_of(CHUNK_BYTES)
            && manifest.pages.keys().all(is_inside);
        is_valid.then_some(manifest)
    }

    /// Returns the offset and the ID of each chunk in the page `number` that is not all zeroes.
    pub(crate) fn chunks(&self, number: u64, page: Page) -> impl Iterator<Item = (u64, Id)> {
        let offsets =
            (number * PAGE_CHUNKS * CHUNK_BYTES..self.description.size_bytes).step_by(CHUNK_BYTES as usize);
        offsets.zip(page).filter(|(_, id)| *id != Id::ZEROES)
    }
}

/// JSON has no numbers as keys.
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
