//! The steps of a cycle at the second site.
//!
//! ```text
//! at a point ─ Begin ─► copying ─ Finish ─► snapshots requested ─ all confirmed ─► at the next point
//! ```

use std::collections::BTreeMap;

use weft_proto::id::{SnapshotId, VolumeId};

use super::group::Group;
use super::points::check_point_id;
use crate::command::replication::{Finished, Outcome};
use crate::labels::{self, LabelChanges};
use crate::map::Volume;
use crate::map::replication::{Cycle, PointId, Replication};
use crate::model::backups::one_line;
use crate::model::purpose::Purpose;
use crate::refusal::conflict;
use crate::{ClusterState, Refusal, invalid};

impl Volume {
    fn begin_cycle(&mut self, new: Cycle, size_bytes: u64) {
        self.size_bytes = self.size_bytes.max(size_bytes);
        let Some(replica) = self.services.replica_mut() else {
            return;
        };
        let contents = replica.contents.take();
        let yielded = replica.yielded;
        // A request for a full copy that arrives during a full copy needs another copy.
        let is_same =
            |old: &Cycle| (old.target, old.base) == (new.target, new.base) && !replica.needs_full_copy;
        let resumed = replica.cycle.filter(is_same);
        let fresh = Cycle {
            done_offset: 0,
            left_bytes: None,
            ..new
        };
        replica.cycle = Some(resumed.map_or(fresh, |old| Cycle {
            writer: new.writer,
            ..old
        }));
        replica.final_point = None;
        replica.last_writer = new.writer;
        replica.needs_full_copy &= new.base.is_some();
        if let Some(base) = new.base
            && resumed.is_none()
            && contents != Some(base)
        {
            self.revert_to_point(base);
        }
        if let Some(own) = yielded.filter(|own| Some(*own) != new.base) {
            self.keep_as_diverged(own);
        }
    }

    fn keep_as_diverged(&mut self, point: PointId) {
        let name = format!("diverged-{:012x}", point.0);
        let is_free = self.services.snapshot_named(&name).is_none();
        for snapshot in self.services.snapshots.values_mut() {
            if snapshot.point() == Some(point) {
                snapshot.set_purpose(Purpose::Diverged(Some(point)));
                if is_free {
                    snapshot.name.clone_from(&name);
                }
            }
        }
    }
}

/// Checks that `given` has an entry for each member of `group`, and no other entry.
fn check_members<T>(group: &Group<'_>, given: &BTreeMap<VolumeId, T>) -> Result<(), Refusal> {
    if !group.is_replica() || !given.keys().eq(&group.ids()) {
        return Err(conflict(format!(
            "replication {} has changed meanwhile",
            group.name()
        )));
    }
    Ok(())
}

fn check_writer(group: &Group<'_>, writer: u64) -> Result<(), Refusal> {
    let has_writer = |member: &&Volume| {
        member
            .services
            .cycle()
            .is_some_and(|cycle| cycle.writer == writer)
    };
    if writer == 0 || !group.members.iter().all(has_writer) {
        return Err(conflict(format!(
            "the cycle of {} has been replaced",
            group.name()
        )));
    }
    Ok(())
}

