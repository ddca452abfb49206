//! The volumes of one site that are replicated together.

use std::collections::{BTreeMap, BTreeSet};

use weft_message::{Message, message};
use weft_proto::id::{NodeId, VolumeId};

use crate::map::Volume;
use crate::map::replication::{Plan, PointId, Replica, Replication};
use crate::map::services::SnapshotState;
use crate::model::Operation;
use crate::model::record::Snapshot;
use crate::refusal::{busy, conflict};
use crate::{ClusterMap, Refusal};

/// The grace after two intervals before a recovery point counts as missed. It covers a failover of the runner.
const GRACE_SECONDS: u64 = 60;

/// The volumes that have one group name.
///
/// Every command changes all members at once. Only `weft recover` and the trash can leave members with different roles.
#[derive(Clone, Debug)]
pub struct Group<'a> {
    /// The record of the first member, whose settings apply to the group.
    pub record: &'a Replication,
    /// The members, in the order of their IDs. Never empty.
    pub members: Vec<&'a Volume>,
}

impl ClusterMap {
    fn replicated_volumes(&self) -> impl Iterator<Item = (&Volume, &Replication)> {
        let volumes = self.volumes.values();
        volumes
            .filter_map(|volume| Some((volume, volume.services.replication.as_deref()?)))
            .filter(|(volume, _)| volume.allows(Operation::Replicate))
    }

    /// Returns the groups, in the order of their names.
    #[must_use]
    pub fn replication_groups(&self) -> Vec<Group<'_>> {
        let mut groups: BTreeMap<&str, Group<'_>> = BTreeMap::new();
        for (volume, record) in self.replicated_volumes() {
            let members = Vec::new();
            let group = groups.entry(&record.group).or_insert(Group { record, members });
            group.members.push(volume);
        }
        groups.into_values().collect()
    }

    /// Returns the group of this name.
    #[must_use]
    pub fn replication_group(&self, name: &str) -> Option<Group<'_>> {
        let mut named = self
            .replicated_volumes()
            .filter(|(_, record)| record.group == name)
            .peekable();
        Some(Group {
            record: named.peek()?.1,
            members: named.map(|(volume, _)| volume).collect(),
        })
    }

    pub(super) fn known_group(&self, name: &str) -> Result<Group<'_>, Refusal> {
        let missing = || {
            conflict(message!(
                "there is no replication {name}; see `weft replication status`"
            ))
        };
        self.replication_group(name).ok_or_else(missing)
    }

    /// Returns the names of the peers that groups use.
    pub fn used_peers(&self) -> BTreeSet<&String> {
        let records = self.replicated_volumes();
        records
            .filter_map(|(_, record)| record.plan.peer.as_ref())
            .collect()
    }

    /// Returns the node that runs the cycles of the volume with this record.
    #[must_use]
    pub fn replication_runner(&self, record: &Replication) -> Option<NodeId> {
        self.peers.get(record.plan.peer.as_ref()?).copied()
    }
}

impl Volume {
    /// Whether this is a replica with points that its owner has not checked since a recovery. Nobody knows whether the volume has a
    /// complete point, so it cannot become an ordinary volume.
    pub(crate) fn has_unchecked_points(&self) -> bool {
        let mut points = self.services.points();
        self.services.replica().is_some()
            && points.any(|(.., snapshot)| snapshot.state == SnapshotState::Recovered)
    }

    /// Returns the advice for a replica with blocks that cannot be read, or `None` for another volume.
    pub fn repair_of_replica(&self) -> Option<Message> {
        self.services.replica()?;
        let group = &self.services.replication.as_ref()?.group;
        Some(message!(
            "while the other site has the primary, run `weft replication sync {group} --full --wait`, and then `weft scrub start {} --wait`",
            self.name
        ))
    }
}

