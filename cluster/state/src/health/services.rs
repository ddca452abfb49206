//! The checks of clones, keys and schedules.

use std::collections::BTreeMap;

use weft_proto::id::VolumeId;

use super::check::{Code, Findings, Severity};
use super::{Tolerance, VolumeStatus};
use crate::ClusterMap;
use crate::map::Volume;
use crate::model::Operation;
use crate::redundancy::VolumeHealth;
use crate::report::Reports;
use crate::services::format_interval;

/// A schedule may be late by its interval and this much, which covers a failover.
const SCHEDULE_GRACE_SECONDS: u64 = 60;

/// Makes `volume` as weak as a `source` that it reads from, which is `None` if a recovery has not found it. Returns whether
/// that cannot be read.
pub(super) fn depend_on(
    volumes: &mut BTreeMap<VolumeId, VolumeStatus>,
    volume: VolumeId,
    source: Option<VolumeId>,
) -> bool {
    let (health, spare, may_fail) = match source.map(|source| volumes.get(&source)) {
        Some(Some(status)) => (status.health, status.failures_to_spare, status.may_fail),
        Some(None) => return false,
        None => (VolumeHealth::Lost, 0, Some(Tolerance::default())),
    };
    let is_unreadable = health >= VolumeHealth::Unavailable;
    if let Some(status) = volumes.get_mut(&volume) {
        status.health = status.health.max(health);
        status.lacks_base |= is_unreadable;
        status.failures_to_spare = status.failures_to_spare.min(spare);
        status.may_fail = status.may_fail.zip(may_fail).map(|(own, base)| own.least(base));
    }
    is_unreadable
}

/// Makes each clone as weak as the weakest of its bases, and names those that cannot read one.
pub(super) fn inherit(
    map: &ClusterMap,
    volumes: &mut BTreeMap<VolumeId, VolumeStatus>,
    found: &mut Findings,
) {
    // A base is older than its clones, so it has inherited its own base's health by then.
    for clone in map.existing_volumes() {
        check_salvaged_snapshots(map, clone, found);
        let Some(base) = clone.services.base else { continue };
        let source = map.base(&base).map(|(source, _)| source);
        if depend_on(volumes, clone.id, source.map(|source| source.id)) {
            let detail = source.map_or("its base was not recovered".to_owned(), |source| {
                format!("needs {}", source.name)
            });
            let action = match source {
                Some(_) => {
                    "bring back the volume that it was cloned from; reads of inherited blocks wait until then"
                }
                None => "its inherited blocks read as errors; restore it from a backup",
            };
            found.add(
                Code::BaseUnavailable,
                Severity::Error,
                &clone.name,
                &detail,
                action,
            );
        }
    }
}

/// Names the snapshots of `volume` that may have lost blocks, and the one from which it may inherit some.
fn check_salvaged_snapshots(map: &ClusterMap, volume: &Volume, found: &mut Findings) {
    let action = "export each to find the blocks that cannot be read; in a clone, rewrite those from a backup and run \
                  `weft volume flatten`; then delete the snapshots";
    let snapshots = volume.services.snapshots.values();
    for snapshot in snapshots.filter(|snapshot| snapshot.may_lack_blocks) {
        let name = format!("{}@{}", volume.name, snapshot.name);
        found.add(
            Code::BlocksLost,
            Severity::Warning,
            &name,
            "may have lost blocks",
            action,
        );
    }
    let mut bases = map.bases_below(volume).filter_map(|base| map.base(&base));
    let salvaged =
        bases.find(|(source, snapshot)| snapshot.may_lack_blocks || source.salvage.has_lost_blocks());
    if let Some((source, snapshot)) = salvaged {
        let detail = format!("may inherit lost blocks of {}@{}", source.name, snapshot.name);
        found.add(Code::BlocksLost, Severity::Warning, &volume.name, &detail, action);
    }
}

/// Names the nodes that could not unlock a volume that fails over to them.
pub(super) fn check_keys(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    for (node, report) in reports
        .iter()
        .filter(|(_, report)| !report.unstored_keys.is_empty())
    {
        let Some(node) = map.nodes.get(node) else { continue };
        let keys = Vec::from_iter(report.unstored_keys.iter().map(String::as_str));
        let action = "restart no agent; put the key back into each node's key file or key service, or if it is lost, \
                      put a new key first there and run `weft key rotate --wait`";
        found.add(
            Code::KeyNotStored,
            Severity::Warning,
            &node.name,
            &keys.join(", "),
            action,
        );
    }
    for (node, report) in reports
        .iter()
        .filter(|(_, report)| !report.missing_keys.is_empty())
    {
        let Some(node) = map.nodes.get(node) else { continue };
        let keys: Vec<&str> = report.missing_keys.iter().map(String::as_str).collect();
        let action =
            "add the key to each node's key file or key service; `weft key status` says what they found";
        found.add(
            Code::KeyMissing,
            Severity::Warning,
            &node.name,
            &keys.join(", "),
            action,
        );
    }
}

/// Names the nodes to which a volume with filters cannot fail over.
pub(super) fn check_filters(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    let filters = map.existing_volumes().flat_map(|volume| &volume.services.filters);
    let needed: BTreeMap<_, _> = filters
        .map(|filter| ((&filter.name, filter.version), filter))
        .collect();
    for node in map.nodes.values().filter(|node| !node.witness) {
        let missing = needed.values().filter(|filter| !node.has_filter(filter));
        let failing = reports
            .get(&node.id)
            .into_iter()
            .flat_map(|report| report.agent.failing_filters.values());
        let missing = Vec::from_iter(
            missing
                .map(|filter| filter.title())
                .chain(failing.take(3).cloned()),
        );
        if !missing.is_empty() {
            let action = "give every node the program that has the filter, and the files that it needs";
            found.add(
                Code::FilterMissing,
                Severity::Warning,
                &node.name,
                &missing.join(", "),
                action,
            );
        }
    }
}

/// Names the volumes whose schedule has stopped taking snapshots.
pub(super) fn check_schedules(map: &ClusterMap, unix_now: u64, found: &mut Findings) {
    for volume in map.volumes_for(Operation::Schedule) {
        let is_full = || map.check_snapshot_room(volume, 1).is_err();
        let stalled = volume
            .services
            .schedules
            .iter()
            .find(|(every, schedule)| match schedule.last_at {
                0 => is_full(),
                last_at => last_at.saturating_add(2 * **every + SCHEDULE_GRACE_SECONDS) < unix_now,
            });
        if let Some((every, _)) = stalled {
            let action = match is_full() {
                true => "delete snapshots: the volume or the cluster has as many as it can have",
                false => "see why the volume does not serve, or its pool is full",
            };
            let detail = format!("every {}", format_interval(*every));
            found.add(
                Code::ScheduleStalled,
                Severity::Warning,
                &volume.name,
                &detail,
                action,
            );
        }
    }
}
