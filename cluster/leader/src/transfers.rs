//! The leader's decisions about transfers: which leases have expired, and which node runs each repository's backups and
//! each peer's replications.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::{NodeId, VolumeId};
use weft_state::map::{NodeState, Volume};
use weft_state::report::{AgentStatus, Reports};
use weft_state::services::replication::ReplicationCommand;
use weft_state::services::{BackupCommand, FillCommand, HoldCommand, Lease};
use weft_state::{ClusterMap, Command};

/// How long a runner may fail at its task before the next node tries. S3 is retried for a minute.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Reader(String),
    Writer(u64),
}

/// The timers of one leadership. A new leader starts them again, so nothing ends early.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// Since when each lease has had its value.
    leases: BTreeMap<(VolumeId, Holder, Lease), Duration>,
    /// Since when the runner of each task has been failing.
    failing: BTreeMap<Task, Duration>,
}

fn leases_of(volume: &Volume) -> impl Iterator<Item = (VolumeId, Holder, Lease)> {
    let holds = volume
        .services
        .snapshots
        .values()
        .flat_map(|snapshot| &snapshot.holds);
    let readers =
        holds.filter_map(|(name, hold)| Some((volume.id, Holder::Reader(name.clone()), hold.lease?)));
    let filling = volume
        .services
        .filling
        .iter()
        .filter(|filling| filling.writer != 0);
    readers.chain(filling.map(|filling| (volume.id, Holder::Writer(filling.writer), filling.lease)))
}

impl Transfers {
    pub(super) fn expire_leases(&mut self, now: Duration, map: &ClusterMap) -> Vec<Command> {
        let before = std::mem::take(&mut self.leases);
        let mut commands = Vec::new();
        for key in map.existing_volumes().flat_map(leases_of) {
            let since = before.get(&key).copied().unwrap_or(now);
            self.leases.insert(key.clone(), since);
            if now.saturating_sub(since) >= Lease::EXPIRY {
                let (volume, holder, lease) = key;
                let expired = Some(lease);
                commands.push(match holder {
                    Holder::Reader(reader) => HoldCommand::Close {
                        volume,
                        reader,
                        expired,
                    }
                    .into(),
                    Holder::Writer(writer) => FillCommand::Stop {
                        volume,
                        writer,
                        expired,
                    }
                    .into(),
                });
            }
        }
        commands
    }

    pub(super) fn assign_runners(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        reports: &Reports,
    ) -> Vec<Command> {
        let before = std::mem::take(&mut self.failing);
        let mut commands = Vec::new();
        for Duty {
            task,
            runner,
            is_failing,
        } in duties(map)
        {
            // A new leader has no reports yet.
            let may_run = |node: &NodeId| {
                map.nodes
                    .get(node)
                    .is_some_and(|node| node.state == NodeState::Up && !node.witness)
                    && reports
                        .get(node)
                        .is_none_or(|report| task.is_configured(&report.agent))
            };
            let since = is_failing.then(|| before.get(&task).copied().unwrap_or(now));
            if runner.as_ref().is_some_and(may_run) && since.is_none_or(|since| now < since + RUNNER_TIMEOUT)
            {
                self.failing.extend(since.map(|since| (task, since)));
                continue;
            }
            let candidates = reports.keys().copied().filter(may_run);
            let next = candidates.min_by_key(|node| (Some(*node) <= runner, *node));
            if next != runner {
                commands.push(task.assign(next));
            }
        }
        if !map.peers.is_empty() {
            let used = map.used_peers();
            let unused = map.peers.keys().filter(|peer| !used.contains(peer));
            commands.extend(unused.map(|peer| Task::Peer(peer.clone()).assign(None)));
        }
        commands
    }
}

/// Work that one node does for the cluster, by the name that the work has in the agents' configuration.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Repository(String),
    Peer(String),
}

impl Task {
    fn is_configured(&self, agent: &AgentStatus) -> bool {
        match self {
            Self::Repository(name) => agent.repositories.contains(name),
            Self::Peer(name) => agent.peers.contains(name),
        }
    }

    fn assign(self, runner: Option<NodeId>) -> Command {
        match self {
            Self::Repository(repository) => BackupCommand::Assign { repository, runner }.into(),
            Self::Peer(peer) => ReplicationCommand::Assign { peer, runner }.into(),
        }
    }
}

struct Duty {
    task: Task,
    runner: Option<NodeId>,
    /// Whether the runner achieves nothing, so that another node may do better.
    is_failing: bool,
}

fn duties(map: &ClusterMap) -> Vec<Duty> {
    let groups = map.replication_groups();
    let peers = BTreeSet::from_iter(groups.iter().filter_map(|group| group.plan().peer.as_ref()));
    let of_peers = peers.into_iter().map(|name| {
        let active = groups.iter().filter(|group| {
            group.plan().peer.as_ref() == Some(name) && !group.is_primary() && !group.plan().is_paused
        });
        Duty {
            task: Task::Peer(name.clone()),
            runner: map.peers.get(name).copied(),
            is_failing: active
                .map(|group| group.record.error.is_some())
                .reduce(|all, one| all && one)
                == Some(true),
        }
    });
    let of_repositories = map.repositories.iter().map(|(name, status)| Duty {
        task: Task::Repository(name.clone()),
        runner: status.runner,
        is_failing: status.error.is_some(),
    });
    of_repositories.chain(of_peers).collect()
}
