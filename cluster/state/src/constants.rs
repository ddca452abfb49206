//! The numbers that `apply` computes with.
//!
//! They are replicated state, so a log replays to the grants that were made, whichever release replays it. A release
//! that wants another value proposes [`Command::SetConstant`](crate::Command::SetConstant).

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// The constants of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Constants {
    /// Bands of its largest chunks that a pool reserves for each volume's own writes. Guessed: two for the live blocks
    /// of bands that were emptied and are not freed yet, one open, and one that was open at a takeover in the meantime.
    /// From level 8 on, this is only an upper limit.
    pub internal_bands_per_volume: u64,
    /// The capacity divided by this is reserved as well. A merge of all runs rewrites a page map, 11 to 15 bytes for
    /// each block of 4 KiB, before the old one is freed: 1/273 at most. The rest holds the live blocks of the third to
    /// fifth band that a large volume empties before any is freed.
    pub map_divisor: u64,
    /// Those two parts together are at most the capacity divided by this. Guessed.
    pub internal_max_divisor: u64,
    /// Bands of the smallest chunks that each volume needs, however many volumes there are: one that was open when its
    /// owner died, and one for its successor's root. A volume that gets none is not served, not even for reads.
    pub takeover_bands_per_volume: u64,
    /// Those bands take at most the capacity divided by this. Guessed.
    pub takeover_max_divisor: u64,
    /// A pool is low on space when hosts have less left than its usable capacity divided by this, or less than two bands
    /// for each volume. That is early enough for idle volumes to compact before a busy one is refused. Earlier
    /// would cost as if the pool were fuller: at 85 % full, each further per cent makes compaction a tenth dearer.
    pub low_space_divisor: u64,
    /// The reserve assumes that a volume uses the largest chunks of which it fills at least this many bands.
    pub volume_bands_min: u64,
    /// Bands that a volume's live blocks may fill: 64 TiB at k = 4. Hosts leave as much garbage beside them. A root names
    /// every band, and has room for more than a million.
    pub volume_bands_max: u64,
    /// Bands in one grant, which bounds the size of a log entry.
    pub bands_per_grant_max: u64,
    /// Grants remembered for each volume, so that a repeated request gets the same bands. An owner has a few in flight.
    pub grants_remembered: u64,
    /// In a cluster of up to this many nodes, every agent registers with every drive. It is what an external drive has
    /// room for. Level 6.
    #[serde(skip_serializing_if = "is::<MESH_NODES_MAX>")]
    pub mesh_nodes_max: u64,
    /// In a cluster of up to this many nodes, every node presents a new volume. Level 6.
    #[serde(skip_serializing_if = "is::<{ NODES_MAX as u64 }>")]
    pub presenting_nodes_max: u64,
    /// A [working set](crate::working_set) has the drives for this many bands side by side. Level 6.
    #[serde(skip_serializing_if = "is::<WORKING_SET_BANDS>")]
    pub working_set_bands: u64,
}

const MESH_NODES_MAX: u64 = 15;
const WORKING_SET_BANDS: u64 = 3;

fn is<const INITIAL: u64>(value: &u64) -> bool {
    *value == INITIAL
}

impl Constants {
    /// The values with which every cluster begins. Stored logs replay with them, so they never change.
    pub const INITIAL: Self = Self {
        internal_bands_per_volume: 4,
        map_divisor: 160,
        internal_max_divisor: 10,
        takeover_bands_per_volume: 2,
        takeover_max_divisor: 2,
        low_space_divisor: 128,
        volume_bands_min: 64,
        volume_bands_max: 1 << 18,
        bands_per_grant_max: 256,
        grants_remembered: 32,
        mesh_nodes_max: MESH_NODES_MAX,
        presenting_nodes_max: NODES_MAX as u64,
        working_set_bands: WORKING_SET_BANDS,
    };

