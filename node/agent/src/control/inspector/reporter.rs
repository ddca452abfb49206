//! Sends the agent's report to the leader, and keeps the latest one for `Inspect` and the metrics.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{self, sleep, sleep_until};
use weft_client::view;
use weft_common::data_thread::DataThreadStopped;
use weft_common::supervisor;
use weft_metadata::client::MetadataClient;
use weft_rdma::Verbs;
use weft_state::report::{AgentStatus, REPORT_INTERVAL};
use weft_state::{ClusterMap, Level};

use super::Inspector;
use crate::control::links::{self, PROBE_INTERVAL, Prober};

/// Interval at which the reporter checks whether the data plane has started. The leader misses its report until then.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between two readings of the data directory's free space.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between two checks of RDMA, and of the filters.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How much the time of a heartbeat round may vary between two replies of the leader. Guessed.
const ROUND_JITTER: Duration = Duration::from_millis(10);

/// Returns the last heartbeat round within `interval` from now.
fn round_after(client: &MetadataClient, interval: Duration) -> time::Instant {
    client.round_before(time::Instant::now() + interval + ROUND_JITTER)
}

impl Inspector {
    /// Reports until the agent exits.
    pub(super) async fn report_periodically(self) -> Result<(), DataThreadStopped> {
        let (client, data_dir) = self.wait_for_data_plane().await?;
        supervisor::spawn("free-space-watcher", self.clone().watch_free_space(data_dir));
        supervisor::spawn("rdma-watcher", self.clone().watch_rdma());
        supervisor::spawn("filter-watcher", self.clone().watch_filters());
        supervisor::spawn("link-prober", self.clone().probe_links(client.clone()));
        let mut due = time::Instant::now();
        loop {
            sleep_until(due).await;
            due = round_after(&client, REPORT_INTERVAL);
            let sample = self.data.call(async |state| {
                let data_plane = state.data_plane.borrow().clone();
                Some(data_plane?.sample().await)
            });
            let Some(mut sample) = sample.await? else {
                continue;
            };
            sample.report.agent = self.agent_status();
            sample.report.stopping = self.control().stopping;
            sample.report.links = {
                let (probed, map) = &self.control().links;
                links::current(probed, map, &sample.map)
            };
            let report = sample.report.clone();
            self.control().sample = Some((Instant::now(), Arc::new(sample)));
            if let Err(error) = client.report(report).await {
                tracing::debug!(%error, "the leader did not take the agent's report");
            }
        }
    }

    async fn wait_for_data_plane(&self) -> Result<(MetadataClient, PathBuf), DataThreadStopped> {
        loop {
            let started = self.data.call(async |state| {
                let data_plane = state.data_plane.borrow();
                let data_plane = data_plane.as_ref()?;
                Some((data_plane.client().clone(), data_plane.data_dir().to_owned()))
            });
            match started.await? {
                Some(started) => return Ok(started),
                None => sleep(START_POLL_INTERVAL).await,
            }
        }
    }

    fn agent_status(&self) -> AgentStatus {
        let control = self.control();
        AgentStatus {
            version: weft_common::version().to_owned(),
            max_level: Level::MAX,
            repositories: self.repositories.clone(),
            filters: crate::filters::installed(),
            clock: Some(weft_security::clock::system_time()),
            rdma_error: control.rdma_error.clone(),
            failing_filters: control.failing_filters.clone(),
            data_dir_free_bytes: control.data_dir_free_bytes,
            failed_task: supervisor::failure().map(str::to_owned),
            raft_error: match &control.monitor {
                Some(monitor) => monitor.raft_error(),
                None => Some("its metadata service cannot start".to_owned()),
            },
        }
    }

    async fn probe_links(self, client: MetadataClient) {
        let mut prober = Prober::default();
        loop {
            sleep_until(round_after(&client, PROBE_INTERVAL)).await;
            let Some(sample) = self.control().current_sample() else {
                continue;
            };
            let probed = prober.probe(&sample.map, sample.node).await;
            self.control().links = (
                probed,
                Arc::new(ClusterMap {
                    nodes: sample.map.nodes.clone(),
                    ..ClusterMap::default()
                }),
            );
        }
    }

    /// Finds the filters that would fail if their volume came here, as for lack of a key file.
    async fn watch_filters(self) {
        while !crate::filters::installed().is_empty() {
            sleep(CHECK_INTERVAL).await;
            let Some(sample) = self.control().current_sample() else {
                continue;
            };
            let failing = tokio::task::spawn_blocking(move || crate::filters::failing(&sample.map)).await;
            self.control().failing_filters = failing.unwrap_or_default();
        }
        std::future::pending().await
    }

    /// A listener gets no event when its address is removed, so this asks.
    async fn watch_rdma(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(sample) = self.control().current_sample() else {
                continue;
            };
            let address = sample
                .map
                .nodes
                .get(&sample.node)
                .and_then(|node| node.fabric.rdma);
            let has_rdma_drive = view::drives(&sample.map).any(|drive| !drive.home.transport().is_tcp());
            let mut error = None;
            if address.is_some() || has_rdma_drive && !sample.map.is_witness(sample.node) {
                let check = move || {
                    Verbs::check(address.map(|address| address.ip())).and(Verbs::check_room_for_hosts())
                };
                let checked = tokio::task::spawn_blocking(check).await;
                error = checked.ok().and_then(Result::err).map(|error| error.to_string());
            }
            let former = std::mem::replace(&mut self.control().rdma_error, error.clone());
            if let Some(error) = error.filter(|error| former.as_ref() != Some(error)) {
                tracing::warn!("RDMA is impaired: {error}");
            }
        }
    }

    /// A task of its own, since the file system may hang.
    async fn watch_free_space(self, data_dir: PathBuf) {
        loop {
            let path = data_dir.clone();
            let space = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&path)).await;
            // Some file systems state no size at all.
            let space = space.ok().and_then(Result::ok).filter(|space| space.f_blocks > 0);
            self.control().data_dir_free_bytes =
                space.map(|space| space.f_bavail.saturating_mul(space.f_frsize));
            sleep(FREE_SPACE_INTERVAL).await;
        }
    }
}
