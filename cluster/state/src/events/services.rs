//! The events of snapshots, clones, limits and the trash. Those of scheduled snapshots would crowd out all others.

use std::collections::{BTreeMap, BTreeSet};

use crate::ClusterMap;
use crate::map::replication::Replication;
use crate::map::schedules::{BackupSchedule, format_interval};
use crate::model::purpose::Purpose;
use crate::model::record::{Services, Snapshot};

/// Returns the kind and the predicate of each event that leads from `old` to `new`.
pub(super) fn changes(map: &ClusterMap, old: &Services, new: &Services) -> Vec<(&'static str, String)> {
    let mut events = Vec::new();
    let is_recorded = |snapshot: &Snapshot| {
        matches!(
            snapshot.purpose(),
            Purpose::User | Purpose::Released | Purpose::Backup | Purpose::Diverged(None)
        ) && new.store.is_none()
    };
    for (id, snapshot) in &new.snapshots {
        let name = &snapshot.name;
        let Some(before) = old.snapshots.get(id) else {
            events.extend(
                is_recorded(snapshot).then(|| ("snapshot_created", format!("has the new snapshot {name}"))),
            );
            continue;
        };
        for hold in snapshot
            .operator_holds()
            .filter(|hold| !before.holds.contains_key(*hold))
        {
            events.push(("snapshot_held", format!("has the hold {hold} on snapshot {name}")));
        }
        for hold in before
            .operator_holds()
            .filter(|hold| !snapshot.holds.contains_key(*hold))
        {
            events.push((
                "snapshot_released",
                format!("no longer has the hold {hold} on snapshot {name}"),
            ));
        }
        for host in snapshot.allowed_hosts.difference(&before.allowed_hosts) {
            events.push((
                "host_allowed",
                format!("now allows host {host} to read snapshot {name}"),
            ));
        }
        for host in before.allowed_hosts.difference(&snapshot.allowed_hosts) {
            events.push((
                "host_disallowed",
                format!("no longer allows host {host} to read snapshot {name}"),
            ));
        }
    }
    let gone = old
        .snapshots
        .iter()
        .filter(|(id, _)| !new.snapshots.contains_key(id));
    for (_, snapshot) in gone.filter(|(_, snapshot)| is_recorded(snapshot)) {
        events.push(match snapshot.is_ready() {
            true => (
                "snapshot_deleted",
                format!("no longer has snapshot {}", snapshot.name),
            ),
            false => (
                "snapshot_aborted",
                format!("has given up snapshot {}", snapshot.name),
            ),
        });
    }
    let revert = new.pending_revert().filter(|revert| old.revert != Some(*revert));
    if let Some(snapshot) = revert.and_then(|revert| new.snapshots.get(&revert.snapshot)) {
        events.push((
            "volume_reverted",
            format!("was reverted to snapshot {}", snapshot.name),
        ));
    }
    match (old.update, new.update) {
        (None, Some(_)) => events.push((
            "update_started",
            "is being changed by an import or a restore".to_owned(),
        )),
        (Some(_), None) if revert.is_none() => {
            events.push((
                "update_finished",
                "has the contents of an import or a restore".to_owned(),
            ));
        }
        _ => {}
    }
    let intervals: BTreeSet<&u64> = old.schedules.keys().chain(new.schedules.keys()).collect();
    for every in intervals {
        // A selector's schedule has one event, and not one for each volume.
        let [before, after] = [old, new].map(|services| {
            let own = services.own_schedules().find(|(own, _)| *own == every);
            own.map(|(_, found)| found.keep)
        });
        events.extend((before != after).then(|| schedule_change(*every, after)));
    }
    events.extend(backup_changes(
        old.own_backup_schedules(),
        new.own_backup_schedules(),
    ));
    events.extend(replication_change(
        old.replication.as_deref(),
        new.replication.as_deref(),
    ));
    match (old.cloned_from(), new.cloned_from()) {
        (None, Some(base)) => events.extend(map.base(&base).map(|(volume, snapshot)| {
            (
                "volume_cloned",
                format!("is a clone of {}@{}", volume.name, snapshot.name),
            )
        })),
        (Some(before), Some(after)) if before.is_flattening && !after.is_flattening => {
            events.push(("flatten_cancelled", "is no longer being flattened".into()))
        }
        (Some(before), Some(after)) if before != after => {
            events.push(("flatten_started", "is being flattened".into()))
        }
        (Some(_), None) => events.push((
            "flatten_finished",
            "was flattened, and needs its base no more".into(),
        )),
        _ => {}
    }
    if old.compression != new.compression {
        events.push((
            "volume_changed",
            format!("now has compression {}", new.compression),
        ));
    }
    if old.labels != new.labels {
        let predicate = match crate::labels::format(&new.labels).as_str() {
            "" => "has no labels any more".to_owned(),
            labels => format!("now has the labels {labels}"),
        };
        events.push(("labels_changed", predicate));
    }
    if old.qos != new.qos {
        events.push(("volume_changed", format!("now has {}", new.qos)));
    }
    match (old.deletion(), new.deletion()) {
        (None, Some(_)) => events.push(("volume_trashed", "was moved to the trash".into())),
        (Some(_), None) => events.push(("volume_restored", "was brought back from the trash".into())),
        _ => {}
    }
    events
}

