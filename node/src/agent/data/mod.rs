//! The data side of a member: one incarnation's drives, fabric, presentation and ownership, all following the cluster
//! map.

pub(crate) mod env;
mod guests;
mod metadata;
pub(super) mod persisted_guests;
mod presenter;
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
use weft_incarnation::ownership::{Ownership, Parts};
use weft_incarnation::published::Published;
use weft_incarnation::reach::ReservationKey;
use weft_metadata::client::MetadataClient;
use weft_proto::id::{DriveId, NodeId};
use weft_state::map::{Cluster, ClusterMap, NODES_MAX, Node};
use weft_target::{Registry, RegistryConfig};
use weft_volume::seams::Env;

use super::drives::lifecycle::{Failed, InService};
use super::drives::local::{LocalDrive, OpenDrives};
use super::drives::remote_transport::RemoteReach;
use super::route::COMMAND_QUIESCE;
use crate::config::EngineConfig;
use env::TokioEnv;
use guests::Guests;
use metadata::OverGrpc;
use presenter::Presenter;

/// Controller identifiers of one node in each subsystem: nodes present the same subsystems, and their ranges must not
/// meet.
const CNTLIDS_PER_NODE: u16 = 512;
// Controller identifiers from 0xfff0 on are reserved.
const _: () = assert!(NODES_MAX as u32 * CNTLIDS_PER_NODE as u32 <= 0xfff0);

/// An incarnation does not end sooner because a task has panicked. What makes one panic may follow its volume, and would end
/// one agent after the other, again and again.
const PANICS_APART: Duration = Duration::from_secs(600);

/// What the data thread holds.
#[derive(Default)]
pub(crate) struct Plane {
    pub(super) drives: OpenDrives,
    pub(super) member: RefCell<Option<Rc<Member>>>,
}

impl Plane {
    /// The open drive at `path`, which may have failed since it was opened.
    pub(super) fn drive(&self, path: &Path) -> anyhow::Result<Rc<LocalDrive>> {
        let drives = self.drives.borrow();
        let found = drives.iter().find(|drive| drive.path == path).cloned();
        found.with_context(|| format!("drive {} is not there any more", path.display()))
    }
}

/// Everything the control side knows when it starts the data side.
pub(crate) struct MemberOptions {
    pub(crate) cluster: Cluster,
    pub(crate) node: NodeId,
    pub(crate) node_name: String,
    pub(crate) identity: IncarnationIdentity,
    pub(crate) client: MetadataClient,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    /// What this server has on record of its drives and guests.
    pub(crate) data_dir: PathBuf,
    pub(crate) nvme: TcpListener,
    pub(crate) discovery: TcpListener,
    pub(crate) engine: EngineConfig,
    /// Of associations with drives.
    pub(crate) keep_alive: Duration,
}

/// A member's data side.
pub(crate) struct Member {
    pub(super) cluster: Cluster,
    pub(super) node: NodeId,
    pub(super) node_name: String,
    pub(super) client: MetadataClient,
    pub(super) map: watch::Receiver<Arc<ClusterMap>>,
    /// The map as this thread has acted upon it.
    followed: Rc<Published<Arc<ClusterMap>>>,
    pub(super) data_dir: PathBuf,
    pub(super) keep_alive: Duration,
    pub(super) fabric: Rc<Fabric>,
    pub(super) presenter: Rc<Presenter>,
    ownership: Rc<Ownership>,
    guests: Guests,
    pub(super) open_drives: OpenDrives,
    /// Those of the open drives that are in service.
    pub(super) local: RefCell<BTreeMap<DriveId, InService>>,
    /// Drives of this server that have failed, until they are taken out of the cluster.
    pub(super) failed: RefCell<BTreeMap<DriveId, Failed>>,
    /// Those that were not there when it started, until they are in service.
    pub(super) missed: RefCell<BTreeSet<DriveId>>,
    /// Drives of other nodes and of third parties.
    pub(super) remote: RefCell<BTreeMap<DriveId, Rc<RemoteReach>>>,
}

