//! The decisions that need the state of both sites: the runner's next step, and whether a promotion loses nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_message::{Message, message};
use weft_proto::id::ClusterId;

use super::group::Group;
use crate::command::replication::{Finished, Outcome, ReplicationCommand};
use crate::command::security::{Replicable, Role};
use crate::labels::IN_DOUBT;
use crate::map::Volume;
use crate::map::replication::{Cycle, PointId};
use crate::map::security::Phase;
use crate::model::purpose::Purpose;
use crate::model::record::Services;
use crate::model::{Damage, Harm, Operation};
use crate::{ClusterMap, Feature, Level};

/// What one site needs to know of the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The site's cluster.
    pub cluster: ClusterId,
    /// Whether the cluster refuses callers without a certificate.
    pub is_secure: bool,
    /// The cluster's level, if the agent that has read the site tells it.
    #[serde(default)]
    pub level: Level,
    /// The volumes that the site can replicate and shows to the caller.
    pub volumes: Vec<Volume>,
}

impl Volume {
    /// Returns the UUID by which the other site knows this volume.
    #[must_use]
    pub fn lineage(&self) -> [u8; 16] {
        self.services
            .replication
            .as_ref()
            .map_or(self.uuid, |record| record.lineage)
    }

    /// Whether this volume and `other`, which is of the same site, are in one replication.
    #[must_use]
    pub fn is_grouped_with(&self, other: &Self) -> bool {
        let records = self
            .services
            .replication
            .as_ref()
            .zip(other.services.replication.as_ref());
        records.is_some_and(|(own, other)| own.group == other.group)
    }

    /// Returns the volume without its hosts, its keys and the snapshots that are no points.
    fn as_seen_by_second_site(&self) -> Self {
        Self {
            allowed_hosts: BTreeSet::new(),
            services: self.services.for_second_site(),
            ..self.clone()
        }
    }
}

impl ClusterMap {
    /// Returns the map as a second site gets it with a credential for the volumes `granted`.
    #[must_use]
    pub fn as_seen_by_second_site(self, granted: &Replicable) -> Self {
        let volumes = self
            .volumes_for(Operation::Replicate)
            .filter(|volume| granted.covers(volume));
        let volumes = volumes
            .map(|volume| (volume.id, volume.as_seen_by_second_site()))
            .collect();
        Self {
            volumes,
            ..self.as_seen_by(&Role::VolumeOperator(BTreeSet::new()))
        }
    }

    /// Returns this cluster as a site, or `None` before the cluster is created.
    #[must_use]
    pub fn as_site(&self) -> Option<Site> {
        Some(Site {
            cluster: self.cluster.as_ref()?.id,
            is_secure: self.security.phase == Phase::Required,
            level: self.level,
            volumes: self
                .volumes_for(Operation::Replicate)
                .map(Volume::as_seen_by_second_site)
                .collect(),
        })
    }

    /// Checks that this cluster may hold a replica of `source`, which is a volume of `site`.
    pub fn check_source(&self, site: &Site, source: &Volume) -> Result<(), Message> {
        let name = &source.name;
        let own = self.cluster.as_ref().map(|cluster| cluster.id);
        if let Some(record) = source
            .services
            .replication
            .as_ref()
            .filter(|record| Some(record.partner) != own)
        {
            return Err(message!(
                "volume {name} is replicated to another cluster; run `weft replication delete {}` at its site first",
                record.group
            ));
        }
        if source.services.is_encrypted() && !(site.is_secure && self.security.phase == Phase::Required) {
            return Err(message!(
                "volume {name} is encrypted, and travels only between secure clusters; run `weft security enable` at both sites"
            ));
        }
        Ok(())
    }
}

impl Site {
    /// A volume that is in no replication pairs only with a replica that has no point yet. Otherwise a stale volume whose
    /// replication was ended could become the source of current data.
    pub(super) fn counterpart_of(&self, own: &Volume, own_cluster: ClusterId) -> Option<&Volume> {
        let is_new = own.services.replica().is_some() && own.services.points().next().is_none();
        let partner = |source: &Volume| source.services.replication.as_ref().map(|record| record.partner);
        let related = self
            .volumes
            .iter()
            .filter(|source| source.lineage() == own.lineage());
        related
            .filter(|source| is_new || partner(source).is_some())
            .min_by_key(|source| partner(source) != Some(own_cluster))
    }
}

