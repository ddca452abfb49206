//! The agents' reports, which the leader keeps in memory: one for each node, from its live incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use weft_proto::id::{NodeId, VolumeId};
use weft_state::ClusterMap;
use weft_state::map::Node;
use weft_state::report::{AgentReport, AgentStatus, REPORT_LIFETIME, Reports, collect_host_commands};

/// Largest encoded report. A volume takes some 400 bytes, so this is enough if one node owns all volumes of a cluster.
pub(super) const REPORT_BYTES_MAX: usize = 512 * weft_state::map::VOLUMES_MAX;

/// What this leader has heard from the agents.
#[derive(Debug, Default)]
pub(super) struct ReportStore {
    /// The latest report of each node, and when it arrived.
    latest: Mutex<BTreeMap<NodeId, (Instant, AgentReport)>>,
    is_time_agreed: AtomicBool,
}

impl ReportStore {
    /// Keeps `report` if a live incarnation has sent it.
    pub(super) fn insert(&self, now: Instant, map: &ClusterMap, report: AgentReport) {
        let sender = map.incarnations.get(&report.incarnation);
        if let Some(sender) = sender.filter(|sender| map.is_live(sender.id)) {
            self.lock().insert(sender.node, (now, report));
        }
    }

    /// Returns the fresh reports of live incarnations, and discards all others. A report on a volume counts only for
    /// the volume's current owner and epoch.
    pub(super) fn current(&self, now: Instant, map: &ClusterMap) -> Reports {
        self.current_about(now, map, None)
    }

    /// Like [`Self::current`], with only what the reports say about the volumes `ids`, if any are given.
    pub(super) fn current_about(
        &self,
        now: Instant,
        map: &ClusterMap,
        ids: Option<&BTreeSet<VolumeId>>,
    ) -> Reports {
        let mut reports = self.lock();
        reports.retain(|_, (at, report)| {
            now.saturating_duration_since(*at) <= REPORT_LIFETIME && map.is_live(report.incarnation)
        });
        let current = reports.iter().map(|(node, (at, report))| {
            let mut report = ids.map_or_else(|| report.clone(), |ids| report.restricted_to(ids));
            report.volumes.retain(|id, reported| {
                let owner = map.volumes.get(id).and_then(|volume| volume.phase.owner());
                owner.is_some_and(|owner| {
                    owner.incarnation == report.incarnation
                        && reported.epoch.is_none_or(|epoch| epoch == owner.epoch)
                })
            });
            let age = now.saturating_duration_since(*at).as_secs();
            report.agent.clock = report.agent.clock.map(|clock| clock.saturating_add(age));
            (*node, report)
        });
        let mut current = current.collect();
        collect_host_commands(&mut current);
        current
    }

    /// Returns the status in the fresh report of a node's live incarnation.
    pub(super) fn status(&self, now: Instant, node: &Node) -> Option<AgentStatus> {
        let reports = self.lock();
        let (at, report) = reports.get(&node.id)?;
        let is_current = now.saturating_duration_since(*at) <= REPORT_LIFETIME
            && node.incarnation == Some(report.incarnation);
        is_current.then(|| report.agent.clone())
    }

    /// Whether every live incarnation has reported.
    pub(super) fn is_complete(&self, map: &ClusterMap) -> bool {
        let reports = self.lock();
        let mut live = map
            .incarnations
            .values()
            .filter(|incarnation| map.is_live(incarnation.id));
        live.all(|live| {
            reports
                .get(&live.node)
                .is_some_and(|(_, report)| report.incarnation == live.id)
        })
    }

    /// Whether a fresh report says that hosts are busy.
    pub(super) fn hosts_active(&self, now: Instant) -> bool {
        self.lock()
            .values()
            .any(|(at, report)| report.hosts_active && now.saturating_duration_since(*at) <= REPORT_LIFETIME)
    }

    /// Returns one `fact` that fresh reports state about local drives.
    pub(super) fn of_drives<T: Clone>(
        &self,
        now: Instant,
        fact: fn(&weft_state::report::DriveObservations) -> &BTreeMap<weft_proto::id::DriveId, T>,
    ) -> BTreeMap<weft_proto::id::DriveId, T> {
        let reports = self.lock();
        let fresh = reports
            .values()
            .filter(|(at, _)| now.saturating_duration_since(*at) <= REPORT_LIFETIME);
        fresh
            .flat_map(|(_, report)| fact(&report.drives).clone())
            .collect()
    }

    /// Discards all reports.
    pub(super) fn clear(&self) {
        self.lock().clear();
        self.set_time_agreed(false);
    }

    pub(super) fn set_time_agreed(&self, is_agreed: bool) {
        self.is_time_agreed.store(is_agreed, Ordering::Release);
    }

    /// Returns the cluster time, if most clocks agree on it. A leader's own must not spread to other nodes.
    pub(super) fn agreed_time(&self) -> Option<u64> {
        self.is_time_agreed
            .load(Ordering::Acquire)
            .then(weft_security::unix_now)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, AgentReport)>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
