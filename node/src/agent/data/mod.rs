//! The data plane: one incarnation's drives, NVMe target and volume engines. They run on the data thread and follow the
//! cluster map.

pub(crate) mod env;
pub(crate) mod guests;
mod host_authentication;
mod host_tls;
mod metadata;
pub(crate) mod network;
pub(super) mod persisted_guests;
mod presenter;
mod report;
mod resources;
pub(crate) mod route;
pub(crate) mod secrets;
pub(super) mod target_names;
pub(super) mod thread;
mod time_slice;
mod timer_table;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::sync::watch;
use weft_incarnation::fabric::{Fabric, IncarnationIdentity};
use weft_incarnation::forwarding::COMMAND_QUIESCE;
use weft_incarnation::ownership::{Ownership, Parts};
use weft_incarnation::published::Published;
use weft_incarnation::reach::ReservationKey;
use weft_metadata::client::MetadataClient;
use weft_proto::id::{DriveId, NodeId, VolumeId};
use weft_state::map::{Cluster, ClusterMap, NODES_MAX, Node};
use weft_state::security::Phase;
use weft_target::{Registry, RegistryConfig};
use weft_volume::engine::Engine;
use weft_volume::seams::Env;

use super::cluster_keys::ClusterKeys;
use super::drives::lifecycle::{ActiveDrive, FailedDrive};
use super::drives::local::{LocalDrive, OpenDrives};
use super::drives::remote_transport::RemoteTransport;
use super::drives::survey::SurveyedExternal;
use super::drives::upkeep::Upkeep;
use crate::config::{EngineConfig, FabricConfig};
use env::TokioEnv;
use guests::Guests;
use metadata::GrpcMetadata;
use network::Network;
use presenter::Presenter;
pub(crate) use presenter::{MODEL, NSID, serial};
pub(crate) use report::Sample;
use report::Sampler;

/// Controller IDs per node in each subsystem. Nodes present the same subsystems, so their ranges must not overlap.
const CNTLIDS_PER_NODE: u16 = 512;
// Controller identifiers from 0xfff0 on are reserved.
const _: () = assert!(NODES_MAX as u32 * CNTLIDS_PER_NODE as u32 <= 0xfff0);

/// Minimum uptime before a task panic ends the incarnation. The cause of a panic may move with its volume, and would
/// otherwise restart one agent after another in a tight loop.
const MIN_UPTIME_BEFORE_PANIC_RESTART: Duration = Duration::from_secs(600);

/// The state that the data thread owns. Drives are opened before the data plane starts.
#[derive(Default)]
pub(crate) struct DataThreadState {
    pub(super) drives: OpenDrives,
    pub(super) data_plane: RefCell<Option<Rc<DataPlane>>>,
    /// The local drives that the agent has left out and that `weft recover` is reading.
    pub(super) reopened: RefCell<Vec<Rc<LocalDrive>>>,
    /// The external drives that `weft recover` is reading.
    pub(super) surveyed: RefCell<Vec<SurveyedExternal>>,
}

impl DataThreadState {
    /// The open drive at `path`, which may have failed since it was opened.
    pub(super) fn drive(&self, path: &Path) -> anyhow::Result<Rc<LocalDrive>> {
        let drives = self.drives.borrow();
        let found = drives.iter().find(|drive| drive.path == path).cloned();
        found.with_context(|| format!("drive {} is no longer open", path.display()))
    }
}

/// The control plane's inputs for starting the data plane.
pub(crate) struct DataPlaneOptions {
    pub(crate) cluster: Cluster,
    pub(crate) node: NodeId,
    pub(crate) node_name: String,
    pub(crate) identity: IncarnationIdentity,
    pub(crate) client: MetadataClient,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    /// The directory with the persisted drives, reservations and guests.
    pub(crate) data_dir: PathBuf,
    pub(crate) nvme: TcpListener,
    pub(crate) discovery: TcpListener,
    pub(crate) engine: EngineConfig,
    pub(crate) limits: weft_target::Limits,
    pub(crate) guests: crate::config::GuestsConfig,
    /// Keep-alive timeout of associations with remote drives.
    pub(crate) keep_alive: Duration,
    /// The transport and the addresses for other nodes.
    pub(crate) network: FabricConfig,
    /// This agent's certificate, and whom it trusts.
    pub(crate) security: weft_security::Identity,
    pub(crate) cluster_keys: Arc<ClusterKeys>,
}

