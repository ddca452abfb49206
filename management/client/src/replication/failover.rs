//! Changes of a group's role: demotion, promotion, drills, and the end of a replication.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::{Message, Reason, message};
use weft_proto::id::VolumeId;
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::redundancy::VolumeHealth;
use weft_state::scope::Listing;
use weft_state::services::replication::{Group, PointId, ReplicationCommand};
use weft_state::{ClusterMap, Feature};

use super::selection::with_selected;
use super::{RecoveryPoint, ReplicationInfo, counterparts, group_named, scope_of_group};
use crate::{Client, Error, Result, format_bytes, unix_now, validate};

/// How long a forced promotion waits for the other site, which is probably lost. Guessed.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// A promotion that does without the other site's last writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForcedPromotion<'a> {
    /// The name of the group's recovery point, as a confirmation.
    pub point: &'a str,
    /// Whether to promote even if the other site replies and has primaries.
    pub allows_two_primaries: bool,
}

/// The clones of a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Drill {
    /// The point that the clones start from.
    pub point: RecoveryPoint,
    /// The names of the clones, which are ordinary volumes.
    pub volumes: Vec<String>,
    /// Which clone may have blocks that cannot be read, and how to repair its replica.
    pub damage: Option<String>,
}

/// Volumes that have left their replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct EndedReplication {
    /// The name of the replication.
    pub name: String,
    /// The volumes that are now ordinary volumes.
    pub kept: Vec<String>,
    /// The point to which the kept replicas were reverted; `None` for primaries.
    pub point: Option<RecoveryPoint>,
    /// The replicas that were deleted, because their first copy had not finished.
    pub deleted: Vec<String>,
}

fn recovery_point(group: &Group<'_>) -> Result<(PointId, RecoveryPoint)> {
    let (id, snapshot) = group
        .recovery_point()
        .ok_or_else(|| Error::refused(group.lacks_point()))?;
    let point = RecoveryPoint {
        name: snapshot.name.clone(),
        taken_at: snapshot.created_at,
    };
    Ok((id, point))
}

impl Client {
    /// Waits until `is_done` holds for each of `volumes` that exists.
    async fn wait_for_members(
        &self,
        what: &str,
        volumes: &[VolumeId],
        is_done: fn(&Volume) -> bool,
    ) -> Result<ClusterMap> {
        let all_done = |map: &ClusterMap| volumes.iter().filter_map(|id| map.volumes.get(id)).all(is_done);
        let (has_finished, map) = self
            .wait_until(Some(&Scope::of(volumes.iter().copied())), all_done)
            .await?;
        if !has_finished {
            let seconds = self.timeout.as_secs();
            let mut groups = map.replication_groups().into_iter();
            let way_out = match groups.find(Group::is_primary) {
                Some(group) => group.how_to_drop_primary(),
                None => message!(
                    "take a lost volume out with `weft replication delete NAME --volume VOLUME --force`"
                ),
            };
            return Err(Error::refused(format!(
                "{what} did not finish within {seconds} s and is still in progress"
            ))
            .because(Reason::InProgress)
            .with_hint(message!(
                "`weft health` says why a volume is not served; then repeat the command, or {}",
                way_out
            )));
        }
        Ok(map)
    }

    /// Reads the map once no snapshot of the group is being taken, or at the timeout.
    async fn settled_map(&self, name: &str) -> Result<ClusterMap> {
        let is_settled = |map: &ClusterMap| {
            map.replication_group(name)
                .is_none_or(|group| group.is_primary() || group.unsettled_member().is_none())
        };
        Ok(self.wait_until(Some(&scope_of_group(name)), is_settled).await?.1)
    }