impl Member {
    /// Brings this server's drives into service, then listens, then follows the map.
    ///
    /// # Errors
    /// A listener cannot be used. A drive that cannot be used is logged and left out: the others serve.
    pub(crate) async fn start(options: MemberOptions, open_drives: OpenDrives) -> anyhow::Result<Rc<Self>> {
        let MemberOptions {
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
            keep_alive,
        } = options;
        let first = Node::place(node) * CNTLIDS_PER_NODE;
        let registry = Registry::new(RegistryConfig {
            cntlid_min: first + 1,
            cntlid_max: first + CNTLIDS_PER_NODE - 1,
            command_quiesce: COMMAND_QUIESCE,
            ..RegistryConfig::default()
        });
        let env = Rc::new(TokioEnv::new());
        let panicked = env.panicked();
        let env: Rc<dyn Env> = env;
        let fabric = Fabric::new(identity, env.clone());
        tokio::task::spawn_local(give_up_after_panic(panicked, fabric.clone()));
        let followed = Published::new(map.borrow().clone());
        let presenter = Presenter::new(registry.clone(), cluster.id, node, env.clone(), followed.clone());
        let ownership = Ownership::new(Parts {
            cluster: cluster.clone(),
            node,
            metadata: Rc::new(OverGrpc(client.clone())),
            env,
            fabric: fabric.clone(),
            observer: presenter.clone(),
            map: followed.clone(),
            settings: engine.settings(),
            bounds: engine.bounds(),
        });
        let guests = Guests::new(
            registry.clone(),
            cluster.id,
            map.clone(),
            data_dir.join(persisted_guests::FILE),
        );
        let member = Rc::new(Self {
            cluster,
            node,
            node_name,
            client,
            map,
            followed,
            data_dir,
            keep_alive,
            fabric,
            presenter,
            ownership,
            guests,
            open_drives: Rc::clone(&open_drives),
            local: RefCell::default(),
            failed: RefCell::default(),
            missed: RefCell::default(),
            remote: RefCell::default(),
        });
        let drives = open_drives.borrow().clone();
        for drive in drives {
            member.take_in(drive).await;
        }
        member.report_absent_drives().await;
        // Only now can others reach these drives, when everything dead has been fenced on them.
        let nvme = tokio::net::TcpListener::from_std(nvme).context("nvme_listen")?;
        let discovery = tokio::net::TcpListener::from_std(discovery).context("discovery_listen")?;
        tokio::task::spawn_local(weft_target::serve(nvme, registry.clone()));
        tokio::task::spawn_local(weft_target::serve(discovery, registry));
        tokio::task::spawn_local(member.clone().follow());
        let metadata = Rc::new(OverGrpc(member.client.clone()));
        tokio::task::spawn_local(member.fabric.clone().keep_registrations_on_record(metadata));
        tokio::task::spawn_local(member.ownership.clone().keep_within_bounds());
        tokio::task::spawn_local(member.ownership.clone().watch_leases());
        tokio::task::spawn_local(member.ownership.clone().fence_on_third_parties());
        member.guests.restore();
        Ok(member)
    }

    /// Completes when this incarnation has been fenced.
    pub(crate) async fn wait_until_fenced(&self) {
        self.fabric.wait_until_fenced().await;
    }

    /// The guests of this server.
    pub(crate) fn guests(&self) -> &Guests {
        &self.guests
    }

    /// Waits until the map knows a drive.
    pub(crate) async fn wait_for_drive(&self, drive: DriveId) {
        let mut map = self.map.clone();
        // The map ends with the agent.
        let _ = map.wait_for(|map| map.drives.contains_key(&drive)).await;
    }

    /// The live state as a tree.
    pub(crate) fn inspect(&self) -> serde_json::Value {
        serde_json::json!({
            "incarnation": self.fabric.identity().incarnation.to_string(),
            "drives": self.fabric.inspect(),
            "volumes": self.ownership.inspect(),
            "guests": self.guests.inspect(),
        })
    }

    /// Acts on every version of the map.
    async fn follow(self: Rc<Self>) {
        let mut receiver = self.map.clone();
        loop {
            let map = receiver.borrow_and_update().clone();
            self.followed.replace(map.clone());
            self.follow_drives(&map);
            self.presenter.follow(&map);
            self.ownership.follow(&map);
            self.fence_dead(&map);
            for (volume, path) in self.guests.of_deleted(&map) {
                let this = self.clone();
                tokio::task::spawn_local(async move {
                    match this.guests.detach(&volume, &path).await {
                        Ok(_) => tracing::info!(volume, "its guest is detached: the volume was deleted"),
                        Err(error) => tracing::warn!(volume, "the guest of a deleted volume: {error:#}"),
                    }
                });
            }
            if receiver.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Ends this incarnation when a task has panicked, so that others serve its volumes whole.
async fn give_up_after_panic(panicked: impl Future<Output = ()>, fabric: Rc<Fabric>) {
    let began = Instant::now();
    panicked.await;
    let left = PANICS_APART.saturating_sub(began.elapsed());
    tracing::error!(
        ?left,
        "a task has panicked: this incarnation ends, so that its volumes are served whole"
    );
    tokio::time::sleep(left).await;
    fabric.give_up();
}

/// A key for an incarnation, never 0.
pub(crate) fn draw_key() -> ReservationKey {
    ReservationKey(rand::random_range(1..=u64::MAX))
}
