//! What new bands give up during an outage, so that a volume is served for as long as its bands can be read
//! (`docs/design/placement.md`, "Outages").

use std::collections::BTreeSet;

use weft_placement::DomainLevel;
use weft_proto::band::{Band, Geometry, PARITY_SHARDS_MAX};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::PoolId;

use super::{Limit, Rule, Spread};
use crate::level::Feature;
use crate::map::{ClusterMap, Drive, Phase, Pool, Volume};
use crate::redundancy::MissingDrives;
use crate::state::ClusterState;

/// The terms on which bands are granted. Placement may still choose a smaller k.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The volume's geometry, or one with less parity.
    pub geometry: Geometry,
    /// The most columns in one failure domain.
    pub limit: Limit,
}

impl Terms {
    /// Returns the columns of the narrowest band.
    #[must_use]
    pub fn columns_min(self) -> usize {
        usize::from(self.geometry.m) + 1
    }

    /// Whether `drives` can take a band.
    #[must_use]
    pub fn fit(self, drives: Spread) -> bool {
        drives.columns(self.limit) >= self.columns_min()
    }
}

impl Pool {
    /// Returns the least parity that an outage may leave to new bands of a volume with `m` parity shards.
    #[must_use]
    pub fn parity_min(&self, m: u8) -> u8 {
        self.min_parity.min(m)
    }
}

impl Volume {
    /// Whether `band` has less parity than the `geometry` of its tier, although it is not from before a change of the volume's
    /// geometry.
    #[must_use]
    pub fn lacks_parity(&self, band: &Band, geometry: Geometry) -> bool {
        band.geometry.m < geometry.m && self.geometry_since.is_none_or(|since| band.epoch >= since)
    }
}

impl Rule {
    /// Returns the terms for bands that are granted now. They are weaker than `geometry` and [`Rule::limit`] only while the
    /// drives in service could not take a band otherwise. Drives that are full, slow or leaving count as in service.
    #[must_use]
    pub fn terms(&self, geometry: Geometry) -> Terms {
        self.terms_on(geometry, self.in_service)
    }

    /// Returns the weakest terms that an outage can lead to. A volume takes writes while they fit the drives in service.
    #[must_use]
    pub fn last_terms(&self, geometry: Geometry) -> Terms {
        self.terms_on(geometry, Spread::default())
    }

    /// Returns what [`Rule::terms`] would be with only `drives` in service.
    #[must_use]
    pub fn terms_on(&self, geometry: Geometry, drives: Spread) -> Terms {
        let limit = self.limit(geometry);
        let Some(parity_min) = self.parity_min else {
            let limit = self.relax(limit, geometry.m, drives);
            return Terms { geometry, limit };
        };
        let fitting = u8::try_from(drives.drives().saturating_sub(1)).unwrap_or(u8::MAX);
        let geometry = match fitting.max(parity_min) {
            m if m < geometry.m => Geometry { k: 1, m },
            _ => geometry,
        };
        let rising = |level, from| (from..=geometry.m).map(move |shards| Limit { level, shards });
        // What is left of a pool of racks is one rack, whose servers may still fail one by one.
        let in_one_rack = rising(DomainLevel::Node, 1).filter(|_| limit.level == DomainLevel::Rack);
        let terms = |limit| Terms { geometry, limit };
        std::iter::once(limit)
            .chain(rising(limit.level, limit.shards + 1))
            .chain(in_one_rack)
            .map(terms)
            .find(|terms| terms.fit(drives))
            .unwrap_or(terms(Limit::DRIVES))
    }

    /// Whether the drives in service can take a band of a volume of `geometry`.
    #[must_use]
    pub fn takes_writes(&self, geometry: Geometry) -> bool {
        self.terms(geometry).fit(self.in_service)
    }

    /// Returns this rule for bands whose parity no outage lowers.
    pub(crate) fn with_full_parity(self) -> Self {
        Self {
            parity_min: self.parity_min.map(|_| PARITY_SHARDS_MAX),
            ..self
        }
    }
}

impl ClusterMap {
    /// Returns the rule of `pool`, which is one of the present or next pools of `volume`. A fast pool keeps its parity if the
    /// volume can bypass it.
    #[must_use]
    pub fn rule_for(&self, volume: &Volume, pool: &Pool) -> Rule {
        if self.can_bypass(volume, pool) {
            self.rule(pool).with_full_parity()
        } else {
            self.rule(pool)
        }
    }

    /// Whether `pool` is a fast pool that `volume` does without once that pool takes no writes. A zoned pool needs its fast pool.
    #[must_use]
    pub fn can_bypass(&self, volume: &Volume, pool: &Pool) -> bool {
        let own = [volume.pool, volume.next_placement().pool];
        let is_needed = |id: &PoolId| *id == pool.id || self.pools.get(id).is_some_and(|own| own.is_zoned);
        !own.iter().any(is_needed)
    }

    /// Returns how the drives in service are spread. The count ends once there is a domain for each column of any narrowest
    /// band, so it is short in a large cluster.
    pub(super) fn spread_in_service(&self, pool: &Pool) -> Spread {
        let mut domains = BTreeSet::new();
        let drives = self.installed_drives(pool).filter(|drive| self.in_service(drive));
        let drives = drives.take_while(|drive| {
            let is_needed = domains.len() <= PARITY_SHARDS_MAX.into();
            domains.insert(self.domain(drive, pool.limited_level()));
            is_needed
        });
        self.spread(pool, drives)
    }
}

impl ClusterState {
    /// Returns the terms on which `volume` gets bands of `geometry` in `pool`. A volume that needs drives which are out of
    /// service gets no weaker bands: it would then need those drives, and each of the others too.
    #[must_use]
    pub fn terms(&self, volume: &Volume, pool: &Pool, geometry: Geometry) -> Terms {
        let rule = self.map.rule_for(volume, pool);
        let usual = Terms {
            geometry,
            limit: rule.limit(geometry),
        };
        if planted(Bug::FullRoomRelaxesLimit) {
            let has_room = |drive: &&Drive| self.used_mib(drive.id) < drive.capacity_mib() / 2;
            let drives = self.map.staying_drives(pool).filter(has_room);
            return rule.terms_on(geometry, self.map.spread(pool, drives));
        }
        let terms = rule.terms(geometry);
        if terms != usual && self.map.supports(Feature::Outages) && self.awaits_drives(volume) {
            return usual;
        }
        terms
    }

    /// Whether the drives in service cannot read a band of `volume` that no salvage has given up.
    fn awaits_drives(&self, volume: &Volume) -> bool {
        let salvage = &volume.salvage;
        let has_dead_bands = salvage.loss.as_ref().is_some_and(|loss| loss.dead_bands > 0);
        let Some(layout) = self.layouts.get(&volume.id) else {
            return false;
        };
        // The owner's latest bands may have been granted on drives that had just failed. Only a new band lets it free them.
        let is_settled = |band: &&Band| match volume.phase {
            Phase::Serving { .. } => layout.root.is_some_and(|root| band.id <= root.band),
            Phase::Unowned | Phase::Recovering { .. } | Phase::Deleting { .. } => band.epoch < volume.epoch,
        };
        let missing = MissingDrives::of(&self.map);
        let mut settled = layout
            .bands
            .values()
            .map(|record| &record.band)
            .filter(is_settled);
        salvage.ordered().is_none()
            && !has_dead_bands
            && settled.any(|band| missing.count(band) > band.geometry.m)
    }
}