    /// Closes a group's primaries to hosts and takes their final point, to which the other site can then be promoted. The
    /// volumes follow the other site once that site is the primary.
    ///
    /// # Errors
    /// `Refused` if a volume is attached, if the volumes are replicas already, or at the timeout.
    pub async fn demote_replication(&self, name: &str) -> Result<ReplicationInfo> {
        let map = self.map_of_group(name).await?;
        let group = group_named(&map, name)?;
        if group.is_replica() && group.yielded().is_none() {
            return Err(Error::refused(format!(
                "this site has the replicas of {name}, and no primary to demote"
            )));
        }
        // After a forced promotion the other site takes no further volumes over.
        if let Some(selector) = &group.plan().selector
            && group.is_primary()
            && !group.is_contested()
        {
            let selected = self
                .map_of(&Scope::of_list(Listing::Volumes(Some(selector.clone()))))
                .await?;
            if let Some(problem) = group.unreplicated(&selected)
                && !self.has_rival(&map, &group).await
            {
                return Err(Error::refused(problem));
            }
        }
        let members = group.ids();
        // If a detach stays unconfirmed, the refusal of the demotion says more.
        let _ = self
            .wait_for_withdrawals(&map, |volume| members.contains(&volume.id))
            .await;
        self.propose_replication(ReplicationCommand::Demote {
            group: name.to_owned(),
            term: group.term(),
            point: PointId(rand::random_range(PointId::RANGE)),
            seed: rand::random(),
            at: unix_now(),
        })
        .await?;
        let is_demoted = |volume: &Volume| {
            let services = &volume.services;
            services.final_point().is_some()
                || services.replica().is_none_or(|replica| replica.yielded.is_none())
        };
        self.wait_for_members(&format!("the demotion of {name}"), &members, is_demoted)
            .await?;
        if group_named(&self.map_of_group(name).await?, name)?.is_primary() {
            return Err(Error::refused(format!(
                "{name} was promoted again before its demotion had ended"
            )));
        }
        self.replication(name).await
    }

    /// Makes a group's replicas the primaries, and waits until hosts can be attached.
    ///
    /// Without `forced` the other site must be demoted, and the call first copies that site's last writes.
    ///
    /// # Errors
    /// `Refused` if the promotion needs force, if `forced` names another point, if the other site replies and has
    /// primaries, or at the timeout.
    pub async fn promote_replication(
        &self,
        name: &str,
        forced: Option<ForcedPromotion<'_>>,
    ) -> Result<ReplicationInfo> {
        let forced_to = forced.map(|forced| forced.point);
        let mut map = self.settled_map(name).await?;
        if !group_named(&map, name)?.is_primary() {
            let mut wanted = None;
            if forced_to.is_none() {
                self.copy_final_point(&map, name).await?;
                // The other site may have called the failover off during the copy, so it is asked again.
                wanted = Some(
                    self.copy_final_point(&self.settled_map(name).await?, name)
                        .await?,
                );
                map = self.settled_map(name).await?;
            } else if forced.is_some_and(|forced| !forced.allows_two_primaries) {
                self.check_no_live_primary(&map, name).await?;
            }
            let group = group_named(&map, name)?;
            let (id, point) = recovery_point(&group)?;
            if let Some(given) = forced_to.filter(|given| *given != point.name) {
                return Err(Error::refused(format!(
                    "the recovery point of {name} is {}, and not {given}",
                    point.name
                ))
                .with_hint(message!("see `weft replication status`, and repeat the command")));
            }
            self.propose_replication(group.promotion(wanted.unwrap_or(id), forced_to.is_some()))
                .await?;
        }
        let is_open = |volume: &Volume| volume.services.pending_revert().is_none();
        let members = group_named(&map, name)?.ids();
        let map = self
            .wait_for_members(&format!("the promotion of {name}"), &members, is_open)
            .await?;
        if !group_named(&map, name)?.is_primary() {
            return Err(Error::refused(format!(
                "replication {name} was demoted meanwhile"
            )));
        }
        self.replication(name).await
    }

    /// Whether the other site replies, and has primaries of `group`.
    async fn has_rival(&self, map: &ClusterMap, group: &Group<'_>) -> bool {
        let Some(peer) = &group.plan().peer else {
            return false;
        };
        let site = tokio::time::timeout(PEER_TIMEOUT, self.peer_site(map, peer, &counterparts(group))).await;
        matches!(site, Ok(Ok(site)) if group.primary_at(map, &site).is_some())
    }

