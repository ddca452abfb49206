//! Whether the data still fits after a drain or a change of geometry.
//!
//! Bands count whole, with their garbage, so a refusal errs on the safe side.

use std::collections::{BTreeMap, BTreeSet};

use weft_placement::depth_mib;
use weft_proto::band::{Band, Geometry};
use weft_proto::id::DriveId;

use crate::map::{Domain, Drive, Pool, Volume};
use crate::volumes::too_few_domains;
use crate::{ClusterState, Refusal};

impl ClusterState {
    /// Checks that every volume keeps its width and its data has room without `drives`.
    ///
    /// # Errors
    /// [`Refusal::NoSpareDomain`] or [`Refusal::WouldNotFit`].
    pub fn check_drain(&self, drives: &BTreeSet<DriveId>) -> Result<(), Refusal> {
        let drained = || drives.iter().filter_map(|drive| self.map.drives.get(drive));
        let pools = self.map.pools.values();
        for pool in pools.filter(|pool| drained().any(|drive| pool.classes.contains(&drive.class))) {
            let staying = self
                .map
                .staying_drives(pool)
                .filter(|drive| !drives.contains(&drive.id));
            let capacities = self.domain_capacities(pool, staying);
            let geometries = self.volumes_of(pool).flat_map(|volume| {
                let wanted = [volume.geometry].into_iter().chain(volume.next_geometry);
                wanted.map(move |geometry| (volume, geometry))
            });
            let Some((volume, geometry)) = geometries.max_by_key(|(_, geometry)| geometry.n()) else {
                continue;
            };
            if capacities.len() < usize::from(geometry.n()) {
                return Err(Refusal::NoSpareDomain {
                    volume: volume.name.clone(),
                    geometry,
                    available: capacities.len() as u32,
                    needed: geometry.n().into(),
                });
            }
            self.check_room(pool, &capacities, geometry, self.data_mib(pool))?;
        }
        Ok(())
    }

    /// Checks that `volume` has enough failure domains and room in `geometry`.
    pub(crate) fn check_reencoding_fits(&self, volume: &Volume, geometry: Geometry) -> Result<(), Refusal> {
        let pool = self
            .map
            .pools
            .get(&volume.pool)
            .ok_or(Refusal::NoSuchPool(volume.pool))?;
        let capacities = self.domain_capacities(pool, self.map.staying_drives(pool));
        if capacities.len() < usize::from(geometry.n()) {
            return Err(too_few_domains(capacities.len(), geometry));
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
        self.check_room(pool, &capacities, geometry, self.data_mib(pool) + after - before)
    }

    fn volumes_of<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a Volume> {
        self.map.volumes.values().filter(|volume| volume.pool == pool.id)
    }

    fn domain_capacities<'a>(&self, pool: &Pool, drives: impl Iterator<Item = &'a Drive>) -> Vec<u64> {
        let mut by_domain: BTreeMap<Domain, u64> = BTreeMap::new();
        for drive in drives {
            *by_domain.entry(self.map.domain(drive, pool.domain)).or_default() += drive.capacity_mib();
        }
        by_domain.into_values().collect()
    }

    /// Returns the chunks that hold data on all drives of the pool's classes, in service or not.
    fn data_mib(&self, pool: &Pool) -> u64 {
        let drives = self
            .map
            .drives
            .values()
            .filter(|drive| pool.classes.contains(&drive.class));
        let chunks = drives.filter_map(|drive| self.chunks.get(&drive.id));
        chunks
            .map(|chunks| chunks.space.allocated_mib() - chunks.quarantined_mib())
            .sum()
    }

    fn check_room(
        &self,
        pool: &Pool,
        capacities: &[u64],
        geometry: Geometry,
        data_mib: u64,
    ) -> Result<(), Refusal> {
        let available_mib = depth_mib(capacities.iter().copied(), geometry.n()) * u64::from(geometry.n());
        let needed_mib = data_mib + self.pool_space(pool).internal_reserve_mib;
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
