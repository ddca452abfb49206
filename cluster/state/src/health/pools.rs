//! The checks of pools.

use std::collections::BTreeMap;

use weft_proto::id::PoolId;
use weft_proto::units::{MIB, format_bytes};

use super::check::{Code, Findings, Severity};
use crate::capacity::{PoolCapacity, default_fits, installed_domains, recommended_geometry};
use crate::map::Pool;
use crate::report::Reports;
use crate::{ClusterMap, ClusterState};

/// From here on a pool is nearly full, and compaction gets expensive.
const NEARLY_FULL_PERCENT: u8 = 85;
/// Thin provisioning is normal. It earns a warning once the pool is this full.
const OVERCOMMITTED_WARNING_PERCENT: u8 = 70;
/// Quarantine is large above this share of the raw capacity, and above [`QUARANTINE_LARGE_MIB`]. Guessed.
const QUARANTINE_LARGE_PERCENT: u64 = 5;
const QUARANTINE_LARGE_MIB: u64 = 64;

pub(super) fn assess_all(
    state: &ClusterState,
    reports: &Reports,
    found: &mut Findings,
) -> BTreeMap<PoolId, PoolCapacity> {
    let mut capacities = BTreeMap::new();
    for pool in state.map.pools.values() {
        let capacity = state.pool_capacity(pool, reports);
        // A pool without volumes is only a view of drives that other pools may fill.
        if capacity.provisioned_bytes > 0 {
            check_capacity(pool, &capacity, found);
            check_quarantine(state, pool, found);
        }
        check_geometry(&state.map, pool, found);
        capacities.insert(pool.id, capacity);
    }
    capacities
}

fn check_capacity(pool: &Pool, capacity: &PoolCapacity, found: &mut Findings) {
    let name = &pool.name;
    let action =
        "add drives (`weft drive add`) or nodes, bring back any that are down, or delete or trim data";
    if capacity.full {
        let detail = format!("{} stored", format_bytes(capacity.stored_bytes));
        found.add(Code::PoolFull, Severity::Error, name, &detail, action);
    } else if capacity.used_percent >= NEARLY_FULL_PERCENT {
        let detail = format!(
            "{} % used, {} left",
            capacity.used_percent,
            format_bytes(capacity.free_bytes)
        );
        found.add(Code::PoolNearlyFull, Severity::Warning, name, &detail, action);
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
        let action = "add drives (`weft drive add`) before hosts fill their volumes";
        found.add(Code::PoolOvercommitted, severity, name, &detail, action);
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
            Some(fits) => format!("add nodes with drives, or run `weft pool set {name} --ec {fits}`"),
            None => "add nodes with drives".to_owned(),
        };
        found.add(Code::PoolGeometry, Severity::Note, name, &detail, &action);
    }
}
