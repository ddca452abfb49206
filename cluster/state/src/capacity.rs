//! The capacity of a pool in bytes that hosts can write.
//!
//! [`crate::reserve`] counts raw space. Hosts get less: parity, a header for each shard, the reserve, and garbage that
//! is too thinly spread for compaction. They also get more, since compaction reclaims the rest of the garbage.
//! `apply` computes with nothing of this.

use serde::{Deserialize, Serialize};
use weft_placement::depth_mib;
use weft_proto::band::{ChunkSize, Geometry};
use weft_proto::units::MIB;

use crate::ClusterState;
use crate::layout::{BandRecord, VolumeLayout};
use crate::map::{ClusterMap, Pool, Volume};
use crate::report::{Reports, VolumeReport};

/// Most host blocks in one stripe (`docs/format/stripe.md`).
const STRIPE_BLOCKS: u32 = 128;

/// Share of a band that host data fills at least in a full pool: compaction leaves a band alone that would gain less
/// than a tenth. The stated figures assume it.
const FILL_PROMISED: f64 = 0.9;
/// Share that host data can fill at best, beside the page map. Only a pool without room even then is called full.
const FILL_BEST: f64 = 0.97;

/// Bands of each volume that compaction cannot reclaim: the open and the prefetched one for internal writes.
const INTERNAL_BANDS: u64 = 2;

/// With more bands than this, the few that a volume frees between two reports make no difference.
const RECOUNTED_BANDS_MAX: usize = 4096;

/// The capacity of a pool's drives in service. All sizes are host data, without parity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolCapacity {
    /// The geometry that the figures assume: the least efficient one among the pool's volumes. Without volumes it is
    /// the pool's default, or the recommended one if the default does not fit.
    pub geometry: Geometry,
    /// Data that hosts can store in all.
    pub total_bytes: u64,
    /// Data that hosts have stored in the volumes whose owners report.
    pub stored_bytes: u64,
    /// Data that hosts can still add.
    pub free_bytes: u64,
    /// Sum of the volumes' sizes.
    pub provisioned_bytes: u64,
    /// Share of the space that is in use and cannot be reclaimed.
    pub used_percent: u8,
    /// Whether writes that need space fail, or are about to.
    pub full: bool,
}

/// Returns the geometry of `docs/operating/sizing.md` with the most parity for so many failure domains.
#[must_use]
pub fn recommended_geometry(domains: usize) -> Option<Geometry> {
    match domains {
        0 | 1 => None,
        2 => Geometry::new(1, 1),
        3 | 4 => Geometry::new(2, 1),
        5 => Geometry::new(3, 2),
        _ => Geometry::new(4, 2),
    }
}

/// Counts the failure domains of `pool`, including those that are down or wait for a new drive.
#[must_use]
pub fn installed_domains(map: &ClusterMap, pool: &Pool) -> usize {
    map.count_domains(pool, map.installed_drives(pool))
}

/// Whether the default geometry of `pool` fits its drives, including those that are down or have failed.
pub(crate) fn default_fits(map: &ClusterMap, pool: &Pool) -> bool {
    let installed = map.spread(pool, map.installed_drives(pool));
    map.rule(pool).widest(pool.geometry.m, installed) >= pool.geometry.n().into()
}

/// Returns the share of host data in a full stripe of `k` data shards and `m` parity shards.
fn efficiency(k: u8, m: u8) -> f64 {
    let rows = STRIPE_BLOCKS.div_ceil(k.into()) + 1;
    f64::from(STRIPE_BLOCKS) / f64::from(rows * u32::from(k + m))
}

/// Returns the host data that fits into `budget_mib` of the domains' `space`. Bands get narrower as domains fill up.
fn payload_bytes(mut space: Vec<u64>, mut budget_mib: u64, geometry: Geometry) -> f64 {
    let mut payload = 0.0;
    for k in (1..=geometry.k).rev() {
        let width = k + geometry.m;
        let depth = depth_mib(space.iter().copied(), width).min(budget_mib / u64::from(width));
        let raw_mib = depth * u64::from(width);
        payload += (raw_mib * MIB) as f64 * efficiency(k, geometry.m);
        budget_mib -= raw_mib;
        if budget_mib < width.into() {
            break;
        }
        for left in &mut space {
            *left = left.saturating_sub(depth);
        }
    }
    payload
}

