//! The space of a pool, and the part of it that host writes never get.
//!
//! A full pool must still be able to compact, take over, checkpoint and rebuild: otherwise it could never be emptied
//! again (`docs/design/capacity.md`). So the reserve is counted in what bands can reach: a pool
//! whose domains are filled unevenly, because one of them was offline for a while or is larger, may have free space that
//! no band of k + m columns can use.

use serde::{Deserialize, Serialize};
use weft_placement::depth_mib;
use weft_proto::band::{BandPurpose, ChunkSize, Geometry};

use crate::admission::Ledger;
use crate::constants::{COMPRESSED_MAP_FACTOR, Constants};
use crate::map::Pool;
use crate::replay::OldFeature;
use crate::state::sums::VolumeSums;
use crate::{ClusterState, Refusal};

/// How full a pool is: over its drives in service, in MiB of raw capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// Chunk areas.
    pub capacity_mib: u64,
    /// Capacity that full-width bands can use in an empty pool.
    #[serde(rename = "reach_mib")]
    pub allocatable_mib: u64,
    /// Neither taken nor in quarantine.
    pub free_mib: u64,
    /// The part of the free space that bands can use.
    #[serde(rename = "free_reach_mib")]
    pub free_allocatable_mib: u64,
    /// In quarantine.
    pub quarantined_mib: u64,
    /// Distinct failure domains.
    pub domains: u32,
    /// Kept so that the largest failure domain can be rebuilt on the others. 0 from level 7 on, where hosts may use that room.
    pub rebuild_reserve_mib: u64,
    /// Kept for compaction, takeover, checkpoints and TRIM records.
    pub internal_reserve_mib: u64,
    /// The pool's default, for [`PoolSpace::usable_bytes`].
    pub geometry: Geometry,
}

impl PoolSpace {
    /// What host writes never get.
    #[must_use]
    pub fn reserve_mib(&self) -> u64 {
        self.rebuild_reserve_mib + self.internal_reserve_mib
    }

    /// What a request for bands may take of it, in MiB.
    #[must_use]
    pub fn available_mib(&self, purpose: BandPurpose) -> u64 {
        match purpose {
            BandPurpose::User | BandPurpose::Overdue => {
                self.free_allocatable_mib.saturating_sub(self.reserve_mib())
            }
            BandPurpose::Internal | BandPurpose::Relocation => self.free_mib,
        }
    }

    /// The refusal for want of space.
    pub fn no_space(&self) -> Refusal {
        Refusal::NoSpace {
            free_mib: self.free_allocatable_mib,
            reserve_mib: self.reserve_mib(),
        }
    }

    /// Whether hosts have so little left that garbage has to become space. `was` is the last result: it changes with
    /// hysteresis. Computed with [`Constants::INITIAL`].
    #[must_use]
    pub fn is_low_on_space(&self, was: bool) -> bool {
        self.is_low(was, &Constants::INITIAL)
    }

    /// [`PoolSpace::is_low_on_space`] with a cluster's own constants. With only one band left for each volume, it would depend
    /// on how sizes divide whether owners are told before hosts are refused.
    pub(crate) fn is_low(&self, was: bool, constants: &Constants) -> bool {
        let usable = self.allocatable_mib.saturating_sub(self.reserve_mib());
        let left = self.free_allocatable_mib.saturating_sub(self.reserve_mib());
        let two_bands_each = self.internal_reserve_mib / (constants.internal_bands_per_volume / 2);
        let threshold = two_bands_each.max(usable / constants.low_space_divisor);
        usable > 0 && left < if was { threshold * 4 / 3 } else { threshold }
    }

    /// What hosts could store in an empty pool of this shape, in full stripes of the pool's geometry, in bytes.
    #[must_use]
    pub fn usable_bytes(&self) -> u64 {
        let raw = self.allocatable_mib.saturating_sub(self.reserve_mib()) << 20;
        raw / u64::from(self.geometry.n()) * u64::from(self.geometry.k)
    }
}

/// MiB of raw capacity that a pool keeps for what its volumes' engines write on their own account. `chunks` are the
/// largest that each volume takes, `allocatable_mib` is the allocatable space of an empty pool. Computed with
/// [`Constants::INITIAL`].
#[must_use]
pub fn internal_reserve_mib(
    chunks: impl IntoIterator<Item = ChunkSize>,
    geometry: Geometry,
    allocatable_mib: u64,
) -> u64 {
    let mut volumes = VolumeSums::default();
    for chunk in chunks {
        volumes.chunks_mib += u64::from(chunk.mib());
        volumes.count += 1;
    }
    internal_reserve_with(&Constants::INITIAL, &volumes, geometry, allocatable_mib)
}

fn internal_reserve_with(
    constants: &Constants,
    volumes: &VolumeSums,
    geometry: Geometry,
    allocatable_mib: u64,
) -> u64 {
    let n = u64::from(geometry.n());
    let (chunks_mib, volumes) = (volumes.chunks_mib, volumes.count);
    let wished_mib =
        chunks_mib * n * constants.internal_bands_per_volume + allocatable_mib / constants.map_divisor;
    let takeover_mib = volumes * n * constants.takeover_bands_per_volume * u64::from(ChunkSize::Mib1.mib());
    wished_mib
        .min(allocatable_mib / constants.internal_max_divisor)
        .max(takeover_mib.min(allocatable_mib / constants.takeover_max_divisor))
}

