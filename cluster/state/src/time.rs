//! The two clocks of a cluster (`docs/design/time.md`).
//!
//! - *Cluster time* is the time of day on which most nodes [agree](Clocks). It gives dates, and ends credentials.
//! - [*Uptime*](ClusterMap::uptime) counts the seconds for which the cluster has had a leader, by monotonic clocks. It is
//!   committed, and never runs ahead of real time.
//!
//! A deletion needs its period to have passed on both. A credential ends when its lifetime has passed on either.

#[cfg(test)]
mod tests;
mod uptime;

use std::collections::BTreeMap;

use weft_proto::id::NodeId;

use crate::command::replication::ReplicationCommand;
use crate::command::services::{HoldCommand, ServiceCommand};
use crate::map::NodeState;
use crate::report::Reports;
use crate::{ClusterMap, Command};

pub use crate::state::trust::Deadlines;
pub(crate) use uptime::trash_lasts_its_period;

/// Clocks that differ by more seconds disagree. A report may be on its way for a few.
pub const SKEW_SECONDS_MAX: u64 = 10;

/// What the nodes' clocks say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clocks {
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// Whether the clocks of most nodes that are up agree with it.
    pub is_agreed: bool,
    /// The seconds by which each node's clock is ahead of it.
    pub offsets: BTreeMap<NodeId, i64>,
}

impl Clocks {
    /// Corrects an `estimate` of the cluster time, as far as most clocks are ahead of it or behind it.
    #[must_use]
    pub fn compare(estimate: u64, map: &ClusterMap, reports: &Reports) -> Self {
        let clocks = reports
            .iter()
            .filter_map(|(node, report)| Some((*node, report.agent.clock?)));
        let mut sorted = Vec::from_iter(clocks.clone().map(|(_, clock)| clock));
        sorted.sort_unstable();
        // A node that has not reported yet may still disagree. So may one of an older release.
        let nodes_up = map
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Up)
            .count();
        let majority = nodes_up.max(sorted.len()) / 2 + 1;
        let time = match sorted.len().checked_sub(majority) {
            Some(others) => estimate.clamp(sorted[others], sorted[majority - 1]),
            None => estimate,
        };
        let agreeing = sorted
            .iter()
            .filter(|clock| clock.abs_diff(time) <= SKEW_SECONDS_MAX);
        Self {
            time,
            is_agreed: agreeing.count() >= majority,
            offsets: clocks
                .map(|(node, clock)| (node, clock.wrapping_sub(time).cast_signed()))
                .collect(),
        }
    }
}

impl Command {
    /// Replaces the time at which a client says that it asks with the cluster `time`.
    pub fn set_request_time(&mut self, time: u64) {
        let commands = match self {
            Self::Batch(commands) => &mut commands[..],
            command => std::slice::from_mut(command),
        };
        for command in commands {
            match command {
                Self::Authored(_, command) => command.set_request_time(time),
                Self::StartScrub { at, .. }
                | Self::Service(
                    ServiceCommand::Trash { at, .. }
                    | ServiceCommand::Replication(
                        ReplicationCommand::Take { at, .. } | ReplicationCommand::Demote { at, .. },
                    ),
                ) => *at = time,
                Self::Service(
                    ServiceCommand::CreateSnapshot(new)
                    | ServiceCommand::Hold(HoldCommand::Create { new, .. }),
                ) => new.at = time,
                other => debug_assert!(
                    !other.has_request_time(),
                    "the table of commands has a time for {other:?}"
                ),
            }
        }
    }
}
