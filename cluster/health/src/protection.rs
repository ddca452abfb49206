//! The checks of what volumes depend on, and of the gaps in their protection.

use std::collections::BTreeMap;

use weft_message::message;
use weft_proto::id::VolumeId;
use weft_state::map::{Node, Volume};
use weft_state::model::{Cause, Closing, Gap, Harm, Need, Operation, Protection, Source, SourceRole};
use weft_state::redundancy::VolumeHealth;
use weft_state::report::Reports;
use weft_state::{ClusterMap, ClusterState};

use super::VolumeStatus;
use super::check::{Code, Severity};
use super::dedup::store_damage_action;
use super::findings::Findings;
use super::tolerance::Tolerance;

/// Makes each volume as weak as the weakest of its sources, and names the volumes whose sources are unreadable or damaged.
pub(crate) fn inherit(
    state: &ClusterState,
    chosen: &[&Volume],
    volumes: &mut BTreeMap<VolumeId, VolumeStatus>,
    found: &mut Findings,
) {
    // A base is older than its clones, and a store has no source. So each source has inherited its own health by then.
    for volume in chosen {
        for source in state.sources(volume) {
            if depend_on(volumes, volume.id, source) {
                check_unreadable(volume, source, found);
            }
        }
        check_damage(state, volume, found);
    }
}

/// Makes `volume` as weak as `source`. Returns whether the source cannot be read.
fn depend_on(volumes: &mut BTreeMap<VolumeId, VolumeStatus>, volume: VolumeId, source: Source<'_>) -> bool {
    let lost = VolumeStatus {
        health: VolumeHealth::Lost,
        may_fail: Some(Tolerance::default()),
        ..VolumeStatus::default()
    };
    let Some(source) = source
        .volume
        .map_or(Some(lost), |source| volumes.get(&source.id).copied())
    else {
        return false;
    };
    let is_unreadable = source.health >= VolumeHealth::Unavailable;
    if let Some(status) = volumes.get_mut(&volume) {
        status.health = status.health.max(source.health);
        status.lacks_base |= is_unreadable;
        status.failures_to_spare = status.failures_to_spare.min(source.failures_to_spare);
        status.may_fail = status
            .may_fail
            .zip(source.may_fail)
            .map(|(own, other)| own.least(other));
    }
    is_unreadable
}

fn check_unreadable(volume: &Volume, source: Source<'_>, found: &mut Findings) {
    let (code, noun) = match source.role {
        SourceRole::Base => (Code::BaseUnavailable, "base"),
        SourceRole::Store => (Code::StoreUnavailable, "store"),
    };
    let detail = source
        .volume
        .map_or(format!("its {noun} was not recovered"), |source| {
            format!("needs {}", source.name)
        });
    let action = match (source.role, source.volume) {
        (SourceRole::Base, Some(_)) => {
            "bring back the volume that it was cloned from; reads of inherited blocks wait until then"
        }
        (SourceRole::Base, None) => "its inherited blocks read as errors; restore it from a backup",
        (SourceRole::Store, Some(_)) => {
            "bring back the store's drives and nodes, or else salvage it; reads of shared blocks wait until then"
        }
        (SourceRole::Store, None) => "its shared blocks read as errors; restore it from a backup",
    };
    let finding = found.add(code, Severity::Error, &volume.name, &detail, action);
    let causes = [Code::VolumeUnavailable, Code::VolumeLocked, Code::FilterFailed];
    finding.because(
        source
            .volume
            .into_iter()
            .flat_map(|source| causes.map(|code| (code, source.name.clone()))),
    );
}

/// Names the snapshots of `volume` that may have lost blocks, and the first source from which it may inherit damaged or lost
/// blocks.
fn check_damage(state: &ClusterState, volume: &Volume, found: &mut Findings) {
    let snapshot_action = message!(
        "export each to find the blocks that cannot be read; in a clone, rewrite those from a backup and run \
         `weft volume flatten`; then delete the snapshots"
    );
    let name = &volume.name;
    for (_, snapshot) in volume.services.marked_snapshots() {
        let subject = format!("{name}@{}", snapshot.name);
        let action = match snapshot.point().and(volume.services.replication.as_ref()) {
            Some(replication) => &message!(
                "the next cycle replaces such a point; `weft replication sync {}` at the replicas' site starts that cycle",
                replication.group
            ),
            None => &snapshot_action,
        };
        found.add(
            Code::BlocksLost,
            Severity::Warning,
            &subject,
            "may have lost blocks",
            action,
        );
    }
    let damage = state.damage(volume);
    let inherited = |harm| {
        let mut found = damage.iter().filter(|damage| damage.harm == harm);
        found.find_map(|damage| {
            damage
                .source
                .map(|(role, snapshot)| (role, (damage.holder, snapshot)))
        })
    };
    if let Some((role, (source, _))) = inherited(Harm::Unrepaired) {
        let (verb, action) = match role {
            SourceRole::Base => (
                "inherit",
                message!(
                    "bring back any missing drives, or rewrite the clone's unreadable blocks from a backup and run `weft volume \
                 flatten`"
                ),
            ),
            SourceRole::Store => ("share", store_damage_action()),
        };
        let detail = format!("may {verb} damaged blocks of {}", source.name);
        found.add(Code::DataDamaged, Severity::Error, name, &detail, action);
    }
    match inherited(Harm::Lost) {
        Some((SourceRole::Base, (source, snapshot))) => {
            let detail = format!("may inherit lost blocks of {}@{}", source.name, snapshot.name);
            found.add(
                Code::BlocksLost,
                Severity::Warning,
                name,
                &detail,
                &snapshot_action,
            );
        }
        Some((SourceRole::Store, (store, _))) => {
            let detail = format!("may share blocks that {} has lost", store.name);
            let action = "read the whole volume, and rewrite the blocks that fail from a backup";
            found.add(Code::BlocksLost, Severity::Warning, name, &detail, action);
        }
        None => {}
    }
}

