//! Taking and retiring points, and what a second site may ask of its source.

use std::collections::{BTreeMap, BTreeSet};

use weft_message::message;
use weft_proto::id::{ClusterId, SnapshotId, VolumeId};

use super::group::Group;
use super::{INTERVAL_SECONDS, POINT_GAP_SECONDS};
use crate::command::services::NewSnapshot;
use crate::labels::Selector;
use crate::map::Volume;
use crate::map::replication::{Plan, PointId, Replication};
use crate::map::schedules::format_interval;
use crate::map::services::Revert;
use crate::model::purpose::Purpose;
use crate::model::record::Snapshot;
use crate::model::{Kind, Operation};
use crate::refusal::{busy, conflict};
use crate::{ClusterMap, ClusterState, Feature, Refusal, Reply, invalid, names};

/// The points that a second site can keep on a volume: the base and the target of a cycle.
const POINTS_MAX: usize = 2;

/// The points that a source remembers. A recovery point that is both older and deleted makes the source look as if it had gone back.
const RECENT_POINTS_MAX: usize = 4;

/// The longest part of a taken group name that is kept before a suffix.
const STEM_BYTES: usize = 80;

/// The group that the volumes of a point belong to, or will belong to.
pub(super) struct Enrolment {
    group: String,
    partner: ClusterId,
    every_seconds: u64,
    selector: Option<Selector>,
}

fn snapshot_uuid(seed: [u8; 16], volume: VolumeId) -> [u8; 16] {
    (u128::from_be_bytes(seed) ^ u128::from(volume.0)).to_be_bytes()
}

pub(super) fn check_point_id(point: PointId) -> Result<(), Refusal> {
    if !PointId::RANGE.contains(&point.0) {
        return Err(invalid("point", "a number of 48 bits other than 0"));
    }
    Ok(())
}

pub(super) fn check_interval(seconds: u64) -> Result<(), Refusal> {
    if !INTERVAL_SECONDS.contains(&seconds) {
        let reason = format!("{} is not from 1m to 7d", format_interval(seconds));
        return Err(invalid("interval", &reason));
    }
    Ok(())
}

impl ClusterMap {
    /// Returns the records of all volumes, including the volumes in the trash.
    pub(super) fn replication_records(&self) -> impl Iterator<Item = (&Volume, &Replication)> {
        let volumes = self.existing_volumes();
        volumes.filter_map(|volume| Some((volume, volume.services.replication.as_deref()?)))
    }

    pub(super) fn check_partner(&self, partner: ClusterId) -> Result<(), Refusal> {
        if self.cluster.as_ref().is_some_and(|cluster| cluster.id == partner) {
            return Err(invalid("peer", "it is this cluster; name another cluster"));
        }
        Ok(())
    }

    /// Checks that each member which lacks `point` can get its snapshot.
    pub(super) fn check_room_for_point(&self, group: &Group<'_>, point: PointId) -> Result<(), Refusal> {
        for member in group
            .members
            .iter()
            .filter(|member| !member.services.has_point(point))
        {
            if member.services.snapshot_named(&point.to_string()).is_some() {
                return Err(Refusal::NameTaken(format!("{}@{point}", member.name)));
            }
            self.check_snapshot_room(member, group.members.len())?;
        }
        Ok(())
    }

    /// Checks that `snapshot` is not the point to which a promotion of `volume` would go.
    pub(in crate::services) fn check_not_recovery_point(
        &self,
        volume: &Volume,
        snapshot: &Snapshot,
    ) -> Result<(), Refusal> {
        let record = volume.services.replication.as_ref();
        let Some((record, point)) = record
            .filter(|_| volume.kind() == Kind::Replica)
            .zip(snapshot.point())
        else {
            return Ok(());
        };
        // The owner may still confirm a newer point, which then replaces the present recovery point.
        let is_needed = !snapshot.is_ready()
            || self.replication_group(&record.group).is_some_and(|group| {
                let recovery_point = group.recovery_point();
                group.is_copying() || recovery_point.is_none_or(|(newest, _)| newest == point)
            });
        if is_needed {
            return Err(conflict(message!(
                "a promotion of replica {} may need the snapshot {}; the snapshot is deleted after the next cycle, or by \
                 `weft replication delete {}`",
                volume.name,
                snapshot.name,
                record.group
            )));
        }
        Ok(())
    }
}

