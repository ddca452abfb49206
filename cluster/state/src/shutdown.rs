//! A shutdown of the whole cluster, during which servers stop and start in any order. Level 8.
//!
//! Each owner closes its volumes by a handover to the same node. The leader goes on declaring deaths, but assigns no
//! volume, marks no drive out and replaces no voter. The leader ends the shutdown when every server has started again.
//!
//! No safety rests on this: a volume that was not closed in time is recovered as after a crash.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use weft_message::{Reason, message};
use weft_proto::id::IncarnationId;

use crate::map::{Drive, DriveHome, Node, NodeState};
use crate::report::Reports;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply};

pub use crate::command::nodes::ShutdownCommand;
pub use crate::map::cluster::Shutdown;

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
    pub fn check_not_shut_down(&self, command: &Command) -> Result<(), Refusal> {
        if command.needs_served_volumes() {
            self.check_running()
        } else {
            Ok(())
        }
    }

    /// Refuses work that needs served volumes.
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
    pub fn is_missing(&self, map: &ClusterMap, reports: &Reports, drive: &Drive) -> bool {
        let is_new = |id: &IncarnationId| *id >= self.first_incarnation && map.is_live(*id);
        let is_wanted = || {
            reports
                .values()
                .any(|report| report.drives.unreachable.contains(&drive.id))
        };
        !drive.registrations.keys().any(is_new) && (!map.registers_on_demand() || is_wanted())
    }
}