/// Whether a demoted volume has begun to follow the other site, which makes its own final point obsolete.
fn has_begun_to_follow(services: &Services) -> bool {
    let own = services
        .replica()
        .and_then(|replica| services.ready_point(replica.yielded?));
    services.cycle().is_some()
        || own.is_some_and(|(_, snapshot)| matches!(snapshot.purpose(), Purpose::Diverged(_)))
}

/// A member of a group, and its counterpart at the other site.
#[derive(Clone, Debug)]
pub struct Pair<'a> {
    /// The volume at this site.
    pub own: &'a Volume,
    /// The volume at the other site.
    pub source: &'a Volume,
    /// The points in which a salvage at this site has given blocks up.
    lost_points: Vec<PointId>,
}

/// A group, and its counterpart at the other site.
#[derive(Clone, Debug)]
pub struct Pairing<'a> {
    /// The group at this site.
    pub group: Group<'a>,
    /// One pair for each member.
    pub pairs: Vec<Pair<'a>>,
    /// A volume that the other site has in the group, and this site lacks.
    unpaired: Option<&'a Volume>,
    own_cluster: ClusterId,
    own_level: Level,
    site_level: Level,
}

/// What the runner of a group does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Request a new point from the other site.
    Take,
    /// Copy this point, which is complete at the other site.
    Copy(PointId),
    /// Report this outcome.
    Report(Outcome),
}

impl<'a> Group<'a> {
    /// Finds the members' counterparts at `site`. `map` is the group's own map.
    pub fn pair_with(&self, map: &ClusterMap, site: &'a Site) -> Result<Pairing<'a>, Message> {
        let name = self.name();
        if site.cluster != self.record.partner {
            return Err(message!(
                "the peer is cluster {}, but {name} is paired with cluster {}; correct the peer's addresses",
                site.cluster,
                self.record.partner
            ));
        }
        let own_cluster = map.cluster.as_ref().ok_or("this agent is in no cluster")?.id;
        let pair = |own: &&'a Volume| -> Result<_, Message> {
            let source = site.counterpart_of(own, own_cluster).ok_or_else(|| {
                if self.plan().selector.is_some() && own.services.replica().is_none() {
                    return message!(
                        "the other site shows no replica of {}; see `weft replication status` there",
                        own.name
                    );
                }
                let delete = if own.services.replica().is_some() {
                    message!("`weft replication delete {name} --volume {} --force`", own.name)
                } else {
                    message!("`weft replication delete {name} --volume {}`", own.name)
                };
                message!(
                    "the peer has deleted its volume for {0} or ended its replication, or the credential does not name that \
                     volume; correct that, or run {delete}",
                    own.name
                )
            })?;
            map.check_source(site, source)?;
            if source.services.is_encrypted() && !own.services.is_encrypted() {
                return Err(message!(
                    "the source of {} is encrypted, and the volume here is not",
                    own.name
                ));
            }
            // Other damage may be repaired, or lies in a store that the next cycle does not rewrite either.
            let is_lost = |damage: &Damage<'_>| damage.harm == Harm::Lost && damage.source.is_none();
            let points = own.services.points();
            let lost = points.filter(|(.., snapshot)| map.damage(own, Some(snapshot)).iter().any(is_lost));
            Ok(Pair {
                own,
                source,
                lost_points: lost.map(|(point, ..)| point).collect(),
            })
        };
        let pairs: Vec<Pair<'a>> = self.members.iter().map(pair).collect::<Result<_, _>>()?;
        let is_unpaired = |volume: &&Volume| {
            pairs.iter().any(|pair| volume.is_grouped_with(pair.source))
                && pairs.iter().all(|pair| pair.source.id != volume.id)
        };
        let unpaired = site.volumes.iter().find(is_unpaired);
        Ok(Pairing {
            unpaired: unpaired.filter(|_| self.plan().selector.is_some()),
            pairs,
            group: self.clone(),
            own_cluster,
            own_level: map.level,
            site_level: site.level,
        })
    }

    /// Returns the name of a group at `site` in which a counterpart of any member is a primary.
    #[must_use]
    pub fn primary_at<'s>(&self, map: &ClusterMap, site: &'s Site) -> Option<&'s str> {
        let own_cluster = map.cluster.as_ref()?.id;
        let sources = self
            .members
            .iter()
            .filter_map(|own| site.counterpart_of(own, own_cluster));
        let mut records = sources.flat_map(|source| &source.services.replication);
        let primary = records.find(|record| record.replica.is_none() && record.partner == own_cluster);
        primary.map(|record| record.group.as_str())
    }
}

