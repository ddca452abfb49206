//! Derives what each pool asks of its engines. Every threshold has hysteresis or follows roots, since each change is a new
//! version of the map.

use weft_proto::space::{Admission, Pressure, Stall};
use weft_proto::units::MIB;

use super::guarantees;
use super::ledger::Ledger;
use crate::constants::{FILL_ADMITTED, FILL_BY_COPIES, KEPT_FOR_HOSTS_DIVISOR};
use crate::map::Pool;
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState};

/// Bands with this share of garbage cost one copy for each block gained, and are emptied early.
const CHEAP_PERCENT: u64 = 50;
/// That starts when less than the pool divided by this is free. An outage needs free space, because compaction into its
/// narrower bands gains little. Guessed.
const CHEAP_DIVISOR: u64 = 6;
/// Bands with less garbage are left alone unless hosts stall.
const DEAREST_PERCENT: u64 = 6;
/// The share of garbage that is assumed while some volume's usage is unknown.
const UNKNOWN_PERCENT: u64 = 25;

impl ClusterMap {
    /// Returns what `pool` asks of its engines, or `None` if the cluster's level leaves that to each engine.
    #[must_use]
    pub fn pressure(&self, pool: &Pool) -> Option<Pressure> {
        self.has(OldFeature::SpaceAccounting).then_some(pool.pressure)
    }
}

impl ClusterState {
    /// Call it after each command that was not refused.
    pub(crate) fn update_pressure(&mut self) {
        let changed = Vec::from_iter(self.map.pools.values().filter_map(|pool| {
            let next = self.next_pressure(pool);
            (next != (pool.is_low_on_space, pool.pressure, pool.guaranteed_admission))
                .then_some((pool.id, next))
        }));
        for (id, next) in changed {
            self.map
                .pools
                .entry(id)
                .and_modify(|pool| (pool.is_low_on_space, pool.pressure, pool.guaranteed_admission) = next);
            self.map_changed();
            self.update_sums();
        }
    }

    /// Returns [`Pool::is_low_on_space`], [`Pool::pressure`] and [`Pool::guaranteed_admission`].
    fn next_pressure(&self, pool: &Pool) -> (bool, Pressure, Admission) {
        let constants = &self.map.constants;
        let Some(old) = self.map.pressure(pool) else {
            let is_low_on_space = self.pool_space(pool).is_low(pool.is_low_on_space, constants);
            return (is_low_on_space, pool.pressure, Admission::Open);
        };
        let ledger = self.ledger(pool);
        let is_below = |mib: u64, was: bool| {
            ledger.allocatable_mib > 0 && ledger.left_mib() < if was { mib * 3 / 2 } else { mib }
        };
        let low_mib = ledger.low_mib(constants);
        let short_mib = (low_mib / 3).max(ledger.margin_mib(constants) + 2 * ledger.reserve.band_mib);
        let is_short = is_below(short_mib, old.is_short);
        let is_low_on_space = is_short
            || old.stall != Stall::None
            || is_below(low_mib.max(2 * short_mib), pool.is_low_on_space);
        let collect_percent = if is_short {
            price(&ledger, old.collect_percent.into())
        } else if is_low_on_space || is_below(ledger.allocatable_mib / CHEAP_DIVISOR, old.collect_percent > 0)
        {
            CHEAP_PERCENT
        } else {
            0
        };
        // Without data of its own, a fast pool has nothing to refuse.
        let kept_mib = match ledger.volumes.usage.stored_bytes {
            0 => 0,
            _ => self.kept_for_fast_tiers_mib(pool, &ledger),
        };
        let pressure = Pressure {
            admission: admission_by_space(&ledger, kept_mib).max(self.admission_by_quota(pool)),
            collect_percent: collect_percent as u8,
            is_short,
            stall: old.stall,
        };
        (
            is_low_on_space,
            pressure,
            guarantees::admission(&ledger, kept_mib),
        )
    }

    fn admission_by_quota(&self, pool: &Pool) -> Admission {
        let usage = self.volume_sums(pool).usage;
        // The stored bytes include the page maps.
        let limit = pool.quota_bytes.saturating_add(pool.quota_bytes / 100);
        let for_copies = limit - pool.quota_bytes / KEPT_FOR_HOSTS_DIVISOR;
        let counted_bytes = usage.stored_bytes + usage.guaranteed.bytes;
        let claimed_bytes = counted_bytes + usage.thin_open_bytes();
        if limit == 0 || claimed_bytes < for_copies {
            Admission::Open
        } else if claimed_bytes >= limit {
            closed(usage.thin_growing())
        } else if counted_bytes < for_copies {
            Admission::NearLimit
        } else {
            Admission::HostsOnly
        }
    }
}

pub(super) fn closed(growing_volumes: u64) -> Admission {
    if growing_volumes > 0 {
        Admission::Counting
    } else {
        Admission::Full
    }
}

fn admission_by_space(ledger: &Ledger, kept_mib: u64) -> Admission {
    let usage = &ledger.volumes.usage;
    let claimed_bytes = usage.live_bytes + usage.thin_open_bytes();
    let has_room = |bytes, fill| ledger.has_room(bytes, fill, kept_mib + usage.guaranteed_mib(fill));
    if has_room(claimed_bytes, FILL_BY_COPIES) {
        Admission::Open
    } else if !has_room(claimed_bytes, FILL_ADMITTED) {
        closed(usage.thin_growing())
    } else if has_room(usage.live_bytes, FILL_BY_COPIES) {
        Admission::NearLimit
    } else {
        Admission::HostsOnly
    }
}

/// Returns the share of garbage from which bands are emptied. It is below the pool's mean, so some band has that much,
/// and volumes with less than others are left alone.
fn price(ledger: &Ledger, old: u64) -> u64 {
    let usage = &ledger.volumes.usage;
    let sealed_bytes = usage.held_bytes.saturating_sub(ledger.reserve.open_mib * MIB / 2);
    let mean = match usage.unknown {
        0 => {
            sealed_bytes.saturating_sub(usage.live_bytes - usage.inbound_bytes) / (sealed_bytes / 100).max(1)
        }
        _ => UNKNOWN_PERCENT,
    };
    let percent = if (mean * 2 / 3..=mean).contains(&old) {
        old
    } else {
        mean * 5 / 6
    };
    percent.clamp(DEAREST_PERCENT, CHEAP_PERCENT)
}
