//! The status and the checks of drive classes and fast pools.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_message::message;
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::space::TierWrites;
use weft_proto::units::MIB;
use weft_state::classes::format_classes;
use weft_state::map::{DriveState, Pool};
use weft_state::{ClusterMap, ClusterState};

use super::VolumeStatus;
use super::check::{Code, Severity};
use super::findings::Findings;
use super::outage::causes_of_outage;

/// How full the two tiers of a pool are, and what its volumes write to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierStatus {
    /// The share of the fast pool's drives in service that bands take, whichever volumes they belong to.
    pub fast_percent: u8,
    /// The same for the pool's own drives.
    pub capacity_percent: u8,
    /// The drive space that the pool's volumes hold in the fast pool.
    pub fast_bytes: u64,
    /// What its volumes have written, each since its owner opened it.
    pub written: TierWrites,
}

/// Returns the status of each pool that has a fast pool.
pub(crate) fn assess_all(
    state: &ClusterState,
    volumes: &BTreeMap<VolumeId, VolumeStatus>,
    found: &mut Findings,
) -> BTreeMap<PoolId, TierStatus> {
    check_unused_drives(state, found);
    check_arrays(&state.map, found);
    let map = &state.map;
    for fast in map.pools.values() {
        if map.served_by(fast.id).next().is_some() && !map.takes_writes(fast, fast.geometry) {
            let detail = format!("too few drives for {}", fast.geometry);
            let stops_writes = |pool: &Pool| pool.is_zoned && map.users_of(pool).next().is_some();
            let (severity, action) = if map.served_by(fast.id).any(stops_writes) {
                (
                    Severity::Error,
                    "bring back or replace their drives; the zoned pools behind them take no writes until then",
                )
            } else {
                (
                    Severity::Warning,
                    "bring back or replace their drives; until then small writes go to the pools behind them, which is \
                     slower and wears those drives",
                )
            };
            let finding = found.add(Code::FastPoolDown, severity, &fast.name, &detail, action);
            finding.because(causes_of_outage(map, fast));
        }
        if let Some(shortage) = state.fast_pool_shortage(fast, map.served_by(fast.id)) {
            let action = format!("add drives of class {}", format_classes(&fast.drive_classes()));
            found.add(
                Code::FastPoolSmall,
                Severity::Warning,
                &fast.name,
                &shortage,
                &action,
            );
        }
    }
    for pool in map.pools.values() {
        if let Some(shortage) = map.zone_shortage(pool) {
            let action = "replace or add zoned drives, or move a volume to another pool; until then rebuilds and writes may wait";
            found.add(Code::ZonesShort, Severity::Warning, &pool.name, &shortage, action);
        }
    }
    let percent = |pool: &Pool| {
        let space = state.pool_space(pool);
        ((space.capacity_mib - space.free_mib) * 100 / space.capacity_mib.max(1)) as u8
    };
    let status = |pool: &Pool| {
        let layouts = state
            .volumes_of(pool)
            .filter_map(|volume| state.layouts.get(&volume.id));
        let statuses = state
            .volumes_of(pool)
            .filter_map(|volume| volumes.get(&volume.id));
        Some(TierStatus {
            fast_percent: percent(map.pools.get(&pool.fast_pool?.pool)?),
            capacity_percent: percent(pool),
            fast_bytes: layouts.map(|layout| layout.spread.fast_mib * MIB).sum(),
            written: statuses.map(|status| status.written).sum(),
        })
    };
    map.pools
        .values()
        .filter_map(|pool| Some((pool.id, status(pool)?)))
        .collect()
}

fn check_unused_drives(state: &ClusterState, found: &mut Findings) {
    for drive in state.map.unused_drives().filter(|drive| !drive.is_leaving()) {
        let class = drive.media().class;
        let action = if drive.zones.is_some() {
            message!("create a pool for them with `weft pool create NAME --class zoned --fast-pool FAST`")
        } else {
            message!(
                "create a pool for them with `weft pool create NAME --class {class}`, or add that class to a pool with `weft \
                 pool set NAME --class`; the slowest drive of a pool sets its pace"
            )
        };
        found.add(
            Code::DriveUnused,
            Severity::Warning,
            &drive.name,
            &class.to_string(),
            &action,
        );
    }
}

fn check_arrays(map: &ClusterMap, found: &mut Findings) {
    for drive in map
        .drives
        .values()
        .filter(|drive| drive.state != DriveState::Removed)
    {
        if let Some(other) = drive
            .array
            .as_ref()
            .and_then(|array| map.lun_elsewhere(array, &drive.home))
        {
            let action = "attach all LUNs of an array to one server, or drain some; until then the loss of the array takes \
                          more shards than that of a server";
            found.add(
                Code::DriveArrayShared,
                Severity::Warning,
                &drive.name,
                &format!("with {}", other.name),
                action,
            );
        }
    }
}
