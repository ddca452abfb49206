//! The operators' commands for a group: creation, settings, demotion, promotion and deletion.

use std::collections::BTreeSet;

use weft_message::{Message, message};
use weft_proto::id::VolumeId;

use super::group::Group;
use super::points::{check_interval, check_point_id};
use crate::command::history::VolumeHealth;
use crate::command::replication::{NewReplica, PlanChange};
use crate::map::Volume;
use crate::map::replication::{PointId, Replica, Replication};
use crate::map::schedules::check_bandwidth;
use crate::model::Operation;
use crate::model::record::Snapshot;
use crate::redundancy::MissingDrives;
use crate::refusal::{busy, conflict};
use crate::services::snapshots::GROUP_VOLUMES_MAX;
use crate::{ClusterState, Feature, Refusal, Reply, invalid, names};

/// The most peers that groups can name.
const PEERS_MAX: usize = 16;

impl ClusterState {
    /// Applies `change` to the record of each of `members`, and returns whether that has made a difference.
    pub(super) fn change_records(&mut self, members: &[VolumeId], change: impl Fn(&mut Replication)) -> bool {
        let mut has_changed = false;
        for id in members {
            let volume = self.volume_mut(*id).ok();
            if let Some(record) = volume.and_then(|volume| volume.services.replication.as_mut()) {
                let before = record.clone();
                change(record);
                has_changed |= *record != before;
            }
        }
        has_changed
    }

    pub(super) fn add_replica(&mut self, replica: NewReplica) -> Result<Reply, Refusal> {
        if let Some(known) = self.created_by(&replica.new) {
            return Ok(Reply::Volume(known));
        }
        self.check_new_replica(&replica)?;
        let record = Replication {
            replica: Some(Replica::default()),
            ..Replication::new(
                &replica.group,
                replica.lineage,
                replica.partner,
                replica.every_seconds,
            )
        };
        let record = match self.map.replication_group(&replica.group).filter(Group::may_grow) {
            Some(group) => group.joined_by(record),
            None => record,
        };
        let (reply, is_new) = self.create_with_key(replica.new, replica.key)?;
        if let Reply::Volume(id) = reply
            && is_new
        {
            self.volume_mut(id)?.services.replication = Some(Box::new(record));
        }
        Ok(reply)
    }

    fn check_new_replica(&self, replica: &NewReplica) -> Result<(), Refusal> {
        let name = &replica.group;
        names::check(self.map.level, "group", name)?;
        check_interval(replica.every_seconds)?;
        self.map.check_partner(replica.partner)?;
        if !replica.new.allowed_hosts.is_empty() {
            return Err(invalid("replica", "no hosts"));
        }
        let may_grow = self
            .map
            .replication_group(name)
            .is_some_and(|group| group.may_grow());
        let mut members = 0;
        for (volume, record) in self.map.replication_records() {
            if record.lineage == replica.lineage {
                return Err(conflict(message!(
                    "volume {} is already paired with that source; see `weft replication status {}`",
                    volume.name,
                    record.group
                )));
            }
            if record.group != *name {
                continue;
            }
            // A later member would lack the group's recovery point.
            let has_started = record.plan.peer.is_some() || !volume.services.snapshots.is_empty();
            if has_started && !may_grow || record.replica.is_none() || record.partner != replica.partner {
                return Err(conflict(message!(
                    "replication {name} exists, and only a selector makes a group grow; choose another name with --name"
                )));
            }
            members += 1;
        }
        if members >= GROUP_VOLUMES_MAX {
            return Err(invalid(
                "volumes",
                format!("at most {GROUP_VOLUMES_MAX} in a group"),
            ));
        }
        Ok(())
    }

