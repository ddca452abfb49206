//! One run of a simulated agent: it starts an incarnation, puts its server's drives into service, and follows the map.
//! Everything that the incarnation does then is product code, `weft-incarnation`.
//!
//! This module is the counterpart of `node/agent/src/data.rs` and `control/incarnation.rs`.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select};
use weft_incarnation::base_cache::BaseCache;
use weft_incarnation::fabric::{Fabric, IncarnationIdentity};
use weft_incarnation::lease_loss::LeaseLost;
use weft_incarnation::local_drive::{self, LocalTransport};
use weft_incarnation::ownership::{Ownership, Parts};
use weft_incarnation::published::{Published, Subscriber};
use weft_incarnation::threads::Thread;
use weft_incarnation::transport::DriveTransport;
use weft_incarnation::transport::ReservationKey;
use weft_leader::HEARTBEAT;
use weft_proto::id::{DriveId, HostId, IncarnationId, NodeId, VolumeId};
use weft_proto::nvme::reservation::PersistChange;
use weft_state::fitness;
use weft_state::map::{DriveHome, DriveState, Owner};
use weft_state::report::{AgentReport, REPORT_INTERVAL};
use weft_state::{ClusterMap, Command, Reply};
use weft_volume::engine::{Engine, Opening};

use super::client::{Client, Service};
use super::cluster::Cluster;
use super::connection::Ends;
use super::drive::{LocalDrive, RemoteDrive, is_present};
use super::ownership::Watching;
use super::process::Process;
use super::resources::AgentResources;
use super::route::Routes;
use super::steps::Step;
use super::transport::{OtherDrive, OwnDrive};

/// The interval at which an agent polls the health of a local drive.
const HEALTH_POLL: Duration = Duration::from_millis(100);

/// The size of the cache for blocks of clones' bases. It is small, so that runs also evict blocks.
const BASE_CACHE_BYTES: usize = 64 << 10;

/// One agent process, from its start to its end.
pub(super) struct Agent {
    pub(super) cluster: Rc<Cluster>,
    pub(super) node: NodeId,
    pub(super) process: Process,
    pub(super) client: Rc<Client>,
    /// The agent's data threads, once its incarnation has started.
    shards: OnceCell<Vec<Shard>>,
    pub(super) map: Rc<Published<Arc<ClusterMap>>>,
    host: HostId,
    key: ReservationKey,
    pub(super) incarnation: Cell<Option<IncarnationId>>,
    /// The local drives that are in service, and that other agents may use.
    served: RefCell<Vec<Rc<LocalDrive>>>,
    /// The engines that serve hosts.
    pub(super) engines: RefCell<BTreeMap<VolumeId, Serving>>,
    /// The latest attempt to open each volume, which is the volume's engine once it has succeeded.
    pub(super) openings: RefCell<BTreeMap<VolumeId, Opening>>,
    /// Changes with the map, the engines and their leases, and wakes the commands that wait for a route.
    pub(super) routes_changed: Rc<Published<()>>,
    /// The routes of each host that sends every command once, through one node.
    pub(super) single_path_routes: RefCell<BTreeMap<NodeId, Rc<Routes>>>,
    /// This process's ends of long-lived connections.
    pub(super) ends: Ends,
    /// The number of takeovers that are scanning and replaying now.
    pub(super) recovering: Cell<u32>,
    pub(super) base_cache: Arc<BaseCache>,
}

/// The state of one data thread.
struct Shard {
    thread: Rc<Thread>,
    fabric: Rc<Fabric>,
    ownership: Rc<Ownership>,
}

/// An engine that serves hosts under one epoch.
#[derive(Clone)]
pub(super) struct Serving {
    pub(super) owner: Owner,
    pub(super) engine: Engine,
    pub(super) gate: weft_volume::gate::Gate,
    pub(super) lease_lost: Rc<LeaseLost>,
}

/// A guard that counts a takeover in `Agent::recovering` until it is dropped.
pub(super) struct Recovering(Rc<Agent>);

impl Recovering {
    pub(super) fn by(agent: &Rc<Agent>) -> Self {
        agent.recovering.set(agent.recovering.get() + 1);
        Self(Rc::clone(agent))
    }
}

impl Drop for Recovering {
    fn drop(&mut self) {
        self.0.recovering.set(self.0.recovering.get() - 1);
    }
}

