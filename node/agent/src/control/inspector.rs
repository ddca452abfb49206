//! The `Inspect` RPC. It bypasses the admin request queue, because a request may be blocked on a hung drive, which is
//! just when an operator needs to see the agent's state.

mod adapters;
mod reporter;
mod shares;
mod shutdown;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use serde_json::{Value, json};
use tokio::sync::watch;
use weft_client::{IN_NO_CLUSTER, unix_now};
use weft_common::data_thread::{DataThread, DataThreadStopped};
use weft_common::supervisor;
use weft_health::assess_agent;
use weft_metadata::service::{MetadataService, Monitor};
use weft_proto::grpc::admin::StateParts;
use weft_proto::id::{NodeId, PoolId, VolumeId};
use weft_state::fitness::Link;
use weft_state::map::Volume;
use weft_state::report::REPORT_LIFETIME;
use weft_state::{ClusterMap, Level};

use super::reload::LiveConfig;
use crate::data::{DataThreadState, Sample, persisted_guests};
use crate::metrics::Snapshot;
use shutdown::LastKnown;

/// Collects the agent's live state. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inspector {
    data: DataThread<DataThreadState>,
    guests_file: PathBuf,
    config: LiveConfig,
    control: Arc<Mutex<ControlState>>,
}

/// The control plane's part of the live state.
#[derive(Default)]
struct ControlState {
    in_cluster: bool,
    /// The agent is handing its work over before it exits.
    stopping: bool,
    /// The cluster map as last applied by the local metadata service.
    map: Option<watch::Receiver<Arc<ClusterMap>>>,
    /// The local metadata service, unless it has never started.
    monitor: watch::Sender<Option<Monitor>>,
    data_dir_free_bytes: Option<u64>,
    /// The data directory and its device.
    data_disk: String,
    delays: stalls::Delays,
    /// The shutdown that is noted in the data directory.
    noted_shutdown: Option<LastKnown>,
    rdma_error: Option<String>,
    failing_filters: BTreeMap<String, String>,
    silent_adapters: BTreeMap<String, weft_state::fitness::Symptom>,
    share_link: shares::Link,
    /// The guests of this server's adapter that have no path, if an adapter replies.
    guests_without_path: Option<usize>,
    /// What keeps the agent from its certificate, or from confirming the security phase.
    security_obstacle: Option<String>,
    /// The latest probes of other nodes, and the map that they were made with.
    links: (BTreeMap<NodeId, Link>, Arc<ClusterMap>),
    /// The latest report, and when it was taken.
    sample: Option<(Instant, Arc<Sample>)>,
}

impl ControlState {
    /// Returns the latest report, unless the data thread has stopped responding.
    fn current_sample(&self) -> Option<Arc<Sample>> {
        let (at, sample) = self.sample.as_ref()?;
        (at.elapsed() <= REPORT_LIFETIME).then(|| Arc::clone(sample))
    }

    /// Returns the newer of the maps of the local metadata service and of the data plane.
    fn latest_map(&self) -> Option<Arc<ClusterMap>> {
        let local = self.map.iter().map(|map| map.borrow().clone());
        let followed = self.current_sample().map(|sample| Arc::clone(&sample.map));
        local
            .chain(followed)
            .max_by_key(|map| (map.version, !map.is_partial))
    }
}

/// Collects the inputs of the health metrics. It does not wait for the data thread.
fn snapshot(control: &Mutex<ControlState>) -> Option<Snapshot> {
    let control = control.lock().unwrap_or_else(PoisonError::into_inner);
    let sample = control.current_sample();
    let monitor = control.monitor.borrow().clone();
    let guests_without_path = control.guests_without_path;
    let map = control.latest_map()?;
    drop(control);
    let health = monitor.and_then(|monitor| monitor.health());
    Some(Snapshot {
        map,
        owned: sample.map(|sample| (sample.report.clone(), sample.host_io.clone())),
        health,
        guests_without_path,
    })
}

impl Inspector {
    /// Returns the connections of `host`, or `None` while the agent serves no host.
    pub(super) async fn connections_of(
        &self,
        host: weft_proto::nqn::Nqn,
    ) -> Option<weft_client::HostConnections> {
        let found = self
            .data
            .call(async move |state| Some(state.data_plane.borrow().as_ref()?.roster.connections_of(&host)));
        found.await.ok()?
    }

    pub(super) fn new(data: DataThread<DataThreadState>, guests_file: PathBuf, config: LiveConfig) -> Self {
        let control = ControlState {
            noted_shutdown: LastKnown::read(&guests_file.with_file_name(shutdown::FILE)),
            ..ControlState::default()
        };
        Self {
            data,
            guests_file,
            config,
            control: Arc::new(Mutex::new(control)),
        }
    }

    /// Notes that the node belongs to a cluster, and starts its reports and its health metrics.
    pub(super) fn set_in_cluster(&self) {
        if !std::mem::replace(&mut self.control().in_cluster, true) {
            supervisor::spawn("reporter", self.clone().report_periodically());
            // Not the whole inspector, which would keep the data thread from exiting.
            let control = Arc::downgrade(&self.control);
            crate::metrics::set_snapshot_source(move || snapshot(&*control.upgrade()?));
        }
    }