impl<'a> Group<'a> {
    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &'a str {
        &self.record.group
    }

    /// Returns the group's settings.
    #[must_use]
    pub fn plan(&self) -> &'a Plan {
        &self.record.plan
    }

    /// Returns the IDs of the members.
    #[must_use]
    pub fn ids(&self) -> Vec<VolumeId> {
        self.members.iter().map(|member| member.id).collect()
    }

    /// Returns the states of the members that are replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &'a Replica> {
        self.members.iter().filter_map(|member| member.services.replica())
    }

    /// Whether hosts can use every member.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.replicas().next().is_none()
    }

    /// Whether the group's creation was interrupted, so that it may lack members.
    #[must_use]
    pub fn is_unstarted(&self) -> bool {
        let is_empty = |member: &&Volume| {
            let services = &member.services;
            services.points().next().is_none()
                && services
                    .replica()
                    .is_some_and(|replica| replica.yielded.is_none())
        };
        self.plan().peer.is_none() && self.members.iter().all(is_empty)
    }

    /// Says that the group has no peer, and what to do.
    #[must_use]
    pub fn lack_of_peer(&self) -> Message {
        if self.is_unstarted() {
            message!(
                "its creation was interrupted; repeat `weft replication create` with all its volumes and options"
            )
        } else {
            message!(
                "no peer is set; run `weft replication set {} --peer NAME`",
                self.name()
            )
        }
    }

    /// Whether every member is a replica.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        self.replicas().count() == self.members.len()
    }

    /// Returns the final point of the group's demotion, until a newer point arrives.
    #[must_use]
    pub fn yielded(&self) -> Option<PointId> {
        self.replicas().find_map(|replica| replica.yielded)
    }

    /// The terms differ only after a recovery from roots of different ages.
    fn terms(&self) -> impl Iterator<Item = u64> {
        self.members
            .iter()
            .filter_map(|member| Some(member.services.replication.as_ref()?.term))
    }

    /// Returns the lowest term of the members.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.terms().min().unwrap_or(self.record.term)
    }

    pub(super) fn highest_term(&self) -> u64 {
        self.terms().max().unwrap_or(self.record.term)
    }

    /// Identifies the last cycle that has begun, by the term and its writer.
    pub(super) fn last_begun(&self) -> (u64, u64) {
        (
            self.term(),
            self.replicas()
                .map(|replica| replica.last_writer)
                .max()
                .unwrap_or(0),
        )
    }

    /// Returns the newest point that is complete on every member, with one member's snapshot. A promotion goes to this point.
    ///
    /// A demoted group has its final point or none, since an older point would lose writes.
    #[must_use]
    pub fn recovery_point(&self) -> Option<(PointId, &'a Snapshot)> {
        let complete = |point: PointId, needs_primaries: bool| {
            let members = self.established();
            let snapshots = members
                .filter(|member| needs_primaries || member.services.replica().is_some())
                .map(|member| member.services.ready_point(point));
            let (_, snapshot) = *snapshots.collect::<Option<Vec<_>>>()?.first()?;
            Some((point, snapshot))
        };
        if let Some(point) = self.yielded() {
            return complete(point, false);
        }
        let mut newest_first = self.established().next()?.services.points().rev();
        newest_first.find_map(|(point, ..)| complete(point, true))
    }

    /// Whether the other site was found demoted at the recovery point, so that a promotion loses nothing.
    #[must_use]
    pub fn has_final_point(&self) -> bool {
        self.recovery_point().is_some_and(|(point, _)| {
            self.is_replica() && self.replicas().all(|replica| replica.final_point == Some(point))
        })
    }

    /// Whether a cycle is in progress.
    #[must_use]
    pub fn is_copying(&self) -> bool {
        self.replicas().any(|replica| replica.cycle.is_some())
    }

    /// Returns a member with a snapshot that its owner has not confirmed yet.
    #[must_use]
    pub fn unsettled_member(&self) -> Option<&'a Volume> {
        let is_settled = |member: &Volume| member.services.snapshots.values().all(Snapshot::is_ready);
        self.members.iter().copied().find(|member| !is_settled(member))
    }

    /// Whether the group lacks a recovery point only until its owners have checked the recovered snapshots.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        let mut points = self.members.iter().flat_map(|member| member.services.points());
        self.recovery_point().is_none()
            && points.any(|(.., snapshot)| snapshot.state == SnapshotState::Recovered)
    }

    /// Returns the number of the last cycle that an operator has requested.
    #[must_use]
    pub fn requested(&self) -> u64 {
        self.replicas()
            .map(|replica| replica.requested)
            .max()
            .unwrap_or(0)
    }

    /// Returns the last request that a cycle has completed, or a failure that still lasts.
    #[must_use]
    pub fn completed(&self) -> u64 {
        let is_failing = self.record.error.is_some();
        let completed =
            |replica: &Replica| replica.completed.max(if is_failing { replica.failed } else { 0 });
        self.replicas().map(completed).min().unwrap_or(0)
    }

    /// Whether [`Self::completed`] has reached `request`, or the group has no replicas.
    #[must_use]
    pub fn has_completed(&self, request: u64) -> bool {
        self.is_primary() || self.completed() >= request
    }

    /// Returns the data that the running cycle has left to copy, if the runner has counted it.
    #[must_use]
    pub fn left_bytes(&self) -> Option<u64> {
        let cycles = self.replicas().filter_map(|replica| replica.cycle);
        cycles.map(|cycle| cycle.left_bytes).sum()
    }

    /// Returns the age of a replica's recovery point. It is 0 while the group waits for a promotion at either site, and
    /// unknown for a point that is [dated in the future](Self::is_dated_ahead).
    #[must_use]
    pub fn lag_seconds(&self, unix_now: u64) -> Option<u64> {
        let (_, snapshot) = self.recovery_point().filter(|_| !self.is_primary())?;
        let is_following = self.record.error.is_none() && !self.plan().is_paused && !self.is_copying();
        if is_following && (self.yielded().is_some() || self.has_final_point()) {
            return Some(0);
        }
        (snapshot.created_at <= unix_now + GRACE_SECONDS)
            .then(|| unix_now.saturating_sub(snapshot.created_at))
    }

    /// Whether a replica has missed the point of a whole interval.
    #[must_use]
    pub fn is_behind(&self, unix_now: u64) -> bool {
        let allowed = 2 * self.plan().every_seconds + GRACE_SECONDS;
        self.is_dated_ahead(unix_now) || self.lag_seconds(unix_now).is_some_and(|lag| lag > allowed)
    }

    /// Whether the replicas' recovery point was taken while the cluster's clock was ahead, so that the point may have any age.
    #[must_use]
    pub fn is_dated_ahead(&self, unix_now: u64) -> bool {
        !self.is_primary() && self.recovery_point().is_some() && self.lag_seconds(unix_now).is_none()
    }

    /// Says which replica may lack blocks at the recovery point, and how to repair that.
    #[must_use]
    pub fn damage(&self, map: &ClusterMap) -> Option<Message> {
        let (point, _) = self.recovery_point()?;
        self.members.iter().find_map(|member| {
            let repair = member.repair_of_replica()?;
            let (_, snapshot) = member.services.ready_point(point)?;
            let holder = map.damage(member, Some(snapshot)).first()?.holder;
            let place = (holder.id != member.id).then(|| format!(" in {}", holder.name));
            Some(message!(
                "replica {} may have lost data{}; {repair}",
                member.name,
                place.unwrap_or_default()
            ))
        })
    }

    /// Says how the group goes on without a `member` that is not served.
    pub(super) fn way_past(&self, member: &Volume) -> Message {
        let name = &member.name;
        let command = if member.has_unchecked_points() {
            message!("delete it with `weft volume delete {name} --force`")
        } else if let Some(selector) = self.plan().selector.as_ref().filter(|_| self.is_primary()) {
            message!("take it out by removing its labels {selector}")
        } else {
            message!(
                "take it out with `weft replication delete {} --volume {name} --force`",
                self.name()
            )
        };
        message!("try again when {name} serves, or {command}")
    }

    pub(super) fn check_settled(&self) -> Result<(), Refusal> {
        self.unsettled_member().map_or(Ok(()), |member| {
            Err(busy(message!(
                "a snapshot of volume {} is being taken; {}",
                member.name,
                self.way_past(member)
            )))
        })
    }
}