impl Agent {
    /// Starts the agent's process, which runs until it is killed or ends itself.
    pub(super) fn start(cluster: &Rc<Cluster>, node: NodeId) -> Rc<Self> {
        let process = Process::start(&cluster.world(), node);
        let mut host = [0; 16];
        host[..8].copy_from_slice(&process.random().to_le_bytes());
        host[8..].copy_from_slice(&process.random().to_le_bytes());
        let (host, key) = (HostId(host), ReservationKey(process.random() | 1));
        let agent = Rc::new(Self {
            cluster: Rc::clone(cluster),
            node,
            client: Client::new(cluster, &process),
            process,
            shards: OnceCell::new(),
            map: Published::new(Arc::default()),
            host,
            key,
            incarnation: Cell::new(None),
            served: RefCell::default(),
            engines: RefCell::default(),
            openings: RefCell::default(),
            routes_changed: Published::new(()),
            single_path_routes: RefCell::default(),
            ends: Ends::default(),
            recovering: Cell::new(0),
            base_cache: BaseCache::new(BASE_CACHE_BYTES),
        });
        agent.process.spawn(Rc::clone(&agent).live());
        agent
    }

    /// Returns `drive`, if it is in this server and in service.
    pub(super) fn served_drive(&self, drive: DriveId) -> Option<Rc<LocalDrive>> {
        let served = self.served.borrow();
        served.iter().find(|local| local.id == drive).cloned()
    }

    /// Whether the agent has started, and has put all its local drives into service.
    pub(super) fn is_in_service(&self) -> bool {
        self.shards.get().is_some()
            && self.served.borrow().len() == self.cluster.local_drives(self.node).len()
    }

    /// Ends this process. The agent restarts as a new process shortly afterwards.
    pub(super) fn give_up(&self, why: &str) {
        let node = self.node;
        self.cluster
            .world()
            .note(|| format!("the agent of {node} gives up: {why}"));
        self.cluster.end_agent(node, self.process.id, Some((50, 300)));
    }

    /// Returns the diagnostic state of the agent's engines, or `None` before its data threads have started.
    pub(super) fn inspect_volumes(&self) -> Option<serde_json::Value> {
        Some(
            self.shards
                .get()?
                .iter()
                .map(|shard| shard.ownership.inspect(|_| true))
                .collect(),
        )
    }

    /// Returns the blocks of a volume that one of the agent's threads serves.
    pub(super) fn blocks(&self, volume: VolumeId) -> Option<Rc<dyn weft_volume::dedup::Blocks>> {
        self.shards()
            .iter()
            .find_map(|shard| shard.ownership.blocks(volume))
    }

    /// Returns the agent's current report for the leader, or `None` before its data threads have started.
    pub(super) fn report(&self) -> Option<AgentReport> {
        let reports = self.shards().iter().map(|shard| shard.ownership.report());
        reports.reduce(|mut all, report| {
            all.merge(report);
            all
        })
    }

    fn shards(&self) -> &[Shard] {
        self.shards.get().map_or(&[], Vec::as_slice)
    }

    async fn live(self: Rc<Self>) {
        let registering = self.cluster.steps.enter(Step::Register);
        let start = Command::StartIncarnation {
            node: self.node,
            host_id: self.host,
            key: self.key.0,
            max_level: weft_state::Level::MAX,
        };
        let Ok(Reply::Incarnation(incarnation)) = self.client.propose(start).await else {
            return self.give_up("no incarnation");
        };
        self.incarnation.set(Some(incarnation));
        self.cluster
            .watch
            .incarnation_started(self.process.id, incarnation);
        self.process.spawn(Rc::clone(&self).keep_session(incarnation));
        self.process.spawn(Rc::clone(&self).follow_map());
        let mut receiver = self.map.subscribe();
        while !receiver
            .borrow_and_update()
            .incarnations
            .contains_key(&incarnation)
        {
            receiver.changed().await;
        }
        let fabric = self.begin_incarnation(incarnation);
        join_all(
            self.cluster
                .local_drives(self.node)
                .into_iter()
                .map(|local| self.serve_drive(local)),
        )
        .await;
        self.cluster.note_hurt(self.node);
        let service = Rc::new(Service(Rc::clone(&self.client)));
        self.process
            .spawn(Rc::clone(&fabric).keep_registrations_on_record(service));
        drop(registering);
        self.follow(&fabric, receiver).await;
    }