impl Volume {
    /// Requests the snapshot of `point`, unless the volume has the point. The volume must not be taking writes.
    pub(super) fn request_point(&mut self, point: PointId, seed: [u8; 16], at: u64) {
        if self.services.has_point(point) {
            return;
        }
        let uuid = snapshot_uuid(seed, self.id);
        let mut snapshot = Snapshot::requested(point.to_string(), uuid, at, self.size_bytes);
        snapshot.set_purpose(Purpose::Point(point));
        self.services.add_snapshot(snapshot);
    }

    /// Gives the volume the contents of `point` from its next epoch on. The new epoch's first root records the volume's role.
    ///
    /// # Panics
    /// If the point is not ready on this volume.
    pub(super) fn revert_to_point(&mut self, point: PointId) {
        let (snapshot, _) = self
            .services
            .ready_point(point)
            .expect("the caller has checked the point");
        // The engine skips a request that it has carried out last, so the number must differ from the earlier numbers.
        let last = self.services.revert.map_or(0, |revert| revert.request);
        self.services.revert = Some(Revert {
            snapshot,
            request: last.wrapping_add(1).max(1),
            is_done: false,
        });
    }
}

impl ClusterState {
    /// Ends the points of `volume` that `is_retired` selects. A snapshot stays for its clones, hosts and holds, and a
    /// diverged snapshot stays for good. Returns whether any point was selected.
    pub(super) fn retire_points(
        &mut self,
        volume: VolumeId,
        is_retired: impl Fn(PointId, SnapshotId) -> bool,
    ) -> bool {
        let points = self
            .volume(volume)
            .into_iter()
            .flat_map(|found| found.services.points());
        let selected = points.filter(|(point, id, _)| is_retired(*point, *id));
        let selected = Vec::from_iter(selected.map(|(_, id, _)| id));
        for id in &selected {
            if let Some(snapshot) = self.snapshot_mut(volume, *id) {
                snapshot.retire_point();
            }
        }
        if !selected.is_empty() {
            self.delete_unused_snapshots(volume);
        }
        !selected.is_empty()
    }

    /// A replica keeps its points, since only this site knows which point a promotion needs.
    pub(super) fn retire_for_second_site(&mut self, points: &BTreeSet<(VolumeId, PointId)>) -> bool {
        let mut has_changed = false;
        for (volume, retired) in points {
            if self
                .volume(*volume)
                .is_ok_and(|found| found.allows(Operation::Lead))
            {
                has_changed |= self.retire_points(*volume, |point, _| point == *retired);
            }
        }
        has_changed
    }

    pub(super) fn check_enrolment(
        &self,
        wanted: String,
        partner: ClusterId,
        every_seconds: u64,
        selector: Option<Selector>,
        volumes: &BTreeMap<VolumeId, u64>,
    ) -> Result<Enrolment, Refusal> {
        names::check(self.map.level, "group", &wanted)?;
        check_interval(every_seconds)?;
        self.map.check_partner(partner)?;
        let mut enrolled: Option<&String> = None;
        for id in volumes.keys() {
            let volume = self.volume(*id)?;
            let Some(record) = &volume.services.replication else {
                continue;
            };
            if record.partner != partner || *enrolled.get_or_insert(&record.group) != &record.group {
                return Err(conflict(message!(
                    "volume {} is in another replication; run `weft replication delete {}` at its site first",
                    volume.name,
                    record.group
                )));
            }
        }
        let stem = wanted.get(..STEM_BYTES).unwrap_or(&wanted);
        let numbered = (2_u32..).map(|number| format!("{stem}-{number}"));
        let is_free = |name: &String| {
            self.map
                .replication_records()
                .all(|(_, record)| record.group != *name)
        };
        let free = || std::iter::once(wanted.clone()).chain(numbered).find(is_free);
        Ok(Enrolment {
            group: enrolled
                .cloned()
                .or_else(free)
                .expect("there are fewer groups than names"),
            partner,
            every_seconds,
            selector,
        })
    }

