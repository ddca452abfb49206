//! Whether the data still fits after a drain, a move, or a change of geometry, classes or placement rule.
//!
//! Where the volumes' usage is unknown, bands count whole, with their garbage, so a refusal errs on the safe side.

use std::collections::BTreeSet;

use weft_message::{Reason, message};
use weft_placement::depth_mib;
use weft_proto::band::{Band, Geometry};
use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};

use crate::admission::Reserve;
use crate::classes::format_classes;
use crate::constants::FILL_BY_COPIES;
use crate::layout::usage::{UsageSums, VolumeUsage};
use crate::map::{Pool, Volume};
use crate::replay::OldFeature;
use crate::volumes::too_few_domains;
use crate::{ClusterState, Refusal, invalid};

impl ClusterState {
    /// Checks that every volume keeps its width and its data has room without `drives`.
    ///
    /// # Errors
    /// [`Refusal::NoSpareDomain`] or [`Refusal::WouldNotFit`].
    pub fn check_drain(&self, drives: &BTreeSet<DriveId>) -> Result<(), Refusal> {
        let drained = || drives.iter().filter_map(|drive| self.map.drives.get(drive));
        let pools = self.map.pools.values();
        for pool in pools.filter(|pool| drained().any(|drive| pool.uses(drive))) {
            let staying = self
                .map
                .staying_drives(pool)
                .filter(|drive| !drives.contains(&drive.id));
            let rule = self.map.rule_while_draining(pool, drives);
            let installed = self.map.spread(pool, self.map.installed_drives(pool));
            for (volume, geometry) in self.deciding_geometries(pool) {
                let limit = rule.limit(geometry);
                let capacities = self.map.column_capacities(limit, staying.clone());
                let mut needed = usize::from(geometry.n());
                if self.map.has(OldFeature::PlacementRules) {
                    // A volume whose bands are already narrower needs to keep only that width.
                    needed = needed.min(installed.columns(limit));
                }
                if capacities.len() < needed {
                    return Err(Refusal::NoSpareDomain {
                        volume: volume.name.clone(),
                        geometry,
                        available: capacities.len() as u32,
                        needed: needed as u32,
                    });
                }
                self.check_room(pool, &capacities, geometry, self.data_mib(pool))?;
            }
        }
        Ok(())
    }

    /// Checks that every volume keeps its width and its data has room under the rule of `pool`, which is not stored yet.
    pub(crate) fn check_rule_fits(&self, pool: &Pool) -> Result<(), Refusal> {
        let rule = self.map.rule(pool);
        let staying = self.map.staying_drives(pool);
        for (volume, geometry) in self.deciding_geometries(pool) {
            let widest = rule.widest(geometry.m, self.map.spread(pool, staying.clone()));
            if widest < geometry.n().into() {
                let last_resort = match volume.next_geometry {
                    Some(next) if next != geometry => format!("wait until it has changed to {next}"),
                    _ => "re-encode the volume first".to_owned(),
                };
                let reason = format!(
                    "volume {} is {geometry}, and the drives in service would hold {widest} of its shards with at \
                     most {} in each {}; add servers, allow more shards per domain, or {last_resort}",
                    volume.name,
                    pool.configured_limit(geometry.m).shards,
                    pool.domain
                );
                return Err(invalid("placement rule", &reason));
            }
            let capacities = self.map.column_capacities(rule.limit(geometry), staying.clone());
            self.check_room(pool, &capacities, geometry, self.data_mib(pool))?;
        }
        Ok(())
    }

