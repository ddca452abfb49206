//! Groups that follow a selector: which volumes join, and which leave. Level 9.

use std::collections::BTreeSet;

use weft_message::{Message, message};
use weft_proto::id::VolumeId;

use super::group::Group;
use super::pairing::Site;
use crate::command::replication::ReplicationCommand;
use crate::labels::{self, LabelChanges, Labels, Selector};
use crate::map::Volume;
use crate::map::replication::{Replica, Replication};
use crate::model::Operation;
use crate::refusal::conflict;
use crate::{ClusterMap, ClusterState, Refusal};

impl Volume {
    /// Whether this is a replica that has joined a running group, and has not completed a cycle with that group.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.services.replica().is_some_and(|replica| replica.is_joining)
    }

    /// Refuses `changes` that would hide a replica from the other site, which takes a volume that it does not see for deleted.
    pub(crate) fn check_replica_stays_selected(&self, changes: &LabelChanges) -> Result<(), Refusal> {
        let former = &self.services.labels;
        if let Some(record) = &self.services.replication
            && let Some(selector) = &record.plan.selector
            && record.replica.is_some()
            && selector.matches(former)
            && !selector.matches(&labels::changed(former, changes))
        {
            return Err(conflict(format!(
                "volume {} is a replica in {}, which follows the labels {selector}; change its labels where it is the primary",
                self.name, record.group
            )));
        }
        Ok(())
    }
}

impl Site {
    /// Returns the volumes that `selector` selects, and that hosts can use.
    pub fn selected<'a>(&'a self, selector: &'a Selector) -> impl Iterator<Item = &'a Volume> {
        let usable = self.volumes.iter().filter(|volume| volume.allows(Operation::Use));
        usable.filter(|volume| selector.matches(&volume.services.labels))
    }
}

impl<'a> Group<'a> {
    /// Returns the members that the recovery point has to cover.
    pub fn established(&self) -> impl Iterator<Item = &'a Volume> + Clone {
        let has_others = self.members.iter().any(|member| !member.is_joining());
        let members = self.members.iter().copied();
        members.filter(move |member| !has_others || !member.is_joining())
    }

    /// Whether the runner may add a replica. A cycle in progress has no place for the new member.
    pub(super) fn may_grow(&self) -> bool {
        let plan = self.plan();
        plan.selector.is_some()
            && plan.peer.is_some()
            && self.is_replica()
            && self.yielded().is_none()
            && !self.is_copying()
    }

    /// Returns the record of a replica that joins the group.
    pub(super) fn joined_by(&self, new: Replication) -> Replication {
        let requested = self.requested();
        Replication {
            term: self.term(),
            plan: self.plan().clone(),
            replica: Some(Replica {
                is_joining: true,
                requested,
                completed: self.completed(),
                ..Replica::default()
            }),
            ..new
        }
    }

    /// Returns each member with its source, unless the member has lost its source. Returns `None` if the group must not change:
    /// a site that is in doubt, or that only follows, may lack volumes which it should have. `site` must have all volumes that
    /// the selector selects.
    fn sources_at<'s>(
        &self,
        map: &ClusterMap,
        site: &'s Site,
    ) -> Option<Vec<(&'a Volume, Option<&'s Volume>)>> {
        let selector = self.plan().selector.as_ref()?;
        let own_cluster = map.cluster.as_ref()?.id;
        let is_member = |source: &&Volume| {
            source.services.replication.is_some() || selector.matches(&source.services.labels)
        };
        let source_of = |own: &&'a Volume| (*own, site.counterpart_of(own, own_cluster).filter(is_member));
        let sources = Vec::from_iter(self.members.iter().map(source_of));
        let mut replicas = sources
            .iter()
            .filter_map(|(_, source)| (*source)?.services.replica());
        let only_follows = replicas.any(|replica| replica.yielded.is_none());
        let is_in_doubt = site
            .selected(selector)
            .any(|source| source.services.is_in_doubt());
        (self.is_replica() && site.cluster == self.record.partner && !is_in_doubt && !only_follows)
            .then_some(sources)
    }

    /// Returns the command with which the members leave whose sources are deleted or no longer selected. The last members stay,
    /// since a site that shows no source at all is more likely to have a fault.
    #[must_use]
    pub fn departures(&self, map: &ClusterMap, site: &Site) -> Option<ReplicationCommand> {
        let sources = self.sources_at(map, site)?;
        let gone = sources.iter().filter(|(_, source)| source.is_none());
        let volumes = BTreeSet::from_iter(gone.map(|(own, _)| own.id));
        (!volumes.is_empty() && volumes.len() < sources.len()).then(|| ReplicationCommand::Remove {
            group: self.name().to_owned(),
            volumes,
        })
    }

    /// Returns the selected volumes of `site` that have no replica in this group, or `None` if the group cannot grow now.
    #[must_use]
    pub fn arrivals<'s>(&'s self, map: &ClusterMap, site: &'s Site) -> Option<Vec<&'s Volume>> {
        let sources = self.sources_at(map, site).filter(|_| self.may_grow())?;
        let sources = Vec::from_iter(sources.iter().filter_map(|(_, source)| *source));
        if sources.iter().any(|source| source.services.replica().is_some()) {
            return None;
        }
        let selected = site.selected(self.plan().selector.as_ref()?);
        Some(Vec::from_iter(selected.filter(|volume| {
            sources.iter().all(|source| source.id != volume.id)
        })))
    }

    /// Returns how an operator takes a lost primary out of this group.
    #[must_use]
    pub fn how_to_drop_primary(&self) -> Message {
        match &self.plan().selector {
            Some(selector) => message!("take a lost volume out by removing its labels {selector}"),
            None => message!(
                "take a lost volume out with `weft replication delete {} --volume VOLUME --force`",
                self.name()
            ),
        }
    }

    /// Says which volume of `map` the selector of these primaries selects, and the other site has not taken over yet.
    #[must_use]
    pub fn unreplicated(&self, map: &ClusterMap) -> Option<Message> {
        let selector = self.plan().selector.as_ref()?;
        let points = self.members.iter().flat_map(|member| member.services.points());
        let newest = points.max_by_key(|(.., snapshot)| snapshot.created_at);
        // The other site no longer asks for a member that was in the trash during a cycle.
        let is_forgotten =
            |member: &&Volume| newest.is_some_and(|(point, ..)| !member.services.has_point(point));
        let mut usable = map.volumes_for(Operation::Use);
        let is_new = |volume: &&Volume| {
            volume.services.replication.is_none() && selector.matches(&volume.services.labels)
        };
        let volume = usable
            .find(is_new)
            .or_else(|| self.members.iter().copied().find(is_forgotten))?;
        Some(message!(
            "volume {} has the labels {selector}, and no replica yet; run `weft replication sync {} --wait` at the other site, \
             or change the volume's labels",
            volume.name,
            self.name()
        ))
    }
}