    /// Starts the incarnation's data threads, each with its fabric and its ownership of volumes. Returns the first fabric.
    fn begin_incarnation(self: &Rc<Self>, incarnation: IncarnationId) -> Rc<Fabric> {
        let identity = IncarnationIdentity {
            incarnation,
            host_id: self.host,
            key: self.key,
        };
        let fabric = Fabric::new(identity, self.process.env());
        let delay_ms = if self.cluster.plan.encrypts {
            self.cluster.draw(0, 1_500)
        } else {
            0
        };
        let key_delay = Duration::from_millis(delay_ms);
        let shards = Thread::group(self.cluster.plan.threads)
            .into_iter()
            .map(|thread| {
                let fabric = match thread.index() {
                    0 => Rc::clone(&fabric),
                    _ => Fabric::follower(fabric.link(), self.process.env()),
                };
                self.start_shard(Rc::new(thread), fabric, key_delay)
            });
        if self.shards.set(shards.collect()).is_err() {
            unreachable!("an agent has one incarnation");
        }
        self.process.spawn(Rc::clone(self).keep_reporting());
        let (this, fenced) = (Rc::clone(self), Rc::clone(&fabric));
        self.process.spawn(async move {
            fenced.wait_until_fenced().await;
            this.give_up("fenced");
        });
        fabric
    }

    fn start_shard(self: &Rc<Self>, thread: Rc<Thread>, fabric: Rc<Fabric>, key_delay: Duration) -> Shard {
        let cluster = self.map.borrow().cluster.clone();
        let ownership = Ownership::new(Parts {
            cluster: cluster.expect("a cluster with an identity"),
            node: self.node,
            metadata: Rc::new(Service(Rc::clone(&self.client))),
            env: self.process.env(),
            fabric: Rc::clone(&fabric),
            observer: Rc::new(Watching(Rc::downgrade(self))),
            resources: Rc::new(AgentResources {
                agent: Rc::downgrade(self),
                has_keys_from: self.process.now().after(key_delay),
                read_cache: self.cluster.start_read_cache(&self.process),
            }),
            map: Rc::clone(&self.map),
            settings: self.cluster.settings(),
            bounds: self.cluster.bounds(),
            thread: Rc::clone(&thread),
        });
        self.process.spawn(Rc::clone(&ownership).keep_within_bounds());
        self.process.spawn(Rc::clone(&ownership).watch_leases());
        self.process.spawn(Rc::clone(&ownership).heal());
        if thread.index() == 0 {
            self.process.spawn(Rc::clone(&ownership).keep_scan_sets());
            let is_wanted = self.cluster.plan.deallocates;
            self.process.spawn(
                Rc::clone(&ownership)
                    .deallocate_freed_space(super::tiers::DEALLOCATION_DELAY, move |_| is_wanted),
            );
        }
        Shard {
            thread,
            fabric,
            ownership,
        }
    }

    /// Adds a drive to all data threads. `transport` returns each thread's own transport to the drive.
    fn add_drive(&self, drive: DriveId, transport: impl Fn(usize) -> Rc<dyn DriveTransport>) {
        let confirmation = self.shards()[0].fabric.add(drive, transport(0));
        for Shard { thread, fabric, .. } in &self.shards()[1..] {
            fabric.add_confirmed(drive, transport(thread.index()), Arc::clone(&confirmation));
        }
    }

    async fn keep_session(self: Rc<Self>, incarnation: IncarnationId) {
        loop {
            match self.client.heartbeat(incarnation).await {
                Some(false) => return self.give_up("declared dead"),
                Some(true) => self.process.sleep(HEARTBEAT).await,
                // The session tries another member almost at once.
                None => self.process.sleep(Duration::from_millis(20)).await,
            }
        }
    }

    async fn keep_reporting(self: Rc<Self>) {
        loop {
            self.process.sleep(REPORT_INTERVAL).await;
            if let Some(mut report) = self.report() {
                report.agent.clock = Some(self.cluster.time_of_day(self.node));
                report.links = self.probe_nodes_without_drives();
                self.client.report(report).await;
            }
        }
    }

    /// Reports the unreachable nodes that have no drives, which only probes can reveal. Nodes with drives get no probe
    /// result, as with QUIC, and are judged by their drives alone.
    fn probe_nodes_without_drives(&self) -> BTreeMap<NodeId, fitness::Link> {
        let cluster = &self.cluster;
        let mut nodes = cluster.nodes();
        nodes.retain(|node| {
            cluster.local_drives(*node).is_empty() && cluster.network.is_data_blocked(self.node, *node)
        });
        let down = fitness::Link {
            is_down: true,
            ..Default::default()
        };
        nodes.into_iter().map(|node| (node, down.clone())).collect()
    }

