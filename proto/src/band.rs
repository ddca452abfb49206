//! Bands, chunks and roots: the locations on drives that the metadata service grants and the volume engine writes.
//!
//! `metadata` and `volume` share these types, so that neither crate depends on the other. Formats on the wire and on drives
//! are declared in the modules that write them. The serde derives serve the Raft log and the control services.

use serde::{Deserialize, Serialize};

use crate::id::{BandId, DriveId, Epoch, LayerId, StripeNumber, VolumeId};
use crate::media::Zones;
use crate::units::{BLOCK_BYTES, MIB};

/// Most data shards of a stripe.
pub const DATA_SHARDS_MAX: u8 = 16;
/// Most parity shards of a stripe.
pub const PARITY_SHARDS_MAX: u8 = 4;

/// What a band is requested for. The purpose decides how much of a pool's free space the request may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BandPurpose {
    /// Host writes. They may not use the pool's reserve.
    User,
    /// Compaction, takeover, checkpoints and TRIM records. They may use the reserve.
    Internal,
    /// Host writes that have waited for space. They may use a margin that other host writes must leave free. Level 7.
    Overdue,
    /// The copies that empty a band. All requested bands are granted, or none. They leave the room for takeovers free,
    /// unless no other volume of the pool is relocating. Level 7.
    Relocation,
}

impl BandPurpose {
    /// Whether hosts write to the band.
    #[must_use]
    pub fn is_for_hosts(self) -> bool {
        matches!(self, Self::User | Self::Overdue)
    }
}

/// Which of a volume's pools a band is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// The volume's own pool.
    #[default]
    Capacity,
    /// The fast pool in front of the volume's own pool. Level 7.
    Fast,
}

impl Tier {
    /// Whether the tier is [`Self::Capacity`].
    #[must_use]
    pub fn is_capacity(&self) -> bool {
        *self == Self::Capacity
    }
}

/// The numbers of data shards (k) and parity shards (m). Each band has its own geometry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Geometry {
    /// Data shards of a full stripe, 1 …= [`DATA_SHARDS_MAX`].
    pub k: u8,
    /// Parity shards of every stripe, 0 …= [`PARITY_SHARDS_MAX`]. With 0 there is no redundancy.
    pub m: u8,
}

impl Geometry {
    /// Returns a geometry with at least one parity shard, or `None` if `k` or `m` is outside the supported range.
    #[must_use]
    pub fn new(k: u8, m: u8) -> Option<Self> {
        Self::with_optional_parity(k, m).filter(|_| m > 0)
    }

    /// Like [`Self::new`], but also accepts k+0: striping without redundancy (RAID 0).
    #[must_use]
    pub fn with_optional_parity(k: u8, m: u8) -> Option<Self> {
        ((1..=DATA_SHARDS_MAX).contains(&k) && m <= PARITY_SHARDS_MAX).then_some(Self { k, m })
    }

    /// Returns the number of columns of a band: k + m.
    #[must_use]
    pub fn n(self) -> u8 {
        self.k + self.m
    }
}

impl std::fmt::Display for Geometry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}+{}", self.k, self.m)
    }
}

impl std::fmt::Debug for Geometry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// The size of a chunk. Small chunks are cut from a chunk of 64 MiB. A zoned drive has chunks of one size only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ChunkSize {
    /// 1 MiB: 256 rows.
    Mib1,
    /// 8 MiB: 2048 rows.
    Mib8,
    /// 64 MiB: 16384 rows.
    Mib64,
    /// 1 GiB: 262,144 rows. Only zoned drives have this size. Level 7.
    Gib1,
}

impl ChunkSize {
    /// All sizes, the smallest first.
    pub const ALL: [Self; 4] = [Self::Mib1, Self::Mib8, Self::Mib64, Self::Gib1];

    /// The largest size. Code that does not know the size of a chunk must allow for this one.
    pub const MAX: Self = Self::ALL[Self::ALL.len() - 1];

