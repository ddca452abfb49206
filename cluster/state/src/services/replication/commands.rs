//! The commands of replication, and who may send each.

use weft_proto::id::{NodeId, VolumeId};

use crate::command::replication::ReplicationCommand;
use crate::command::security::Replicable;
use crate::command::services::ServiceCommand;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply};

impl From<ReplicationCommand> for Command {
    fn from(command: ReplicationCommand) -> Self {
        ServiceCommand::Replication(command).into()
    }
}

impl Command {
    /// Whether a second site may propose this command with a credential for the `granted` volumes of `map`.
    #[must_use]
    pub fn is_open_to_second_site(&self, map: &ClusterMap, granted: &Replicable) -> bool {
        let is_granted = |id: &VolumeId| {
            granted.volumes.contains(id) || map.volumes.get(id).is_some_and(|volume| granted.covers(volume))
        };
        match self {
            Self::Service(ServiceCommand::Replication(ReplicationCommand::Take { volumes, .. })) => {
                volumes.keys().all(is_granted)
            }
            Self::Service(ServiceCommand::Replication(ReplicationCommand::Retire { points })) => {
                points.iter().all(|(volume, _)| is_granted(volume))
            }
            Self::Service(ServiceCommand::Replication(ReplicationCommand::Contest { volumes, .. })) => {
                volumes.iter().all(is_granted)
            }
            _ => false,
        }
    }
}

impl ClusterMap {
    /// Whether `node` may send `command` as the runner of a group.
    pub(crate) fn replication_runner_may(&self, node: NodeId, command: &ReplicationCommand) -> bool {
        use ReplicationCommand as C;
        let (name, needs_selector) = match command {
            C::Begin { group, .. }
            | C::Progress { group, .. }
            | C::Finish { group, .. }
            | C::Report { group, .. } => (group, false),
            C::Add(replica) => (&replica.group, true),
            C::Remove { group, .. } => (group, true),
            _ => return false,
        };
        // `apply` tells the runner of a removed group that the group is gone.
        self.replication_group(name).map_or(!needs_selector, |group| {
            let follows = group.is_replica() && group.plan().selector.is_some();
            self.replication_runner(group.record) == Some(node) && (follows || !needs_selector)
        })
    }
}

impl ClusterState {
    pub(in crate::services) fn change_replication(
        &mut self,
        command: ReplicationCommand,
    ) -> Result<Reply, Refusal> {
        use ReplicationCommand as C;
        let has_changed = match command {
            C::Add(replica) => return self.add_replica(*replica),
            C::Set { group, change } => self.change_plan(&group, &change)?,
            C::Sync {
                group,
                request,
                is_full,
            } => self.request_cycle(&group, request, is_full)?,
            C::Demote {
                group,
                term,
                point,
                seed,
                at,
            } => self.demote(&group, term, point, seed, at)?,
            C::Promote {
                group,
                point,
                term,
                is_forced,
            } => self.promote(&group, point, term, is_forced)?,
            C::Remove { group, volumes } => self.remove_members(&group, &volumes)?,
            C::Assign { peer, runner } => {
                let former = match runner {
                    Some(node) => self.map.peers.insert(peer, node),
                    None => self.map.peers.remove(&peer),
                };
                former != runner
            }
            C::Begin {
                group,
                follows,
                cycles,
            } => self.begin_cycle(&group, follows, &cycles)?,
            C::Progress {
                group,
                writer,
                members,
                bytes_per_second,
            } => self.record_progress(&group, writer, &members, bytes_per_second)?,
            C::Finish {
                group,
                writer,
                members,
                seed,
            } => self.finish_cycle(&group, writer, &members, seed)?,
            C::Report {
                group,
                request,
                outcome,
            } => self.record_attempt(&group, request, &outcome)?,
            C::Take {
                group,
                partner,
                every_seconds,
                selector,
                volumes,
                point,
                seed,
                at,
            } => {
                let enrolment = self.check_enrolment(group, partner, every_seconds, selector, &volumes)?;
                self.take_point(&enrolment, &volumes, point, seed, at)?
            }
            C::Retire { points } => self.retire_for_second_site(&points),
            C::Contest { volumes, term } => self.contest(&volumes, term),
        };
        Ok(self.reply_to_change(has_changed))
    }
}