    /// Refuses if the other site has primaries of the group, or does not tell. Only a silent site counts as lost.
    async fn check_no_live_primary(&self, map: &ClusterMap, name: &str) -> Result<()> {
        let group = group_named(map, name)?;
        let Some(peer) = &group.plan().peer else {
            return Ok(());
        };
        let Ok(Ok(site)) =
            tokio::time::timeout(PEER_TIMEOUT, self.ask_peer(map, peer, &with_selected(&group))).await
        else {
            return Ok(());
        };
        let site = site.map_err(|error| {
            Error::refused(message!(
                "{}, so that site may still have the primary of {name}",
                error.message()
            ))
            .with_hint(message!(
                "repair the access to that site, or stop its hosts and add --two-primaries"
            ))
        })?;
        let Some(theirs) = group.primary_at(map, &site) else {
            return Ok(());
        };
        Err(Error::refused(format!(
            "{peer} replies and has the primary of {name}, so hosts could write at both sites"
        ))
        .with_hint(message!(
            "run `weft replication demote {theirs}` there, and promote without --force, which loses nothing; if that site \
             cannot be demoted, add --two-primaries"
        )))
    }

    /// Checks that the other site is demoted, waits until its final point has arrived, and returns that point.
    async fn copy_final_point(&self, map: &ClusterMap, name: &str) -> Result<PointId> {
        let group = group_named(map, name)?;
        let with_force = |reason: Message| match recovery_point(&group) {
            Ok((_, point)) => Error::refused(reason).with_hint(message!(
                "if that site is lost, `weft replication promote {name} --force` goes to {}, of {}",
                point.name,
                crate::text::format_time(point.taken_at)
            )),
            Err(_) => Error::refused(reason),
        };
        let lacks_peer =
            || message!("the other site cannot be asked before `weft replication set {name} --peer NAME`");
        let peer = group
            .plan()
            .peer
            .as_ref()
            .ok_or_else(|| with_force(lacks_peer()))?;
        let site = self
            .peer_site(map, peer, &with_selected(&group))
            .await
            .map_err(|error| with_force(error.message().to_owned()))?;
        // A volume may have left between the last cycle and the demotion.
        self.set_departures_aside(name, &site).await?;
        let mut map = self.map_of_group(name).await?;
        let group = group_named(&map, name)?;
        let pairing = group.pair_with(&map, &site).map_err(with_force)?;
        let point = pairing.planned_promotion().map_err(with_force)?;
        let has_point = |group: &Group<'_>| group.recovery_point().is_some_and(|(newest, _)| newest == point);
        if !has_point(&group) {
            let request = self.sync_replication(name, false).await?.last_request;
            let has_ended = |map: &ClusterMap| {
                map.replication_group(name)
                    .is_none_or(|group| has_point(&group) || group.has_completed(request))
            };
            map = self.wait_until(Some(&scope_of_group(name)), has_ended).await?.1;
        }
        let group = group_named(&map, name)?;
        if !has_point(&group) {
            let left = group.left_bytes().filter(|_| group.is_copying());
            let progress = left.map(|left| format!("{} is left", format_bytes(left)));
            let detail = group
                .record
                .error
                .clone()
                .or(progress)
                .map_or(String::new(), |text| format!(" ({text})"));
            return Err(Error::refused(format!(
                "the last writes of the other site have not arrived yet{detail}"
            ))
            .with_hint(message!(
                "run `weft replication sync {name} --wait`, and then repeat the command"
            )));
        }
        if let Some(damage) = group.damage(&map) {
            return Err(
                Error::refused(damage).with_hint(message!("promote the other site again with --force first"))
            );
        }
        Ok(point)
    }

    /// Clones every volume of a group at the recovery point, each under its name with `suffix`. Replication goes on.
    ///
    /// # Errors
    /// As [`Client::clone_volume`]. `Refused` before the first copy has finished. No clone is left then.
    pub async fn drill_replication(&self, name: &str, suffix: &str) -> Result<Drill> {
        loop {
            let map = self.map_of_group(name).await?;
            let group = group_named(&map, name)?;
            if group.is_primary() {
                return Err(Error::refused(format!("this site has the primary of {name}"))
                    .with_hint("run the drill at the other site"));
            }
            let (id, point) = recovery_point(&group)?;
            let mut volumes = Vec::new();
            let Err(error) = self.clone_members(&group, id, suffix, &mut volumes).await else {
                return Ok(Drill {
                    point,
                    volumes,
                    damage: group.damage(&map).map(String::from),
                });
            };
            for clone in &volumes {
                self.discard_volume(clone).await?;
            }
            // A cycle may have replaced the point between two clones.
            if recovery_point(&group_named(&self.map_of_group(name).await?, name)?)?.0 == id {
                return Err(error);
            }
        }
    }

