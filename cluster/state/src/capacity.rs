//! The capacity of a pool in bytes that hosts can write.
//!
//! [`crate::admission`] counts raw space. This module turns the same figures into host data, without parity and headers,
//! and adds what the owners have reported since their last roots. It never shows more than admission allows.

mod forecast;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_placement::depth_mib;
use weft_proto::band::Geometry;
use weft_proto::space::{Admission, Stall};
use weft_proto::units::MIB;

use crate::admission::room_in;
use crate::constants::{FILL_ADMITTED, FILL_STATED, KEPT_FOR_HOSTS_DIVISOR};
use crate::map::{Pool, Volume};
use crate::model::Operation;
use crate::report::{Reports, owner_report};
use crate::{ClusterMap, ClusterState};

pub use forecast::Forecast;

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
    /// Data that hosts have stored, as far as reports and roots tell.
    pub stored_bytes: u64,
    /// Data that hosts can still add.
    pub free_bytes: u64,
    /// Data for which space is set aside, and that guaranteed volumes have not stored yet.
    #[serde(default)]
    pub guaranteed_bytes: u64,
    /// Sum of the volumes' sizes.
    pub provisioned_bytes: u64,
    /// Share of the space that is in use and cannot be reclaimed.
    pub used_percent: u8,
    /// Whether writes that need space fail, or are about to.
    pub full: bool,
    /// The data that would fit after the loss that [`Pool::rebuild_room`] names. `None` if the pool keeps no such room, or
    /// has no drives to rebuild on.
    #[serde(default)]
    pub rebuildable_bytes: Option<u64>,
    /// The data that hosts can go on overwriting while any one server or rack is down. `None` if the pool would not be
    /// writable then.
    #[serde(default)]
    pub outage_bytes: Option<u64>,
    /// The same after the worst failures that the volumes tolerate.
    #[serde(default)]
    pub worst_outage_bytes: Option<u64>,
    /// The same on the drives that are in service now, if others are not.
    #[serde(default)]
    pub degraded_bytes: Option<u64>,
    /// The part of `free_bytes` that flattening, imports and restores may take.
    #[serde(default)]
    pub free_for_copies_bytes: Option<u64>,
    /// The data by which the pool grows in a day. Health sets it once it has two days of history.
    #[serde(default)]
    pub growth_bytes_per_day: Option<i64>,
    /// The time until the pool is full, if that is less than ten years. Health sets it.
    #[serde(default)]
    pub full_in_seconds: Option<u64>,
}

impl PoolCapacity {
    /// Returns the part of `total_bytes` that a rebuild would need.
    #[must_use]
    pub fn rebuild_room_bytes(&self) -> Option<u64> {
        Some(self.total_bytes.saturating_sub(self.rebuildable_bytes?))
    }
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
pub fn default_fits(map: &ClusterMap, pool: &Pool) -> bool {
    let installed = map.spread(pool, map.installed_drives(pool));
    map.rule(pool).widest(pool.geometry.m, installed) >= pool.geometry.n().into()
}

/// Returns the stated capacity of the columns' `space`, of which `kept_mib` stay unused. Bands get narrower as columns
/// fill up.
fn stated_bytes(mut space: Vec<u64>, kept_mib: u64, geometry: Geometry) -> u64 {
    let mut bytes = 0;
    let mut kept_mib = kept_mib;
    for k in (1..=geometry.k).rev() {
        let width = k + geometry.m;
        let depth = depth_mib(space.iter().copied(), width);
        let raw_mib = depth * u64::from(width);
        bytes += Geometry { k, ..geometry }.data_bytes(raw_mib.saturating_sub(kept_mib) * MIB);
        kept_mib = kept_mib.saturating_sub(raw_mib);
        for left in &mut space {
            *left = left.saturating_sub(depth);
        }
    }
    bytes / 100 * FILL_STATED
}

/// The space of one volume, in bytes.
#[derive(Clone, Copy, Default)]
struct Footprint {
    /// `None` if neither a report nor a root tells. All its bands then count as live.
    stored: Option<u64>,
    live: u64,
    /// In its own pool.
    held: u64,
    /// The part of `live` that is still on its way there.
    inbound: u64,
}

impl ClusterState {
    fn footprint(&self, volume: &Volume, reports: &Reports) -> Footprint {
        let Some(layout) = self.layouts.get(&volume.id) else {
            return Footprint::default();
        };
        let report = owner_report(volume, reports).map(|(_, report)| report);
        let report = report.filter(|report| report.allocated_bytes > 0);
        let held = match report {
            Some(report) if layout.usage.is_none() && layout.bands.len() > RECOUNTED_BANDS_MAX => {
                report.allocated_bytes
            }
            _ => layout.held_mib() * MIB,
        };
        let (stored, live) = match (report, layout.usage) {
            (Some(report), _) if report.live_bytes > 0 => (Some(report.stored_bytes), report.live_bytes),
            (Some(report), _) => (
                Some(report.stored_bytes),
                volume.geometry.raw_bytes(report.stored_bytes),
            ),
            (None, Some(usage)) => (
                Some(usage.published.stored_bytes),
                usage.published.live_bytes + usage.published.open_bytes,
            ),
            (None, None) => (None, held),
        };
        let elsewhere = layout.spread.total_mib() * MIB;
        let held = held.saturating_sub(elsewhere);
        let inbound = if elsewhere > 0 {
            live.saturating_sub(held)
        } else {
            0
        };
        Footprint {
            stored,
            live,
            held,
            inbound,
        }
    }

