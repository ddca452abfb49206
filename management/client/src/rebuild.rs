//! The progress of all work that moves data: rebuilds, drains, re-encoding and rebalancing.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::missing_spare;
use weft_health::{ClusterHealth, Code, VolumeStatus};
use weft_metadata::Status;
use weft_state::ClusterMap;
use weft_state::map::{Drive, DriveCondition, DriveHome, Node, Volume};
use weft_state::redundancy::VolumeHealth;
use weft_state::report::Blocked;

use crate::{Client, Result, format_duration, format_names, view};

/// The data that is left to move, in bytes of chunks.
///
/// Chunks that have to leave a drive are counted from the cluster's state, and not from the owners' reports. So the
/// figures are right immediately after a drive is marked out, and after an election.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RebuildStatus {
    /// Whether nothing is left to move or to wait for.
    pub done: bool,
    /// The sum of the next four fields.
    pub remaining_bytes: u64,
    /// On drives that have failed or are out.
    pub rebuild_bytes: u64,
    /// On drives that are being drained.
    pub drain_bytes: u64,
    /// In bands of another erasure code than their volume's.
    pub reencode_bytes: u64,
    /// To be moved from full drives to empty ones. An estimate.
    pub rebalance_bytes: u64,
    /// On absent drives that may still return, and are not rebuilt yet.
    pub waiting_bytes: u64,
    /// Moved since the volumes last changed their owners.
    pub done_bytes: u64,
    /// The rate over the last few seconds.
    pub bytes_per_second: u64,
    /// The time that `remaining_bytes` take at that rate; `None` if nothing moves.
    pub seconds_left: Option<u64>,
    /// Names of the drives that hold chunks and are not in service.
    pub missing_drives: Vec<String>,
    /// What the cluster waits for before it starts, or before it knows what is left.
    pub waiting: Option<String>,
    /// Why some data cannot move, and what to do.
    pub blocked: Option<String>,
}

impl Client {
    /// Returns the data that is left to move.
    pub async fn rebuild_status(&self) -> Result<RebuildStatus> {
        let map = self.map().await?;
        let health = self.assessment().await?;
        let mut status = RebuildStatus::new(&map, &self.metadata_status().await?, &health);
        if status.done {
            status.waiting = pending_rebalancing(&map, &health);
            status.done = status.waiting.is_none();
        }
        Ok(status)
    }
}

impl RebuildStatus {
    pub(crate) fn new(map: &ClusterMap, status: &Status, health: &ClusterHealth) -> Self {
        let reported = health.recovery.progress;
        let mut left = Self {
            reencode_bytes: reported.reencode_bytes,
            rebalance_bytes: reported.rebalance_bytes,
            done_bytes: reported.done_bytes,
            bytes_per_second: health.recovery.bytes_per_second,
            ..Self::default()
        };
        let mut awaited = Vec::new();
        for drive in view::drives(map) {
            let bytes = crate::drive::data_bytes(status, drive);
            if bytes == 0 {
                continue;
            }
            let in_service = map.in_service(drive);
            left.missing_drives
                .extend((!in_service).then(|| drive.name.clone()));
            match (drive.is_leaving(), in_service) {
                (true, true) if drive.out.is_none() => left.drain_bytes += bytes,
                (true, _) => left.rebuild_bytes += bytes,
                (false, true) => {}
                (false, false) => {
                    left.waiting_bytes += bytes;
                    awaited.push(drive);
                }
            }
        }
        left.remaining_bytes =
            left.rebuild_bytes + left.drain_bytes + left.reencode_bytes + left.rebalance_bytes;
        let is_moving = left.remaining_bytes > 0 && left.bytes_per_second > 0;
        left.seconds_left = is_moving.then(|| left.remaining_bytes.div_ceil(left.bytes_per_second));
        left.waiting = delay(map, &awaited).or_else(|| missing_reports(map, health));
        left.done = left.remaining_bytes == 0 && left.waiting.is_none();
        left.blocked = blocked(map, health, |_, _| !left.done);
        left
    }
}

/// Explains why data that may have to move to emptier drives does not move yet.
pub(crate) fn pending_rebalancing(map: &ClusterMap, health: &ClusterHealth) -> Option<String> {
    let rebalances = map.policy.rebalance_data && !map.volumes.is_empty();
    let is_pooled = |drive: &&Drive| !drive.is_leaving() && map.pools.values().any(|pool| pool.uses(drive));
    let drives = || view::drives(map).filter(is_pooled);
    let has_drive = |node: &Node| drives().any(|drive| drive.home == DriveHome::Node(node.id));
    let mut nodes = map.nodes.values();
    if let Some(Node { name, .. }) =
        nodes.find(|node| rebalances && node.incarnation.is_none() && has_drive(node))
    {
        return Some(format!(
            "waiting for the agent of the new server {name} to start; `weft node out {name}` gives its drives up"
        ));
    }
    if !health.recovery.progress.is_unplanned {
        return None;
    }
    let pausing = drives().find(|drive| !map.in_service(drive) || drive.condition == DriveCondition::Slow);
    Some(match pausing {
        Some(drive @ Drive { name, .. }) if map.in_service(drive) => {
            format!(
                "rebalancing is paused in the pools of {name}, which is slow; `weft drive drain {name}` empties the drive"
            )
        }
        Some(Drive { name, .. }) => {
            format!(
                "rebalancing is paused in the pools of {name}, which is absent; `weft drive out {name}` gives the drive up"
            )
        }
        None => "waiting for the owners to plan the rebalancing, which can take a minute".to_owned(),
    })
}

