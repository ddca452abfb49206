//! The settings of an engine, and their defaults.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_proto::band::{ChunkSize, DriveClass, Geometry};
use weft_proto::compression::Compression;
use weft_proto::id::ClusterId;
use weft_proto::units::MIB;

use crate::format::header::HeaderKey;
use crate::map::MapSettings;

/// Identifies the cluster and the volume that an engine serves.
#[derive(Clone, Debug)]
pub struct VolumeIdentity {
    /// The cluster, which every header names.
    pub cluster: ClusterId,
    /// The cluster's key, from the drive labels.
    pub key: HeaderKey,
    /// The volume's name. The root records the name, so that the volume can be identified from the drives alone.
    pub name: String,
}

/// The description of a volume that roots record, so that the volume can be recovered from the drives alone.
///
/// An engine that has a description writes roots of version 4, which need cluster level 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The volume's present name.
    pub name: String,
    /// The metadata service's other data about the volume. The engine does not interpret the record.
    pub record: Vec<u8>,
}

/// The limits and timeouts of one engine.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The codec of new writes, until [`Engine::set_compression`](crate::engine::Engine::set_compression).
    pub compression: Compression,
    /// The most host stripes in flight. A low limit makes stripes wide at high queue depth, and a high limit uses fast drives
    /// better. Guessed.
    pub stripes_in_flight_max: usize,
    /// The most stripes in flight for compaction, checkpoints and recovery.
    pub internal_stripes_in_flight_max: usize,
    /// Stripes skip a column that has not completed a write for this long. Only time in which this process ran counts.
    ///
    /// Guessed: longer than the slowest healthy flush, and shorter than a delay that a host notices.
    pub stall: Duration,
    /// A read that has not completed after this long is reconstructed from other columns.
    pub read_stall: Duration,
    /// How long the engine waits before it probes a drive that has failed or stalled.
    pub suspect: Duration,
    /// The polling interval while the engine waits for the lease, a band or a drive.
    pub retry: Duration,
    /// Bytes written to drives between two checkpoints. This bounds the scan of a takeover.
    pub log_budget_bytes: u64,
    /// The largest chunk size that the engine requests. Volumes start with chunks of 1 MiB, and move to larger chunks.
    pub chunk_size_max: ChunkSize,
    /// The most unopened bands that a fast writer holds in advance.
    pub bands_ahead_max: u32,
    /// Whether a volume holds only the band of its root until the first write.
    pub starts_with_one_band: bool,
    /// How much garbage a volume may keep while the space is not needed.
    pub garbage_max: GarbageMax,
    /// How long a write waits for compaction to free space in a full pool, before the write fails with Capacity Exceeded.
    ///
    /// This is well below the 30 s after which a Linux host times a command out. The wait is extended while the pool reports
    /// progress.
    pub space_wait: Duration,
    /// The number of blocks that compaction reads in one batch, while it writes as many.
    pub compaction_blocks: usize,
    /// Whether scattered ranges that hosts scan repeatedly are rewritten in order.
    pub rewrites_scanned: bool,
    /// The settings of the page map's cache and merges.
    pub map: MapSettings,
    /// The tier that takes small writes and the page map, if the volume has one in this epoch.
    pub fast_tier: Option<FastTier>,
    /// With more bands than this in the fast tier, a volume destages without being asked, because every root lists every
    /// band.
    pub fast_bands_max: usize,
}

/// The fast tier of a volume (`docs/design/tiers.md`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FastTier {
    /// The geometry of the tier's bands.
    pub geometry: Geometry,
    /// The classes of the tier's drives. They identify the tier's bands from earlier epochs.
    pub classes: BTreeSet<DriveClass>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            compression: Compression::Off,
            stripes_in_flight_max: 4,
            internal_stripes_in_flight_max: 4,
            stall: Duration::from_millis(300),
            read_stall: Duration::from_millis(300),
            suspect: Duration::from_secs(1),
            retry: Duration::from_millis(20),
            log_budget_bytes: 128 * MIB,
            chunk_size_max: ChunkSize::Mib64,
            bands_ahead_max: 1,
            starts_with_one_band: false,
            garbage_max: GarbageMax::default(),
            space_wait: Duration::from_secs(15),
            compaction_blocks: 512,
            rewrites_scanned: false,
            map: MapSettings::default(),
            fast_tier: None,
            fast_bands_max: 8192,
        }
    }
}

/// The shares of dead blocks in the sealed bands above which compaction starts without being asked.
///
/// Waiting pays while the space is not needed: the later a band is compacted, the more of its blocks are dead.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GarbageMax {
    /// The share while hosts are filling bands and the pool has space. At three quarters, a band has hardly any live blocks
    /// when it is emptied.
    pub busy: f64,
    /// The share once hosts have filled no band for a while, or the pool is low on space, or the volume has very many bands.
    ///
    /// Garbage has costs: it is rebuilt with the live data when a drive is lost, it appears as used space in the pool, and
    /// every root lists every band.
    pub settled: f64,
    /// The share once hosts have filled no band for a while and the pool is low on space. The garbage may be all the space
    /// that another volume needs.
    pub wanted: f64,
}

/// With more sealed bands than this, a busy volume keeps no more garbage than an idle volume.
///
/// Guessed: a root that lists this many bands has 1 to 2 MB. That is a hundredth of the data written between two roots, and
/// far below the largest root that can be written.
const BUSY_BANDS_MAX: usize = 1 << 16;

impl GarbageMax {
    /// Returns the share that applies to a volume with `bands` sealed bands. `quiet` means that hosts have filled no
    /// band for a while.
    pub(crate) fn now(self, is_low_on_space: bool, quiet: bool, bands: usize) -> f64 {
        match (is_low_on_space, quiet) {
            (false, false) if bands <= BUSY_BANDS_MAX => self.busy,
            (false, _) | (true, false) => self.settled,
            (true, true) => self.wanted,
        }
    }

    /// Returns limits that apply `share` in every situation.
    #[must_use]
    pub fn always(share: f64) -> Self {
        Self {
            busy: share,
            settled: share,
            wanted: share,
        }
    }
}

impl Default for GarbageMax {
    fn default() -> Self {
        Self {
            busy: 0.75,
            settled: 0.5,
            wanted: 0.15,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_is_kept_by_busy_volumes_of_not_too_many_bands_and_given_up_where_it_is_wanted() {
        let shares = GarbageMax::default();
        for (is_low_on_space, quiet, bands, share) in [
            (false, false, 65_536, 0.75),
            (false, false, 65_537, 0.5),
            (false, true, 100, 0.5),
            (true, false, 100, 0.5),
            (true, true, 100, 0.15),
            (true, true, 65_537, 0.15),
        ] {
            let now = shares.now(is_low_on_space, quiet, bands);
            assert!(
                (now - share).abs() < f64::EPSILON,
                "{now} of {bands} bands, tight {is_low_on_space}, quiet {quiet}"
            );
        }
    }
}