    pub(super) fn change_plan(&mut self, name: &str, change: &PlanChange) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        if let Some(peer) = &change.peer {
            names::check(self.map.level, "peer", peer)?;
            let used = self.map.used_peers();
            if used.len() >= PEERS_MAX && !used.contains(peer) {
                return Err(conflict(format!(
                    "replications use {PEERS_MAX} peers already; use one of those"
                )));
            }
        }
        change.every_seconds.into_iter().try_for_each(check_interval)?;
        change
            .max_bytes_per_second
            .into_iter()
            .try_for_each(check_bandwidth)?;
        if group.is_primary() && (change.every_seconds.is_some() || change.is_paused == Some(true)) {
            return Err(conflict(format!(
                "this site has the primary of {name}, and the other site runs the cycles; run the command there"
            )));
        }
        let members = group.ids();
        Ok(self.change_records(&members, |record| {
            let plan = &mut record.plan;
            if change.peer.is_some() && change.peer != plan.peer {
                plan.peer.clone_from(&change.peer);
                record.error = None;
            }
            plan.every_seconds = change.every_seconds.unwrap_or(plan.every_seconds);
            plan.max_bytes_per_second = change.max_bytes_per_second.unwrap_or(plan.max_bytes_per_second);
            plan.selector = change.selector.clone().or(plan.selector.take());
            plan.is_paused = change.is_paused.unwrap_or(plan.is_paused);
        }))
    }

    pub(super) fn request_cycle(&mut self, name: &str, request: u64, is_full: bool) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        let obstacle = if group.is_primary() {
            message!("is the primary here; run the command at the other site")
        } else if group.plan().peer.is_none() {
            message!("cannot copy: {}", group.lack_of_peer())
        } else if group.plan().is_paused {
            message!("is paused; run `weft replication resume {name}`")
        } else {
            let members = group.ids();
            return Ok(self.change_records(&members, |record| {
                if let Some(replica) = &mut record.replica {
                    replica.needs_full_copy |= is_full && replica.completed < request;
                    replica.requested = replica.requested.max(request);
                }
            }));
        };
        Err(conflict(message!("replication {name} {obstacle}")))
    }

    pub(super) fn demote(
        &mut self,
        name: &str,
        term: u64,
        point: PointId,
        seed: [u8; 16],
        at: u64,
    ) -> Result<bool, Refusal> {
        check_point_id(point)?;
        let group = self.map.known_group(name)?;
        // A demotion that a recovery has interrupted goes on with its own point.
        let point = group.yielded().unwrap_or(point);
        let is_due = |member: &Volume| match member.services.replica() {
            Some(replica) => replica.yielded.is_some() && !member.services.has_point(point),
            None => true,
        };
        let due = Vec::from_iter(group.members.iter().copied().filter(|member| is_due(member)));
        if due.is_empty() {
            return Ok(false);
        }
        // The healthy members would stay closed until this one has its final point.
        if self.map.supports(Feature::UnservedMembers)
            && let Some(member) = due.iter().find(|member| self.lacks_drives(member))
        {
            return Err(conflict(message!(
                "volume {} lacks too many drives to take its final point; {}",
                member.name,
                group.way_past(member)
            )));
        }
        check_demotion(&group, term)?;
        if let Some(member) = due.iter().find(|member| member.services.has_point(point)) {
            return Err(Refusal::NameTaken(format!("{}@{point}", member.name)));
        }
        self.map.check_room_for_point(&group, point)?;
        let term = group.highest_term();
        let remembers = self.map.supports(Feature::Doubts);
        for id in Vec::from_iter(due.iter().map(|member| member.id)) {
            self.change_records(&[id], |record| {
                record.term = term;
                record.error = None;
                record.is_contested = false;
                if remembers {
                    record.remember(point);
                }
                record.replica = Some(Replica {
                    yielded: Some(point),
                    ..Replica::default()
                });
            });
            self.volume_mut(id)?.request_point(point, seed, at);
        }
        self.release_trashed_members(name);
        Ok(true)
    }

    fn lacks_drives(&self, volume: &Volume) -> bool {
        let missing = MissingDrives::of(&self.map);
        self.bands_of_volume(volume.id)
            .any(|band| missing.health(band) >= VolumeHealth::Unavailable)
    }

    /// Records that the other site has primaries of `volumes` too. A later term shows that the notice is outdated.
    pub(super) fn contest(&mut self, volumes: &BTreeSet<VolumeId>, term: u64) -> bool {
        self.change_records(&Vec::from_iter(volumes.iter().copied()), |record| {
            record.is_contested |= record.replica.is_none() && record.term <= term;
        })
    }

    /// Takes the volumes in the trash out of a demoted group. Restored, such a volume would be a primary among replicas.
    fn release_trashed_members(&mut self, name: &str) {
        let records = self.map.replication_records();
        let trashed =
            records.filter(|(volume, record)| record.group == name && volume.allows(Operation::Untrash));
        for id in Vec::from_iter(trashed.map(|(volume, _)| volume.id)) {
            self.retire_points(id, |_, _| true);
            if let Ok(volume) = self.volume_mut(id) {
                volume.services.replication = None;
            }
        }
    }

    pub(super) fn promote(
        &mut self,
        name: &str,
        point: PointId,
        term: u64,
        is_forced: bool,
    ) -> Result<bool, Refusal> {
        let group = self.map.known_group(name)?;
        if group.is_primary() || group.term() >= term {
            return Ok(false);
        }
        group.check_settled()?;
        match group.recovery_point() {
            Some((newest, _)) if newest == point => {}
            Some((_, newest)) => {
                return Err(conflict(format!(
                    "the recovery point of {name} is now {}; run the command again",
                    newest.name
                )));
            }
            None => return Err(conflict(group.lacks_point())),
        }
        if group.yielded().is_some() && !is_forced {
            return Err(conflict(group.may_have_a_successor()));
        }
        let (members, late): (Vec<&Volume>, Vec<&Volume>) = group
            .members
            .iter()
            .partition(|member| !member.is_joining() || member.services.ready_point(point).is_some());
        if let Some(member) = late.first().filter(|_| !is_forced) {
            return Err(conflict(message!(
                "the first copy of {} has not finished; run `weft replication sync {name} --wait`",
                member.name
            )));
        }
        let members = Vec::from_iter(members.iter().map(|member| member.id));
        let late = BTreeSet::from_iter(late.iter().map(|member| member.id));
        if !late.is_empty() {
            self.end_replication(name, &late)?;
        }
        for id in members {
            if self.volume(id)?.services.replica().is_some() {
                self.open_replica(id, point)?;
            }
            self.change_records(&[id], |record| {
                record.term = term;
                record.error = None;
                record.uncovered = None;
                record.plan.is_paused = false;
            });
        }
        Ok(true)
    }

    /// Makes a replica usable with the contents of `point`. The older points stay, since the other site may have only those.
    fn open_replica(&mut self, id: VolumeId, point: PointId) -> Result<(), Refusal> {
        let volume = self.volume_mut(id)?;
        volume.revert_to_point(point);
        let reached = volume.services.revert.map(|revert| revert.snapshot);
        self.change_records(&[id], |record| record.replica = None);
        self.retire_points(id, |_, snapshot| Some(snapshot) > reached);
        Ok(())
    }

    pub(super) fn end_replication(
        &mut self,
        name: &str,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<bool, Refusal> {
        let Some(group) = self.map.replication_group(name) else {
            return Ok(false);
        };
        let waits_for_none = self.map.supports(Feature::UnservedMembers);
        let ending = group.members.iter().filter(|member| volumes.contains(&member.id));
        if !waits_for_none && !group.is_primary() {
            group.check_settled()?;
        }
        if let Some(member) = ending
            .clone()
            .find(|member| waits_for_none && member.has_unchecked_points())
        {
            return Err(busy(message!(
                "the recovered points of volume {} are being checked; {}",
                member.name,
                group.way_past(member)
            )));
        }
        let common = group.recovery_point().map(|(point, _)| point);
        let ending = Vec::from_iter(ending.map(|member| (member.id, Ending::of(member, common))));
        for (id, how) in &ending {
            if self.volume(*id)?.services.replica().is_some() {
                self.abort_snapshots_of(*id);
            }
            if let Ending::Revert(point) = how {
                self.open_replica(*id, *point)?;
            }
            self.volume_mut(*id)?.services.replication = None;
            self.retire_points(*id, |_, _| true);
            if matches!(how, Ending::Delete) {
                self.delete_volume(*id)?;
            }
        }
        if waits_for_none && !ending.is_empty() {
            self.end_cycle_if_complete(name);
        }
        Ok(!ending.is_empty())
    }
}