    /// Returns the live and the held space that fast tiers and displaced bands have on the drives of `pool`.
    fn guest_bytes(&self, pool: &Pool) -> (u64, u64) {
        let displaced = self.displaced_mib(pool) * MIB;
        let mut sum = (displaced / 100 * FILL_STATED, displaced);
        for other in self
            .map
            .pools
            .values()
            .filter(|other| other.shares_drives_with(pool))
        {
            let held = self.fast_mib(other) * MIB;
            sum.0 += held.min(self.volume_sums(other).served_maps_mib * MIB);
            sum.1 += held;
        }
        sum
    }

    /// Returns the space that the fast tiers of other pools' volumes hold in `pool`.
    pub(crate) fn fast_mib(&self, pool: &Pool) -> u64 {
        let served = self
            .map
            .users_of(pool)
            .filter(|(volume, _)| volume.pool != pool.id);
        let layouts = served.filter_map(|(volume, _)| self.layouts.get(&volume.id));
        layouts.map(|layout| layout.spread.fast_mib).sum()
    }

    /// Returns the capacity of `pool`.
    #[must_use]
    pub fn pool_capacity(&self, pool: &Pool, reports: &Reports) -> PoolCapacity {
        let map = &self.map;
        let footprints: BTreeMap<_, _> = map
            .neighbours_of(pool)
            .map(|volume| (volume.id, self.footprint(volume, reports)))
            .collect();
        let data_of = |volume: &Volume| {
            let footprint = footprints[&volume.id];
            footprint
                .stored
                .unwrap_or_else(|| volume.geometry.data_bytes(footprint.live))
        };
        let forecast = Forecast::new(map, pool, data_of);
        let data_bytes = forecast.stored_bytes();
        let geometry = forecast.geometry;
        let inbound_mib = footprints.values().map(|volume| volume.inbound).sum::<u64>() / MIB;
        let live = footprints.values().fold(self.guest_bytes(pool), |sum, volume| {
            (sum.0 + volume.live - volume.inbound, sum.1 + volume.held)
        });
        let ledger = self.ledger(pool);
        let space = self.pool_space(pool);
        let for_fast_tiers_mib = if footprints.is_empty() {
            0
        } else {
            self.kept_for_fast_tiers_mib(pool, &ledger)
        };
        let kept_mib = space.reserve_mib() + ledger.reserve.open_mib + for_fast_tiers_mib;
        // The ledger's columns are those of the bands that are granted now, which may have less parity.
        let granted = map.rule(pool).terms(geometry).geometry;
        let room_beside = |live, fill, inbound_mib: u64| {
            stated_bytes(
                room_in(&ledger.columns, live, fill),
                kept_mib + space.quarantined_mib + inbound_mib * 100 / fill,
                granted,
            )
        };
        let guaranteed_of = |volume: &Volume| volume.guaranteed_bytes(data_of(volume));
        let guaranteed_bytes: u64 = self.volumes_of(pool).map(guaranteed_of).sum();
        let set_aside = map
            .neighbours_of(pool)
            .map(|volume| volume.geometry.raw_bytes(guaranteed_of(volume)));
        let coming_mib = inbound_mib + set_aside.sum::<u64>() / MIB;
        let room = |live, fill| room_beside(live, fill, coming_mib);
        let empty_bytes = room_beside((0, 1), FILL_STATED, 0);

        let mut free_bytes = room(live, FILL_STATED);
        let degraded_bytes = forecast.degraded();
        if let Some(fitting) = degraded_bytes {
            // A rebuild will take room. Where there is none to come, garbage is of little use, but free space can be written.
            let unallocated = if forecast.is_narrowed() {
                room((1, 1), 100)
            } else {
                0
            };
            free_bytes = free_bytes.min(fitting.saturating_sub(data_bytes).max(unallocated));
        }
        let full = match map.pressure(pool) {
            Some(pressure) if pressure.admission == Admission::Full || pressure.stall == Stall::Exhausted => {
                true
            }
            Some(_) if ledger.volumes.usage.unknown == 0 => false,
            _ => {
                let mut reported = self
                    .volumes_of(pool)
                    .filter_map(|volume| owner_report(volume, reports));
                let is_refusing = reported.any(|(_, report)| report.out_of_space);
                empty_bytes > 0 && (room(live, FILL_ADMITTED) == 0 || is_refusing && pool.is_low_on_space)
            }
        };
        if full {
            free_bytes = 0;
        }
        let mut for_copies = free_bytes.saturating_sub(empty_bytes / KEPT_FOR_HOSTS_DIVISOR);
        // A pool with too few domains in service is unavailable, which more space would not change.
        let mut used_percent = percent(empty_bytes.saturating_sub(free_bytes), empty_bytes);
        if pool.quota_bytes > 0 {
            let left = pool.quota_bytes.saturating_sub(data_bytes + guaranteed_bytes);
            free_bytes = free_bytes.min(left);
            for_copies = for_copies.min(left.saturating_sub(pool.quota_bytes / KEPT_FOR_HOSTS_DIVISOR));
            used_percent = used_percent.max(percent(data_bytes + guaranteed_bytes, pool.quota_bytes));
        }
        let total_bytes = data_bytes + guaranteed_bytes + free_bytes;
        let of_users = self
            .volumes_of(pool)
            .filter(|volume| volume.allows(Operation::Count));
        let within_total = |bytes: Option<u64>| bytes.map(|bytes| bytes.min(total_bytes));
        PoolCapacity {
            geometry,
            total_bytes,
            stored_bytes: self
                .volumes_of(pool)
                .filter_map(|volume| footprints[&volume.id].stored)
                .sum(),
            free_bytes,
            guaranteed_bytes,
            provisioned_bytes: of_users.map(|volume| volume.size_bytes).sum(),
            used_percent,
            full,
            rebuildable_bytes: within_total(forecast.after_rebuild()),
            outage_bytes: within_total(forecast.without_domains(1)),
            worst_outage_bytes: within_total(forecast.worst_outage()),
            degraded_bytes,
            free_for_copies_bytes: (ledger.allocatable_mib > 0).then_some(for_copies),
            growth_bytes_per_day: None,
            full_in_seconds: None,
        }
    }
}

fn percent(part: u64, whole: u64) -> u8 {
    (u128::from(part.min(whole)) * 100 / u128::from(whole.max(1))) as u8
}

impl ClusterMap {
    /// Returns the volumes of all pools that use the drives of `pool`.
    fn neighbours_of<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a Volume> {
        let is_near = |volume: &&Volume| {
            self.pools
                .get(&volume.pool)
                .is_some_and(|other| other.shares_drives_with(pool))
        };
        self.volumes.values().filter(is_near)
    }

    /// Returns the erasure code that a new volume of `pool` gets if it names none.
    #[must_use]
    pub fn geometry_for_new_volumes(&self, pool: &Pool) -> Geometry {
        if self.widest_new_volume(pool, pool.geometry) == usize::from(pool.geometry.n())
            || default_fits(self, pool)
        {
            return pool.geometry;
        }
        recommended_geometry(installed_domains(self, pool)).unwrap_or(pool.geometry)
    }
}
