//! Gathers at the leader what [`impairment`] needs to say which members work.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;
use weft_health::RaftView;
use weft_health::voters::{Impairment, SYNC_MAX, impairment};
use weft_proto::id::NodeId;
use weft_state::map::{Node, node_of};
use weft_state::{ClusterMap, Command};

use super::grpc::voters;
use super::monitor::{Monitor, leads_with_quorum};
use crate::raft::{Proposal, TypeConfig};

/// A little longer than a working voter may take, and shorter than a client waits for one member.
const PROBE_WAIT: Duration = SYNC_MAX.saturating_add(Duration::from_millis(100));

/// A node that has lost its data directory is another member than the member that votes.
fn node(map: &ClusterMap, member: u64) -> Option<&Node> {
    map.nodes
        .get(&node_of(member))
        .filter(|node| node.member() == member)
}

/// Returns the last entry that `member` has persisted. A new leader knows none until the member's first reply.
fn persisted(metrics: &RaftMetrics<TypeConfig>, member: u64) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&member)?.as_ref()?.index)
}

impl Monitor {
    pub(super) fn raft_view(&self, map: &ClusterMap) -> RaftView {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let applied = metrics.last_applied.map_or(0, |last| last.index);
        let voters = voters(&metrics).into_iter().filter_map(|voter| node(map, voter));
        let mut view = RaftView {
            voters: voters.map(|node| node.id).collect(),
            ..RaftView::default()
        };
        for (member, _) in metrics.membership_config.membership().nodes() {
            let Some(node) = node(map, *member) else { continue };
            let unpersisted_since = match persisted(&metrics, *member) {
                Some(index) if Some(index) >= metrics.last_log_index => None,
                Some(index) => {
                    view.entries_behind.insert(node.id, applied.saturating_sub(index));
                    self.log.appended_at(index + 1)
                }
                None => self.log.term_began_at(),
            };
            view.unpersisted_for
                .extend(unpersisted_since.map(|since| (node.id, since.elapsed())));
        }
        view
    }

    /// Returns the voters and learners that do not work.
    pub(super) fn impaired(&self, map: &ClusterMap) -> BTreeMap<NodeId, Impairment> {
        let view = self.raft_view(map);
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let members = stored
            .membership()
            .nodes()
            .filter_map(|(member, _)| node(map, *member));
        members
            .filter_map(|node| {
                let agent = self.reports.status(Instant::now(), node);
                Some((node.id, impairment(node, agent.as_ref(), &view)?))
            })
            .collect()
    }

    /// Waits until each voter has persisted an entry of at most `age_max`, or counts as impaired. A hung disk shows only when it is written
    /// to, so an idle leader appends an entry that changes nothing.
    pub(super) async fn probe_voters(&self, age_max: Duration) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let Some(last) = metrics.last_log_index.filter(|_| leads_with_quorum(&metrics)) else {
            return;
        };
        let is_idle = self
            .log
            .appended_at(last)
            .is_none_or(|at| at.elapsed() >= age_max);
        let impaired = self.shared.read(|state| self.impaired(&state.map));
        if is_idle {
            let raft = self.raft.clone();
            tokio::spawn(async move {
                raft.client_write(Proposal(Command::Batch(Vec::new())))
                    .await
                    .is_ok()
            });
        }
        let wanted = Some(last + u64::from(is_idle));
        let is_settled = |now: &RaftMetrics<TypeConfig>| {
            let is_known =
                |voter: u64| impaired.contains_key(&node_of(voter)) || persisted(now, voter) >= wanted;
            now.current_leader != Some(now.id) || voters(now).into_iter().all(is_known)
        };
        // After the timeout, the voters that are still missing count as impaired.
        _ = self
            .raft
            .wait(Some(PROBE_WAIT))
            .metrics(is_settled, "the voters' disks")
            .await;
    }
}