/// What becomes of a volume that leaves its group.
enum Ending {
    /// The live contents are the volume's own.
    Keep,
    Revert(PointId),
    /// The first copy has not finished, so the volume has neither snapshots nor clones.
    Delete,
}

impl Ending {
    fn of(member: &Volume, common: Option<PointId>) -> Self {
        let services = &member.services;
        let Some(replica) = services.replica() else {
            return Self::Keep;
        };
        let newest = services.points().rfind(|(.., snapshot)| snapshot.is_ready());
        let newest = newest.map(|(point, ..)| point);
        let common = common.filter(|point| !replica.is_joining || services.ready_point(*point).is_some());
        match replica.yielded.or(common).or(newest) {
            Some(point) if services.ready_point(point).is_some() => Self::Revert(point),
            None if !services.snapshots.values().any(Snapshot::is_ready) => Self::Delete,
            // No cycle begins before a demoted volume has its final point.
            Some(_) | None => Self::Keep,
        }
    }
}

/// Checks that the group has the term and is not half promoted, and that no host can write to a member.
fn check_demotion(group: &Group<'_>, term: u64) -> Result<(), Refusal> {
    if group.term() != term {
        return Err(conflict(format!(
            "replication {} was promoted meanwhile",
            group.name()
        )));
    }
    group
        .members
        .iter()
        .try_for_each(|member| member.check_not_served())?;
    for Volume {
        name,
        services,
        allowed_hosts,
        withdrawal,
        ..
    } in &group.members
    {
        let is_left_behind = services.replication.as_ref().is_some_and(|record| {
            let replica = record.replica.as_ref();
            replica.is_some_and(|replica| replica.yielded.is_none() || record.term < group.highest_term())
        });
        if is_left_behind {
            return Err(conflict(group.is_half_promoted()));
        }
        if let Some(host) = allowed_hosts.first() {
            return Err(conflict(message!(
                "volume {name} is attached; stop its hosts and guests and detach each first, as with \
                 `weft volume detach {name} --host {host}`"
            )));
        }
        if withdrawal.is_some() || services.is_in_flux() {
            return Err(busy(format!(
                "volume {name} is still being detached, reverted or updated; try again when the volume serves"
            )));
        }
    }
    Ok(())
}