impl ClusterState {
    /// Ends the replication of `volumes`. If a group with a selector goes on without them, replicas are set aside, and primaries
    /// that the selector would bring back are refused.
    pub(super) fn remove_members(
        &mut self,
        name: &str,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<bool, Refusal> {
        let group = self.map.replication_group(name);
        let group = group.filter(|group| group.members.iter().any(|member| !volumes.contains(&member.id)));
        let Some((group, selector)) =
            group.and_then(|group| group.plan().selector.as_ref().map(|selector| (group, selector)))
        else {
            return self.end_replication(name, volumes);
        };
        let leaving = group.members.iter().filter(|member| volumes.contains(&member.id));
        let (replicas, primaries): (Vec<&Volume>, Vec<&Volume>) =
            leaving.partition(|member| member.services.replica().is_some());
        if let Some(member) = primaries
            .iter()
            .find(|member| selector.matches(&member.services.labels))
        {
            return Err(conflict(format!(
                "volume {} has the labels {selector}, and would join {name} again; change its labels, which takes it out at both sites",
                member.name
            )));
        }
        let replicas = Vec::from_iter(replicas.iter().map(|member| member.id));
        let changes = LabelChanges::from_iter(selector.required_keys().map(|key| (key.clone(), None)));
        let has_changed = self.end_replication(name, volumes)?;
        for id in replicas {
            // A replica without a point has been deleted.
            let Ok(volume) = self.volume(id) else { continue };
            let aside = self.map.name_aside(volume, "left");
            self.volume_mut(id)?.name = aside;
            self.set_labels(id, &changes)?;
        }
        Ok(has_changed)
    }

    /// Takes a primary out of its group if the selector matches the `former` labels, but not the volume's present labels.
    pub(crate) fn leave_if_unselected(&mut self, id: VolumeId, former: &Labels) -> Result<(), Refusal> {
        let volume = self.volume(id)?;
        let record = volume.services.replication.as_deref();
        let Some(record) = record.filter(|_| volume.allows(Operation::Lead)) else {
            return Ok(());
        };
        let selector = record.plan.selector.as_ref();
        if selector
            .is_some_and(|selector| selector.matches(former) && !selector.matches(&volume.services.labels))
        {
            self.end_replication(&record.group.clone(), &[id].into())?;
        }
        Ok(())
    }
}