impl Pair<'_> {
    fn source_term(&self) -> u64 {
        self.source
            .services
            .replication
            .as_ref()
            .map_or(0, |record| record.term)
    }

    fn taken_points(&self) -> u64 {
        let record = self.source.services.replication.as_ref();
        record.map_or(0, |record| record.taken_points)
    }

    /// Says why the replica may be a better copy than its source, and how an operator chooses between the two.
    fn doubt(&self, group: &Group<'_>) -> Option<Message> {
        let source = &self.source.services;
        let seen_points = self.own.services.replica()?.source_points;
        if source.replica().is_some_and(|replica| replica.yielded.is_none()) {
            return None;
        }
        let (point, _) = group.recovery_point().unzip();
        let knows = |point| {
            let record = source.replication.as_ref();
            source.has_point(point) || record.is_some_and(|record| record.recent_points.contains(&point))
        };
        let has_gone_back =
            seen_points > 0 && self.taken_points() <= seen_points && point.is_some_and(|point| !knows(point));
        let own = group.name();
        let name = &self.source.name;
        let (cause, to_follow) = if source.is_in_doubt() {
            (
                "may lack writes",
                message!("run `weft volume set {name} --unlabel {IN_DOUBT}` there"),
            )
        } else if has_gone_back {
            (
                "has gone back in time",
                message!(
                    "run `weft replication delete {own} --force`, rename or delete its volumes, and create new replicas"
                ),
            )
        } else {
            return None;
        };
        let to_keep = point.map(|_| {
            message!("; to keep this site's data, demote that site, and promote this one with --force")
        });
        Some(message!(
            "the other site's volume {cause}, so nothing is copied. To follow it, {to_follow}{}",
            to_keep.unwrap_or_default()
        ))
    }

    fn is_shared(&self, point: PointId) -> bool {
        self.own.services.ready_point(point).is_some()
            && !self.lost_points.contains(&point)
            && self.source.services.ready_point(point).is_some()
    }

    /// Returns the point that the source has to keep: the group's recovery point, or else the newest point of both volumes.
    fn shared_point(&self, recovery_point: Option<PointId>) -> Option<PointId> {
        let newest_first = self.own.services.points().rev().map(|(point, ..)| point);
        recovery_point
            .into_iter()
            .chain(newest_first)
            .find(|point| self.is_shared(*point))
    }

    fn base(&self, recovery_point: Option<PointId>, target: PointId) -> Option<PointId> {
        let replica = self
            .own
            .services
            .replica()
            .filter(|replica| !replica.needs_full_copy)?;
        if replica
            .cycle
            .is_some_and(|cycle| cycle.target == target && cycle.base.is_none())
        {
            return None;
        }
        self.shared_point(recovery_point)
    }
}

