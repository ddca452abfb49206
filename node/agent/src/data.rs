//! The data plane: one incarnation's drives, NVMe target and volume engines. They follow the cluster map.
//!
//! Each data thread has a [`Shard`]. The first also has the [`DataPlane`], which listens and looks after the drives.

#[cfg(test)]
mod allocations;
pub(crate) mod cache_drive;
pub(crate) mod env;
pub(crate) mod guests;
mod host_authentication;
mod host_roster;
mod host_tls;
mod map_follower;
pub(super) mod metadata;
pub(crate) mod network;
pub(super) mod persisted_guests;
mod phase;
mod presenter;
mod report;
mod resources;
pub(crate) mod route;
pub(crate) mod secrets;
pub(super) mod shard;
pub(super) mod shards;
mod time_slice;
mod timer_table;
mod withdrawn_secrets;

use std::cell::RefCell;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use weft_common::config::{EngineConfig, FabricConfig};
use weft_common::data_thread::DataThread;
use weft_common::supervisor;
use weft_incarnation::base_cache::BaseCache;
use weft_incarnation::fabric::{Fabric, IncarnationIdentity};
use weft_incarnation::threads::Thread;
use weft_incarnation::transport::ReservationKey;
use weft_metadata::client::MetadataClient;
use weft_proto::id::{DriveId, NodeId};
use weft_state::map::{Cluster, ClusterMap};
use weft_state::security::Phase;

use super::cluster_keys::ClusterKeys;
use super::drives::finder::{Finder, Sighting};
use super::drives::local::{LocalDrive, OpenDrives};
use super::drives::records::DriveRecords;
use super::drives::remote::RemoteOptions;
use super::drives::set::DriveSet;
use super::drives::survey::SurveyedExternal;
use guests::Guests;
use map_follower::MapFollower;
use metadata::GrpcMetadata;
use network::Network;
pub(crate) use report::Sample;
use report::Sampler;
pub(crate) use shard::Shard;
use shard::ShardOptions;
use shards::{DataThreads, Shards};

/// The state that the first data thread owns. Drives are opened before the data plane starts.
#[derive(Default)]
pub(crate) struct DataThreadState {
    /// The other data threads, which end with this one.
    pub(super) others: Vec<DataThread<()>>,
    pub(super) drives: OpenDrives,
    pub(super) finder: Finder,
    pub(super) data_plane: RefCell<Option<Rc<DataPlane>>>,
    /// The local drives that the agent has left out and that `weft recover` is reading.
    pub(super) reopened: RefCell<Vec<Rc<LocalDrive>>>,
    /// The external drives that `weft recover` is reading.
    pub(super) surveyed: RefCell<Vec<SurveyedExternal>>,
}

impl DataThreadState {
    pub(super) fn new(others: Vec<DataThread<()>>) -> Self {
        Self {
            others,
            ..Self::default()
        }
    }

    /// Returns the data plane, unless the agent is in no cluster or is starting.
    pub(crate) fn running(&self) -> Option<Rc<DataPlane>> {
        self.data_plane.borrow().clone()
    }

    /// The open drive on the device that `seen` has led to, whatever the path of the drive's entry is.
    pub(super) fn drive_on(&self, seen: &Sighting) -> Option<Rc<LocalDrive>> {
        let is_on =
            |drive: &&Rc<LocalDrive>| Some(drive.drive.identity()) == seen.identity && !drive.is_gone();
        self.drives.borrow().iter().find(is_on).cloned()
    }

    /// The open drive of the entry `path`, which may have failed since it was opened.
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
    /// Where hosts are served over RDMA.
    pub(crate) rdma: Option<std::net::SocketAddr>,
    pub(crate) engine: EngineConfig,
    pub(crate) limits: weft_target::Limits,
    pub(crate) guests: weft_common::config::GuestsConfig,
    /// Keep-alive timeout of associations with remote drives.
    pub(crate) keep_alive: Duration,
    /// The transport and the addresses for other nodes.
    pub(crate) network: FabricConfig,
    /// This agent's certificate, and whom it trusts.
    pub(crate) security: weft_security::Identity,
    pub(crate) cluster_keys: Arc<ClusterKeys>,
}

/// Freed space is deallocated once it has been free for one to two times this. What is reused sooner would gain nothing.
const DEALLOCATION_DELAY: Duration = Duration::from_secs(30);

