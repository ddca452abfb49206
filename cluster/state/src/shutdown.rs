//! A shutdown of the whole cluster, during which servers stop and start in any order. Level 8.
//!
//! Each owner closes its volumes by a handover to the same node. The leader goes on declaring deaths, but assigns no
//! volume, marks no drive out and replaces no voter. The leader ends the shutdown when every server has started again.
//!
//! No safety rests on this: a volume that was not closed in time is recovered as after a crash.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_message::{Reason, message};
use weft_proto::id::{IncarnationId, NodeId};

use crate::map::{Drive, DriveHome, Node, NodeState};
use crate::report::Reports;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply};

/// How long all servers must have been back, so that their agents have registered with each other's drives. Guessed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The same while no agent has registered with some drive, which may have failed in the meantime. Guessed.
const DRIVE_WAIT: Duration = Duration::from_secs(30);

/// A shutdown that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// A node has started again if it has this incarnation, or a later one.
    pub first_incarnation: IncarnationId,
    /// The nodes that were down before, and are not waited for.
    pub absent: BTreeSet<NodeId>,
}

/// Begins or ends a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownCommand {
    /// Begins a shutdown. During a shutdown it changes nothing, unless all nodes have started again, and must now stop once more.
    Begin,
    /// Ends the shutdown.
    Resume {
        /// The leader names the [`Shutdown::first_incarnation`] that it has decided on. An operator names none.
        decided_on: Option<IncarnationId>,
    },
}

impl From<ShutdownCommand> for Command {
    fn from(command: ShutdownCommand) -> Self {
        Self::Shutdown(command)
    }
}

impl ClusterState {
    pub(crate) fn change_shutdown(&mut self, command: ShutdownCommand) -> Reply {
        let before = self.map.shutdown.clone();
        match command {
            ShutdownCommand::Begin
                if before
                    .iter()
                    .any(|shutdown| shutdown.awaited_nodes(&self.map).next().is_some()) => {}
            ShutdownCommand::Begin => {
                let down = self
                    .map
                    .nodes
                    .values()
                    .filter(|node| node.state == NodeState::Down);
                self.map.shutdown = Some(Shutdown {
                    first_incarnation: IncarnationId(self.next.incarnation),
                    absent: before
                        .clone()
                        .map_or_else(|| down.map(|node| node.id).collect(), |before| before.absent),
                });
            }
            ShutdownCommand::Resume { decided_on } => {
                let is_meant =
                    |shutdown: &mut Shutdown| decided_on.is_none_or(|id| id == shutdown.first_incarnation);
                self.map.shutdown.take_if(is_meant);
            }
        }
        self.reply_to_change(self.map.shutdown != before)
    }
}

impl ClusterMap {
    /// Refuses an operator's command that would wait for a volume to be served. The leader asks before it proposes.
    ///
    /// # Errors
    /// The cluster is shut down.
    pub fn check_not_shut_down(&self, command: &Command) -> Result<(), Refusal> {
        if command.needs_served_volumes() {
            self.check_running()
        } else {
            Ok(())
        }
    }

    /// Refuses work that needs served volumes.
    ///
    /// # Errors
    /// The cluster is shut down.
    pub fn check_running(&self) -> Result<(), Refusal> {
        match self.shutdown {
            Some(_) => Err(Refusal::Conflict(
                message!("the cluster is shut down; start its servers, or run `weft cluster resume`")
                    .because(Reason::ShutDown),
            )),
            None => Ok(()),
        }
    }
}

impl Shutdown {
    /// Returns the nodes that have not stopped yet, or have not started again.
    pub fn awaited_nodes<'a>(&'a self, map: &'a ClusterMap) -> impl Iterator<Item = &'a Node> {
        map.nodes.values().filter(|node| {
            // A witness may be at another site, and keep its power.
            let is_back = node.state == NodeState::Up
                && (node.witness || node.incarnation >= Some(self.first_incarnation));
            !is_back && !self.absent.contains(&node.id)
        })
    }

    /// Returns the addresses of the external targets of which no drive is back.
    #[must_use]
    pub fn awaited_targets<'a>(&self, map: &'a ClusterMap, reports: &Reports) -> Vec<&'a str> {
        let mut targets = BTreeMap::new();
        for drive in map.drives.values().filter(|drive| map.in_service(drive)) {
            if let DriveHome::External { address, .. } = &drive.home {
                *targets.entry(address.as_str()).or_insert(true) &= self.is_missing(map, reports, drive);
            }
        }
        targets.retain(|_, is_missing| *is_missing);
        targets.into_keys().collect()
    }

    /// Whether no new incarnation has registered with `drive`, although an agent has tried.
    fn is_missing(&self, map: &ClusterMap, reports: &Reports, drive: &Drive) -> bool {
        let is_new = |id: &IncarnationId| *id >= self.first_incarnation && map.is_live(*id);
        let is_wanted = || {
            reports
                .values()
                .any(|report| report.drives.unreachable.contains(&drive.id))
        };
        !drive.registrations.keys().any(is_new) && (!map.registers_on_demand() || is_wanted())
    }
}

/// The leader's timer for the end of a shutdown.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    complete_since: Option<Duration>,
}

impl Resumption {
    /// Returns the command that ends `shutdown`, if that is due.
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        shutdown: &Shutdown,
        map: &ClusterMap,
        reports: &Reports,
    ) -> Option<Command> {
        let mut up = map.nodes.values().filter(|node| node.state == NodeState::Up);
        let is_complete = shutdown.awaited_nodes(map).next().is_none()
            && up.all(|node| reports.get(&node.id).is_some_and(|report| !report.stopping))
            && shutdown.awaited_targets(map, reports).is_empty();
        self.complete_since = is_complete.then(|| self.complete_since.unwrap_or(now));
        let waited = now.saturating_sub(self.complete_since?);
        let mut in_service = map.drives.values().filter(|drive| map.in_service(drive));
        let lacks_drive = in_service.any(|drive| shutdown.is_missing(map, reports, drive));
        let decided_on = Some(shutdown.first_incarnation);
        (waited >= if lacks_drive { DRIVE_WAIT } else { SETTLE_TIME })
            .then(|| ShutdownCommand::Resume { decided_on }.into())
    }
}