    /// Returns the present and coming geometries that decide whether the volumes of `pool` fit, the widest first, each
    /// with one of its volumes. Where all have the same limit, the widest decides alone.
    fn deciding_geometries<'a>(&'a self, pool: &'a Pool) -> Vec<(&'a Volume, Geometry)> {
        let mut all = Vec::from_iter(self.map.volumes.values().flat_map(|volume| {
            let tiers = self.map.present_and_next_tiers(volume).into_iter();
            tiers
                .filter(|(other, _)| other.id == pool.id)
                .map(move |(_, geometry)| (volume, geometry))
        }));
        all.sort_by_key(|(_, geometry)| geometry.n());
        all.reverse();
        let mut seen = BTreeSet::new();
        all.retain(|(_, geometry)| seen.insert(*geometry));
        if !self.map.has(OldFeature::PlacementRules) {
            all.truncate(1);
        }
        all
    }

    /// Checks that `volume` has enough failure domains and room in `geometry`.
    pub(crate) fn check_reencoding_fits(&self, volume: &Volume, geometry: Geometry) -> Result<(), Refusal> {
        let pool = self
            .map
            .pools
            .get(&volume.pool)
            .ok_or(Refusal::NoSuchPool(volume.pool))?;
        let capacities = self.full_width_capacities(pool, geometry)?;
        if geometry.n() > volume.geometry.n() {
            self.map.check_zones_for(pool, Some(volume.id), geometry)?;
        }
        let records = self
            .layouts
            .get(&volume.id)
            .into_iter()
            .flat_map(|layout| layout.bands.values());
        let mib = |band: &Band, columns: u8| u64::from(band.chunk_size.mib()) * u64::from(columns);
        let (mut before, mut payload) = (0, 0);
        for band in records.map(|record| &record.band) {
            before += mib(band, band.geometry.n());
            payload += mib(band, band.geometry.k);
        }
        let after = (payload * u64::from(geometry.n())).div_ceil(geometry.k.into());
        if after <= before {
            return Ok(());
        }
        let usage = self
            .layouts
            .get(&volume.id)
            .map(UsageSums::of)
            .unwrap_or_default();
        let growth_mib = usage.needed_by_copies(after - before);
        self.check_room(pool, &capacities, geometry, self.data_mib(pool) + growth_mib)
    }

    /// Returns the capacity for each column that the drives in service of `pool` offer, if they take `geometry`.
    fn full_width_capacities(&self, pool: &Pool, geometry: Geometry) -> Result<Vec<u64>, Refusal> {
        let rule = self.map.rule(pool);
        let staying = self.map.staying_drives(pool);
        let capacities = self.map.column_capacities(rule.limit(geometry), staying.clone());
        let widest = rule
            .widest(geometry.m, self.map.spread(pool, staying))
            .min(capacities.len());
        if widest < usize::from(geometry.n()) {
            return Err(too_few_domains(widest, geometry));
        }
        Ok(capacities)
    }

    /// Checks that `pool` has the failure domains, the room and the quota for `volume` in `geometry`, beside the other
    /// volumes that are on their way to it.
    pub(crate) fn check_move_fits(
        &self,
        volume: &Volume,
        pool: &Pool,
        geometry: Geometry,
    ) -> Result<(), Refusal> {
        let capacities = self.full_width_capacities(pool, geometry)?;
        let others = self.map.volumes.values().filter(|other| other.id != volume.id);
        let others = others.filter(|other| other.tiers.next_pool == Some(pool.id));
        let coming = others
            .map(|other| (other, other.next_placement().geometry))
            .chain([(volume, geometry)]);
        let mut stored_bytes = self.volume_sums(pool).usage.stored_bytes;
        let mut needed_mib = self.data_mib(pool);
        for (volume, geometry) in coming.filter(|(volume, _)| volume.pool != pool.id) {
            let (own_bytes, present_mib) = self.data_to_move(volume, pool);
            let bytes = own_bytes + self.unshared_bytes(volume);
            stored_bytes += bytes;
            needed_mib +=
                (geometry.raw_bytes(bytes) / MIB * 100 / FILL_BY_COPIES).saturating_sub(present_mib);
        }
        if (1..stored_bytes).contains(&pool.quota_bytes) {
            return Err(Refusal::Conflict(message!(
                "pool {0} would store {1} with volume {2}, and has a quota of {3}; raise that with `weft pool set {0} --quota`",
                pool.name,
                format_bytes(stored_bytes),
                volume.name,
                format_bytes(pool.quota_bytes)
            ).because(Reason::NoRoom { pool: Some(pool.name.clone()) })));
        }
        self.check_room(pool, &capacities, geometry, needed_mib)
    }

    /// Checks that `pool` has the room and the quota for copies of all shared blocks, beside its store.
    pub(crate) fn check_shared_blocks_fit(&self, pool: &Pool) -> Result<(), Refusal> {
        let copies = self
            .volumes_of(pool)
            .map(|volume| (volume.geometry, self.unshared_bytes(volume)));
        let copies = Vec::from_iter(copies.filter(|(_, bytes)| *bytes > 0));
        let Some(geometry) = copies
            .iter()
            .map(|(geometry, _)| *geometry)
            .max_by_key(|one| one.n())
        else {
            return Ok(());
        };
        let bytes: u64 = copies.iter().map(|(_, bytes)| bytes).sum();
        let raw_bytes: u64 = copies
            .iter()
            .map(|(geometry, bytes)| geometry.raw_bytes(*bytes))
            .sum();
        let limit = self.map.rule(pool).limit(geometry);
        let capacities = self.map.column_capacities(limit, self.map.staying_drives(pool));
        let needed_mib = self.data_mib(pool) + raw_bytes / MIB * 100 / FILL_BY_COPIES;
        let exceeds_quota =
            (1..self.volume_sums(pool).usage.stored_bytes + bytes).contains(&pool.quota_bytes);
        if exceeds_quota || self.check_room(pool, &capacities, geometry, needed_mib).is_err() {
            return Err(Refusal::Conflict(message!(
                "the volumes of pool {} share {}, and the pool has no room for their own copies; {} first",
                pool.name,
                format_bytes(bytes),
                if exceeds_quota {
                    "raise its quota or delete data"
                } else {
                    "add drives or delete data"
                }
            ).because(Reason::NoRoom { pool: Some(pool.name.clone()) })));
        }
        Ok(())
    }

    /// Returns the data of `volume`, and the space for it that [`Self::data_mib`] of `pool` includes already.
    fn data_to_move(&self, volume: &Volume, pool: &Pool) -> (u64, u64) {
        let Some(layout) = self.layouts.get(&volume.id) else {
            return (0, 0);
        };
        let mut payload_mib = 0;
        let mut present_mib = 0;
        for band in layout.bands.values().map(|record| &record.band) {
            let drives = band
                .columns
                .iter()
                .filter_map(|chunk| self.map.drives.get(&chunk.drive));
            let mib = u64::from(band.chunk_size.mib());
            payload_mib += mib * u64::from(band.geometry.k);
            present_mib += mib * drives.filter(|drive| pool.uses(drive)).count() as u64;
        }
        let claimed = |usage: VolumeUsage| {
            usage.published.stored_bytes + volume.geometry.data_bytes(usage.published.open_bytes)
        };
        let bytes = layout.usage.map_or(u64::MAX, claimed).min(payload_mib * MIB);
        (
            bytes,
            self.shared_volume_sums(pool).usage.needed_by_copies(present_mib),
        )
    }

    /// Checks that the volumes of the pool `old` keep their width, and have room, on the drives of `new`.
    pub(crate) fn check_classes_fit(&self, old: &Pool, new: &Pool) -> Result<(), Refusal> {
        let mut needed_mib = self.data_mib(new);
        for volume in self.volumes_of(old) {
            let (bytes, present_mib) = self.data_to_move(volume, new);
            needed_mib +=
                (volume.geometry.raw_bytes(bytes) / MIB * 100 / FILL_BY_COPIES).saturating_sub(present_mib);
        }
        if self.map.served_by(old.id).next().is_some() {
            self.map.check_fast_width(new)?;
        }
        for (volume, geometry) in self.deciding_geometries(old) {
            let capacities = self.full_width_capacities(new, geometry).map_err(|_| {
                Refusal::Conflict(message!(
                    "volume {} is {geometry}, and too few drives of class {} are in service for that; add some, or move or \
                     re-encode the volume first",
                    volume.name,
                    format_classes(&new.drive_classes())
                ))
            })?;
            self.check_room(new, &capacities, geometry, needed_mib)?;
        }
        Ok(())
    }

    /// Returns the volumes of `pool`.
    pub fn volumes_of<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a Volume> {
        self.map.volumes.values().filter(|volume| volume.pool == pool.id)
    }

    /// Returns the space that the data and the guarantees need on all drives of the pool's classes, in service or not.
    fn data_mib(&self, pool: &Pool) -> u64 {
        let drives = self.map.drives.values().filter(|drive| pool.uses(drive));
        let chunks = drives.filter_map(|drive| self.chunks.get(&drive.id));
        let held_mib = chunks
            .map(|chunks| chunks.space.allocated_mib() - chunks.quarantined_mib())
            .sum();
        let usage = self.shared_volume_sums(pool).usage;
        usage.needed_by_copies(held_mib)
            + usage.inbound_mib(FILL_BY_COPIES)
            + usage.guaranteed_mib(FILL_BY_COPIES)
    }

    fn check_room(
        &self,
        pool: &Pool,
        capacities: &[u64],
        geometry: Geometry,
        data_mib: u64,
    ) -> Result<(), Refusal> {
        let width = capacities.len().min(geometry.n().into()) as u8;
        let available_mib = depth_mib(capacities.iter().copied(), width) * u64::from(width);
        let needed_mib = data_mib
            + if self.map.has(OldFeature::SpaceAccounting) {
                Reserve::new(
                    &self.map,
                    pool,
                    &self.shared_volume_sums(pool),
                    width,
                    available_mib,
                )
                .overhead_mib()
            } else {
                self.pool_space(pool).internal_reserve_mib
            };
        if needed_mib > available_mib {
            return Err(Refusal::WouldNotFit {
                pool: pool.name.clone(),
                needed_mib,
                available_mib,
            });
        }
        Ok(())
    }
}
