//! Tests of one incarnation's ownership of volumes, in simulated time: successive epochs, registrations, leases and
//! checkpoints.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::memory::MemoryDrive;
use weft_block::{BlockDevice as _, Device, Durability, Io};
use weft_incarnation::bounds::Bounds;
use weft_incarnation::fabric::{Fabric, IncarnationIdentity};
use weft_incarnation::metadata::{Metadata, MetadataError, ReplyFuture};
use weft_incarnation::ownership::{Observer, Ownership, Parts};
use weft_incarnation::published::Published;
use weft_incarnation::transport::{DriveTransport, FenceError, ReservationKey, ReservationReport};
use weft_leader::propose::propose_bands;
use weft_proto::band::{Band, EpochGrant, Geometry, Replacement};
use weft_proto::id::{ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, NodeId, PoolId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba};
use weft_state::command::BandRequest;
use weft_state::command::{NewDrive, NewNode, NewPool, NewVolume, ReplacementRequest};
use weft_state::map::{
    Cluster, ClusterMap, DomainLevel, DriveClass, DriveHome, DriveState, Owner, Presentation, Registration,
    Settings as ClusterSettings,
};
use weft_state::{BandPage, ClusterState, Command, Reply};
use weft_volume::engine::Engine;
use weft_volume::seams::Env;
use weft_volume::settings::Settings;
use weft_volume::testing::World;
use weft_volume::testing::drive::{DriveSpec, Health};

mod idle;

const VOLUME: VolumeId = VolumeId(1);
const NODES: u32 = 3;
const KEY: ReservationKey = ReservationKey(1);
const HOST: HostId = HostId([1; 16]);
const DRIVE_MIB: u32 = 64;
/// Limit on the logs of all volumes of the node together. It is far below the limit of one volume.
const NODE_LOG_BYTES: u64 = 128 << 10;

/// A metadata service with the real state machine. It commits at once, and can lose the replies to handovers.
#[derive(Clone)]
struct Service {
    state: Rc<RefCell<ClusterState>>,
    map: Rc<Published<Arc<ClusterMap>>>,
    loses_replies: Rc<Cell<bool>>,
    /// The service has no leader, so every proposal fails without a reply.
    is_headless: Rc<Cell<bool>>,
    /// Another proposer's command, which is applied just before the first proposal that matches the predicate.
    meanwhile: Rc<RefCell<Option<(Awaited, Command)>>>,
}

type Awaited = fn(&Command) -> bool;

impl Service {
    fn apply(&self, command: Command) -> Reply {
        let reply = self.state.borrow_mut().apply(command);
        let map = self.state.borrow().map.clone();
        self.map.replace(Arc::new(map));
        reply
    }

    fn must(&self, command: Command) -> Reply {
        let text = format!("{command:?}");
        let reply = self.apply(command).accepted();
        reply.unwrap_or_else(|refusal| panic!("{text}: {refusal}"))
    }
}

fn ready<T: 'static>(value: Result<T, MetadataError>) -> ReplyFuture<T> {
    async move { value }.boxed_local()
}

fn reply(reply: Reply) -> Result<Reply, MetadataError> {
    reply.accepted().map_err(MetadataError::Refused)
}

impl Metadata for Service {
    fn propose(&self, command: Command) -> ReplyFuture<Reply> {
        if self.is_headless.get() {
            return ready(Err(MetadataError::NoReply("no leader".into())));
        }
        let before = self
            .meanwhile
            .borrow_mut()
            .take_if(|(awaited, _)| awaited(&command));
        if let Some((_, other)) = before {
            self.must(other);
        }
        let has_reply = !(self.loses_replies.get() && matches!(command, Command::Handover { .. }));
        let done = reply(self.apply(command));
        ready(if has_reply {
            done
        } else {
            Err(MetadataError::NoReply("the answer was lost".into()))
        })
    }

    fn grant_bands(&self, request: BandRequest) -> ReplyFuture<Vec<Band>> {
        let command = propose_bands(&self.state.borrow(), &request);
        let granted = command
            .map_err(MetadataError::Refused)
            .and_then(|command| reply(self.apply(command)));
        ready(granted.map(|granted| match granted {
            Reply::Bands(bands) => bands,
            other => panic!("{other:?}"),
        }))
    }

    fn grant_replacement(&self, _request: ReplacementRequest) -> ReplyFuture<Replacement> {
        ready(Err(MetadataError::NoReply("nothing is rebuilt here".into())))
    }