    async fn clone_members(
        &self,
        group: &Group<'_>,
        point: PointId,
        suffix: &str,
        clones: &mut Vec<String>,
    ) -> Result<()> {
        for member in group.established() {
            let name = format!("{}{suffix}", member.name);
            validate::name("volume name", &name)?;
            let found = member.services.ready_point(point);
            let (_, snapshot) = found.ok_or_else(|| Error::refused(group.lacks_point()))?;
            let spec = self.clone_spec(&member.name, Some(&snapshot.name), &name).await?;
            self.clone_volume(&member.name, &snapshot.name, &spec).await?;
            clones.push(name);
        }
        Ok(())
    }

    /// Ends the replication of `volumes` at this site, or of the whole group if `volumes` is empty. The other site keeps its
    /// volumes. A replica becomes an ordinary volume at the recovery point, or is deleted if its first copy has not finished.
    ///
    /// # Errors
    /// `Refused` for replicas without `force`, or at the timeout.
    pub async fn delete_replication(
        &self,
        name: &str,
        volumes: &[String],
        force: bool,
    ) -> Result<EndedReplication> {
        let mut map = self.map_of_group(name).await?;
        if !force || !map.supports(Feature::UnservedMembers) {
            map = self.settled_map(name).await?;
        }
        let group = group_named(&map, name)?;
        let names = || group.members.iter().map(|member| &member.name);
        if let Some(unknown) = volumes
            .iter()
            .find(|volume| !names().any(|known| known == *volume))
        {
            return Err(Error::not_found("volume", unknown, names()));
        }
        let ending = group
            .members
            .iter()
            .filter(|member| volumes.is_empty() || volumes.contains(&member.name));
        let ending = Vec::from_iter(ending);
        let has_replicas = ending.iter().any(|member| member.services.replica().is_some());
        let point = recovery_point(&group)
            .ok()
            .map(|(_, point)| point)
            .filter(|_| has_replicas);
        if !force
            && ending
                .iter()
                .any(|member| member.services.replica().is_some() && !member.services.snapshots.is_empty())
        {
            let message = format!(
                "the replicas would become ordinary volumes with the contents of {}, and could not follow the other site again",
                point.as_ref().map_or("their newest points", |point| &point.name)
            );
            return Err(Error::refused(message).with_hint(message!("repeat the command with --force")));
        }
        let ids = Vec::from_iter(ending.iter().map(|member| member.id));
        let volumes = BTreeSet::from_iter(ids.iter().copied());
        self.propose_replication(ReplicationCommand::Remove {
            group: name.to_owned(),
            volumes,
        })
        .await?;
        // A volume that is not served is reverted if it ever opens.
        let has_ended = |volume: &Volume| {
            volume.allows(Operation::Maintain) && volume.services.pending_revert().is_none()
        };
        let scope = Scope::of(ids.iter().copied());
        let health = self.assessment_of(&scope).await?;
        let is_served = |id: &VolumeId| {
            let status = health.volumes.get(id);
            status.is_none_or(|status| status.health < VolumeHealth::Unavailable)
        };
        let ids = Vec::from_iter(ids.into_iter().filter(is_served));
        self.wait_for_members(&format!("the deletion of {name}"), &ids, has_ended)
            .await?;
        let map = self.map_of(&scope).await?;
        let kept = |member: &Volume| {
            map.volumes
                .get(&member.id)
                .filter(|kept| kept.allows(Operation::Maintain))
        };
        let deleted = ending.iter().filter(|member| kept(member).is_none());
        Ok(EndedReplication {
            name: name.to_owned(),
            kept: ending
                .iter()
                .filter_map(|member| Some(kept(member)?.name.clone()))
                .collect(),
            point,
            deleted: deleted.map(|member| member.name.clone()).collect(),
        })
    }
}
