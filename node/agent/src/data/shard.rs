//! One data thread's part of the data plane: its NVMe target, the engines of its volumes, and its own way to every drive.
//! `docs/design/data-thread.md`, "Several threads".

mod drives;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::watch;
use weft_common::config::{EngineConfig, LimitsConfig};
use weft_common::supervisor;
use weft_incarnation::base_cache::BaseCache;
use weft_incarnation::fabric::Fabric;
use weft_incarnation::forwarding::COMMAND_QUIESCE;
use weft_incarnation::ownership::{Ownership, Parts};
use weft_incarnation::published::Published;
use weft_incarnation::threads::Thread;
use weft_initiator::dial::Dialer;
use weft_metadata::client::MetadataClient;
use weft_proto::id::{DriveId, NodeId, VolumeId};
use weft_state::map::{Cluster, ClusterMap, Node};
use weft_target::{Registry, RegistryConfig};
use weft_volume::engine::Engine;
use weft_volume::seams::Env;

use super::env::TokioEnv;
use super::host_authentication::HostAuthentication;
use super::metadata::GrpcMetadata;
use super::network::Gate;
use super::presenter::{Presenter, PresenterParts, cntlids};
use super::report::VolumeSampler;
use super::resources::{NodeResources, Owners};
use super::secrets::SecretCache;
use super::shards::Shards;
use super::withdrawn_secrets::WithdrawnSecrets;
use crate::cluster_keys::ClusterKeys;
use crate::drives::remote_transport::RemoteTransport;
pub(crate) use drives::RemoteDriveSpec;

/// What all shards of an incarnation are made from.
#[derive(Clone)]
pub(super) struct ShardOptions {
    pub(super) cluster: Cluster,
    pub(super) node: NodeId,
    pub(super) client: MetadataClient,
    /// The latest map, which no shard need have followed yet.
    pub(super) map: watch::Receiver<Arc<ClusterMap>>,
    pub(super) engine: EngineConfig,
    pub(super) base_cache: Arc<BaseCache>,
    pub(super) cache_drive: Option<weft_block::drive::SharedDrive>,
    pub(super) limits: weft_target::Limits,
    pub(super) security: weft_security::Identity,
    pub(super) cluster_keys: Arc<ClusterKeys>,
    pub(super) secrets: Arc<SecretCache>,
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) shards: Arc<Shards>,
    /// The instant from which all data threads count time.
    pub(super) origin: tokio::time::Instant,
}

pub(crate) struct Shard {
    pub(super) thread: Rc<Thread>,
    pub(super) env: Rc<dyn Env>,
    pub(super) registry: Rc<Registry>,
    pub(super) gate: Rc<Gate>,
    pub(crate) fabric: Rc<Fabric>,
    pub(crate) presenter: Rc<Presenter>,
    pub(crate) ownership: Rc<Ownership>,
    /// The map version that it has applied.
    pub(super) followed: Rc<Published<Arc<ClusterMap>>>,
    has_followed: Cell<bool>,
    pub(super) sampler: RefCell<VolumeSampler>,
    /// The drives of other nodes and external ones. The data plane keeps those of the first thread.
    remote: RefCell<BTreeMap<DriveId, Rc<RemoteTransport>>>,
}