    fn epoch_grant(&self, volume: VolumeId) -> ReplyFuture<Option<EpochGrant>> {
        ready(Ok(self.state.borrow().epoch_grant(volume, BandPage::ALL)))
    }

    fn bands(&self, volume: VolumeId) -> ReplyFuture<Option<Vec<Band>>> {
        ready(Ok(self.state.borrow().bands(volume, BandPage::ALL)))
    }
}

/// A drive on which every reservation command succeeds. While `cut` is set, the drive is unreachable for I/O and reports.
struct Willing {
    device: Device,
    cut: Rc<Cell<bool>>,
}

type Fenced<T> = LocalBoxFuture<'static, Result<T, FenceError>>;

impl DriveTransport for Willing {
    fn device(&self) -> Option<Device> {
        (!self.cut.get()).then(|| Rc::clone(&self.device))
    }

    fn register(&self, _own: ReservationKey) -> Fenced<()> {
        async { Ok(()) }.boxed_local()
    }

    fn report(&self) -> Fenced<ReservationReport> {
        let report = ReservationReport {
            in_force: true,
            registrants: vec![(HOST, KEY)],
        };
        let reply = if self.cut.get() {
            Err(FenceError::Unreachable)
        } else {
            Ok(report)
        };
        async move { reply }.boxed_local()
    }

    fn preempt_and_abort(&self, _own: ReservationKey, _victim: ReservationKey) -> Fenced<()> {
        async { Ok(()) }.boxed_local()
    }
}

/// The engines that currently serve hosts, as the observer sees them.
#[derive(Default)]
struct Shown(RefCell<BTreeMap<VolumeId, (Epoch, Engine)>>);

impl Observer for Shown {
    fn serves(&self, volume: VolumeId, owner: Owner, engine: &Engine) {
        self.0.borrow_mut().insert(volume, (owner.epoch, engine.clone()));
    }

    fn stopped(&self, volume: VolumeId) {
        self.0.borrow_mut().remove(&volume);
    }
}

fn new_drive(number: u32) -> NewDrive {
    NewDrive {
        uuid: DriveUuid([number as u8; 16]),
        name: format!("drive-{number}"),
        home: DriveHome::Node(NodeId(number)),
        class: DriveClass::Tlc,
        start_mib: 1,
        end_mib: DRIVE_MIB,
        registrants_max: 16,
        indirection_unit: Default::default(),
        zones: None,
    }
}

/// Creates three nodes with one drive each, registers every incarnation on every drive, and adds a 1+1 volume.
fn cluster(service: &Service) {
    service.must(Command::Init(Cluster {
        id: ClusterId([1; 16]),
        name: "test".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: ClusterSettings::default(),
    }));
    service.must(Command::RaiseLevel {
        level: weft_state::Level::MAX,
        supported_by: BTreeSet::new(),
    });
    for number in 1..=NODES {
        service.must(Command::AddNode(NewNode {
            name: format!("node-{number}"),
            rack: None,
            control_address: format!("127.0.0.1:{}", 1000 + number),
            nvme_address: format!("127.0.0.1:{}", 2000 + number),
            data_dir: 0,
            max_level: weft_state::Level::MAX,
        }));
        service.must(Command::StartIncarnation {
            node: NodeId(number),
            host_id: HostId([number as u8; 16]),
            key: u64::from(number),
            max_level: weft_state::Level::MAX,
        });
        service.must(Command::AddDrive(new_drive(number)));
    }
    for number in 1..=NODES {
        service.must(Command::RecordRegistrations {
            incarnation: IncarnationId(u64::from(number)),
            drives: (1..=NODES).map(DriveId).collect(),
        });
    }
    add_pool_with_volume(service, VOLUME, DriveClass::Tlc);
}

/// Creates a 1+1 pool on the drives of `class`, and a volume in that pool. The pool's ID has the same number as `volume`.
fn add_pool_with_volume(service: &Service, volume: VolumeId, class: DriveClass) {
    let number = volume.0 as u8;
    service.must(Command::CreatePool(NewPool {
        name: format!("pool-{number}"),
        geometry: Geometry::new(1, 1).expect("a supported geometry"),
        domain: DomainLevel::Node,
        classes: BTreeSet::from([class]),
    }));
    add_volume(service, volume, PoolId(number.into()));
}

