//! Notices pools in which writes wait for bands, and whether that wait can end. No single engine can tell, since the
//! garbage may be another volume's.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::id::PoolId;
use weft_proto::space::Stall;
use weft_state::admission::SpaceCommand;
use weft_state::map::Pool;
use weft_state::report::Reports;
use weft_state::{ClusterMap, Command};

/// A pool is exhausted after this long without progress. It is longer than a failover, during which a volume's garbage
/// cannot be collected.
const EXHAUSTED_AFTER: Duration = Duration::from_secs(8);

/// Engines go on reclaiming for this long after the last wait, or the next one would follow at once.
const WAIT_REMEMBERED: Duration = Duration::from_secs(5);

/// The pools in which writes have been waiting.
#[derive(Debug, Default)]
pub(crate) struct Stalls(BTreeMap<PoolId, Waiting>);

#[derive(Clone, Copy, Debug)]
struct Waiting {
    last_seen: Duration,
    progress: u64,
    progress_at: Duration,
}

impl Stalls {
    pub(super) fn decide(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Vec<Command> {
        self.0.retain(|pool, waiting| {
            map.pools.contains_key(pool) && now < waiting.last_seen + WAIT_REMEMBERED
        });
        let changes = map.pools.values().filter_map(|pool| {
            let stall = self.assess(now, map, pool, reports);
            (stall != pool.pressure.stall).then(|| SpaceCommand::SetStall { pool: pool.id, stall }.into())
        });
        changes.collect()
    }

    fn assess(&mut self, now: Duration, map: &ClusterMap, pool: &Pool, reports: &Reports) -> Stall {
        let is_near = |id| {
            let other = map.volumes.get(id).and_then(|volume| map.pools.get(&volume.pool));
            other.is_some_and(|other| other.shares_drives_with(pool))
        };
        let volumes = || reports.values().flat_map(|report| &report.volumes);
        let hosts_wait = volumes().any(|(id, volume)| volume.waits_for_space && is_near(id));
        let takeovers_wait =
            pool.pressure.is_short && reports.values().flat_map(|report| &report.unserved).any(is_near);
        if !hosts_wait && !takeovers_wait {
            return if self.0.contains_key(&pool.id) {
                Stall::Waiting
            } else {
                Stall::None
            };
        }
        let near = volumes().filter(|(id, _)| is_near(id));
        let progress = near
            .map(|(_, volume)| volume.space_progress)
            .fold(0, u64::wrapping_add);
        let stuck = self
            .0
            .get(&pool.id)
            .filter(|before| hosts_wait && before.progress == progress);
        let progress_at = stuck.map_or(now, |before| before.progress_at);
        self.0.insert(
            pool.id,
            Waiting {
                last_seen: now,
                progress,
                progress_at,
            },
        );
        if now >= progress_at + EXHAUSTED_AFTER {
            Stall::Exhausted
        } else {
            Stall::Waiting
        }
    }
}
