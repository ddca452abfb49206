//! Assesses the cluster's health at the leader, and tells how the local Raft member is.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;
use weft_security::unix_now;
use weft_state::health::{ClusterHealth, RaftView, assess};
use weft_state::map::node_of;

use super::RaftGroup;
use super::grpc::voters;
use super::reports::ReportStore;
use crate::raft::TypeConfig;
use crate::store::Shared;

/// A leader that no majority has acknowledged for this long no longer counts as one in metrics. Guessed: several
/// elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// A read-only view of a [`MetadataService`](super::MetadataService). Cheap to clone.
#[derive(Clone, Debug)]
pub struct Monitor {
    pub(super) raft: RaftGroup,
    pub(super) shared: Arc<Shared>,
    pub(super) reports: Arc<ReportStore>,
}

impl Monitor {
    /// Returns the cluster's health if this member leads and a majority has acknowledged it lately.
    #[must_use]
    pub fn health(&self) -> Option<ClusterHealth> {
        let leads = leads_with_quorum(&self.raft.metrics().borrow_watched());
        leads.then(|| self.assess())
    }

    /// Returns why the Raft member has stopped, or `None` while it runs.
    #[must_use]
    pub fn raft_error(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// The caller has checked that this member leads.
    pub(super) fn assess(&self) -> ClusterHealth {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let applied = metrics.last_applied.map_or(0, |last| last.index);
        self.shared.read(|state| {
            // A node that has lost its data directory is another member than the one that votes.
            let node = |member: u64| {
                let node = state.map.nodes.get(&node_of(member))?;
                (node.member() == member).then_some(node.id)
            };
            let followers = metrics.replication.iter().flatten();
            let behind =
                followers
                    .filter(|(member, _)| **member != metrics.id)
                    .filter_map(|(member, matched)| {
                        // A new leader knows no position until the follower's first reply.
                        Some((node(*member)?, applied.saturating_sub(matched.as_ref()?.index)))
                    });
            let raft = RaftView {
                voters: voters(&metrics).into_iter().filter_map(node).collect(),
                entries_behind: behind.collect(),
            };
            let reports = self.reports.current(Instant::now(), &state.map);
            assess(state, &reports, &raft, unix_now())
        })
    }
}

/// openraft's leader keeps its role when it loses all followers.
pub(super) fn leads_with_quorum(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.running_state.is_ok()
        && metrics.current_leader == Some(metrics.id)
        && metrics
            .last_quorum_acked
            .is_some_and(|at| at.elapsed() < QUORUM_TIMEOUT)
}
