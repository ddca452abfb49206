//! Assesses the cluster's health at the leader, and tells how the local Raft member is.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;
use weft_health::{ClusterHealth, assess, assess_scope};
use weft_proto::id::NodeId;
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

/// How long a new leader waits for the agents' reports before it states its findings without them.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_secs(10);

/// A read-only view of a [`MetadataService`](super::MetadataService). Cheap to clone.
#[derive(Clone, Debug)]
pub struct Monitor {
    pub(super) raft: RaftGroup,
    pub(super) shared: Arc<Shared>,
    pub(super) reports: Arc<ReportStore>,
    pub(super) log: LogTiming,
    /// The last term in which this member was seen to lead, and since when it waits for that term's first reports.
    pub(super) leads_since: Arc<Mutex<(u64, Option<Instant>)>>,
}

impl Monitor {
    /// Returns the cluster's health if this member [leads](Self::leads). A new leader first waits for the agents' reports,
    /// without which many findings would seem to have ended.
    #[must_use]
    pub fn health(&self) -> Option<ClusterHealth> {
        let term = self.leading_term()?;
        let has_all_reports = self.has_all_reports();
        let mut known = self.leads_since.lock().unwrap_or_else(PoisonError::into_inner);
        if known.0 != term {
            *known = (term, Some(Instant::now()));
        }
        known
            .1
            .take_if(|since| has_all_reports || since.elapsed() >= FIRST_REPORTS_TIMEOUT);
        let is_informed = known.1.is_none();
        drop(known);
        is_informed.then(|| self.assess())
    }

    /// Whether this member leads, has applied the entries of all earlier leaders, and was acknowledged by a majority lately.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leading_term().is_some()
    }

    fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id().term;
        let is_current = metrics
            .last_applied
            .is_some_and(|last| last.leader_id.term == term);
        (is_current && leads_with_quorum(&metrics)).then_some(term)
    }

    /// Whether every live agent has reported to this member.
    #[must_use]
    pub fn has_all_reports(&self) -> bool {
        self.read(|state| self.reports.is_complete(&state.map))
    }

    /// Reads the state as this member has applied it, with its secrets. No command is applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&ClusterState) -> T) -> T {
        self.shared.read(read)
    }

    /// Returns the nodes that hold the state, by this member's last membership.
    #[must_use]
    pub fn members(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members
            .map(|(member, _)| weft_state::map::node_of(*member))
            .collect()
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
    // openraft records no acknowledgement for a leader without followers.
    let voters = metrics.membership_config.membership().voter_ids();
    let has_quorum = voters.eq([metrics.id])
        || metrics
            .last_quorum_acked
            .is_some_and(|at| at.elapsed() < QUORUM_TIMEOUT);
    metrics.running_state.is_ok() && metrics.current_leader == Some(metrics.id) && has_quorum
}