fn add_volume(service: &Service, volume: VolumeId, pool: PoolId) {
    let number = volume.0 as u8;
    service.must(Command::CreateVolume(NewVolume {
        name: format!("v{number}"),
        pool,
        size_bytes: 1 << 20,
        block_bytes: 4096,
        geometry: None,
        uuid: [number; 16],
        subnqn: format!("nqn.2026-01.org.example:v{number}")
            .parse()
            .expect("a valid NQN"),
        allowed_hosts: BTreeSet::new(),
        presentation: Presentation::All,
        preferred: None,
        compression: Default::default(),
        labels: Default::default(),
        filters: Default::default(),
        extra: Default::default(),
    }));
}

/// The first node takes the volume over.
fn take_over(service: &Service) {
    take_over_volume(service, VOLUME);
}

fn take_over_volume(service: &Service, volume: VolumeId) {
    let epoch = service.state.borrow().map.volumes[&volume].epoch;
    service.must(Command::BeginTakeover {
        node: NodeId(1),
        incarnation: IncarnationId(1),
        volumes: vec![(volume, epoch)],
    });
}

/// The first node's incarnation under test, with its simulated surroundings.
struct Scene {
    world: Rc<World>,
    service: Service,
    fabric: Rc<Fabric>,
    /// Whether the drives of other nodes are unreachable.
    cut: Rc<Cell<bool>>,
    shown: Rc<Shown>,
    ownership: Rc<Ownership>,
}

impl Scene {
    fn new() -> Self {
        Self::with_env(|env| env)
    }

    /// Creates a scene whose incarnation runs on what `wrap` makes of the world's environment.
    fn with_env(wrap: impl FnOnce(Rc<dyn Env>) -> Rc<dyn Env>) -> Self {
        let world = World::new(1);
        let env = wrap(world.env(world.incarnation()));
        let service = Service {
            state: Rc::default(),
            map: Published::new(Arc::default()),
            loses_replies: Rc::default(),
            is_headless: Rc::default(),
            meanwhile: Rc::default(),
        };
        cluster(&service);
        let cut = Rc::<Cell<bool>>::default();
        let fabric = fabric(IncarnationId(1), &env, &cut);
        let shown = Rc::new(Shown::default());
        let ownership = Ownership::new(Parts {
            thread: Rc::new(weft_incarnation::threads::Thread::group(1).remove(0)),
            cluster: service
                .map
                .borrow()
                .cluster
                .clone()
                .expect("a cluster with an identity"),
            node: NodeId(1),
            metadata: Rc::new(service.clone()),
            env: Rc::clone(&env),
            fabric: Rc::clone(&fabric),
            observer: Rc::<Shown>::clone(&shown),
            resources: Rc::new(NoResources),
            map: Rc::clone(&service.map),
            settings: Settings::default(),
            bounds: Bounds {
                openings: 2,
                log_bytes: NODE_LOG_BYTES,
                cache_bytes: 1 << 20,
            },
        });
        let metadata = Rc::new(service.clone());
        env.spawn(Box::pin(
            Rc::clone(&fabric).keep_registrations_on_record(metadata),
        ));
        env.spawn(Box::pin(Rc::clone(&ownership).watch_leases()));
        env.spawn(Box::pin(Rc::clone(&ownership).fence_on_external_drives()));
        world.run_for(Duration::from_secs(1)).expect("the world goes on");
        Self {
            world,
            service,
            fabric,
            cut,
            shown,
            ownership,
        }
    }

    fn follow(&self) {
        let map = self.service.map.borrow().clone();
        self.ownership.follow(&map);
        self.pass();
    }

    fn pass(&self) {
        self.world
            .run_for(Duration::from_secs(5))
            .expect("the world goes on");
    }

    fn served(&self) -> Option<Epoch> {
        self.shown.0.borrow().get(&VOLUME).map(|(epoch, _)| *epoch)
    }

    fn engine(&self, volume: VolumeId) -> Engine {
        self.shown.0.borrow()[&volume].1.clone()
    }
}

fn willing(cut: &Rc<Cell<bool>>) -> Willing {
    Willing {
        device: MemoryDrive::new(4096, u64::from(DRIVE_MIB) << 8),
        cut: Rc::clone(cut),
    }
}