impl Shard {
    /// Starts a shard on the calling thread. It has no drives yet, and has followed no map.
    pub(super) fn start(
        options: ShardOptions,
        thread: Thread,
        fabric: impl FnOnce(Rc<dyn Env>) -> Rc<Fabric>,
    ) -> Rc<Self> {
        let ShardOptions {
            cluster,
            node,
            map,
            security,
            shards,
            ..
        } = options;
        let (cntlid_min, cntlid_max) = cntlids(Node::place(node));
        let registry = Registry::new(RegistryConfig {
            cntlid_min,
            cntlid_max,
            command_quiesce: COMMAND_QUIESCE,
            io_queues_max: LimitsConfig::IO_QUEUES_MAX,
            // Only a volume's owner can make a Compare and Write atomic over all paths.
            fused_per_association: false,
            ..RegistryConfig::default()
        });
        let withdrawn = WithdrawnSecrets::new(
            registry.clone(),
            options.secrets.clone(),
            cluster.authentication_key,
        );
        registry.set_authenticator(Rc::new(HostAuthentication(options.secrets)));
        registry.set_limits(options.limits);
        let env: Rc<dyn Env> = Rc::new(TokioEnv::with_origin(options.origin));
        let fabric = fabric(env.clone());
        let (thread, followed) = (Rc::new(thread), Published::new(map.borrow().clone()));
        let metadata = Rc::new(GrpcMetadata(options.client));
        let presenter = Presenter::new(PresenterParts {
            registry: registry.clone(),
            cluster: cluster.id,
            node,
            env: env.clone(),
            metadata: metadata.clone(),
            map: followed.clone(),
            dialer: options.dialer,
            thread: thread.clone(),
            shards: shards.clone(),
            withdrawn,
        });
        let gate = Gate::start(cluster.id, security.clone(), map, followed.clone(), shards);
        let ownership = Ownership::new(Parts {
            cluster,
            node,
            metadata,
            env: env.clone(),
            fabric: fabric.clone(),
            observer: presenter.clone(),
            resources: Rc::new(NodeResources {
                presenter: presenter.clone(),
                map: followed.clone(),
                owners: Owners::new(followed.clone(), security),
                dedup_memory_bytes: options.engine.dedup_memory_bytes(),
                keys: options.cluster_keys,
                base_cache: options.base_cache,
                read_cache: options
                    .cache_drive
                    .and_then(|drive| super::cache_drive::cache_of(drive, &thread, env.clone())),
                env: env.clone(),
            }),
            map: followed.clone(),
            settings: options.engine.settings(),
            bounds: options.engine.bounds(),
            thread: thread.clone(),
        });
        supervisor::spawn_local("node-limits", ownership.clone().keep_within_bounds());
        supervisor::spawn_local("lease-watcher", ownership.clone().watch_leases());
        supervisor::spawn_local("healer", ownership.clone().heal());
        Rc::new(Self {
            thread,
            env,
            registry,
            gate,
            fabric,
            presenter,
            ownership,
            followed,
            has_followed: Cell::new(false),
            sampler: RefCell::default(),
            remote: RefCell::default(),
        })
    }

    /// Applies a version of the map. `prepare` comes first, and is told the volumes that have changed if nothing else has.
    pub(super) fn follow(&self, map: &Arc<ClusterMap>, prepare: impl FnOnce(Option<&BTreeSet<VolumeId>>)) {
        let former = self.followed.borrow().clone();
        let has_followed = self.has_followed.replace(true);
        let changed = self.followed.replace_map(map.clone()).filter(|_| has_followed);
        prepare(changed.as_ref());
        match changed {
            Some(volumes) => {
                self.thread.assign(map, volumes.iter().copied());
                self.presenter.follow_volumes(&former, map, &volumes);
                self.ownership.follow_volumes(map, &volumes);
            }
            None => {
                self.thread
                    .assign(map, map.volumes.keys().chain(former.volumes.keys()).copied());
                self.presenter.follow(&former, map);
                self.ownership.follow(map);
            }
        }
    }

    /// Applies `map` unless it has applied one already.
    pub(super) fn follow_if_new(&self, map: &Arc<ClusterMap>) {
        if !self.has_followed.get() {
            self.follow(map, |_| {});
        }
    }

    /// Applies each version that the first thread has applied.
    pub(super) async fn follow_first(self: Rc<Self>, mut maps: watch::Receiver<Arc<ClusterMap>>) {
        while maps.changed().await.is_ok() {
            let map = maps.borrow_and_update().clone();
            self.follow(&map, |_| {});
        }
    }

    /// Returns the engine that serves `volume` here, with the map that this thread has applied.
    pub(crate) fn engine(&self, volume: VolumeId) -> Option<(Engine, Arc<ClusterMap>)> {
        Some((self.presenter.engine(volume)?.0, self.followed.borrow().clone()))
    }

    /// Returns the filters of a volume that has any, and is served here.
    pub(crate) fn filters(&self, volume: VolumeId) -> Option<Rc<crate::filters::VolumeFilters>> {
        self.presenter.filters(volume)
    }

    /// Returns the live state of its volumes among `wanted`, or of all, and their connected hosts, as JSON objects by volume.
    pub(super) fn inspect(&self, wanted: Option<&BTreeSet<VolumeId>>) -> [serde_json::Value; 2] {
        let is_wanted = |volume| wanted.is_none_or(|wanted| wanted.contains(&volume));
        let mut volumes = self.ownership.inspect(is_wanted);
        for volume in volumes
            .as_object_mut()
            .into_iter()
            .flat_map(|all| all.values_mut())
        {
            volume["thread"] = self.thread.index().into();
        }
        [
            volumes,
            serde_json::json!(self.presenter.connected_hosts(is_wanted)),
        ]
    }
}