    pub(super) fn take_point(
        &mut self,
        enrolment: &Enrolment,
        volumes: &BTreeMap<VolumeId, u64>,
        point: PointId,
        seed: [u8; 16],
        at: u64,
    ) -> Result<bool, Refusal> {
        check_point_id(point)?;
        for (id, last_snapshot) in volumes {
            let Volume { name, services, .. } = self.check_usable(*id)?;
            // The second site reads from the map whether the point exists.
            if services.last_snapshot != *last_snapshot || services.has_point(point) {
                return Ok(false);
            }
            if services.points().count() >= POINTS_MAX {
                return Err(conflict(format!(
                    "volume {name} has {POINTS_MAX} points; retire a point first"
                )));
            }
            let record = services.replication.as_ref();
            if record.is_some_and(|record| record.last_taken_at.abs_diff(at) < POINT_GAP_SECONDS) {
                return Err(busy(format!(
                    "volume {name} takes at most one point in {POINT_GAP_SECONDS} s; try again"
                )));
            }
        }
        let new = NewSnapshot {
            name: point.to_string(),
            volumes: volumes.keys().map(|id| (*id, snapshot_uuid(seed, *id))).collect(),
            at,
            schedule: None,
        };
        if self.create_snapshot(&new, false)? != Reply::Applied {
            return Ok(false);
        }
        let remembers = self.map.supports(Feature::Doubts);
        // A volume that joins a group must agree with the other members, since any member's record can stand for the group.
        let joined = self
            .map
            .replication_group(&enrolment.group)
            .filter(|_| enrolment.selector.is_some());
        let (term, plan) = joined.map_or((0, Plan::every(enrolment.every_seconds)), |group| {
            (group.term(), group.plan().clone())
        });
        for id in volumes.keys() {
            let Volume { uuid, services, .. } = self.volume_mut(*id)?;
            if let Some(newest) = services.snapshots.values_mut().next_back() {
                newest.set_purpose(Purpose::Point(point));
            }
            let record = services.replication.get_or_insert_with(|| {
                let new = Replication::new(
                    &enrolment.group,
                    *uuid,
                    enrolment.partner,
                    enrolment.every_seconds,
                );
                Box::new(Replication {
                    term,
                    plan: plan.clone(),
                    ..new
                })
            });
            record.plan.every_seconds = enrolment.every_seconds;
            record.plan.selector.clone_from(&enrolment.selector);
            record.last_taken_at = at;
            record.is_contested = false;
            if remembers {
                record.taken_points = record.taken_points.saturating_add(1);
                record.remember(point);
            }
        }
        Ok(true)
    }
}

impl Replication {
    /// Returns the record of a primary.
    pub(crate) fn new(group: &str, lineage: [u8; 16], partner: ClusterId, every_seconds: u64) -> Self {
        Self {
            group: group.to_owned(),
            lineage,
            partner,
            term: 0,
            plan: Plan::every(every_seconds),
            replica: None,
            error: None,
            uncovered: None,
            last_taken_at: 0,
            is_contested: false,
            taken_points: 0,
            recent_points: Vec::new(),
        }
    }

    /// Records that the volume has taken `point` as a primary.
    pub(super) fn remember(&mut self, point: PointId) {
        self.recent_points.insert(0, point);
        self.recent_points.truncate(RECENT_POINTS_MAX);
    }
}