fn replication_change(
    old: Option<&Replication>,
    new: Option<&Replication>,
) -> Option<(&'static str, String)> {
    let name = &new.or(old)?.group;
    let Some((old, new)) = old.zip(new) else {
        return Some(match new {
            Some(_) => (
                "replication_created",
                format!("is a replica in replication {name}"),
            ),
            None => ("replication_deleted", format!("has left replication {name}")),
        });
    };
    let plan = &new.plan;
    Some(match (&old.replica, &new.replica) {
        (None, Some(_)) => (
            "replication_demoted",
            format!("was demoted in replication {name}"),
        ),
        (Some(_), None) => (
            "replication_promoted",
            format!("was promoted in replication {name}"),
        ),
        _ if old.plan == *plan => return None,
        _ if plan.is_paused => ("replication_changed", format!("is paused in replication {name}")),
        _ => {
            let peer = plan.peer.as_deref().unwrap_or("none");
            let every = format_interval(plan.every_seconds);
            let limit = match plan.max_bytes_per_second {
                0 => "no bandwidth limit".to_owned(),
                rate => format!("at most {}/s", weft_proto::units::format_bytes(rate)),
            };
            (
                "replication_changed",
                format!("has the peer {peer}, the interval {every} and {limit} in replication {name}"),
            )
        }
    })
}

/// Does [`changes`] for the backup schedules of a volume or a pool.
pub(super) fn backup_changes(
    old: &BTreeMap<String, BackupSchedule>,
    new: &BTreeMap<String, BackupSchedule>,
) -> Vec<(&'static str, String)> {
    let set = new
        .iter()
        .filter(|(name, schedule)| old.get(*name) != Some(schedule))
        .map(|(name, schedule)| {
            let every = schedule.times();
            format!(
                "is backed up to {name} every {every}, and keeps {}",
                schedule.retention
            )
        });
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    let all = set.chain(removed.map(|name| format!("is no longer backed up to {name}")));
    all.map(|predicate| ("backup_schedule_changed", predicate))
        .collect()
}

/// Does [`changes`] for the schedules of selectors.
pub(super) fn selection_changes(old: &ClusterMap, new: &ClusterMap) -> Vec<(&'static str, String)> {
    let mut events = Vec::new();
    for selector in BTreeSet::from_iter(old.selections.keys().chain(new.selections.keys())) {
        let [old, new] = [old, new].map(|map| map.selections.get(selector).cloned().unwrap_or_default());
        let mut changes = backup_changes(&old.backups, &new.backups);
        for every in BTreeSet::from_iter(old.snapshots.keys().chain(new.snapshots.keys())) {
            let keep = new.snapshots.get(every).copied();
            changes
                .extend((keep != old.snapshots.get(every).copied()).then(|| schedule_change(*every, keep)));
        }
        let predicate = |change| format!("has a changed schedule: each volume with {selector} {change}");
        events.extend(
            changes
                .into_iter()
                .map(|(kind, change)| (kind, predicate(change))),
        );
    }
    events
}

fn schedule_change(every: u64, keep: Option<u32>) -> (&'static str, String) {
    let every = format_interval(every);
    let predicate = match keep {
        Some(keep) => format!("takes a snapshot every {every}, and keeps {keep}"),
        None => format!("no longer takes a snapshot every {every}"),
    };
    ("schedule_changed", predicate)
}