/// The data plane of one incarnation. Its drive handling is in [`lifecycle`](super::drives::lifecycle).
pub(crate) struct DataPlane {
    pub(super) cluster: Cluster,
    pub(super) node: NodeId,
    pub(super) node_name: String,
    pub(super) client: MetadataClient,
    pub(super) map: watch::Receiver<Arc<ClusterMap>>,
    /// The map version that the data thread has applied.
    followed: Rc<Published<Arc<ClusterMap>>>,
    pub(super) data_dir: PathBuf,
    pub(super) keep_alive: Duration,
    pub(super) fabric: Rc<Fabric>,
    pub(super) network: Rc<Network>,
    pub(super) presenter: Rc<Presenter>,
    ownership: Rc<Ownership>,
    guests: Guests,
    sampler: RefCell<Sampler>,
    pub(super) open_drives: OpenDrives,
    /// The local drives that are in service.
    pub(super) local: RefCell<BTreeMap<DriveId, ActiveDrive>>,
    /// Local drives that have failed and are not yet removed from the cluster.
    pub(super) failed: RefCell<BTreeMap<DriveId, FailedDrive>>,
    /// Local drives that were missing at startup and are not yet in service.
    pub(super) missing: RefCell<BTreeSet<DriveId>>,
    /// Drives of other nodes, and external drives.
    pub(super) remote: RefCell<BTreeMap<DriveId, Rc<RemoteTransport>>>,
    pub(super) target_names: target_names::TargetNames,
    pub(super) upkeep: Upkeep,
    pub(super) secrets: Arc<secrets::SecretCache>,
    cluster_keys: Arc<ClusterKeys>,
}

impl DataPlane {
    /// Brings this server's drives into service, then listens, then follows the map.
    ///
    /// # Errors
    /// A listener cannot be used. An unusable drive is not an error: it is logged and left out.
    pub(crate) async fn start(
        options: DataPlaneOptions,
        open_drives: OpenDrives,
    ) -> anyhow::Result<Rc<Self>> {
        let DataPlaneOptions {
            cluster,
            node,
            node_name,
            identity,
            client,
            map,
            data_dir,
            nvme,
            discovery,
            engine,
            limits,
            guests,
            keep_alive,
            security,
            network,
            cluster_keys,
        } = options;
        let first = Node::place(node) * CNTLIDS_PER_NODE;
        let registry = Registry::new(RegistryConfig {
            cntlid_min: first + 1,
            cntlid_max: first + CNTLIDS_PER_NODE - 1,
            command_quiesce: COMMAND_QUIESCE,
            io_queues_max: crate::config::LimitsConfig::IO_QUEUES_MAX,
            // Only a volume's owner can make a Compare and Write atomic over all paths.
            fused_per_association: false,
            ..RegistryConfig::default()
        });
        let secrets = secrets::SecretCache::start(client.clone(), map.clone());
        registry.set_authenticator(Rc::new(host_authentication::HostAuthentication(secrets.clone())));
        registry.set_limits(limits);
        let env = Rc::new(TokioEnv::new());
        let panicked = env.panicked();
        let env: Rc<dyn Env> = env;
        let fabric = Fabric::new(identity, env.clone());
        tokio::task::spawn_local(restart_after_panic(panicked, fabric.clone()));
        let followed = Published::new(map.borrow().clone());
        let network = Network::new(
            cluster.id,
            node,
            network,
            security.clone(),
            map.clone(),
            followed.clone(),
        );
        tokio::task::spawn_local(network.clone().publish(client.clone(), identity.incarnation));
        let presenter = Presenter::new(
            registry.clone(),
            cluster.id,
            node,
            env.clone(),
            Rc::new(GrpcMetadata(client.clone())),
            followed.clone(),
            network.dialer(),
        );
        let upkeep = Upkeep::new(env.clone(), Rc::new(GrpcMetadata(client.clone())));
        let ownership = Ownership::new(Parts {
            cluster: cluster.clone(),
            node,
            metadata: Rc::new(GrpcMetadata(client.clone())),
            env,
            fabric: fabric.clone(),
            observer: presenter.clone(),
            resources: Rc::new(resources::NodeResources {
                presenter: presenter.clone(),
                map: followed.clone(),
                security,
                keys: Arc::clone(&cluster_keys),
            }),
            map: followed.clone(),
            settings: engine.settings(),
            bounds: engine.bounds(),
        });
        let guests = Guests::new(
            registry.clone(),
            cluster.id,
            node,
            map.clone(),
            data_dir.join(persisted_guests::FILE),
            guests,
        );
        let data_plane = Rc::new(Self {
            cluster,
            node,
            node_name,
            client,
            map,
            followed,
            data_dir,
            keep_alive,
            fabric,
            network,
            presenter,
            ownership,
            guests,
            sampler: RefCell::default(),
            open_drives: Rc::clone(&open_drives),
            local: RefCell::default(),
            failed: RefCell::default(),
            missing: RefCell::default(),
            remote: RefCell::default(),
            target_names: Default::default(),
            upkeep,
            secrets,
            cluster_keys,
        });
        let drives = open_drives.borrow().clone();
        for drive in drives {
            data_plane.add_local_or_skip(drive).await;
        }
        data_plane.report_absent_drives().await;
        // Accept connections only now, after all dead incarnations have been fenced on the local drives.
        let nvme = tokio::net::TcpListener::from_std(nvme).context("nvme_listen")?;
        let discovery = tokio::net::TcpListener::from_std(discovery).context("discovery_listen")?;
        let hosts = host_tls::HostAcceptor::new(data_plane.secrets.clone())?;
        data_plane
            .network
            .serve(&registry, nvme, discovery, Some(hosts))
            .await?;
        tokio::task::spawn_local(data_plane.clone().follow());
        tokio::task::spawn_local(data_plane.clone().resolve_target_names());
        let metadata = Rc::new(GrpcMetadata(data_plane.client.clone()));
        tokio::task::spawn_local(data_plane.fabric.clone().keep_registrations_on_record(metadata));
        tokio::task::spawn_local(data_plane.ownership.clone().keep_within_bounds());
        tokio::task::spawn_local(data_plane.ownership.clone().watch_leases());
        tokio::task::spawn_local(data_plane.ownership.clone().heal());
        tokio::task::spawn_local(data_plane.ownership.clone().fence_on_third_parties());
        tokio::task::spawn_local(data_plane.clone().keep_catalogs());
        data_plane.guests.restore();
        Ok(data_plane)
    }

