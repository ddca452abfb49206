//! The checks of keys, filters and schedules.

use std::collections::BTreeMap;

use weft_message::message;
use weft_state::ClusterMap;
use weft_state::labels::{IN_DOUBT, LOST_WRITES};
use weft_state::model::Operation;
use weft_state::report::Reports;
use weft_state::services::format_interval;

use super::check::{Code, Severity};
use super::findings::Findings;

/// A schedule may be late by its interval and this much, which covers a failover.
const SCHEDULE_GRACE_SECONDS: u64 = 60;

/// Names the nodes that could not unlock a volume that fails over to them.
pub(crate) fn check_keys(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    for (node, report) in reports
        .iter()
        .filter(|(_, report)| !report.unstored_keys.is_empty())
    {
        let Some(node) = map.nodes.get(node) else { continue };
        let keys = Vec::from_iter(report.unstored_keys.iter().map(String::as_str));
        let action = message!(
            "restart no agent; put the key back into each node's key file or key service, or if it is lost, \
                      put a new key first there and run `weft key rotate --wait`"
        );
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
        let action = message!(
            "add the key to each node's key file or key service; `weft key status` says what they found"
        );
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
pub(crate) fn check_filters(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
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

/// Names the volumes that no machine maps until an operator has seen that their contents may be wrong.
pub(crate) fn check_lost_writes(map: &ClusterMap, found: &mut Findings) {
    let volumes = map.volumes_for(Operation::Use);
    for volume in volumes.filter(|volume| volume.services.labels.contains_key(LOST_WRITES)) {
        let action =
            format!("write the data again or restore the volume, and remove its label {LOST_WRITES}");
        found.add(Code::WritesLost, Severity::Warning, &volume.name, "", &action);
    }
}

/// Names the volumes that may lack writes. That is a warning if it holds up a replication or a schedule's retention.
pub(crate) fn check_doubts(map: &ClusterMap, found: &mut Findings) {
    for volume in map
        .volumes_for(Operation::Use)
        .filter(|volume| volume.services.is_in_doubt())
    {
        let services = &volume.services;
        let has_copies =
            services.replication.is_some() || !services.schedules.is_empty() || !services.backups.is_empty();
        let severity = if has_copies {
            Severity::Warning
        } else {
            Severity::Note
        };
        let name = &volume.name;
        let action = message!(
            "save what you need from its replica, backups and snapshots; then accept its contents with `weft volume set {name} \
             --unlabel {IN_DOUBT}`"
        );
        let detail = format!("since a {}", services.labels[IN_DOUBT]);
        found.add(Code::VolumeInDoubt, severity, name, &detail, &action);
    }
}

/// Names the volumes whose schedule has stopped taking snapshots.
pub(crate) fn check_schedules(map: &ClusterMap, unix_now: u64, found: &mut Findings) {
    for volume in map.volumes_for(Operation::Schedule) {
        let is_full = |every| !map.has_room_for_schedule(volume, every);
        let stalled = volume
            .services
            .schedules
            .iter()
            .find(|(every, schedule)| match schedule.last_at {
                0 => is_full(**every),
                last_at => last_at.saturating_add(2 * **every + SCHEDULE_GRACE_SECONDS) < unix_now,
            });
        if let Some((every, _)) = stalled {
            let action = if is_full(*every) {
                "delete snapshots: the volume or the cluster has reached its limit"
            } else {
                "see why the volume is not served, or whether its pool is full"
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
