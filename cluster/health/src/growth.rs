//! How fast each pool grows, and when it will be full (`docs/design/notifications.md`, "Growth").

use std::collections::BTreeMap;

use weft_proto::id::PoolId;
use weft_proto::units::MIB;
use weft_state::ClusterState;
use weft_state::capacity::PoolCapacity;
use weft_state::notifications::Notifications;

pub(crate) const DAY: u64 = 86_400;

/// The interval at which the usage of pools is recorded.
const SAMPLE_SECONDS: u64 = DAY / 4;

/// The numbers of days over which the growth is averaged. The highest average counts, so that a new load shows within days,
/// and a weekly one is not forgotten.
const WINDOWS: [usize; 3] = [3, 7, 28];

/// Returns the usage of the pools if a sample is due at the cluster time `now`.
pub(crate) fn sample(
    recorded: &Notifications,
    pools: &BTreeMap<PoolId, PoolCapacity>,
    now: u64,
) -> Option<(u64, BTreeMap<PoolId, u64>)> {
    let recent = now.saturating_sub(SAMPLE_SECONDS)..=now.saturating_add(SAMPLE_SECONDS);
    let is_due = |pool: &PoolId| {
        let samples = recorded.usage.get(pool);
        samples.is_none_or(|samples| samples.range(recent.clone()).next().is_none())
    };
    let due = pools.iter().filter(|(pool, _)| is_due(pool));
    let due = BTreeMap::from_iter(due.map(|(pool, capacity)| (*pool, capacity.stored_bytes)));
    (!due.is_empty()).then_some((now, due))
}

/// Returns the bytes by which a pool grows in a day, or `None` if the samples cover less than two days.
///
/// Each window leaves out the day of its largest change, since one import or deletion says nothing about the next days.
pub(crate) fn bytes_per_day(samples: &BTreeMap<u64, u64>, now: u64) -> Option<i64> {
    let (newest, _) = samples.range(..=now).next_back()?;
    let stored_at = |time: u64| {
        let (before, earlier) = samples.range(..=time).next_back()?;
        let (after, later) = samples.range(time..).next()?;
        let share = (time - before) as f64 / (after - before).max(1) as f64;
        Some(*earlier as f64 + (*later as f64 - *earlier as f64) * share)
    };
    let days = (0..).map_while(|day| stored_at(newest.checked_sub(day * DAY)?));
    let stored = Vec::from_iter(days);
    let changes = Vec::from_iter(stored.windows(2).map(|pair| pair[0] - pair[1]));
    let averages = WINDOWS.into_iter().filter_map(|days| {
        let window = &changes[..days.min(changes.len())];
        let largest = window
            .iter()
            .max_by(|one, other| one.abs().total_cmp(&other.abs()))?;
        (window.len() >= 2).then(|| (window.iter().sum::<f64>() - largest) / (window.len() - 1) as f64)
    });
    averages.map(|average| average as i64).max()
}

/// Adds the growth of each pool, and the time until the pool is full.
pub(crate) fn forecast(state: &ClusterState, pools: &mut BTreeMap<PoolId, PoolCapacity>, now: u64) {
    for (id, capacity) in pools.iter_mut() {
        let samples = state.notifications().usage.get(id);
        capacity.growth_bytes_per_day = samples.and_then(|samples| bytes_per_day(samples, now));
    }
    let all = pools.clone();
    for (id, capacity) in pools.iter_mut() {
        let pool = &state.map.pools[id];
        let raw_share = |capacity: &PoolCapacity| capacity.geometry.raw_bytes(MIB) as f64;
        let is_at_quota = (1..=capacity.total_bytes).contains(&pool.quota_bytes);
        let takes_its_space =
            |other: &PoolId| other == id || !is_at_quota && state.map.pools[other].shares_drives_with(pool);
        let growing = all.iter().filter(|(other, _)| takes_its_space(other));
        let raw = growing.map(|(_, other)| other.growth_bytes_per_day.unwrap_or(0) as f64 * raw_share(other));
        let per_day = raw.sum::<f64>() / raw_share(capacity);
        let seconds = capacity.free_bytes as f64 / per_day * DAY as f64;
        let has_date = per_day > 0.0 && capacity.free_bytes > 0 && seconds < (3650 * DAY) as f64;
        capacity.full_in_seconds = has_date.then_some(seconds as u64);
    }
}
