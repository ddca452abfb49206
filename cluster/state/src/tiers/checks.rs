//! What a fast pool must be, beside the pools that it serves.

use weft_message::message;
use weft_proto::band::Geometry;
use weft_proto::units::{MIB, format_bytes};

use crate::admission::Ledger;
use crate::classes::format_classes;
use crate::constants::COMPRESSED_MAP_FACTOR;
use crate::map::Pool;
use crate::{ClusterMap, ClusterState, Refusal};

/// A fast pool needs so many times the page maps: for them, for their merges, and for writes.
const MAPS_FACTOR: u64 = 3;

/// Volumes in a fast pool leave at least its size divided by this to the writes of the pools behind it.
const KEPT_DIVISOR: u64 = 10;

impl ClusterMap {
    /// Checks each pair of a pool and its fast pool that `changed` is part of. It is not stored yet.
    pub(crate) fn check_tiers_with(&self, changed: &Pool) -> Result<(), Refusal> {
        if let Some(fast) = changed.fast_pool {
            let fast = self.pools.get(&fast.pool).ok_or(Refusal::NoSuchPool(fast.pool))?;
            self.check_pair(changed, fast)?;
        }
        self.served_by(changed.id)
            .try_for_each(|pool| self.check_pair(pool, changed))
    }

    fn check_pair(&self, pool: &Pool, fast: &Pool) -> Result<(), Refusal> {
        if pool.id == fast.id {
            return Err(Refusal::Conflict(message!(
                "pool {} cannot be its own fast pool; create one with `weft pool create NAME --class scm`",
                pool.name
            )));
        }
        let has_fast_pool = fast.fast_pool.is_some();
        if has_fast_pool || self.served_by(pool.id).next().is_some() {
            let middle = if has_fast_pool { fast } else { pool };
            return Err(Refusal::Conflict(message!(
                "pool {} cannot both be a fast pool and have one; a volume has at most two tiers",
                middle.name
            )));
        }
        let [slow_classes, fast_classes] = [pool, fast].map(Pool::drive_classes);
        if fast_classes.last() >= slow_classes.first() {
            return Err(Refusal::Conflict(message!(
                "every class of a fast pool must be faster than those of the pool behind it, but {} takes {} and {} takes \
                 {}; choose their classes with `weft pool set NAME --class`, or with `--class` when you create them",
                fast.name,
                format_classes(&fast_classes),
                pool.name,
                format_classes(&slow_classes)
            )));
        }
        let volumes = self.volumes.values().map(|volume| volume.next_placement());
        let geometries = volumes
            .filter(|next| next.pool == pool.id)
            .map(|next| next.geometry);
        let strongest = geometries
            .chain([pool.geometry])
            .max_by_key(|geometry| geometry.m);
        check_strength(pool, fast, strongest.unwrap_or(pool.geometry))
    }

    /// Checks that a volume of `geometry` may be in `pool`, as far as its fast pool is concerned.
    pub(crate) fn check_fast_parity(&self, pool: &Pool, geometry: Geometry) -> Result<(), Refusal> {
        let fast = pool.fast_pool.and_then(|fast| self.pools.get(&fast.pool));
        fast.map_or(Ok(()), |fast| check_strength(pool, fast, geometry))
    }

    /// Checks that the drives of the pool `fast` take its geometry.
    pub(crate) fn check_fast_width(&self, fast: &Pool) -> Result<(), Refusal> {
        let widest = self.widest_new_volume(fast, fast.geometry);
        if widest < usize::from(fast.geometry.n()) {
            return Err(Refusal::Conflict(message!(
                "the drives of fast pool {0} hold {widest} shards of a stripe, and {1} has {2}; add drives of class {3}, or \
                 choose a narrower erasure code with `weft pool set {0} --ec`",
                fast.name,
                fast.geometry,
                fast.geometry.n(),
                format_classes(&fast.drive_classes())
            )));
        }
        Ok(())
    }

    /// Checks that no pool or volume needs `pool` beside its own.
    pub(crate) fn check_not_a_tier(&self, pool: &Pool) -> Result<(), Refusal> {
        if let Some(served) = self.served_by(pool.id).next() {
            return Err(Refusal::Conflict(message!(
                "pool {} is the fast pool of {1}; run `weft pool set {1} --no-fast-pool` first",
                pool.name,
                served.name
            )));
        }
        let user = self.volumes.values().find(|volume| {
            let tiers = volume.tiers;
            let mut placements = [tiers.fast, tiers.origin].into_iter().flatten();
            tiers.next_pool == Some(pool.id) || placements.any(|placement| placement.pool == pool.id)
        });
        user.map_or(Ok(()), |volume| {
            Err(Refusal::Conflict(message!(
                "volume {1} is moving to or from pool {0}; wait until `weft volume show {1}` no longer says so",
                pool.name, volume.name
            )))
        })
    }
}