    /// Returns the chunk size of `mib` MiB, or `None` if there is no such size.
    #[must_use]
    pub fn from_mib(mib: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|size| u64::from(size.mib()) == mib)
    }

    /// Returns the size in MiB, the unit of placement on a drive.
    #[must_use]
    pub const fn mib(self) -> u32 {
        match self {
            Self::Mib1 => 1,
            Self::Mib8 => 8,
            Self::Mib64 => 64,
            Self::Gib1 => 1024,
        }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        u64::from(self.mib()) * MIB
    }

    /// Returns the largest chunk size at which a volume of `size_bytes` fills at least 64 bands. The few bands that are
    /// always open, prefetched or just emptied are then a small part of the volume, and compaction finds some bands with
    /// much garbage.
    #[must_use]
    pub fn for_volume(size_bytes: u64, geometry: Geometry) -> Self {
        Self::filling(64, size_bytes, geometry)
    }

    /// Returns the largest chunk size, up to 64 MiB, at which a volume of `size_bytes` fills at least `bands` bands. Returns
    /// the smallest size if none qualifies.
    #[must_use]
    pub fn filling(bands: u64, size_bytes: u64, geometry: Geometry) -> Self {
        let share = size_bytes / u64::from(geometry.k.max(1)) / bands.max(1);
        [Self::Mib64, Self::Mib8]
            .into_iter()
            .find(|size| share >= size.bytes())
            .unwrap_or(Self::Mib1)
    }

    /// Returns the size in rows of [`BLOCK_BYTES`].
    #[must_use]
    pub fn rows(self) -> u32 {
        self.mib() * (MIB as u32 / BLOCK_BYTES as u32)
    }
}

/// The medium of a drive, as far as it affects placement and the shape of writes. The drive's label stores the class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveClass {
    /// Storage-class memory or similar: suits narrow stripes.
    Scm,
    /// Triple-level cell flash: the default.
    Tlc,
    /// Quad-level cell flash: needs large, sequential writes.
    Qlc,
    /// A rotating disk. Labels and the cluster map have its [stored](Self::stored) form. Level 7.
    Hdd,
    /// A drive whose zones take only sequential writes. It is stored like [`Self::Hdd`]. Level 7.
    Zoned,
}

impl DriveClass {
    /// The classes that labels and the cluster map store.
    pub const ALL: [Self; 3] = [Self::Scm, Self::Tlc, Self::Qlc];
    /// All classes, ordered by their speed for small writes, the fastest first.
    pub const BY_SPEED: [Self; 5] = [Self::Scm, Self::Tlc, Self::Qlc, Self::Hdd, Self::Zoned];

    /// Returns the class to store where older releases read it. `Hdd` and `Zoned` are stored as `Qlc`.
    #[must_use]
    pub fn stored(self) -> Self {
        self.min(Self::Qlc)
    }

    /// Undoes [`Self::stored`]: a stored `Qlc` means `Hdd` if the drive `is_rotational`.
    #[must_use]
    pub fn with_rotation(self, is_rotational: bool) -> Self {
        if self == Self::Qlc && is_rotational {
            Self::Hdd
        } else {
            self
        }
    }

    /// Like [`Self::with_rotation`], but returns `Zoned` for a drive that has `zones`.
    #[must_use]
    pub fn with_media(self, is_rotational: bool, zones: Option<Zones>) -> Self {
        zones.map_or(self.with_rotation(is_rotational), |_| Self::Zoned)
    }
}

impl std::str::FromStr for DriveClass {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = Self::BY_SPEED.into_iter().find(|class| class.to_string() == text);
        named.ok_or_else(|| format!("class `{text}` is not one of scm, tlc, qlc, hdd, zoned"))
    }
}

impl std::fmt::Display for DriveClass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Scm => "scm",
            Self::Tlc => "tlc",
            Self::Qlc => "qlc",
            Self::Hdd => "hdd",
            Self::Zoned => "zoned",
        })
    }
}

/// One column of a band: a chunk on a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkAddress {
    /// The drive.
    pub drive: DriveId,
    /// Offset of the chunk from the start of the drive's namespace, in MiB. Never 0, because the label is there.
    pub offset_mib: u32,
}

impl ChunkAddress {
    /// Returns the offset of `row` from the start of the drive's namespace, in bytes.
    #[must_use]
    pub fn row_byte_offset(self, row: u32) -> u64 {
        u64::from(self.offset_mib) * MIB + u64::from(row) * BLOCK_BYTES as u64
    }
}

