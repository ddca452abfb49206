//! The checks of pools.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use weft_message::{Message, message};
use weft_proto::id::PoolId;
use weft_proto::space::Stall;
use weft_proto::units::{MIB, format_bytes};
use weft_state::admission::{RebuildRoom, bands_max};
use weft_state::capacity::{PoolCapacity, default_fits, installed_domains, recommended_geometry};
use weft_state::map::{Pool, Volume};
use weft_state::model::Operation;
use weft_state::report::{Reports, owner_report};
use weft_state::{ClusterMap, ClusterState};

use super::check::{Code, Severity, format_seconds, list};
use super::findings::Findings;
use super::growth::{self, DAY};
use super::outage::causes_of_outage;

/// From here on a pool is nearly full, and compaction gets expensive.
const NEARLY_FULL_PERCENT: u8 = 85;
/// Thin provisioning is normal. It earns a warning once the pool is this full.
pub(crate) const OVERCOMMITTED_WARNING_PERCENT: u8 = 70;
/// Quarantine is large above this share of the raw capacity, and above [`QUARANTINE_LARGE_MIB`]. Guessed.
const QUARANTINE_LARGE_PERCENT: u64 = 5;
const QUARANTINE_LARGE_MIB: u64 = 64;

pub(crate) fn assess_all(
    state: &ClusterState,
    reports: &Reports,
    unix_now: u64,
    found: &mut Findings,
) -> BTreeMap<PoolId, PoolCapacity> {
    let pools = state.map.pools.values();
    let mut capacities = BTreeMap::from_iter(pools.map(|pool| (pool.id, state.pool_capacity(pool, reports))));
    growth::forecast(state, &mut capacities, unix_now);
    for pool in state.map.pools.values() {
        let capacity = capacities[&pool.id];
        // A pool without volumes is only a view of drives that other pools may fill.
        if capacity.provisioned_bytes > 0 {
            let advice = || advice(state, pool, reports);
            check_capacity(state, pool, &capacity, advice, found);
            check_growth(state, pool, &capacity, advice, found);
            check_failures(&state.map, pool, &capacity, advice, found);
            check_volumes(state, pool, reports, found);
            check_quarantine(state, pool, found);
        }
        check_geometry(&state.map, pool, found);
    }
    capacities
}

fn check_capacity(
    state: &ClusterState,
    pool: &Pool,
    capacity: &PoolCapacity,
    advice: impl Fn() -> Message,
    found: &mut Findings,
) {
    let name = &pool.name;
    let guaranteed = match capacity.guaranteed_bytes {
        0 => String::new(),
        bytes if state.holds_guarantees(pool) => {
            format!(", {} set aside for guaranteed volumes", format_bytes(bytes))
        }
        bytes => format!(
            ", too little room for the {} that volumes are guaranteed",
            format_bytes(bytes)
        ),
    };
    if capacity.full {
        let detail = format!("{} stored{guaranteed}", format_bytes(capacity.stored_bytes));
        found.add(Code::PoolFull, Severity::Error, name, &detail, advice());
    } else if capacity.used_percent >= NEARLY_FULL_PERCENT {
        let detail = format!(
            "{} % used, {} left{guaranteed}",
            capacity.used_percent,
            format_bytes(capacity.free_bytes)
        );
        found.add(Code::PoolNearlyFull, Severity::Warning, name, &detail, advice());
    }
    if pool.pressure.stall == Stall::Waiting {
        found.add(Code::WritesWaitForSpace, Severity::Warning, name, "", advice());
    }
    // With too few domains in service there is no capacity to compare with.
    let is_writable = capacity.free_bytes > 0 || capacity.used_percent > 0;
    if is_writable && capacity.provisioned_bytes > capacity.total_bytes {
        let severity = match capacity.used_percent >= OVERCOMMITTED_WARNING_PERCENT {
            true => Severity::Warning,
            false => Severity::Note,
        };
        let detail = format!(
            "volumes of {}, room for {}",
            format_bytes(capacity.provisioned_bytes),
            format_bytes(capacity.total_bytes)
        );
        let action = if (1..capacity.provisioned_bytes).contains(&pool.quota_bytes) {
            message!("raise the quota with `weft pool set {name} --quota` before hosts fill their volumes")
        } else {
            message!("add drives (`weft drive add`) before hosts fill their volumes")
        };
        found.add(Code::PoolOvercommitted, severity, name, &detail, &action);
    }
}