/// The fast pool holds the page map, so a volume is only as safe as that pool.
fn check_strength(pool: &Pool, fast: &Pool, geometry: Geometry) -> Result<(), Refusal> {
    let survived = |pool: &Pool, m: u8| (pool.domain, m / pool.configured_limit(m).shards);
    let (level, count) = survived(pool, geometry.m);
    let (fast_level, fast_count) = survived(fast, fast.geometry.m);
    let is_weaker =
        geometry.m > 0 && (fast.geometry.m < geometry.m || fast_level < level || fast_count < count);
    if is_weaker && !pool.fast_pool.is_some_and(|fast| fast.may_be_weaker) {
        return Err(Refusal::Conflict(message!(
            "fast pool {0} ({1}, domain {fast_level}) survives fewer failures than {geometry} in pool {2} (domain {level}), \
             and a volume is lost with either; give it as much parity and as large a domain, or accept that with \
             `--fast-pool {0} --allow-weaker-fast-pool` on pool {2}",
            fast.name,
            fast.geometry,
            pool.name
        )));
    }
    Ok(())
}

impl ClusterState {
    /// Checks the fast pool of `pool`, which is not stored yet, if it has one.
    pub(crate) fn check_fast_pool(&self, pool: &Pool) -> Result<(), Refusal> {
        let Some(fast) = pool.fast_pool else {
            return Ok(());
        };
        self.map.check_tiers_with(pool)?;
        let fast = &self.map.pools[&fast.pool];
        self.map.check_fast_width(fast)?;
        let others = self.map.served_by(fast.id).filter(|other| other.id != pool.id);
        match self.fast_pool_shortage(fast, others.chain([pool])) {
            Some(shortage) => Err(Refusal::Conflict(message!(
                "fast pool {} is too small: {shortage}; add drives to it",
                fast.name
            ))),
            None => Ok(()),
        }
    }

    /// Says by how much the pool `fast` is too small for the page maps of the `served` pools once they are full, if it is.
    pub fn fast_pool_shortage<'a>(
        &self,
        fast: &Pool,
        served: impl Iterator<Item = &'a Pool>,
    ) -> Option<String> {
        let installed_bytes = |pool: &Pool| {
            self.map
                .installed_drives(pool)
                .map(|drive| drive.capacity_mib() * MIB)
                .sum()
        };
        let needed_bytes = self.fast_tier_bytes(fast, served, installed_bytes);
        let bytes: u64 = installed_bytes(fast);
        (bytes < needed_bytes).then(|| {
            format!(
                "it has {} of drives, and the page maps of the pools behind it may need {}",
                format_bytes(bytes),
                format_bytes(needed_bytes)
            )
        })
    }

    /// Returns the space that the `served` pools need in `fast` once they are full. `bytes_of` gives the size of a pool's drives.
    fn fast_tier_bytes<'a>(
        &self,
        fast: &Pool,
        served: impl Iterator<Item = &'a Pool>,
        bytes_of: impl Fn(&Pool) -> u64,
    ) -> u64 {
        let mut map_bytes = 0;
        // Pools on the same drives cannot all be full.
        let mut counted: Vec<&Pool> = Vec::new();
        for pool in served {
            if !counted
                .iter()
                .any(|other| other.drive_classes() == pool.drive_classes())
            {
                let is_compressed = !pool.compression.is_off() || self.volume_sums(pool).compressed > 0;
                let factor = if is_compressed { COMPRESSED_MAP_FACTOR } else { 1 };
                map_bytes +=
                    pool.geometry.data_bytes(bytes_of(pool)) * factor / self.map.constants.map_divisor;
                counted.push(pool);
            }
        }
        fast.geometry.raw_bytes(map_bytes * MAPS_FACTOR)
    }

    /// Returns the space that the volumes of `pool` leave to fast tiers on its drives, beside the page maps that are there.
    pub(crate) fn kept_for_fast_tiers_mib(&self, pool: &Pool, ledger: &Ledger) -> u64 {
        let bytes_of = |pool: &Pool| {
            self.drive_sums(pool)
                .by_domain
                .values()
                .map(|domain| domain.0 * MIB)
                .sum()
        };
        let fast_pools = self
            .map
            .pools
            .values()
            .filter(|fast| self.map.served_by(fast.id).next().is_some() && fast.shares_drives_with(pool));
        let needs =
            fast_pools.map(|fast| self.fast_tier_bytes(fast, self.map.served_by(fast.id), bytes_of) / MIB);
        needs.reduce(|sum, mib| sum + mib).map_or(0, |mib| {
            mib.saturating_sub(ledger.volumes.served_maps_mib)
                .max(ledger.allocatable_mib / KEPT_DIVISOR)
        })
    }
}