    /// One field, and the values that it accepts.
    pub(crate) fn field(&mut self, constant: Constant) -> (&mut u64, RangeInclusive<u64>) {
        match constant {
            Constant::InternalBandsPerVolume => (&mut self.internal_bands_per_volume, 2..=64),
            Constant::MapDivisor => (&mut self.map_divisor, 2..=273),
            Constant::InternalMaxDivisor => (&mut self.internal_max_divisor, 2..=100),
            Constant::TakeoverBandsPerVolume => (&mut self.takeover_bands_per_volume, 2..=64),
            Constant::TakeoverMaxDivisor => (&mut self.takeover_max_divisor, 2..=100),
            Constant::LowSpaceDivisor => (&mut self.low_space_divisor, 2..=1024),
            Constant::VolumeBandsMin => (&mut self.volume_bands_min, 1..=1024),
            Constant::VolumeBandsMax => (&mut self.volume_bands_max, 1..=1 << 19),
            Constant::BandsPerGrantMax => (&mut self.bands_per_grant_max, 1..=4096),
            Constant::GrantsRemembered => (&mut self.grants_remembered, 16..=1024),
            Constant::MeshNodesMax => (&mut self.mesh_nodes_max, 0..=NODES_MAX.into()),
            Constant::PresentingNodesMax => (&mut self.presenting_nodes_max, 0..=NODES_MAX.into()),
            Constant::WorkingSetBands => (&mut self.working_set_bands, 1..=16),
        }
    }
}

impl Default for Constants {
    fn default() -> Self {
        Self::INITIAL
    }
}

/// Names a field of [`Constants`]. A command changes one at a time, so it cannot reset a field that its proposer does
/// not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is documented on its field")]
pub enum Constant {
    InternalBandsPerVolume,
    MapDivisor,
    InternalMaxDivisor,
    TakeoverBandsPerVolume,
    TakeoverMaxDivisor,
    LowSpaceDivisor,
    VolumeBandsMin,
    VolumeBandsMax,
    BandsPerGrantMax,
    GrantsRemembered,
    MeshNodesMax,
    PresentingNodesMax,
    WorkingSetBands,
}

impl Constant {
    /// The level from which it can be set.
    pub(crate) fn level(self) -> Level {
        match self {
            Self::MeshNodesMax | Self::PresentingNodesMax | Self::WorkingSetBands => Level::SCALE,
            _ => Level::VERSIONED,
        }
    }
}

/// The most bands of one grant in a zoned pool. A relocation needs no more, unless its copies are far narrower.
pub const BANDS_PER_GRANT_MAX: u32 = 2;

/// Most nodes that present one volume, since each needs its own controller IDs. Below level 6 this also limits the cluster.
pub const NODES_MAX: u16 = 127;

/// Most nodes of a cluster, from level 6 on.
pub const CLUSTER_NODES_MAX: usize = 1024;
/// Most volumes of a cluster, those in the trash included. The whole map then takes half of the largest message.
pub const VOLUMES_MAX: usize = 32_768;

/// The share of the bands that live data fills at the stated capacity, in percent.
pub(crate) const FILL_STATED: u64 = 90;
/// The share at which a pool is full. The difference covers page maps and the error of the owners' estimates.
pub(crate) const FILL_ADMITTED: u64 = 92;
/// The share at which guaranteed volumes are refused too. The difference covers what others write until they learn of a full pool.
pub(crate) const FILL_GUARANTEED: u64 = 95;
/// The share at which background copies stop: just above 95 % of the stated capacity.
pub(crate) const FILL_BY_COPIES: u64 = 86;
/// Background copies leave the capacity, and the quota, divided by this to hosts.
pub(crate) const KEPT_FOR_HOSTS_DIVISOR: u64 = 20;

/// By how much compression can multiply the share of the page maps in a pool. A block takes 512 bytes at least, and its
/// part of a header.
pub(crate) const COMPRESSED_MAP_FACTOR: u64 = 6;