fn check_growth(
    state: &ClusterState,
    pool: &Pool,
    capacity: &PoolCapacity,
    advice: impl Fn() -> Message,
    found: &mut Findings,
) {
    let recorded = state.notifications().findings.get(Code::PoolFullSoon.label());
    // The finding ends later than it begins, so that the daily rise and fall of the data does not make it flap.
    let days = if recorded.is_some_and(|pools| pools.contains_key(&pool.name)) {
        17
    } else {
        14
    };
    if let Some(seconds) = capacity.full_in_seconds.filter(|seconds| *seconds <= days * DAY) {
        let detail = format!(
            "{} left, for {}",
            format_bytes(capacity.free_bytes),
            format_seconds(seconds)
        );
        let finding = found.add(
            Code::PoolFullSoon,
            Severity::Warning,
            &pool.name,
            &detail,
            advice(),
        );
        finding.because(causes_of_outage(&state.map, pool));
    }
}

/// Says how to make room in `pool`, and names the trash and the snapshots of the largest volumes.
fn advice(state: &ClusterState, pool: &Pool, reports: &Reports) -> Message {
    let stored = |volume: &Volume| owner_report(volume, reports).map_or(0, |(_, report)| report.stored_bytes);
    let mut text = if pool.quota_bytes > 0
        && state.volumes_of(pool).map(stored).sum::<u64>() > pool.quota_bytes / 5 * 4
    {
        message!(
            "raise the quota with `weft pool set {} --quota`, or delete or trim data",
            pool.name
        )
    } else {
        message!(
            "add drives (`weft drive add`) or nodes, bring back any that are down, or delete or trim data"
        )
    };
    let mut volumes = Vec::from_iter(
        state
            .volumes_of(pool)
            .filter(|volume| volume.allows(Operation::Change)),
    );
    volumes.sort_by_cached_key(|volume| Reverse(stored(volume)));
    let (trashed, others): (Vec<&Volume>, Vec<&Volume>) = volumes
        .iter()
        .partition(|volume| volume.allows(Operation::Untrash));
    if let Some(largest) = trashed.first() {
        text += &message!(
            "; the trash holds {} in {} (`weft trash purge {}`)",
            format_bytes(trashed.iter().copied().map(stored).sum()),
            list(trashed.iter().map(|volume| volume.name.as_str())),
            largest.name
        );
    }
    if let Some(largest) = others.iter().find(|volume| !volume.services.snapshots.is_empty()) {
        let names = Vec::from_iter(others.iter().flat_map(|volume| {
            volume
                .services
                .snapshots
                .values()
                .map(|snapshot| format!("{}@{}", volume.name, snapshot.name))
        }));
        text += &message!(
            "; snapshots keep old data: {} (`weft snapshot list {}` shows how much)",
            list(names.iter().map(String::as_str)),
            largest.name
        );
    }
    text
}

/// Compares the data with what would fit after a failure.
fn check_failures(
    map: &ClusterMap,
    pool: &Pool,
    capacity: &PoolCapacity,
    advice: impl Fn() -> Message,
    found: &mut Findings,
) {
    let name = &pool.name;
    let excess = |fitting: Option<u64>, when: &str| {
        let fitting = fitting.filter(|bytes| *bytes < capacity.stored_bytes)?;
        Some(format!(
            "{} stored, {} fit {when}",
            format_bytes(capacity.stored_bytes),
            format_bytes(fitting)
        ))
    };
    if let Some(detail) = excess(capacity.degraded_bytes, "on the drives in service") {
        let finding = found.add(Code::OutageCapacity, Severity::Warning, name, &detail, advice());
        return finding.because(causes_of_outage(map, pool));
    }
    let accept = || {
        message!(
            "{}; to accept the risk, run `weft pool set {name} --rebuild-room none`",
            advice()
        )
    };
    let expects_room = pool.rebuild_room == RebuildRoom::Domain && capacity.degraded_bytes.is_none();
    // A lost room is awaited, and not rebuilt.
    let expects_spare = expects_room && !map.is_stretched(pool);
    if expects_spare && capacity.rebuildable_bytes.is_none() && capacity.outage_bytes.is_some() {
        let action = message!(
            "add a {} with drives, or run `weft pool set {name} --rebuild-room drive` to plan for a lost drive only",
            pool.limited_level()
        );
        found.add(Code::NoSpareDomain, Severity::Note, name, "", &action);
    }
    if let Some(detail) = excess(capacity.rebuildable_bytes, "after a rebuild") {
        found.add(Code::RebuildRoomUsed, Severity::Warning, name, &detail, accept());
    } else if let Some(detail) = excess(
        capacity.outage_bytes,
        &format!("while a {} is down", pool.limited_level()),
    ) {
        let (severity, action) = if expects_room {
            (Severity::Warning, accept())
        } else {
            (Severity::Note, advice())
        };
        found.add(Code::OutageCapacity, severity, name, &detail, &action);
    } else if let Some(detail) = excess(capacity.worst_outage_bytes, "after the worst tolerated failures") {
        found.add(Code::OutageCapacity, Severity::Note, name, &detail, advice());
    }
}

