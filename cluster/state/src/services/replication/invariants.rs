//! The invariants of replication within one site.

use crate::ClusterState;
use crate::model::Operation;
use crate::replay::OldFeature;
use crate::state::Violation;

/// Replication exists only from level 8 on, and only a replicated volume has points, each once. A replica is cut only after its
/// writer has ended.
pub(crate) fn replicas_are_consistent(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    for volume in state.map.volumes.values() {
        let services = &volume.services;
        let mut check =
            |holds: bool, what: &str| violations.extend((!holds).then(|| format!("{} {what}", volume.id)));
        let points = Vec::from_iter(services.points().map(|(point, ..)| point));
        let is_replicated = services.replication.is_some();
        check(
            !is_replicated || state.map.has(OldFeature::Replication),
            "is replicated below level 8",
        );
        check(
            is_replicated || points.is_empty(),
            "has a point, and is not replicated",
        );
        check(
            points
                .iter()
                .enumerate()
                .all(|(index, point)| !points[..index].contains(point)),
            "has a point twice",
        );
        let is_written = services.cycle().is_some_and(|cycle| cycle.writer != 0);
        check(
            !is_written || services.points().all(|(.., snapshot)| snapshot.is_ready()),
            "takes a point while a runner may write",
        );
        check(
            !is_written
                || services
                    .replica()
                    .is_some_and(|replica| replica.contents.is_none()),
            "claims the contents of a point while a runner may write",
        );
    }
    violations
}

/// A group of replicas never loses its recovery point, and a replica becomes usable only by a revert to that point.
pub(crate) fn replicas_keep_a_complete_point(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    for old in before.map.replication_groups() {
        let Some((point, _)) = old.recovery_point().filter(|_| old.is_replica()) else {
            continue;
        };
        let new = after
            .map
            .replication_group(old.name())
            .filter(|new| new.is_replica() && new.members.iter().any(|member| !member.is_joining()));
        if new.is_some_and(|new| new.recovery_point().is_none()) {
            violations.push(format!("replication {} has lost its recovery point", old.name()));
        }
        for member in old.established() {
            let opened = after
                .map
                .volumes
                .get(&member.id)
                .filter(|volume| volume.allows(Operation::Use));
            let reverted = opened.map(|volume| volume.services.revert.map(|revert| revert.snapshot));
            let complete = member.services.ready_point(point).map(|(snapshot, _)| snapshot);
            if reverted.is_some_and(|reverted| reverted != complete) {
                violations.push(format!("{} is usable without a revert to {point}", member.id));
            }
        }
    }
    violations
}