/// The data plane of one incarnation. It starts the components, which own their state, and is the control plane's way to
/// them.
pub(crate) struct DataPlane {
    records: Rc<DriveRecords>,
    threads: DataThreads,
    network: Rc<Network>,
    drives: Rc<DriveSet>,
    guests: Rc<Guests>,
    sampler: Sampler,
    data_dir: PathBuf,
    pub(crate) roster: Arc<host_roster::Roster>,
}

impl DataPlane {
    /// Brings this server's drives into service, then listens, then follows the map.
    ///
    /// # Errors
    /// A listener cannot be used. An unusable drive is not an error: it is logged and left out.
    pub(crate) async fn start(
        options: DataPlaneOptions,
        state: &DataThreadState,
    ) -> anyhow::Result<Rc<Self>> {
        let others = &state.others;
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
            rdma,
            engine,
            limits,
            guests,
            keep_alive,
            security,
            network,
            cluster_keys,
        } = options;
        let secrets = secrets::SecretCache::start(client.clone(), map.clone());
        let roster = Arc::clone(&secrets.roster);
        supervisor::spawn_local(
            "host-reporter",
            Arc::clone(&roster).report(client.clone(), map.clone()),
        );
        let network = Network::new(node, network, rdma, security.clone(), map.clone());
        supervisor::spawn_local(
            "endpoint-publisher",
            network.clone().publish(client.clone(), identity.incarnation),
        );
        let mut threads = Thread::group(1 + others.len());
        let (shards, mut inboxes) = Shards::new(Arc::clone(threads[0].all()));
        let cache_drive = futures_util::future::OptionFuture::from(
            engine
                .read_cache
                .as_deref()
                .map(|path| cache_drive::CacheDrive::open(path, &data_dir, &state.finder)),
        )
        .await;
        let options = ShardOptions {
            cache_drive: cache_drive.as_ref().and_then(cache_drive::CacheDrive::share),
            cluster: cluster.clone(),
            node,
            client: client.clone(),
            map: map.clone(),
            base_cache: BaseCache::new(engine.base_cache_bytes()),
            engine,
            limits,
            security,
            cluster_keys: Arc::clone(&cluster_keys),
            secrets: secrets.clone(),
            dialer: network.dialer(),
            shards: shards.clone(),
            origin: tokio::time::Instant::now(),
        };
        let shard = Shard::start(options.clone(), threads.remove(0), |env| {
            Fabric::with_phase(identity, env, phase::now(node))
        });
        supervisor::spawn_local("shard-inbox", inboxes.remove(0).serve(shard.clone()));
        let followed = watch::Sender::new(map.borrow().clone());
        for ((other, thread), inbox) in others.iter().zip(threads).zip(inboxes) {
            let (options, link, maps) = (options.clone(), shard.fabric.link(), followed.subscribe());
            other.send(move |_| {
                let shard = Shard::start(options, thread, |env| Fabric::follower(link, env));
                supervisor::spawn_local("shard-map-follower", shard.clone().follow_first(maps));
                supervisor::spawn_local("shard-inbox", inbox.serve(shard));
            });
        }
        let metadata = Rc::new(GrpcMetadata(client.clone()));
        let guests_file = data_dir.join(persisted_guests::FILE);
        let guests = Guests::new(shards.clone(), cluster.id, node, map.clone(), guests_file, guests);
        let guests = Rc::new(guests);
        let records = Rc::new(DriveRecords {
            cluster,
            node,
            identity,
            client,
            maps: map.clone(),
            env: shard.env.clone(),
        });
        let threads = DataThreads {
            first: shard.clone(),
            all: shards,
        };
        let remote = RemoteOptions {
            node_name,
            keep_alive,
            network: network.clone(),
            secrets: secrets.clone(),
        };
        let drives = DriveSet::start(
            records.clone(),
            threads.clone(),
            remote,
            data_dir.clone(),
            state.drives.clone(),
        )
        .await;
        // Accept connections only now, after all dead incarnations have been fenced on the local drives.
        let nvme = tokio::net::TcpListener::from_std(nvme).context("nvme_listen")?;
        let discovery = tokio::net::TcpListener::from_std(discovery).context("discovery_listen")?;
        let hosts = host_tls::HostAcceptor::new(secrets, node)?;
        let mut follower = MapFollower {
            node,
            threads: threads.clone(),
            network: network.clone(),
            drives: drives.clone(),
            guests: guests.clone(),
            followed,
            was_outdated: false,
        };
        // A host that finds its subsystem missing does not come back, so all threads have theirs first.
        let first = records.map();
        follower.apply(&first);
        threads
            .all
            .ask_others(move |shard| shard.follow_if_new(&first))
            .await;
        network.serve(&shard, nvme, discovery, hosts).await?;
        supervisor::spawn_local("map-follower", follower.run(map));
        supervisor::spawn_local(
            "registration-recorder",
            shard.fabric.clone().keep_registrations_on_record(metadata),
        );
        supervisor::spawn_local(
            "external-fencing",
            shard.ownership.clone().fence_on_external_drives(),
        );
        supervisor::spawn_local("scan-set-keeper", shard.ownership.clone().keep_scan_sets());
        let local = drives.clone();
        supervisor::spawn_local(
            "deallocator",
            shard
                .ownership
                .clone()
                .deallocate_freed_space(DEALLOCATION_DELAY, move |drive| local.deallocates(drive)),
        );
        drives.start_tasks();
        guests.restore();
        Ok(Rc::new(Self {
            sampler: Sampler::new(node, threads.clone(), drives.clone(), cluster_keys, cache_drive),
            records,
            threads,
            network,
            drives,
            guests,
            data_dir,
            roster,
        }))
    }

    /// Returns the latest map that this agent has received.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.records.map()
    }

    pub(crate) fn client(&self) -> &MetadataClient {
        &self.records.client
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub(crate) fn shards(&self) -> &Arc<Shards> {
        &self.threads.all
    }

    pub(crate) fn drives(&self) -> &DriveSet {
        &self.drives
    }

    /// Returns the device of the read cache, or the reason why it is not used. `None` if no cache is configured.
    pub(crate) fn read_cache(&self) -> Option<Result<PathBuf, String>> {
        self.sampler.cache_drive().map(cache_drive::CacheDrive::device)
    }

    /// Takes a sample. Call it once per report interval.
    pub(crate) async fn sample(&self) -> Sample {
        self.sampler.sample().await
    }

    /// Completes when this incarnation has been fenced, or cannot go on.
    pub(crate) async fn wait_until_fenced(&self) {
        tokio::select! {
            () = self.threads.fabric().wait_until_fenced() => {}
            () = self.threads.all.wait_until_one_is_stuck() => {
                tracing::error!("a data thread does not respond; the agent restarts and its volumes fail over");
            }
        }
    }

    /// Checks whether the data plane lets this node confirm `phase` of `weft security enable`. The check of
    /// [`Phase::Checking`] connects to every other node, and may take three seconds.
    pub(crate) async fn is_ready_for(&self, phase: Phase) -> Result<(), String> {
        self.network.is_ready_for(phase).await
    }

    /// The guests of this server.
    pub(crate) fn guests(&self) -> &Guests {
        &self.guests
    }

    /// Waits until the cluster map contains `drive`.
    pub(crate) async fn wait_for_drive(&self, drive: DriveId) {
        let mut map = self.records.maps.clone();
        // The watch closes only when the agent exits.
        let _ = map.wait_for(|map| map.drives.contains_key(&drive)).await;
    }

    /// Returns `parts` of the live state as JSON.
    pub(crate) async fn inspect(&self, parts: &weft_proto::grpc::admin::StateParts) -> serde_json::Value {
        let mut all = [serde_json::Map::new(), serde_json::Map::new()];
        let ids = parts.volume_ids.iter().copied().map(weft_proto::id::VolumeId);
        let wanted = (!parts.all_volumes).then(|| ids.collect());
        let first = self.threads.first.inspect(wanted.as_ref());
        let others = self
            .threads
            .all
            .ask_others(move |shard| shard.inspect(wanted.as_ref()));
        for shown in others.await.into_iter().chain([first]) {
            for (all, mut part) in all.iter_mut().zip(shown) {
                all.extend(part.as_object_mut().map(std::mem::take).unwrap_or_default());
            }
        }
        let [volumes, connected_hosts] = all;
        serde_json::json!({
            "incarnation": self.threads.fabric().identity().incarnation.to_string(),
            "data_threads": self.threads.all.count(),
            "drives": parts.drives.then(|| self.threads.fabric().inspect()),
            "volumes": volumes,
            "fabric": parts.drives.then(|| self.network.inspect()),
            "guests": parts.guests.then(|| self.guests.inspect()),
            "connected_hosts": connected_hosts,
        })
    }
}

/// A random nonzero reservation key.
pub(crate) fn random_reservation_key() -> ReservationKey {
    ReservationKey(rand::random_range(1..=u64::MAX))
}