fn check_volumes(state: &ClusterState, pool: &Pool, reports: &Reports, found: &mut Findings) {
    for volume in state.volumes_of(pool) {
        let name = &volume.name;
        if volume.is_flattening() && pool.pressure.admission.refuses_copies() {
            let detail = format!("the rest of pool {} is kept for hosts", pool.name);
            let action = message!(
                "{}; or run `weft volume flatten {name} --cancel`",
                advice(state, pool, reports)
            );
            let finding = found.add(Code::CopyStalled, Severity::Warning, name, &detail, &action);
            finding.because([Code::PoolFull, Code::PoolNearlyFull].map(|code| (code, pool.name.clone())));
        }
        // The clients that fill these volumes rename them at the end.
        let is_partial = name.ends_with(".importing") || name.contains(".restoring-");
        let is_idle =
            || owner_report(volume, reports).is_some_and(|(_, report)| report.io.writes_per_second == 0);
        let is_abandoned = volume
            .services
            .filling
            .as_ref()
            .is_some_and(|filling| filling.writer == 0);
        if is_abandoned || is_partial && volume.allows(Operation::Provision) && is_idle() {
            let action = message!(
                "run the restore again to resume, or free the space with `weft volume delete {name}`"
            );
            found.add(
                Code::CopyStalled,
                Severity::Note,
                name,
                "nothing writes to the volume",
                &action,
            );
        }
        let former = volume
            .services
            .update
            .and_then(|update| volume.services.snapshots.get(&update.former));
        if let Some(former) = former.filter(|_| is_idle()) {
            let action = message!(
                "let its import or restore finish, run that again, or go back with `weft snapshot revert {name}@{}`",
                former.name
            );
            found.add(
                Code::CopyStalled,
                Severity::Note,
                name,
                "it is partly updated, and admits no host",
                &action,
            );
        }
        let Some((layout, usage)) = state
            .layouts
            .get(&volume.id)
            .and_then(|layout| Some((layout, layout.usage?)))
        else {
            continue;
        };
        let needed = layout.bands.len() as u64 * (usage.published.live_bytes / MIB) / usage.held_mib.max(1);
        let most = bands_max(volume.geometry);
        if needed >= most / 4 * 3 {
            let action = message!(
                "delete snapshots (`weft snapshot list {name}`) or trim data, before its writes fail"
            );
            found.add(
                Code::TooManyBands,
                Severity::Warning,
                name,
                &format!("its data needs {needed} of {most}"),
                &action,
            );
        }
    }
}

fn check_quarantine(state: &ClusterState, pool: &Pool, found: &mut Findings) {
    let space = state.pool_space(pool);
    if space.quarantined_mib > QUARANTINE_LARGE_MIB.max(space.capacity_mib * QUARANTINE_LARGE_PERCENT / 100) {
        let detail = format_bytes(space.quarantined_mib * MIB);
        let action = "repair the drives or links that stall; if the space does not return, restart the agents one at a time";
        found.add(
            Code::QuarantineLarge,
            Severity::Warning,
            &pool.name,
            &detail,
            action,
        );
    }
}

fn check_geometry(map: &ClusterMap, pool: &Pool, found: &mut Findings) {
    let (name, geometry) = (&pool.name, pool.geometry);
    let domains = installed_domains(map, pool);
    if !default_fits(map, pool) {
        let width = geometry.n();
        let detail = match pool.configured_limit(geometry.m).shards {
            1 => format!("{geometry} needs {width} failure domains, and there are {domains}"),
            shards => format!(
                "{geometry} needs {width} drives, at most {shards} in each {}",
                pool.domain
            ),
        };
        let action = match recommended_geometry(domains) {
            Some(fits) => message!("add nodes with drives, or run `weft pool set {name} --ec {fits}`"),
            None => message!("add nodes with drives"),
        };
        found.add(Code::PoolGeometry, Severity::Note, name, &detail, &action);
    }
}