    /// Notes that the agent is about to exit, so that other agents do not hand their volumes to it.
    pub(super) fn set_stopping(&self) {
        self.control().stopping = true;
    }

    pub(super) fn set_security_obstacle(&self, obstacle: Option<String>) {
        self.control().security_obstacle = obstacle;
    }

    /// Returns the data plane's map, or an empty one while the agent serves nothing.
    pub(super) async fn served_map(&self) -> Arc<ClusterMap> {
        let map = self
            .data
            .call(async |state| Some(state.data_plane.borrow().as_ref()?.map()));
        map.await.ok().flatten().unwrap_or_default()
    }

    /// Removes from the live state what concerns other pools.
    pub(super) async fn restrict(&self, tree: &mut Value, pools: &BTreeSet<PoolId>) {
        let map = self.served_map().await;
        let is_own = |volume: Option<&Volume>| volume.is_some_and(|volume| pools.contains(&volume.pool));
        let with_id = |id: &str| map.volumes.get(&VolumeId(id.strip_prefix('v')?.parse().ok()?));
        let Some(tree) = tree.as_object_mut() else { return };
        tree.retain(|field, value| {
            match (field.as_str(), value.as_object_mut()) {
                ("volumes" | "connected_hosts", Some(by_id)) => by_id.retain(|id, _| is_own(with_id(id))),
                ("guests", Some(by_name)) => by_name.retain(|name, _| is_own(map.volume_named(name))),
                ("state" | "incarnation" | "version" | "max_level" | "stopping" | "members", _) => {}
                _ => return false,
            }
            true
        });
    }

    /// Notes that the local metadata service is running.
    pub(super) fn set_metadata_service(&self, service: &MetadataService) {
        let mut control = self.control();
        control.map = Some(service.local_map());
        control.monitor.send_replace(Some(service.monitor()));
    }

    /// Returns the local metadata service, which a restart of that service replaces.
    pub(super) fn watch_monitor(&self) -> watch::Receiver<Option<Monitor>> {
        self.control().monitor.subscribe()
    }

    pub(super) fn node_name(&self) -> String {
        self.config.borrow().name.clone()
    }

    fn repositories(&self) -> BTreeSet<String> {
        let config = self.config.borrow();
        config
            .api
            .repositories
            .iter()
            .map(|one| one.name.clone())
            .collect()
    }

    /// Returns the newest map that this agent has, without waiting for a leader or for the data thread.
    pub(super) fn latest_map(&self) -> Option<Arc<ClusterMap>> {
        self.control().latest_map()
    }

    fn control(&self) -> std::sync::MutexGuard<'_, ControlState> {
        self.control.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `parts` of the live state as JSON.
    pub(crate) async fn inspect(&self, parts: StateParts) -> Result<Value, DataThreadStopped> {
        let mut tree = self.cluster_state(parts).await?;
        tree["version"] = json!(weft_common::version());
        tree["max_level"] = json!(Level::MAX);
        tree["repositories"] = json!(self.repositories());
        tree["metrics_listen"] = json!(self.config.borrow().metrics_listen);
        tree["stopping"] = json!(self.control().stopping);
        if let Some(obstacle) = &self.control().security_obstacle {
            tree["security_obstacle"] = json!(obstacle);
        }
        Ok(tree)
    }

    async fn cluster_state(&self, parts: StateParts) -> Result<Value, DataThreadStopped> {
        if !self.control().in_cluster {
            return Ok(json!({ "state": IN_NO_CLUSTER }));
        }
        let has_health = parts.health;
        let serving = self.data.call(async move |state| {
            let data_plane = state.data_plane.borrow().clone();
            Some(data_plane?.inspect(&parts).await)
        });
        let mut tree = serving.await?.unwrap_or_else(|| {
            // Persisted guests are reattached as soon as the agent serves, so they count as attached.
            let guests = persisted_guests::read(&self.guests_file).unwrap_or_default();
            let paths = guests.into_iter().map(|(volume, guest)| (volume, guest.path));
            json!({ "state": "starting", "guests": paths.collect::<BTreeMap<_, _>>() })
        });
        let sample = self.control().current_sample();
        if let Some(sample) = sample.filter(|_| has_health) {
            tree["health"] = json!(assess_agent(&sample.map, sample.node, &sample.report, unix_now()));
            tree["report"] = json!(sample.report);
        }
        // For a client that finds no leader.
        let control = self.control();
        let known = control.latest_map().map(|map| LastKnown::of(&map)).into_iter();
        if let Some(known) = known
            .chain(control.noted_shutdown.clone())
            .max_by_key(|known| known.map_version)
        {
            tree["map_version"] = json!(known.map_version);
            tree["shut_down"] = json!(known.shut_down);
            tree["members"] = json!(known.members);
        }
        Ok(tree)
    }
}
