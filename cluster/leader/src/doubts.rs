//! Agents whose heartbeats have stopped, while their Raft members still respond.
//!
//! Heartbeats share a connection with reports, and stop behind the first large frame that a link loses. Raft's own
//! heartbeats are small and pass. One such agent has a faulty link. If most have one, it is the leader's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::{IncarnationId, NodeId};
use weft_state::ClusterMap;

/// How long a death is deferred. Within it every other agent sends its next report.
pub(super) const DEFERRAL: Duration = Duration::from_millis(1300);

/// The deaths that one leadership has deferred.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    /// The other nodes whose Raft members respond.
    pub(super) responsive: BTreeSet<NodeId>,
    since: BTreeMap<IncarnationId, Duration>,
    has_resigned: bool,
}

impl Doubts {
    /// Defers the death of a silent incarnation if its node responds, and another node can show whose fault it is.
    pub(super) fn consider(&mut self, now: Duration, incarnation: IncarnationId, node: NodeId) {
        if self.responsive.len() >= 2 && self.responsive.contains(&node) {
            self.since.entry(incarnation).or_insert(now);
        }
    }

    /// Returns whether the deferral of `incarnation` is over, or `None` without one. Heartbeats do not end it: each new
    /// connection carries a few.
    pub(super) fn is_over(&self, now: Duration, incarnation: IncarnationId) -> Option<bool> {
        let since = self.since.get(&incarnation)?;
        Some(now.saturating_sub(*since) > DEFERRAL)
    }

    /// Returns whether the leader is to resign now. If it cannot, the deaths follow after another deferral.
    pub(super) fn blames_leader(&mut self, now: Duration, map: &ClusterMap) -> bool {
        self.since.retain(|id, _| map.is_live(*id));
        self.has_resigned &= !self.since.is_empty();
        if self.has_resigned || self.since.len() < 2 || 2 * self.since.len() <= self.responsive.len() {
            return false;
        }
        self.since.values_mut().for_each(|since| *since = now);
        self.has_resigned = true;
        true
    }
}