/// A band as granted: n chunks of one size on n drives, which one epoch of one volume may append to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Band {
    /// The band's ID, which is unique in the cluster.
    pub id: BandId,
    /// The volume that the band was granted to.
    pub volume: VolumeId,
    /// The layer that the band's blocks belong to.
    pub layer: LayerId,
    /// The only epoch that ever appends to the band.
    pub epoch: Epoch,
    /// k and m of this band. It may be narrower than the volume's geometry if failure domains were scarce at the grant.
    pub geometry: Geometry,
    /// The size of each of the band's chunks.
    pub chunk_size: ChunkSize,
    /// Writes in flight span at most this many rows, so that a recovery scan knows how far to probe.
    pub window_rows: u32,
    /// Increases with each replaced chunk. A rebuild installs a chunk by compare-and-swap on this version.
    pub version: u64,
    /// The n chunks, by column. A location (band, row, column) stays valid when a chunk is replaced.
    pub columns: Vec<ChunkAddress>,
}

/// A fresh chunk for one attempt to rebuild one column of a band. The owner writes the granted chunk, and then either
/// installs it as the column by compare-and-swap on the band's version, or never writes to it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replacement {
    /// A random number that the requester has drawn. It identifies the attempt.
    pub request: u64,
    /// The band.
    pub band: BandId,
    /// The column to rebuild.
    pub column: u8,
    /// The version of the band in which the chunk is to be replaced.
    pub version: u64,
    /// The new location of the column.
    pub chunk: ChunkAddress,
    /// The grant's serial number, from the counter that numbers bands. 0 below cluster level 3.
    #[serde(default)]
    pub serial: u64,
}

/// A band's default window: the most rows that writes in flight span (`docs/design/overview.md`, "The volume engine").
pub const WINDOW_ROWS_DEFAULT: u32 = 256;

/// A band with a rotating drive has this many times the cluster's window, because each of its writes is much longer.
pub const WINDOW_FACTOR_HDD: u32 = 4;

/// The location of the stripe that holds a page map's root. With the band, this suffices to read the root, even degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootPointer {
    /// The band.
    pub band: BandId,
    /// First row of the stripe (its header row).
    pub row: u32,
    /// The column of the stripe's shard 0.
    pub start: u8,
    /// The number of data shards.
    pub w: u8,
    /// Payload blocks per shard.
    pub d: u16,
    /// The stripe's number, which a reader checks against the stripe's header.
    pub stripe: StripeNumber,
}

/// A checkpoint that the owner asks Raft to record, by compare-and-swap under (volume, epoch).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootUpdate {
    /// The volume that the root belongs to.
    pub volume: VolumeId,
    /// The owner's epoch. The update is refused if the epoch is stale.
    pub epoch: Epoch,
    /// The root version that this root replaces. The update is refused unless that version is current.
    pub expected_version: u64,
    /// The new root.
    pub root: RootPointer,
    /// Bands that no block of the new root refers to. The same Raft command frees them.
    pub freed: Vec<BandId>,
    /// Chunks of the freed bands that are in doubt: a write of unknown outcome may still reach them. They stay in quarantine
    /// until the owner's incarnation is fenced on their drives, or has proved that its writes have ended.
    #[serde(rename = "unsettled")]
    pub in_doubt: Vec<ChunkAddress>,
    /// The space that the volume needs, if the owner knows it. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<crate::space::SpaceUsage>,
    /// The bands that a recovery no longer has to scan for. Level 7.
    #[serde(default, skip_serializing_if = "crate::scan_set::Coverage::is_empty")]
    pub coverage: crate::scan_set::Coverage,
}

