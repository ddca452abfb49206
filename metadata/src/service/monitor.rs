//! Assesses the cluster's health at the leader, and tells how the local Raft member is.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;
use weft_health::{ClusterHealth, assess, assess_scope};
use weft_security::unix_now;
use weft_state::{ClusterState, Scope};

use super::RaftGroup;
use super::reports::ReportStore;
use crate::log::LogTiming;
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
    pub(super) log: LogTiming,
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

    /// Returns how long this member has waited for the present write to its log.
    #[must_use]
    pub fn pending_sync(&self) -> Duration {
        self.log.pending_sync()
    }

    /// The caller has checked that this member leads.
    pub(super) fn assess(&self) -> ClusterHealth {
        self.shared.read(|state| self.assess_state(state))
    }

    /// Like [`Self::assess`], for a caller that is reading the state.
    pub(super) fn assess_state(&self, state: &ClusterState) -> ClusterHealth {
        let reports = self.reports.current(Instant::now(), &state.map);
        assess(state, &reports, &self.raft_view(&state.map), unix_now())
    }

    /// Like [`Self::assess_state`], for the volumes of `scope`.
    pub(super) fn assess_scope(&self, state: &ClusterState, scope: &Scope) -> ClusterHealth {
        let reports = |ids: Option<&_>| self.reports.current_about(Instant::now(), &state.map, ids);
        assess_scope(state, scope, reports, &self.raft_view(&state.map), unix_now())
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