/// Returns a fabric with every drive of the cluster. `cut` makes all drives but the first unreachable.
fn fabric(incarnation: IncarnationId, env: &Rc<dyn Env>, cut: &Rc<Cell<bool>>) -> Rc<Fabric> {
    let identity = IncarnationIdentity {
        incarnation,
        host_id: HOST,
        key: KEY,
    };
    let fabric = Fabric::new(identity, Rc::clone(env));
    for drive in 1..=NODES {
        let here = Rc::default();
        let drive_cut = if drive == 1 { &here } else { cut };
        fabric.add(DriveId(drive), Rc::new(willing(drive_cut)));
    }
    fabric
}

/// The old epoch's task ends late, and must not remove the engine of the new epoch.
#[test]
fn an_owner_that_hears_late_of_its_hand_over_still_serves_what_it_has_taken_over_since() {
    let scene = Scene::new();
    let service = &scene.service;
    take_over(service);
    scene.follow();
    assert_eq!(scene.served(), Some(Epoch(1)));

    service.loses_replies.set(true);
    let to = Some(NodeId(2));
    service.must(Command::RequestMove { volume: VOLUME, to });
    scene.follow();
    assert_eq!(scene.served(), None);
    assert_eq!(service.state.borrow().map.volumes[&VOLUME].epoch, Epoch(2));

    // The target of the move dies before it serves, and the first node takes the volume over again.
    let incarnation = IncarnationId(2);
    service.must(Command::MarkDead { incarnation });
    take_over(service);
    scene.follow();
    assert_eq!(scene.served(), Some(Epoch(3)));

    service.loses_replies.set(false);
    scene.pass();
    assert_eq!(
        scene.served(),
        Some(Epoch(3)),
        "the former epoch's task takes nothing with it"
    );
    assert!(
        scene
            .ownership
            .inspect(|_| true)
            .get(VOLUME.to_string())
            .is_some()
    );
}

#[test]
fn a_volume_that_is_deleted_while_it_moves_is_gone() {
    let last_root: Awaited = |command| matches!(command, Command::PublishRoot { .. });
    let hand_over: Awaited = |command| matches!(command, Command::Handover { .. });
    for overtaken in [last_root, hand_over] {
        let scene = Scene::new();
        let service = &scene.service;
        take_over(service);
        scene.follow();
        assert_eq!(scene.served(), Some(Epoch(1)));
        let delete = Command::DeleteVolume { volume: VOLUME };
        service.meanwhile.replace(Some((overtaken, delete)));
        let to = Some(NodeId(2));
        service.must(Command::RequestMove { volume: VOLUME, to });
        scene.pass();
        assert!(service.meanwhile.borrow().is_none(), "it was deleted on the way");
        assert_eq!(scene.served(), None);
        let left = service
            .state
            .borrow()
            .map
            .volumes
            .get(&VOLUME)
            .map(|volume| volume.phase);
        assert_eq!(left, None);
        let fenced = scene.fabric.wait_until_fenced().now_or_never();
        assert_eq!(fenced, None, "nobody else is interrupted");
    }
}

#[test]
fn a_drive_that_refuses_a_registration_costs_the_others_nothing() {
    let scene = Scene::new();
    let service = &scene.service;
    service.must(Command::SetDriveState {
        drive: DriveId(2),
        state: DriveState::Removed,
    });
    service.must(Command::StartIncarnation {
        node: NodeId(1),
        host_id: HOST,
        key: 9,
        max_level: weft_state::Level::MAX,
    });
    let new = IncarnationId(4);
    let env: Rc<dyn Env> = scene.world.env(scene.world.incarnation());
    let keeper = fabric(new, &env, &scene.cut);
    env.spawn(Box::pin(
        keeper.keep_registrations_on_record(Rc::new(service.clone())),
    ));
    scene.pass();
    let map = service.map.borrow();
    let registered = map
        .drives
        .values()
        .filter(|drive| drive.registrations.contains_key(&new));
    assert_eq!(
        registered.map(|drive| drive.id).collect::<Vec<_>>(),
        [DriveId(1), DriveId(3)]
    );
}

/// The leader still receives such an owner's heartbeats, and would never reassign the volumes by itself.
#[test]
fn an_owner_that_alone_has_lost_the_drives_leaves_its_volumes_to_others() {
    for (others_live, is_headless) in [(true, false), (false, false), (true, true)] {
        let scene = Scene::new();
        take_over(&scene.service);
        scene.follow();
        assert_eq!(scene.served(), Some(Epoch(1)));
        if !others_live {
            for incarnation in [2, 3].map(IncarnationId) {
                scene.service.must(Command::MarkDead { incarnation });
            }
        }
        scene.service.is_headless.set(is_headless);
        scene.cut.set(true);
        scene
            .world
            .run_for(Duration::from_secs(4))
            .expect("the world goes on");
        assert_eq!(scene.fabric.wait_until_fenced().now_or_never(), None);
        scene.pass();
        let fenced = scene.fabric.wait_until_fenced().now_or_never();
        assert_eq!(
            fenced.is_some(),
            others_live && !is_headless,
            "nobody else could serve them"
        );
    }
}