impl Group<'_> {
    /// Explains why a group without a recovery point cannot be promoted.
    #[must_use]
    pub fn lacks_point(&self) -> Message {
        let name = self.name();
        if let Some(member) = self.unsettled_member() {
            message!(
                "volume {} has not confirmed its point; {}",
                member.name,
                self.way_past(member)
            )
        } else if self.yielded().is_some() {
            message!("the demotion of {name} has not finished; run `weft replication demote {name}`")
        } else if self.is_replica() {
            message!("replication {name} has no complete point yet; wait for its first copy")
        } else {
            message!(
                "only some volumes of {name} are promoted, and their common point is deleted; `weft replication delete {name} --force` makes the other volumes usable"
            )
        }
    }

    pub(super) fn may_have_a_successor(&self) -> Message {
        message!(
            "{} was demoted here and has got no newer point, so the other site may be the primary",
            self.name()
        )
    }

    pub(super) fn is_half_promoted(&self) -> Message {
        let name = self.name();
        message!("only some volumes of {name} are promoted; run `weft replication promote {name} --force`")
    }
}

impl Group<'_> {
    pub(super) fn has_two_primaries(&self) -> Message {
        message!(
            "both sites have a primary; at the site that is to follow, detach its hosts and run `weft replication demote {}`",
            self.name()
        )
    }

    /// Whether these are primaries, and the other site has said that it has primaries too.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        let mut records = self
            .members
            .iter()
            .flat_map(|member| &member.services.replication);
        records.any(|record| record.is_contested)
    }

    /// Returns what keeps the group from being copied.
    #[must_use]
    pub fn problem(&self) -> Option<Message> {
        self.is_contested().then(|| self.has_two_primaries()).or_else(|| {
            self.record
                .error
                .as_ref()
                .or(self.record.uncovered.as_ref())
                .map(Message::from)
        })
    }
}