/// What the scan of a drive has found of one column of one band, at one offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundChunk {
    /// The band's volume.
    pub volume: VolumeId,
    /// The band's layer.
    pub layer: LayerId,
    /// The epoch that wrote the band.
    pub epoch: Epoch,
    /// The band.
    pub band: BandId,
    /// The band's geometry.
    pub geometry: Geometry,
    /// The column.
    pub column: u8,
    /// The offset of the chunk on the drive, in MiB.
    pub offset_mib: u32,
    /// The number of shards whose payload is intact. The other fields take every authentic header into account.
    pub shards: u32,
    /// The end of the last shard, in rows.
    pub rows: u32,
    /// The columns on which the chunk's stripes have shards: bit c stands for column c.
    pub columns_used: u32,
    /// The lowest stripe number.
    pub first_stripe: StripeNumber,
    /// The highest number of a stripe that is not a root, or 0.
    pub last_plain_stripe: StripeNumber,
    /// The highest closed-stripe watermark.
    pub closed_through: StripeNumber,
    /// The end of the highest host block, in blocks.
    pub host_blocks_end: u64,
    /// The stripes that are roots, each with whether its shard in this chunk is intact.
    pub roots: Vec<(RootPointer, bool)>,
    /// The row of the first header.
    #[serde(default)]
    pub first_row: u32,
}

/// A drive's record of the latest grant on that drive (`docs/design/recovery.md`). Later marks compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GrantMark {
    /// The cluster generation that made the grant.
    pub generation: u64,
    /// The grant's serial number: a band's ID, or [`Replacement::serial`].
    pub serial: u64,
}

/// Raft's reply to the grant of a new epoch: everything that the new owner needs, as of one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrant {
    /// The volume.
    pub volume: VolumeId,
    /// The layer that the new epoch writes to.
    pub layer: LayerId,
    /// The new epoch.
    pub epoch: Epoch,
    /// The last epoch that served, which the new owner must recover. `None` for a volume that was never opened, and after a
    /// clean handover.
    pub recover: Option<Epoch>,
    /// The volume's size in bytes.
    pub size_bytes: u64,
    /// The geometry that the volume is configured with.
    pub geometry: Geometry,
    /// The version of the root, which increases with each published root.
    pub root_version: u64,
    /// The last published root.
    pub root: Option<RootPointer>,
    /// Every band that is granted and not freed, of the epoch to recover and of the epochs that ended before it. Bands of
    /// unfinished takeovers are not listed, because nothing in them is valid.
    pub bands: Vec<Band>,
    /// The stripe number at which each earlier epoch ended. The epoch's stripes above that number are invalid. An epoch that
    /// was handed over cleanly ends at its last stripe.
    pub ended: Vec<(Epoch, StripeNumber)>,
    /// Whether a recovery from the drives found the root. Such a root may never have been published, so it does not prove
    /// that the stripes before it are closed.
    #[serde(default)]
    pub from_drives: bool,
    /// The owner of the epoch to recover has stopped its engine and surrendered, so the new owner neither fences that
    /// owner nor waits for its lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_surrendered: bool,
}

impl EpochGrant {
    /// Returns the grant of the first epoch of a volume that was never opened.
    #[must_use]
    pub fn first(volume: VolumeId, size_bytes: u64, geometry: Geometry) -> Self {
        Self {
            volume,
            layer: LayerId(1),
            epoch: Epoch(1),
            recover: None,
            size_bytes,
            geometry,
            root_version: 0,
            root: None,
            bands: Vec::new(),
            ended: Vec::new(),
            from_drives: false,
            is_surrendered: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_sizes_agree_in_every_unit() {
        for (size, rows) in [
            (ChunkSize::Mib1, 256),
            (ChunkSize::Mib8, 2048),
            (ChunkSize::Mib64, 16384),
        ] {
            assert_eq!(size.rows(), rows);
            assert_eq!(size.bytes(), u64::from(rows) * 4096);
        }
    }

    #[test]
    fn a_geometry_has_data_and_parity() {
        assert_eq!(Geometry::new(4, 2).map(Geometry::n), Some(6));
        for (k, m) in [(0, 2), (17, 2), (4, 0), (4, 5)] {
            assert_eq!(Geometry::new(k, m), None);
        }
    }

    #[test]
    fn a_geometry_without_parity_has_a_constructor_of_its_own() {
        assert_eq!(Geometry::with_optional_parity(4, 0).map(Geometry::n), Some(4));
        assert_eq!(Geometry::with_optional_parity(4, 2), Geometry::new(4, 2));
        for (k, m) in [(0, 0), (17, 0), (4, 5)] {
            assert_eq!(Geometry::with_optional_parity(k, m), None);
        }
    }
}