/// Explains why the data of the `awaited` drives is not rebuilt yet.
fn delay(map: &ClusterMap, awaited: &[&Drive]) -> Option<String> {
    let first = awaited.first()?;
    let node = match first.home {
        DriveHome::Node(node) => map.nodes.get(&node),
        DriveHome::External { .. } => None,
    };
    let time = |seconds| format_duration(Duration::from_secs(seconds));
    let (usual, critical) = (
        map.policy.rebuild_delay_seconds,
        map.policy.critical_rebuild_delay_seconds,
    );
    let start = match node.filter(|node| node.maintenance_until.is_some()) {
        _ if map.shutdown.is_some() => "no rebuild starts while the cluster is shut down".to_owned(),
        Some(node) => format!("no rebuild starts while {} is in maintenance", node.name),
        None if critical < usual && map.volumes.values().any(|volume| volume.geometry.m >= 2) => format!(
            "the rebuild starts after {} of absence, or {} if no failure is left to spare",
            time(usual),
            time(critical)
        ),
        None => format!("the rebuild starts after {} of absence", time(usual)),
    };
    let command = match node.filter(|node| !view::node_is_up(node)) {
        Some(node) => format!("weft node out {}", node.name),
        None => format!("weft drive out {}", first.name),
    };
    let names = format_names(&Vec::from_iter(awaited.iter().map(|drive| drive.name.as_str())));
    let is_planned = map.shutdown.is_some() || node.is_some_and(|node| node.maintenance_until.is_some());
    Some(match missing_spare(map, awaited) {
        Some(_) if is_planned => format!("waiting for {names} to return: {start}"),
        Some(spare) => format!("waiting for {names} to return; for a rebuild, {spare}"),
        None => format!("waiting for {names} to return: {start}; `{command}` starts the rebuild now"),
    })
}

/// Names the volumes whose work the leader does not know yet.
fn missing_reports(map: &ClusterMap, health: &ClusterHealth) -> Option<String> {
    let is_unknown = |volume: &&Volume| {
        let status = health.volumes.get(&volume.id);
        // A volume operator's map lacks the fast pool, and so cannot tell which tiers the volume is to have.
        let fast = map.pools.get(&volume.pool).and_then(|pool| pool.fast_pool);
        let awaits_epoch = match fast {
            Some(fast) if !map.pools.contains_key(&fast.pool) => volume.next_geometry.is_some(),
            _ => map.awaits_epoch(volume),
        };
        status.is_some_and(|status| status.stored_bytes.is_none() || awaits_epoch)
    };
    let names: Vec<&str> = map
        .volumes
        .values()
        .filter(is_unknown)
        .map(|volume| volume.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "waiting for a report from the owner of {}",
        format_names(&names)
    ))
}

/// Explains why the data of a volume that `is_relevant` cannot move, in the words of the health check about it.
pub(crate) fn blocked(
    map: &ClusterMap,
    health: &ClusterHealth,
    is_relevant: impl Fn(&Volume, &VolumeStatus) -> bool,
) -> Option<String> {
    map.volumes.values().find_map(|volume| {
        let status = health
            .volumes
            .get(&volume.id)
            .filter(|status| is_relevant(volume, status))?;
        let code = match (status.health, status.recovery.progress.blocked) {
            (VolumeHealth::Lost, _) => Code::VolumeLost,
            // Data moves without its key.
            (VolumeHealth::Unavailable, _) if !status.is_locked && !status.lacks_filter => {
                Code::VolumeUnavailable
            }
            (_, Some(Blocked::TooManyMissing)) => Code::VolumeUnavailable,
            (_, Some(Blocked::Damaged)) => Code::DataDamaged,
            (_, Some(Blocked::NoSpace | Blocked::NoSpareDomain)) => Code::HealingBlocked,
            (_, None) => return None,
        };
        Some(
            match health.checks.iter().find(|check| check.code == code.label()) {
                Some(check) => format!("blocked: {}; {}", check.message, check.action),
                None if code == Code::VolumeUnavailable => {
                    format!("waiting for volume {} to be opened", volume.name)
                }
                None => format!(
                    "blocked: the data of volume {} cannot move; see `weft health`",
                    volume.name
                ),
            },
        )
    })
}