/// What bands reach of the free space of these domains as placement grants them: as wide as domains with space allow, and
/// narrower once some are full.
pub(crate) fn granted_mib(mut free: Vec<u64>, narrowest: u8, widest: u8) -> u64 {
    let mut allocatable_mib = 0;
    for width in (narrowest..=widest).rev() {
        let depth_mib = depth_mib(free.iter().copied(), width);
        allocatable_mib += depth_mib * u64::from(width);
        for left in &mut free {
            *left = left.saturating_sub(depth_mib);
        }
    }
    allocatable_mib
}

impl ClusterState {
    /// The pool's space now.
    #[must_use]
    pub fn pool_space(&self, pool: &Pool) -> PoolSpace {
        if self.map.has(OldFeature::SpaceAccounting) {
            return self.space_of(pool, &self.ledger(pool));
        }
        self.space_with_rebuild_reserve(pool)
    }

    pub(crate) fn space_of(&self, pool: &Pool, ledger: &Ledger) -> PoolSpace {
        let drives = self.drive_sums(pool);
        PoolSpace {
            capacity_mib: ledger.columns.iter().map(|column| column.0).sum(),
            allocatable_mib: ledger.allocatable_mib,
            free_mib: ledger.columns.iter().map(|column| column.1).sum(),
            free_allocatable_mib: ledger.free_mib,
            quarantined_mib: drives.quarantined_mib,
            domains: u32::try_from(drives.by_domain.len()).unwrap_or(u32::MAX),
            rebuild_reserve_mib: 0,
            internal_reserve_mib: ledger.reserve.internal_mib,
            geometry: pool.geometry,
        }
    }

    /// The rule of levels 0 to 6, by which stored logs replay.
    fn space_with_rebuild_reserve(&self, pool: &Pool) -> PoolSpace {
        let drives = self.drive_sums(pool);
        let volumes = self.volume_sums(pool);
        let columns = Vec::from_iter(drives.by_domain.values().copied());
        let capacities = || columns.iter().map(|column| column.0);
        let free = || columns.iter().map(|column| column.1);
        let mut constants = self.map.constants;
        if volumes.compressed > 0 {
            constants.map_divisor = (constants.map_divisor / COMPRESSED_MAP_FACTOR).max(1);
        }
        // Volumes may be narrower than their pool, and wider. Of those that can have bands now the one with the most parity
        // counts: what only others reach must not be taken for its reserve.
        let m = volumes
            .by_geometry
            .keys()
            .map(|geometry| geometry.m)
            .filter(|m| usize::from(*m) < columns.len())
            .max()
            .unwrap_or(pool.geometry.m);
        // Short of domains, bands are narrower.
        let n = pool.geometry.n();
        let widest = n.max(1 + m);
        let width = u8::try_from(columns.len()).map_or(widest, |columns| columns.min(widest));
        let depth_mib_empty = depth_mib(capacities(), width);
        let allocatable_mib = depth_mib_empty * u64::from(width);
        let internal_reserve_mib =
            internal_reserve_with(&constants, &volumes, pool.geometry, allocatable_mib);
        // Losing the largest domain d needs room for its chunks on the others: free − free(d) ≥ taken(d), which is free
        // ≥ capacity(d), or as much of it as bands can take. If the others cannot hold n columns, there is nowhere to
        // rebuild to and nothing to keep.
        let by_domain = &drives.by_domain;
        let rebuild_reserve_mib = if by_domain.len() > usize::from(n) {
            let largest = by_domain.values().map(|domain| domain.0).max().unwrap_or(0);
            largest.min(depth_mib_empty)
        } else {
            0
        };
        PoolSpace {
            capacity_mib: capacities().sum(),
            allocatable_mib,
            free_mib: free().sum(),
            free_allocatable_mib: granted_mib(free().collect(), 1 + m, width),
            quarantined_mib: drives.quarantined_mib,
            domains: u32::try_from(by_domain.len()).unwrap_or(u32::MAX),
            rebuild_reserve_mib,
            internal_reserve_mib,
            geometry: pool.geometry,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_counts_as_far_as_placement_grants_it() {
        assert_eq!(granted_mib(vec![400, 400, 25, 25, 25, 25], 3, 6), 150);
        assert_eq!(granted_mib(vec![96, 12, 12], 2, 3), 36);
        assert_eq!(granted_mib(vec![0, 50, 50], 2, 3), 100, "one server is full");
        assert_eq!(granted_mib(vec![50], 2, 1), 0);
    }

    #[test]
    fn every_volume_of_a_small_pool_can_be_taken_over() {
        let geometry = Geometry { k: 4, m: 2 };
        let reserve = |volumes| internal_reserve_mib(vec![ChunkSize::Mib1; volumes], geometry, 6 * 64);
        assert_eq!(reserve(1), 6 * 4 + 2, "four bands, and one part in 160");
        assert_eq!(reserve(2), 38, "a tenth");
        assert_eq!(reserve(10), 10 * 2 * 6, "two bands each");
        assert_eq!(reserve(100), 6 * 32, "half of it");
    }
}
