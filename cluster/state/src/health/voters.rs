//! Which members of the Raft group work. Health, `ok-to-stop`, drains and the choice of voters all ask [`impairment`].

use std::fmt;
use std::time::Duration;

use crate::health::RaftView;
use crate::map::{Node, NodeState};
use crate::report::AgentStatus;

/// A member that lacks more committed entries lags. A healthy member lacks a batch or two. Guessed.
pub const ENTRIES_BEHIND_MAX: u64 = 100;

/// A member that takes this long to persist an entry does not work: with its vote needed, no failover would be in time.
pub const SYNC_MAX: Duration = Duration::from_secs(1);

/// Why a majority must not depend on a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// The node has no live incarnation.
    Down,
    /// The member has stopped, as after a failed write.
    Stopped,
    /// The member's agent has waited so long for its disk.
    DiskStalled(Duration),
    /// The member lacks so many committed entries.
    Behind(u64),
    /// The member has not persisted an entry of this age.
    Late(Duration),
}

impl fmt::Display for Impairment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => write!(formatter, "down"),
            Self::Stopped => write!(formatter, "its Raft member has stopped"),
            Self::DiskStalled(age) => write!(formatter, "its system disk has hung for {} s", age.as_secs()),
            Self::Behind(entries) => write!(formatter, "{entries} entries behind"),
            Self::Late(age) => write!(formatter, "it has not stored an entry within {} s", age.as_secs()),
        }
    }
}

/// Returns why the member on `node` does not work, or `None` if the member works. `agent` is from the node's latest report.
#[must_use]
pub fn impairment(node: &Node, agent: Option<&AgentStatus>, raft: &RaftView) -> Option<Impairment> {
    if node.state == NodeState::Down {
        return Some(Impairment::Down);
    }
    if agent.is_some_and(|agent| agent.raft_error.is_some()) {
        return Some(Impairment::Stopped);
    }
    if let Some(sync) = agent.and_then(|agent| agent.pending_sync.as_ref()) {
        return Some(Impairment::DiskStalled(Duration::from_millis(sync.age_ms)));
    }
    let behind = raft
        .entries_behind
        .get(&node.id)
        .filter(|entries| **entries > ENTRIES_BEHIND_MAX);
    let late = raft.unpersisted_for.get(&node.id).filter(|age| **age >= SYNC_MAX);
    behind
        .copied()
        .map(Impairment::Behind)
        .or(late.copied().map(Impairment::Late))
}

#[cfg(test)]
mod tests {
    use weft_proto::id::NodeId;

    use super::*;
    use crate::health::assess;
    use crate::report::{AgentReport, PendingSync, Reports};
    use crate::tests::Checked;

    #[test]
    fn a_voter_whose_disk_hangs_leaves_no_voter_to_spare_and_health_names_the_disk() {
        let (cluster, ..) = Checked::serving();
        let sick = &cluster.state.map.nodes[&NodeId(2)];
        let mut raft = RaftView {
            voters: (1..=3).map(NodeId).collect(),
            unpersisted_for: [(sick.id, SYNC_MAX / 2)].into(),
            ..RaftView::default()
        };
        assert_eq!(impairment(sick, None, &raft), None);
        raft.unpersisted_for.insert(sick.id, SYNC_MAX);
        assert_eq!(impairment(sick, None, &raft), Some(Impairment::Late(SYNC_MAX)));

        let mut report = AgentReport::new(sick.incarnation.unwrap());
        report.agent.pending_sync = Some(PendingSync {
            disk: "/var/lib/weft on /dev/sda2".into(),
            age_ms: 12_000,
        });
        let checks = assess(&cluster.state, &Reports::from([(sick.id, report)]), &raft, 0).checks;
        let check = |code: &str| checks.iter().find(|check| check.code == code).unwrap();
        assert!(
            check("system_disk_stalled")
                .message
                .ends_with("node-2 (/var/lib/weft on /dev/sda2, for 12 s)")
        );
        assert_eq!(check("no_voter_to_spare").subjects, ["node-1", "node-3"]);

        raft.unpersisted_for.insert(NodeId(3), SYNC_MAX);
        let health = assess(&cluster.state, &Reports::new(), &raft, 0);
        let check = health
            .checks
            .iter()
            .find(|check| check.code == "no_working_majority");
        assert_eq!(check.unwrap().subjects, ["node-2", "node-3"]);
    }
}