impl ClusterState {
    pub(super) fn begin_cycle(
        &mut self,
        name: &str,
        follows: (u64, u64),
        cycles: &BTreeMap<VolumeId, (Cycle, u64)>,
    ) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        check_members(&group, cycles)?;
        group.check_settled()?;
        if group.yielded().is_some() && group.recovery_point().is_none() {
            return Err(conflict(group.lacks_point()));
        }
        let (first, _) = cycles[&group.members[0].id];
        if check_writer(&group, first.writer).is_ok() {
            return Ok(false);
        }
        if group.last_begun() != follows {
            return Err(conflict(format!("the cycle of {name} has been replaced")));
        }
        check_point_id(first.target)?;
        for member in &group.members {
            let (cycle, size_bytes) = cycles[&member.id];
            if cycle.writer == 0 || (cycle.target, cycle.writer) != (first.target, first.writer) {
                return Err(invalid("cycle", "one target and one writer other than 0"));
            }
            if let Some(base) = cycle
                .base
                .filter(|base| member.services.ready_point(*base).is_none())
            {
                return Err(conflict(format!("volume {} no longer has {base}", member.name)));
            }
            for geometry in [member.geometry].into_iter().chain(member.next_geometry) {
                self.check_size(size_bytes, geometry)?;
            }
        }
        self.map.check_room_for_point(&group, first.target)?;
        self.check_guarantees_for_snapshot(group.members.iter().copied())?;
        for (id, (cycle, size_bytes)) in cycles {
            self.volume_mut(*id)?.begin_cycle(*cycle, *size_bytes);
        }
        Ok(true)
    }

    pub(super) fn record_progress(
        &mut self,
        name: &str,
        writer: u64,
        progress: &BTreeMap<VolumeId, (u64, Option<u64>)>,
        bytes_per_second: u64,
    ) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        check_writer(&group, writer)?;
        let members = group.ids();
        let has_advanced = group.members.iter().any(|member| {
            let offsets = progress.get(&member.id).zip(member.services.cycle());
            offsets.is_some_and(|((offset, _), cycle)| *offset > cycle.done_offset)
        });
        let mut has_changed = false;
        for id in members {
            has_changed |= self.change_records(&[id], |record| {
                record.error.take_if(|_| has_advanced);
                let Some(replica) = &mut record.replica else {
                    return;
                };
                replica.bytes_per_second = bytes_per_second;
                if let Some((cycle, (offset, left_bytes))) = replica.cycle.as_mut().zip(progress.get(&id))
                    && *offset >= cycle.done_offset
                {
                    cycle.done_offset = *offset;
                    cycle.left_bytes = *left_bytes;
                }
            });
        }
        Ok(has_changed)
    }

    pub(super) fn finish_cycle(
        &mut self,
        name: &str,
        writer: u64,
        sources: &BTreeMap<VolumeId, Finished>,
        seed: [u8; 16],
    ) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        if check_writer(&group, writer).is_err() {
            // A repetition, or the command of a replaced runner. The runner reads from the map whether its target is complete.
            return Ok(false);
        }
        check_members(&group, sources)?;
        let cycle = group.members[0].services.cycle().expect("the cycle has a writer");
        for member in &group.members {
            // A cycle without data does not wait for the owner, whose snapshot must follow the revert.
            if member.services.pending_revert().is_some() {
                return Err(conflict(format!("volume {} is being reverted", member.name)));
            }
            let source = &sources[&member.id];
            labels::check(&source.labels).map_err(conflict)?;
            source.qos.check()?;
            if source.qos_ceiling.exceeded_by(source.qos).is_some() {
                return Err(invalid("limits", "within their ceiling"));
            }
        }
        self.map.check_room_for_point(&group, cycle.target)?;
        self.check_guarantees_for_snapshot(group.members.iter().copied())?;
        for (id, source) in sources {
            self.adopt_settings(*id, source)?;
            self.volume_mut(*id)?
                .request_point(cycle.target, seed, cycle.taken_at);
            self.change_records(&[*id], |record| {
                let replica = record.replica.as_mut().expect("every member is a replica");
                replica.cycle = replica.cycle.map(|cycle| Cycle {
                    writer: 0,
                    left_bytes: Some(0),
                    ..cycle
                });
                // The root with the new point must not say that the volume is demoted at its former point.
                replica.yielded = None;
                replica.source_points = source.taken_points;
                record.term = record.term.max(source.term);
            });
        }
        self.end_cycle_if_complete(name);
        Ok(true)
    }

    fn adopt_settings(&mut self, id: VolumeId, source: &Finished) -> Result<(), Refusal> {
        let services = &mut self.volume_mut(id)?.services;
        services.qos = source.qos;
        services.qos_ceiling = source.qos_ceiling;
        services.expect_backups(&source.expected_backups);
        let mut changes = LabelChanges::from_iter(services.labels.keys().map(|key| (key.clone(), None)));
        changes.extend(
            source
                .labels
                .iter()
                .map(|(key, value)| (key.clone(), Some(value.clone()))),
        );
        self.set_labels(id, &changes).map(drop)
    }

    /// Continues a demotion or ends a cycle, after the owner has confirmed a snapshot of `volume`. `is_live` says that the
    /// owner has just taken the snapshot, and has not found it in a recovered root.
    pub(in crate::services) fn follow_confirmed_point(
        &mut self,
        id: VolumeId,
        snapshot: SnapshotId,
        is_live: bool,
    ) {
        let Ok(volume) = self.volume_mut(id) else { return };
        let confirmed = volume
            .services
            .snapshots
            .get(&snapshot)
            .filter(|found| found.is_ready());
        let Some(point) = confirmed.and_then(|found| found.point()) else {
            return;
        };
        let Some(replica) = volume.services.replica_mut() else {
            return;
        };
        if replica.yielded == Some(point) {
            replica.contents = is_live.then_some(point);
            // The contents stay. The new epoch's grant marks reveal metadata that is restored from before the demotion.
            volume.revert_to_point(point);
        } else if let Some(name) = volume
            .services
            .replication
            .as_ref()
            .map(|record| record.group.clone())
        {
            self.end_cycle_if_complete(&name);
        }
    }

    pub(super) fn end_cycle_if_complete(&mut self, name: &str) {
        let Some(group) = self.map.replication_group(name) else {
            return;
        };
        let completed = |member: &&Volume| {
            let cycle = member.services.cycle().filter(|cycle| cycle.writer == 0)?;
            member
                .services
                .ready_point(cycle.target)
                .map(|_| (member.id, cycle))
        };
        let cycles: Option<Vec<_>> = group.members.iter().map(completed).collect();
        for (id, cycle) in cycles.unwrap_or_default() {
            self.change_records(&[id], |record| {
                record.error = None;
                let Some(replica) = &mut record.replica else {
                    return;
                };
                replica.cycle = None;
                replica.is_joining = false;
                replica.contents = Some(cycle.target);
                replica.completed = replica.completed.max(cycle.request);
            });
            self.retire_points(id, |point, _| point != cycle.target);
        }
    }

    pub(super) fn record_attempt(
        &mut self,
        name: &str,
        request: u64,
        outcome: &Outcome,
    ) -> Result<bool, Refusal> {
        let members = self.map.known_group(name)?.ids();
        Ok(self.change_records(&members, |record| record.note_attempt(request, outcome)))
    }
}

impl Replication {
    fn note_attempt(&mut self, request: u64, outcome: &Outcome) {
        self.error = match outcome {
            Outcome::Failed(reason) => Some(one_line(reason.as_str().to_owned())),
            Outcome::Idle | Outcome::Final(_) => None,
            Outcome::Uncovered(reason) => {
                self.uncovered = reason.as_ref().map(|reason| one_line(reason.as_str().to_owned()));
                return;
            }
        };
        let Some(replica) = &mut self.replica else { return };
        let last = if self.error.is_some() {
            &mut replica.failed
        } else {
            &mut replica.completed
        };
        *last = request.min(replica.requested).max(*last);
        replica.final_point = match outcome {
            Outcome::Final(point) => Some(*point),
            Outcome::Idle | Outcome::Failed(_) | Outcome::Uncovered(_) => None,
        };
    }
}

impl Group<'_> {
    /// Whether a report of `outcome` would change nothing.
    #[must_use]
    pub fn has_recorded(&self, request: u64, outcome: &Outcome) -> bool {
        let mut records = self
            .members
            .iter()
            .filter_map(|member| member.services.replication.as_ref());
        records.all(|record| {
            let mut noted = record.clone();
            noted.note_attempt(request, outcome);
            noted == *record
        })
    }
}