/// Returns the raw space that compaction can reclaim from a volume, if it fills bands to the share `fill`.
fn reclaimable_mib(volume: &Volume, layout: Option<&VolumeLayout>, report: &VolumeReport, fill: f64) -> u64 {
    // Bands that were freed since the report are free space already, and must not count twice.
    let bands = layout
        .map(|layout| &layout.bands)
        .filter(|bands| bands.len() <= RECOUNTED_BANDS_MAX);
    let bytes = |record: &BandRecord| record.band.chunk_size.bytes() * u64::from(record.band.geometry.n());
    let allocated = bands.map_or(u64::MAX, |bands| bands.values().map(bytes).sum());
    let Geometry { k, m } = volume.geometry;
    let needed = (report.stored_bytes as f64 / (efficiency(k, m) * fill)) as u64;
    let chunk = ChunkSize::for_volume(volume.size_bytes, volume.geometry);
    let internal = INTERNAL_BANDS * chunk.bytes() * u64::from(k + m);
    allocated
        .min(report.allocated_bytes)
        .saturating_sub(needed + internal)
        / MIB
}

impl ClusterState {
    /// Returns the capacity of `pool`. The garbage of a volume without a report counts as used.
    #[must_use]
    pub fn pool_capacity(&self, pool: &Pool, reports: &Reports) -> PoolCapacity {
        let volumes = || self.map.volumes.values().filter(|volume| volume.pool == pool.id);
        let reported =
            || volumes().filter_map(|volume| Some((volume, crate::health::owner_report(volume, reports)?.1)));
        let geometry = volumes()
            .map(|volume| volume.geometry)
            .min_by(|a, b| efficiency(a.k, a.m).total_cmp(&efficiency(b.k, b.m)))
            .unwrap_or_else(|| self.geometry_for_new_volumes(pool));
        let space = self.pool_space(pool);
        let columns = self.column_space(pool, self.map.rule(pool).grant_limit(geometry));
        let usable_mib = space.reach_mib.saturating_sub(space.reserve_mib());
        // Returns the raw space that hosts can still get, and the data that fits into it.
        let room = |fill: f64| {
            let garbage: u64 = reported()
                .map(|(volume, report)| reclaimable_mib(volume, self.layouts.get(&volume.id), report, fill))
                .sum();
            let budget = (space.free_reach_mib + garbage).saturating_sub(space.reserve_mib());
            let budget = budget.min(usable_mib);
            // Garbage is spread over the domains as their used space is.
            let used = (space.capacity_mib - space.free_mib).max(garbage).max(1);
            let share = |taken: u64| (u128::from(garbage) * u128::from(taken) / u128::from(used)) as u64;
            let free = columns
                .iter()
                .map(|(size, free)| free + share(size.saturating_sub(*free)));
            (
                budget,
                (payload_bytes(free.collect(), budget, geometry) * fill) as u64,
            )
        };
        let sizes = columns.iter().map(|(size, _)| *size).collect();
        let empty_bytes = (payload_bytes(sizes, usable_mib, geometry) * FILL_PROMISED) as u64;
        let stored_bytes = reported().map(|(_, report)| report.stored_bytes).sum();
        let (best_mib, best_bytes) = room(FILL_BEST);
        // A pool with too few domains in service is unavailable, which more space would not change.
        let is_writable = empty_bytes > 0;
        let is_refusing = reported().any(|(_, report)| report.out_of_space);
        let free_bytes = room(FILL_PROMISED).1;
        PoolCapacity {
            geometry,
            total_bytes: empty_bytes.max(stored_bytes + free_bytes),
            stored_bytes,
            free_bytes,
            provisioned_bytes: volumes().map(|volume| volume.size_bytes).sum(),
            used_percent: match is_writable {
                true => (100 * (usable_mib - best_mib) / usable_mib) as u8,
                false => 0,
            },
            full: is_writable && (best_bytes == 0 || is_refusing && (pool.tight || free_bytes == 0)),
        }
    }

    fn geometry_for_new_volumes(&self, pool: &Pool) -> Geometry {
        let domains = installed_domains(&self.map, pool);
        let fallback = recommended_geometry(domains).filter(|_| !default_fits(&self.map, pool));
        fallback.unwrap_or(pool.geometry)
    }
}
