//! What can be set of an engine, with the defaults it has otherwise.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_proto::band::{ChunkSize, DriveClass, Geometry};
use weft_proto::compression::Compression;
use weft_proto::id::ClusterId;
use weft_proto::units::MIB;

use crate::format::header::HeaderKey;
use crate::map::MapSettings;

/// Who the engine works for.
#[derive(Clone, Debug)]
pub struct VolumeIdentity {
    /// The cluster, in every header.
    pub cluster: ClusterId,
    /// The cluster's key, from the drive labels.
    pub key: HeaderKey,
    /// The volume's name, kept in the root so that drives alone tell what they hold.
    pub name: String,
}

/// What roots say of a volume, so that it can be recovered from the drives alone. An engine that has one writes roots of
/// version 4, which needs cluster level 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The volume's present name.
    pub name: String,
    /// The rest of what the metadata service knows of the volume. The engine does not interpret it.
    pub record: Vec<u8>,
}

/// Limits and times of one engine.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The codec of new writes, until [`Engine::set_compression`](crate::engine::Engine::set_compression).
    pub compression: Compression,
    /// Host stripes in flight. Few make stripes wide at depth, many use fast drives better. Guessed.
    pub stripes_in_flight_max: usize,
    /// Stripes in flight of compaction, checkpoints and recovery.
    pub internal_stripes_in_flight_max: usize,
    /// A column that has not answered a write for this long, in which this process ran, is passed over. A guess between
    /// the slowest healthy flush and what a host notices.
    pub stall: Duration,
    /// A read that has not been answered for this long is reconstructed from other columns.
    pub read_stall: Duration,
    /// How long a drive that failed or stalled is left alone before it is probed.
    pub suspect: Duration,
    /// How often a wait for the lease, a band or a drive looks again.
    pub retry: Duration,
    /// Bytes written to drives between two checkpoints. Bounds what a takeover scans.
    pub log_budget_bytes: u64,
    /// Largest chunk asked for. Volumes start with 1 MiB and grow.
    pub chunk_size_max: ChunkSize,
    /// Unopened bands that a fast writer holds.
    pub bands_ahead_max: u32,
    /// Whether a volume holds only the band of its root until it is written.
    pub starts_with_one_band: bool,
    /// How much garbage is left lying while nobody needs its space.
    pub garbage_max: GarbageMax,
    /// How long a write waits for compaction to find space in a full pool before it fails with Capacity Exceeded: well
    /// below the 30 s after which a Linux host gives a command up. A pool that reports progress extends it.
    pub space_wait: Duration,
    /// Blocks that compaction reads at once, while it writes as many.
    pub compaction_blocks: usize,
    /// Whether scattered ranges that hosts scan repeatedly are rewritten in order.
    pub rewrites_scanned: bool,
    /// Page map: cache and merges.
    pub map: MapSettings,
    /// The tier that takes small writes and the page map, if the volume has one in this epoch.
    pub fast_tier: Option<FastTier>,
    /// A volume destages unasked above so many bands in the fast tier, since each is a line in every root.
    pub fast_bands_max: usize,
}

/// The fast tier of a volume (`docs/design/tiers.md`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FastTier {
    /// The geometry of its bands.
    pub geometry: Geometry,
    /// The classes of its drives, by which the bands of earlier epochs are recognised.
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

/// Shares of dead blocks in the sealed bands above which compaction starts unasked. The space it wins is nobody's need
/// yet, and the longer a block is left, the likelier it is dead when its band's turn comes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GarbageMax {
    /// While hosts fill bands, and the pool has space: at three quarters hardly anything in a band lives when it is
    /// emptied.
    pub busy: f64,
    /// Once hosts have filled none for a while, or the pool is tight, or the bands are very many: what lies there is
    /// rebuilt with the rest when a drive is lost, looks like used space to whoever watches the pool, and every band is
    /// a line in every root.
    pub settled: f64,
    /// Once hosts have filled none for a while and the pool is tight: it may be all the space that another volume
    /// needs.
    pub wanted: f64,
}

/// Sealed bands beyond which a busy volume keeps no more garbage than any other. A guess: a root of so many has 1 to 2
/// MB, a hundredth of what is written between two of them, and is far from the longest that can be written.
const BUSY_BANDS_MAX: usize = 1 << 16;

impl GarbageMax {
    /// The share that counts for a volume of so many sealed bands.
    pub(crate) fn now(self, tight: bool, quiet: bool, bands: usize) -> f64 {
        match (tight, quiet) {
            (false, false) if bands <= BUSY_BANDS_MAX => self.busy,
            (false, _) | (true, false) => self.settled,
            (true, true) => self.wanted,
        }
    }

    /// One share at all times.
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
        for (tight, quiet, bands, share) in [
            (false, false, 65_536, 0.75),
            (false, false, 65_537, 0.5),
            (false, true, 100, 0.5),
            (true, false, 100, 0.5),
            (true, true, 100, 0.15),
            (true, true, 65_537, 0.15),
        ] {
            let now = shares.now(tight, quiet, bands);
            assert!(
                (now - share).abs() < f64::EPSILON,
                "{now} of {bands} bands, tight {tight}, quiet {quiet}"
            );
        }
    }
}