    /// Completes when this incarnation has been fenced.
    pub(crate) async fn wait_until_fenced(&self) {
        self.fabric.wait_until_fenced().await;
    }

    /// Checks whether the data plane lets this node confirm `phase` of `weft security enable`. The check of
    /// [`Phase::Checking`] connects to every other node, and may take three seconds.
    ///
    /// # Errors
    /// What this node still waits for, with the other node's name and address.
    pub(crate) async fn is_ready_for(&self, phase: Phase) -> Result<(), String> {
        self.network.is_ready_for(phase).await
    }

    /// Returns the engine that serves `volume` here, with the map that the data thread has applied.
    pub(crate) fn engine(&self, volume: VolumeId) -> Option<(Engine, Arc<ClusterMap>)> {
        Some((self.presenter.engine(volume)?.0, self.followed.borrow().clone()))
    }

    /// The guests of this server.
    pub(crate) fn guests(&self) -> &Guests {
        &self.guests
    }

    /// Waits until the cluster map contains `drive`.
    pub(crate) async fn wait_for_drive(&self, drive: DriveId) {
        let mut map = self.map.clone();
        // The watch closes only when the agent exits.
        let _ = map.wait_for(|map| map.drives.contains_key(&drive)).await;
    }

    /// Returns the live state as JSON.
    pub(crate) fn inspect(&self) -> serde_json::Value {
        serde_json::json!({
            "incarnation": self.fabric.identity().incarnation.to_string(),
            "drives": self.fabric.inspect(),
            "volumes": self.ownership.inspect(),
            "fabric": self.network.inspect(),
            "guests": self.guests.inspect(),
            "connected_hosts": self.presenter.connected_hosts(),
        })
    }

    /// Applies each new version of the cluster map.
    async fn follow(self: Rc<Self>) {
        let (mut receiver, mut is_outdated) = (self.map.clone(), false);
        loop {
            let map = receiver.borrow_and_update().clone();
            if let Some(outdated) = map
                .outdated
                .as_ref()
                .filter(|_| !std::mem::replace(&mut is_outdated, true))
            {
                tracing::error!(
                    drive = outdated.drive,
                    "the metadata is older than the drives, so no volume is served; {}",
                    weft_state::recovery::Outdated::REMEDY
                );
            }
            self.followed.replace(map.clone());
            metrics::gauge!(crate::metrics::CLUSTER_LEVEL).set(map.level.0);
            self.network.update_plans();
            self.follow_drives(&map);
            self.presenter.follow(&map);
            self.ownership.follow(&map);
            self.fence_dead(&map);
            if self.guests.follow_map() {
                let this = self.clone();
                tokio::task::spawn_local(async move { this.guests.persist_or_warn().await });
            }
            if receiver.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Ends the incarnation after a task panic, so that complete engines take over its volumes.
async fn restart_after_panic(panicked: impl Future<Output = ()>, fabric: Rc<Fabric>) {
    let started = Instant::now();
    panicked.await;
    let delay = MIN_UPTIME_BEFORE_PANIC_RESTART.saturating_sub(started.elapsed());
    tracing::error!(
        ?delay,
        "data plane task panicked; the agent restarts after the delay and its volumes fail over"
    );
    tokio::time::sleep(delay).await;
    fabric.give_up();
}

/// A random nonzero reservation key.
pub(crate) fn random_reservation_key() -> ReservationKey {
    ReservationKey(rand::random_range(1..=u64::MAX))
}
