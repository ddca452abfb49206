//! Sends the agent's report to the leader, and keeps the latest one for `Inspect` and the metrics.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{self, sleep, sleep_until};
use weft_client::view;
use weft_common::data_thread::DataThreadStopped;
use weft_common::supervisor;
use weft_health::voters::SYNC_MAX;
use weft_leader::HEARTBEAT;
use weft_metadata::client::{MetadataClient, ReportSender};
use weft_rdma::Verbs;
use weft_state::healing::SILENCE;
use weft_state::report::{AgentStatus, PendingSync, REPORT_INTERVAL};
use weft_state::{ClusterMap, Level};

use super::Inspector;
use super::shutdown::{self, LastKnown};
use crate::control::links::{self, PROBE_INTERVAL, Prober};
use crate::metrics::PENDING_SYNC;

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

/// Names a directory with its block device, if the file system has one.
fn name_disk(directory: &Path) -> String {
    let device = rustix::fs::stat(directory).ok().and_then(|stat| {
        let link = format!(
            "/sys/dev/block/{}:{}",
            rustix::fs::major(stat.st_dev),
            rustix::fs::minor(stat.st_dev)
        );
        Some(std::fs::read_link(link).ok()?.file_name()?.to_owned())
    });
    match device {
        Some(device) => format!("{} on /dev/{}", directory.display(), device.display()),
        None => directory.display().to_string(),
    }
}

impl Inspector {
    /// Reports until the agent exits.
    pub(super) async fn report_periodically(self) -> Result<(), DataThreadStopped> {
        let (client, data_dir) = self.wait_for_data_plane().await?;
        supervisor::spawn("free-space-watcher", self.clone().watch_free_space(data_dir));
        supervisor::spawn("rdma-watcher", self.clone().watch_rdma());
        supervisor::spawn("filter-watcher", self.clone().watch_filters());
        supervisor::spawn("adapter-prober", self.clone().probe_adapters());
        supervisor::spawn("adapter-watcher", self.clone().watch_own_adapter());
        supervisor::spawn("link-prober", self.clone().probe_links(client.clone()));
        supervisor::spawn("delay-watcher", self.clone().watch_delays(client.clone()));
        let mut sender = ReportSender::new(client.clone());
        let mut due = time::Instant::now();
        loop {
            sleep_until(due).await;
            due = round_after(&client, REPORT_INTERVAL);
            let called = time::Instant::now();
            let sample = self.data.call(async |state| {
                let ran = time::Instant::now();
                let data_plane = state.data_plane.borrow().clone();
                Some((ran, data_plane?.sample().await))
            });
            let Some((ran, mut sample)) = sample.await? else {
                continue;
            };
            self.record_delay(called, ran);
            sample.report.agent = self.agent_status();
            sample.report.stopping = self.control().stopping;
            sample.report.links = {
                let (probed, map) = &self.control().links;
                links::current(probed, map, &sample.map)
            };
            self.note_shutdown(&sample.map);
            let sample = Arc::new(sample);
            self.control().sample = Some((Instant::now(), Arc::clone(&sample)));
            let sent_at = Instant::now();
            match sender.send(&sample.report).await {
                Ok(()) => self.control().share_link.accepted_at = Some(sent_at),
                Err(error) => tracing::debug!(%error, "the leader did not take the agent's report"),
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
        let mut control = self.control();
        let monitor = control.monitor.borrow().clone();
        let pending = monitor
            .as_ref()
            .map_or(Duration::ZERO, |monitor| monitor.pending_sync());
        metrics::gauge!(PENDING_SYNC).set(pending);
        AgentStatus {
            stalls: control.delays.summarise(time::Instant::now()),
            pending_sync: (pending >= SYNC_MAX).then(|| PendingSync {
                disk: control.data_disk.clone(),
                age_ms: pending.as_millis() as u64,
            }),
            version: weft_common::version().to_owned(),
            max_level: Level::MAX,
            repositories: self.repositories(),
            peers: self
                .config
                .borrow()
                .peers
                .iter()
                .map(|peer| peer.name.clone())
                .collect(),
            filters: crate::filters::installed(),
            clock: Some(weft_security::clock::system_time()),
            rdma_error: control.rdma_error.clone(),
            failing_filters: control.failing_filters.clone(),
            silent_adapters: control.silent_adapters.clone(),
            share_service: control.share_link.report(control.stopping),
            data_dir_free_bytes: control.data_dir_free_bytes,
            failed_task: supervisor::failure().map(str::to_owned),
            raft_error: match &monitor {
                Some(monitor) => monitor.raft_error(),
                None => Some("its metadata service cannot start".to_owned()),
            },
        }
    }

    /// Writes or removes the note of a shutdown, on another thread since the disk may hang.
    fn note_shutdown(&self, map: &ClusterMap) {
        let mut control = self.control();
        if control.noted_shutdown.is_some() == map.shutdown.is_some() {
            return;
        }
        let known = LastKnown::of(map);
        control.noted_shutdown = known.shut_down.then(|| known.clone());
        let file = self.guests_file.with_file_name(shutdown::FILE);
        tokio::task::spawn_blocking(move || {
            if let Err(error) = known.write(&file) {
                tracing::warn!("cannot update {}: {error:#}", file.display());
            }
        });
    }

    /// Measures how late this thread wakes for its heartbeats.
    async fn watch_delays(self, client: MetadataClient) {
        loop {
            let due = round_after(&client, HEARTBEAT).max(time::Instant::now() + ROUND_JITTER);
            sleep_until(due).await;
            self.record_delay(due, time::Instant::now());
        }
    }

    fn record_delay(&self, due: time::Instant, ran: time::Instant) {
        let mut control = self.control();
        let sample = control.sample.as_ref();
        let timeout = sample.map_or(SILENCE, |(_, sample)| sample.map.policy.node_timeout());
        control.delays.record(due, ran, timeout / 2);
    }

    async fn probe_links(self, client: MetadataClient) {
        let mut prober = Prober::default();
        loop {
            sleep_until(round_after(&client, PROBE_INTERVAL)).await;
            let Some(sample) = self.control().current_sample() else {
                continue;
            };
            let probed = prober.probe(&sample.map, sample.node, &sample.report).await;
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
        self.control().data_disk = data_dir.display().to_string();
        let path = data_dir.clone();
        if let Ok(disk) = tokio::task::spawn_blocking(move || name_disk(&path)).await {
            self.control().data_disk = disk;
        }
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