/// Lowers the servers that may fail with `volume` served, if only some nodes have its key and its filters.
pub(crate) fn within_needs(
    map: &ClusterMap,
    volume: &Volume,
    reports: &Reports,
    mut tolerance: Tolerance,
) -> Tolerance {
    if volume.needs().next().is_none() {
        return tolerance;
    }
    let could_serve = |node: &&Node| {
        volume.needs().all(|need| match need {
            Need::Key(id) => reports
                .get(&node.id)
                .is_none_or(|report| !report.missing_keys.contains(id)),
            Need::Filter(filter) => node.has_filter(filter),
        })
    };
    let nodes = map.nodes.values().filter(|node| !node.witness);
    if !nodes.clone().all(|node| could_serve(&node)) {
        let able = nodes
            .filter(|node| reports.contains_key(&node.id))
            .filter(could_serve);
        tolerance.served = super::tolerance::Spare::among(able, 1).bound(tolerance.served);
    }
    tolerance
}

/// Counts the copies out of bases and stores among the data that is left to move. Owners report only their own bands.
pub(crate) fn count_copies(
    protections: &BTreeMap<VolumeId, Protection>,
    volumes: &mut BTreeMap<VolumeId, VolumeStatus>,
) {
    for (id, protection) in protections {
        let copies = protection
            .gaps
            .iter()
            .filter(|gap| gap.holder != *id && matches!(gap.closing, Closing::Copying | Closing::Waiting));
        let bytes: u64 = copies.map(|gap| gap.remaining_bytes.max(1)).sum();
        if let Some(status) = volumes.get_mut(id) {
            status.recovery.progress.reencode_bytes += bytes;
        }
    }
}

/// Names the volumes whose data is less safe than their settings say, or cannot follow a move. The messages name only
/// the volumes that `is_visible` accepts.
pub(crate) fn check_gaps(
    map: &ClusterMap,
    protections: &BTreeMap<VolumeId, Protection>,
    is_visible: impl Fn(&Volume) -> bool,
    found: &mut Findings,
) {
    let volumes = map.volumes_for(Operation::Provision);
    let mut verdicts =
        Vec::from_iter(volumes.filter_map(|volume| Some((volume, protections.get(&volume.id)?))));
    // The volume inherits the health of a base or a store that an outage has weakened.
    let is_of_outage = |gap: &Gap| {
        let holder = protections
            .get(&gap.holder)
            .filter(|_| gap.closing == Closing::BySource);
        let is_repair = |own: &Gap| matches!(own.cause, Cause::LessParity | Cause::SharedDomain);
        matches!(gap.cause, Cause::WeakerBase | Cause::WeakerStore)
            && holder.is_some_and(|holder| !holder.gaps.is_empty() && holder.gaps.iter().all(is_repair))
    };
    // A check has the action of its first volume.
    verdicts.sort_by_key(|(_, protection)| !protection.gaps.iter().any(Gap::is_blocked));
    for (volume, protection) in verdicts {
        let gaps = protection
            .gaps
            .iter()
            .filter(|gap| gap.is_risk(protection) && !is_of_outage(gap) || gap.is_blocked());
        if let Some(gap) = gaps.min_by_key(|gap| (gap.closing == Closing::Declined, !gap.is_blocked())) {
            let severity = if gap.closing == Closing::Declined {
                Severity::Note
            } else {
                Severity::Warning
            };
            let detail = gap.describe(
                map.volumes.get(&gap.holder).filter(|holder| is_visible(holder)),
                protection,
            );
            found.add(
                Code::ProtectionGap,
                severity,
                &volume.name,
                &detail,
                gap.advice(volume),
            );
        }
    }
}