/// Returns a drive of the cluster's only external target.
fn external_drive(number: u32) -> NewDrive {
    NewDrive {
        home: DriveHome::External {
            transport: weft_proto::fabrics::TransportType::Tcp,
            address: "127.0.0.9:4420".into(),
            subnqn: "nqn.2026-01.org.example:box".parse().expect("a valid NQN"),
            nsid: number,
            target_name: "box".into(),
        },
        ..new_drive(number)
    }
}

/// An external target is one failure domain, which redundancy covers. The leader never declares the target down.
#[test]
fn an_owner_that_is_served_outlives_an_external_target_with_most_of_the_drives() {
    let scene = Scene::new();
    let target_is_down = Rc::<Cell<bool>>::default();
    for drive in NODES + 1..=2 * NODES + 1 {
        scene.service.must(Command::AddDrive(external_drive(drive)));
        scene
            .fabric
            .add(DriveId(drive), Rc::new(willing(&target_is_down)));
    }
    take_over(&scene.service);
    scene.follow();
    assert_eq!(scene.served(), Some(Epoch(1)));
    target_is_down.set(true);
    scene.pass();
    scene.pass();
    assert_eq!(scene.fabric.wait_until_fenced().now_or_never(), None);
}

#[test]
fn the_dead_make_room_on_an_external_drive() {
    let scene = Scene::new();
    let service = &scene.service;
    let drive = DriveId(NODES + 1);
    service.must(Command::AddDrive(NewDrive {
        // The cluster and two incarnations.
        registrants_max: 3,
        ..external_drive(drive.0)
    }));
    let drives = BTreeSet::from([drive]);
    for incarnation in [1, 2].map(IncarnationId) {
        let drives = drives.clone();
        service.must(Command::RecordRegistrations { incarnation, drives });
    }
    service.must(Command::StartIncarnation {
        node: NodeId(3),
        host_id: HOST,
        key: 9,
        max_level: weft_state::Level::MAX,
    });
    let env: Rc<dyn Env> = scene.world.env(scene.world.incarnation());
    let next = fabric(IncarnationId(4), &env, &scene.cut);
    env.spawn(Box::pin(
        Rc::clone(&next).keep_registrations_on_record(Rc::new(service.clone())),
    ));
    for fabric in [&scene.fabric, &next] {
        fabric.add(drive, Rc::new(willing(&scene.cut)));
    }
    let registered = || {
        let map = service.map.borrow();
        let registrations = map.drives[&drive].registrations.iter();
        let registered = registrations.filter(|(_, registration)| **registration == Registration::Registered);
        registered.map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    scene.pass();
    assert_eq!(registered(), [1, 2]);
    let incarnation = IncarnationId(2);
    service.must(Command::MarkDead { incarnation });
    scene.pass();
    scene.pass();
    assert_eq!(registered(), [1, 4]);
}

#[test]
fn a_volume_that_waits_for_its_drives_does_not_delay_the_checkpoints_of_others() {
    const WAITING: VolumeId = VolumeId(2);
    let scene = Scene::new();
    let (world, service) = (&scene.world, &scene.service);
    let incarnation = world.incarnation();
    // The second volume has drives of its own, which are simulated so that they can stall.
    for node in 1..=NODES {
        let id = DriveId(NODES + node);
        service.must(Command::AddDrive(NewDrive {
            home: DriveHome::Node(NodeId(node)),
            class: DriveClass::Qlc,
            ..new_drive(id.0)
        }));
        let drive = world.add_drive(id, DriveSpec::new(DRIVE_MIB, node));
        let (device, cut) = (drive.handle(incarnation), Rc::default());
        scene.fabric.add(id, Rc::new(Willing { device, cut }));
    }
    for node in 1..=NODES {
        service.must(Command::RecordRegistrations {
            incarnation: IncarnationId(node.into()),
            drives: (NODES + 1..=2 * NODES).map(DriveId).collect(),
        });
    }
    add_pool_with_volume(service, WAITING, DriveClass::Qlc);
    take_over_volume(service, VOLUME);
    take_over_volume(service, WAITING);
    scene.follow();
    let (healthy, waiting) = (scene.engine(VOLUME), scene.engine(WAITING));
    let write = |engine: &Engine, bytes: u64| -> Io<()> {
        let blocks = vec![vec![1; BLOCK_BYTES].into(); bytes as usize / BLOCK_BYTES];
        engine.write(Lba(0), &blocks, Durability::Durable)
    };

    // A checkpoint resets the log when it starts. The stripes that are sent afterwards make this volume's log the longest,
    // and no further checkpoint can shorten that log while the first checkpoint waits.
    for drive in world.all_drives() {
        drive.set_health(Health::Stalled);
    }
    let checkpoint = {
        let waiting = waiting.clone();
        world.start(incarnation, async move { waiting.checkpoint().await })
    };
    world
        .run_for(Duration::from_millis(1))
        .expect("the world goes on");
    let stalled_write = world.start(incarnation, write(&waiting, 4 * NODE_LOG_BYTES));
    world.start(incarnation, Rc::clone(&scene.ownership).keep_within_bounds());
    scene.pass();

    for round in 0..3 {
        let written = world.block_on(incarnation, write(&healthy, NODE_LOG_BYTES));
        assert_eq!(written.expect("the world goes on"), Ok(()));
        let (before, longest) = (healthy.log_bytes(), waiting.log_bytes());
        assert!(
            NODE_LOG_BYTES < before && before < longest,
            "logs of {before} and {longest} bytes"
        );
        let checkpoints = healthy.stats().checkpoints;
        scene.pass();
        let after = healthy.log_bytes();
        assert!(
            healthy.stats().checkpoints > checkpoints && after <= NODE_LOG_BYTES,
            "round {round}: the healthy volume got no checkpoint, and has {after} bytes of log"
        );
    }
    assert!(
        !checkpoint.is_done() && !stalled_write.is_done(),
        "the other volume waited throughout"
    );

    // Once the stalled drives are back, the limit applies to the waiting volume again.
    for drive in world.all_drives() {
        drive.set_health(Health::Serving);
    }
    world
        .run_until(|| stalled_write.is_done())
        .expect("the world goes on");
    scene.pass();
    let written = world.block_on(incarnation, write(&waiting, NODE_LOG_BYTES));
    assert_eq!(written.expect("the world goes on"), Ok(()));
    scene.pass();
    assert!(waiting.log_bytes() <= NODE_LOG_BYTES);
}

/// A late copy of a refused request can be granted a band that the owner does not know. Healing must free that band.
#[test]
fn a_band_that_the_owner_never_heard_of_does_not_keep_a_drive_in_use() {
    let scene = Scene::new();
    let service = &scene.service;
    take_over(service);
    scene.follow();
    let env = scene.world.env(scene.world.incarnation());
    env.spawn(Box::pin(Rc::clone(&scene.ownership).heal()));
    let late_copy = service.grant_bands(BandRequest {
        volume: VOLUME,
        epoch: Epoch(1),
        request: 26_215_081,
        purpose: weft_proto::band::BandPurpose::Internal,
        chunk_size: weft_proto::band::ChunkSize::Mib1,
        count: 1,
        patient: false,
        tier: Default::default(),
    });
    let stray = late_copy
        .now_or_never()
        .expect("ready")
        .expect("granted")
        .remove(0);
    let is_listed = || {
        service.state.borrow().layouts[&VOLUME]
            .bands
            .contains_key(&stray.id)
    };
    assert!(is_listed());

    let (drive, state) = (stray.columns[1].drive, DriveState::Failed);
    service.must(Command::SetDriveState { drive, state });
    scene.pass();
    assert!(!is_listed());
    assert!(scene.engine(VOLUME).is_leased());
}

/// These tests have neither clones nor keys.
struct NoResources;

impl weft_incarnation::ownership::Resources for NoResources {
    fn base(&self, _: &weft_state::services::Base) -> Option<Rc<dyn weft_volume::seams::Base>> {
        None
    }

    fn cipher(&self, _: &weft_state::map::Volume) -> Option<Rc<dyn weft_volume::seams::Cipher>> {
        None
    }

    fn rewrap(&self, _: &weft_state::map::Volume, _: &str) -> Option<weft_state::services::WrappedKey> {
        None
    }
}