    async fn follow_map(self: Rc<Self>) {
        loop {
            let known = self.map.borrow().version;
            match self.client.map_after(known).await {
                // A reply may be older than the map that the agent already has.
                Some(map) if map.version > known => {
                    self.map.replace_map(map);
                    self.routes_changed.replace(());
                }
                Some(_) => {}
                None => self.process.sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Puts a local drive into service: reservation in force, dead incarnations fenced, then online.
    async fn serve_drive(self: &Rc<Self>, local: Rc<LocalDrive>) {
        let cluster = self
            .map
            .borrow()
            .cluster
            .clone()
            .expect("a cluster with an identity");
        self.process.spawn(local.namespace.finish_dropped());
        let map = self.map.borrow().clone();
        let restored = local_drive::restore_registrations(&local.namespace, &cluster, &map, local.id).await;
        restored.expect("the table has room for every incarnation");
        // The simulated reservation table has no file. `LocalDrive::restarted` carries it over to the next agent.
        let enforced = local_drive::enforce(&local.namespace, &cluster, PersistChange::Keep).await;
        enforced.expect("nobody else reserves a drive of the cluster");
        self.keep_write_mark(&local).await;
        if self.shards().len() > 1 {
            self.process.spawn(local.add_thread().finish_dropped());
        }
        self.add_drive(local.id, |thread| {
            let transport = LocalTransport {
                namespace: local.on_thread(thread).clone(),
                host: self.host,
            };
            let device = local.device(thread, self.host, self.process.id);
            Rc::new(OwnDrive { transport, device })
        });
        let map = self.map.borrow().clone();
        self.fence_local(&local, &map).await;
        self.cluster.check_restored_table(&local);
        self.served.borrow_mut().push(Rc::clone(&local));
        self.process.spawn(Rc::clone(self).watch_health(local));
    }

    /// Keeps the drive's state in Raft up to date: online while the drive is present, and failed otherwise.
    async fn watch_health(self: Rc<Self>, local: Rc<LocalDrive>) {
        loop {
            let state = if is_present(&local.medium) {
                DriveState::Online
            } else {
                DriveState::Failed
            };
            let known = self.map.borrow().drives.get(&local.id).map(|drive| drive.state);
            if known != Some(state) {
                let drive = local.id;
                let _ = self.client.propose(Command::SetDriveState { drive, state }).await;
            }
            self.process.sleep(HEALTH_POLL).await;
        }
    }

    /// Fences dead incarnations on a local drive through the cluster's own registration, and has Raft commit the fences.
    async fn fence_local(&self, local: &LocalDrive, map: &ClusterMap) {
        let Some(cluster) = &map.cluster else { return };
        let mut commands = Vec::new();
        for dead in map.fences_due(local.id) {
            let _under = self.cluster.steps.enter(Step::Fence);
            let fenced = local_drive::fence_dead(&local.namespace, cluster, ReservationKey(dead.key)).await;
            if fenced.is_ok() {
                self.cluster.watch.fenced(dead.id, local.id);
                commands.push(Command::RecordFenced {
                    incarnation: dead.id,
                    drives: BTreeSet::from([local.id]),
                });
            }
        }
        if !commands.is_empty() {
            let _ = self.client.propose(Command::Batch(commands)).await;
        }
    }

    /// Acts on every version of the map.
    async fn follow(self: &Rc<Self>, fabric: &Rc<Fabric>, mut receiver: Subscriber<Arc<ClusterMap>>) {
        loop {
            let map = receiver.borrow_and_update().clone();
            fabric.want_initial_drives(&map, self.node);
            let known = fabric.known();
            for drive in map.drives.values().filter(|drive| !known.contains(&drive.id)) {
                if let DriveHome::Node(home) = drive.home
                    && home != self.node
                    && fabric.wants(&map, drive.id)
                {
                    self.add_drive(drive.id, |thread| {
                        let sender = (self.host, thread);
                        Rc::new(OtherDrive(RemoteDrive::new(
                            &self.cluster,
                            &self.process,
                            sender,
                            drive.id,
                            home,
                        )))
                    });
                }
            }
            for shard in self.shards() {
                shard.thread.assign(&map, map.volumes.keys().copied());
                shard.ownership.follow(&map);
            }
            let served = self.served.borrow().clone();
            for local in served
                .into_iter()
                .filter(|local| map.fences_due(local.id).next().is_some())
            {
                let (this, map) = (Rc::clone(self), Arc::clone(&map));
                self.process
                    .spawn(async move { this.fence_local(&local, &map).await });
            }
            select(pin!(receiver.changed()), pin!(fabric.wait_for_demand())).await;
        }
    }
}