impl Pairing<'_> {
    fn recovery_point(&self) -> Option<PointId> {
        self.group.recovery_point().map(|(point, _)| point)
    }

    fn sources(&self) -> impl Iterator<Item = &Services> {
        self.pairs.iter().map(|pair| &pair.source.services)
    }

    /// Whether `point` is complete on every volume of the other site.
    #[must_use]
    pub fn source_has(&self, point: PointId) -> bool {
        self.sources().all(|source| source.ready_point(point).is_some())
    }

    /// Returns when the other site last took a point, by its own clock.
    #[must_use]
    pub fn last_taken_at(&self) -> u64 {
        let records = self.sources().filter_map(|source| source.replication.as_ref());
        records.map(|record| record.last_taken_at).max().unwrap_or(0)
    }

    /// Returns the point at which every volume of the other site is demoted.
    fn final_point(&self) -> Option<PointId> {
        let point = self.sources().next()?.final_point()?;
        self.sources()
            .all(|source| source.final_point() == Some(point) && !has_begun_to_follow(source))
            .then_some(point)
    }

    fn doubt(&self) -> Option<Message> {
        self.pairs.iter().find_map(|pair| pair.doubt(&self.group))
    }

    /// Returns the target of an interrupted cycle, unless a full copy is requested, which has no progress to keep.
    fn resumable_target(&self) -> Option<PointId> {
        let mut cycles = self.group.replicas().filter_map(|replica| replica.cycle);
        let cycle = cycles.find(|cycle| self.source_has(cycle.target))?;
        let is_given_up = self.group.replicas().any(|replica| replica.needs_full_copy);
        (cycle.writer == 0 || !is_given_up).then_some(cycle.target)
    }

    /// Returns the command that gives up a `target` which cannot be read. It would stay so after its volume is repaired.
    #[must_use]
    pub fn give_up(&self, target: PointId) -> ReplicationCommand {
        let points = self.pairs.iter().map(|pair| (pair.source.id, target));
        ReplicationCommand::Retire {
            points: points.collect(),
        }
    }

    /// Returns the runner's next step.
    #[must_use]
    pub fn next_step(&self) -> Step {
        let group = &self.group;
        let failed = |reason: Message| Step::Report(Outcome::Failed(reason));
        let primaries = self.sources().filter(|source| source.replica().is_none()).count();
        if group.is_primary() && primaries > 0 {
            return failed(group.has_two_primaries());
        }
        if group.is_primary() {
            return Step::Report(Outcome::Idle);
        }
        let is_demoted = group.yielded().is_some();
        let lacks_point = group.recovery_point().is_none();
        if is_demoted && lacks_point || !group.is_replica() && (is_demoted || lacks_point) {
            return failed(group.lacks_point());
        }
        if !group.is_replica() {
            return failed(group.is_half_promoted());
        }
        if let Some(doubt) = self.doubt() {
            return failed(doubt);
        }
        if let Some(target) = self.resumable_target() {
            return Step::Copy(target);
        }
        if primaries == self.pairs.len() {
            return Step::Take;
        }
        if primaries > 0 {
            return failed(message!(
                "only some volumes are primaries at the other site; see `weft replication status` there"
            ));
        }
        self.step_without_primary()
    }

    fn step_without_primary(&self) -> Step {
        let is_demoted = self.group.yielded().is_some();
        let tie = || {
            Step::Report(Outcome::Failed(message!(
                "neither site has a primary; run `weft replication promote {} --force` at the site that is to serve",
                self.group.name()
            )))
        };
        let Some(point) = self.final_point() else {
            let is_demoting = self
                .sources()
                .any(|source| source.replica().is_some_and(|replica| replica.yielded.is_some()));
            return if is_demoted || is_demoting {
                Step::Report(Outcome::Idle)
            } else {
                tie()
            };
        };
        // Of two demoted sites, a site follows only if the other site has continued from its final point, or if the site had
        // begun to follow. Otherwise only an operator knows which site has the wanted data.
        let members = || self.group.members.iter().map(|member| &member.services);
        let own_point = self
            .group
            .yielded()
            .filter(|_| !members().any(has_begun_to_follow));
        if own_point.is_some_and(|own| !self.source_has(own)) {
            let is_ahead = members().all(|member| member.ready_point(point).is_some());
            if is_ahead {
                Step::Report(Outcome::Idle)
            } else {
                tie()
            }
        } else if self.recovery_point() == Some(point) {
            Step::Report(Outcome::Final(point))
        } else {
            Step::Copy(point)
        }
    }

    /// Returns the command that retires the other site's points that no cycle needs, or `None` if there are none.
    #[must_use]
    pub fn retirement(&self) -> Option<ReplicationCommand> {
        let recovery_point = self.recovery_point();
        let mut points = BTreeSet::new();
        for pair in self
            .pairs
            .iter()
            .filter(|pair| pair.source.services.replica().is_none())
        {
            let needed = [pair.shared_point(recovery_point), self.resumable_target()];
            // After a recovery of the other site, a point that is not ready yet may be the base.
            let ready = pair
                .source
                .services
                .points()
                .filter(|(.., snapshot)| snapshot.is_ready());
            points.extend(
                ready
                    .map(|(point, ..)| point)
                    .filter(|point| !needed.contains(&Some(*point)))
                    .map(|point| (pair.source.id, point)),
            );
        }
        (!points.is_empty() && self.doubt().is_none()).then_some(ReplicationCommand::Retire { points })
    }

    /// Returns the command that tells the other site of two primaries, unless that site knows. It may have no peer to ask.
    #[must_use]
    pub fn contest(&self) -> Option<ReplicationCommand> {
        let term = self.group.highest_term();
        let is_unaware = |pair: &&Pair<'_>| {
            let record = pair.source.services.replication.as_ref();
            record
                .is_some_and(|record| record.replica.is_none() && !record.is_contested && record.term <= term)
        };
        let volumes = BTreeSet::from_iter(self.pairs.iter().filter(is_unaware).map(|pair| pair.source.id));
        let is_due = self.group.is_primary() && self.site_level.supports(Feature::ContestedPrimaries);
        (is_due && !volumes.is_empty()).then_some(ReplicationCommand::Contest { volumes, term })
    }

    /// Returns the command with which the other site takes `point`.
    #[must_use]
    pub fn take(&self, point: PointId, seed: [u8; 16], at: u64) -> ReplicationCommand {
        ReplicationCommand::Take {
            group: self.group.name().to_owned(),
            partner: self.own_cluster,
            every_seconds: self.group.plan().every_seconds,
            selector: self.group.plan().selector.clone(),
            volumes: self
                .pairs
                .iter()
                .map(|pair| (pair.source.id, pair.source.services.last_snapshot))
                .collect(),
            point,
            seed,
            at,
        }
    }

    /// Returns the command that starts or resumes the cycle to `target`.
    ///
    /// # Errors
    /// The other site lacks the target, or must not be followed.
    pub fn begin(
        &self,
        target: PointId,
        taken_at: u64,
        request: u64,
        writer: u64,
    ) -> Result<ReplicationCommand, Message> {
        self.doubt().map_or(Ok(()), Err)?;
        let recovery_point = self.recovery_point();
        // A target that was taken before a request does not complete that request.
        let cycles = self.group.replicas().filter_map(|replica| replica.cycle);
        let request = cycles
            .filter(|cycle| cycle.target == target)
            .map(|cycle| cycle.request)
            .fold(request, u64::min);
        let cycle_of = |pair: &Pair<'_>| {
            let (_, snapshot) = pair.source.services.ready_point(target)?;
            let cycle = Cycle {
                target,
                base: pair.base(recovery_point, target),
                taken_at,
                request,
                writer,
                done_offset: 0,
                left_bytes: None,
            };
            Some((pair.own.id, (cycle, snapshot.size_bytes)))
        };
        let cycles = self.pairs.iter().map(cycle_of).collect::<Option<_>>();
        Ok(ReplicationCommand::Begin {
            group: self.group.name().to_owned(),
            follows: self.group.last_begun(),
            cycles: cycles.ok_or_else(|| format!("the other site has deleted {target}"))?,
        })
    }

    /// Returns the command that ends the cycle of `writer`.
    #[must_use]
    pub fn finish(&self, writer: u64, seed: [u8; 16]) -> ReplicationCommand {
        let finished = |pair: &Pair<'_>| Finished {
            labels: pair.source.services.labels.clone(),
            qos: pair.source.services.qos,
            qos_ceiling: pair.source.services.qos_ceiling,
            term: pair.source_term(),
            taken_points: if self.own_level.supports(Feature::Doubts) {
                pair.taken_points()
            } else {
                0
            },
            expected_backups: if self.own_level.supports(Feature::ExpectedBackups) {
                pair.source.services.expected_backups.clone()
            } else {
                BTreeSet::new()
            },
        };
        ReplicationCommand::Finish {
            group: self.group.name().to_owned(),
            writer,
            members: self
                .pairs
                .iter()
                .map(|pair| (pair.own.id, finished(pair)))
                .collect(),
            seed,
        }
    }

    /// Returns the other site's final point. A promotion to that point loses nothing, and leaves one primary.
    pub fn planned_promotion(&self) -> Result<PointId, Message> {
        self.doubt().map_or(Ok(()), Err)?;
        let is_followed = |point: &PointId| match self.next_step() {
            Step::Copy(_) => true,
            Step::Report(outcome) => outcome == Outcome::Final(*point),
            Step::Take => false,
        };
        if let Some(volume) = self.unpaired
            && let Some(record) = &volume.services.replication
            && self.final_point().is_some()
        {
            return Err(message!(
                "the other site has demoted {0}, which has no replica here; leave it behind with `weft replication delete {1} \
                 --volume {0} --force` there, or promote that site again with --force and let it join",
                volume.name,
                record.group
            ));
        }
        match self.final_point() {
            Some(point) if is_followed(&point) => Ok(point),
            _ if self.group.yielded().is_some() => Err(self.group.may_have_a_successor()),
            _ if !self.group.is_replica() => Err(self.group.is_half_promoted()),
            _ => {
                let record = self.sources().find_map(|source| source.replication.as_ref());
                Err(message!(
                    "the other site is not demoted; run `weft replication demote {}` there first",
                    record.map_or(self.group.name(), |record| &record.group)
                ))
            }
        }
    }
}

impl Group<'_> {
    /// Returns the command that promotes the group to `point`.
    #[must_use]
    pub fn promotion(&self, point: PointId, is_forced: bool) -> ReplicationCommand {
        ReplicationCommand::Promote {
            group: self.name().to_owned(),
            point,
            term: self.highest_term().saturating_add(1),
            is_forced,
        }
    }
}
