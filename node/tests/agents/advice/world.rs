//! A cluster without agents, built by commands, and what may happen to it. `model` has the agents' reactions.

use std::net::Ipv4Addr;

use tokio::net::TcpSocket;
use weft_health::Code;
use weft_metadata::testing::Leader;
use weft_proto::band::{BandPurpose, ChunkSize, Geometry};
use weft_proto::id::{ClusterId, DriveId, DriveUuid, HostId, NodeId, PoolId, SnapshotId, VolumeId};
use weft_proto::media::Zones;
use weft_state::command::{NewDrive, NewNode, NewPool, NewVolume};
use weft_state::healing::HealCommand;
use weft_state::map::{
    Cluster, DomainLevel, DriveClass, DriveCondition, DriveHome, DriveState, NodeState, Origin, Presentation,
    Settings, Volume,
};
use weft_state::report::AgentReport;
use weft_state::services::replication::{Plan, PointId, Replica, Replication};
use weft_state::services::{NewSnapshot, ServiceCommand};
use weft_state::shares::{SHARE_BYTES_MIN, ShareChange};
use weft_state::{ClusterMap, Command, Level, Reply};

pub(super) const POOL: PoolId = PoolId(1);
/// The volume `v`, which every world has.
pub(super) const VOLUME: VolumeId = VolumeId(1);
pub(super) const DAY: u64 = 86_400;
/// A server's first drive is too small for the volume, so that tests can fill the pool.
const FIRST_DRIVE_MIB: u32 = 1024;
const ADDED_DRIVE_MIB: u32 = 8192;
const VOLUME_BYTES: u64 = 4 << 30;
const ZONES: Zones = Zones {
    chunk_size: ChunkSize::Gib1,
    open_chunks_max: 5,
    zone_bytes: 1 << 30,
    unused_bytes: 0,
};

/// The servers `node-1` and so on, the pool `default`, and the volume `v`, which `node-1` owns.
#[derive(Default)]
pub(super) struct World {
    pub(super) leader: Leader,
    /// The nodes' addresses. The sockets are bound and do not listen, so they refuse connections.
    sockets: Vec<TcpSocket>,
    /// The last number that was drawn for a request or an identity.
    draws: u64,
    /// The agents only report. A paused world shows the time during which their work is unfinished.
    pub(super) is_paused: bool,
    /// The damage that a scrub finds and cannot repair.
    pub(super) damaged_shards: u64,
    /// The data of each volume that is in the pool's store.
    pub(super) shared_bytes: u64,
    /// What each agent observes beyond the state.
    pub(super) observation: Option<fn(&mut AgentReport)>,
}

pub(super) fn ec(k: u8, m: u8) -> Geometry {
    Geometry::new(k, m).unwrap()
}

/// The worlds in which the cases start.
impl World {
    /// Returns `k + m` servers with one drive each, all of which hold a shard of the volume.
    pub(super) fn new(k: u8, m: u8) -> Self {
        Self::at(Level::MAX, k, m)
    }

    /// Like [`Self::new`], at `level`.
    pub(super) fn at(level: Level, k: u8, m: u8) -> Self {
        let mut world = Self::with_servers(level, k + m);
        world.create_pool(ec(k, m), DomainLevel::Node);
        world
    }

    /// Adds servers whose drives hold no data.
    pub(super) fn with_spares(mut self, servers: u8) -> Self {
        (0..servers).for_each(|_| self.join());
        self
    }

    /// Returns 2+1 on two servers with two drives each, so that one server holds two shards.
    pub(super) fn crowded(level: Level) -> Self {
        let mut world = Self::with_servers(level, 2);
        world.add_drives();
        world.create_pool(ec(2, 1), DomainLevel::Drive);
        world
    }

    fn with_servers(level: Level, servers: u8) -> Self {
        let mut world = Self::default();
        world.leader.time = weft_client::unix_now();
        world.apply(Command::Init(Cluster {
            id: ClusterId([1; 16]),
            name: "advice".into(),
            authentication_key: [2; 32],
            fencing_host_id: HostId([0xff; 16]),
            fencing_key: u64::MAX,
            settings: Settings::default(),
            generation: 0,
            absences: Vec::new(),
        }));
        world.raise_level(level);
        world.with_spares(servers)
    }

    fn create_pool(&mut self, geometry: Geometry, domain: DomainLevel) {
        self.apply(Command::CreatePool(NewPool {
            name: "default".into(),
            geometry,
            domain,
            classes: [DriveClass::Tlc].into(),
        }));
        self.create_volume("v");
    }
}

/// What operators, hosts and faults do.
impl World {
    pub(super) fn map(&self) -> &ClusterMap {
        &self.leader.state.map
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    pub(super) fn apply(&mut self, command: impl Into<Command>) {
        self.reply_to(command.into());
    }

    #[track_caller]
    pub(super) fn reply_to(&mut self, command: Command) -> Reply {
        let reply = self.leader.state.apply(command.clone()).accepted();
        reply.unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"))
    }

    pub(super) fn draw(&mut self) -> u64 {
        self.draws += 1;
        self.draws
    }

    pub(super) fn draw_uuid(&mut self) -> [u8; 16] {
        u128::from(self.draw()).to_be_bytes()
    }

    pub(super) fn pause(&mut self) {
        self.is_paused = true;
    }

    pub(super) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Has the effect of `weft upgrade finish`.
    pub(super) fn raise_level(&mut self, level: Level) {
        let supported_by = self.map().incarnations.keys().copied().collect();
        self.apply(Command::RaiseLevel { level, supported_by });
    }

    fn hold_address(&mut self) -> String {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        self.sockets.push(socket);
        address
    }

    /// Has the effect of `weft join` for a server with one drive.
    pub(super) fn join(&mut self) {
        let node = self.leader.state.next.node;
        self.join_without_drives();
        self.add_drive_of(node, DriveClass::Tlc, FIRST_DRIVE_MIB);
    }

    pub(super) fn join_without_drives(&mut self) {
        let node = self.leader.state.next.node;
        let new = NewNode {
            name: format!("node-{node}"),
            rack: None,
            control_address: self.hold_address(),
            nvme_address: self.hold_address(),
            data_dir: 0,
            max_level: Level::MAX,
        };
        self.apply(Command::AddNode(new));
        self.start(node);
    }

    pub(super) fn start(&mut self, node: u32) {
        let command = Command::StartIncarnation {
            node: NodeId(node),
            host_id: HostId(self.draw_uuid()),
            key: self.draw(),
            max_level: Level::MAX,
        };
        self.apply(command);
    }

    pub(super) fn kill(&mut self, node: u32) {
        let incarnation = self.map().nodes[&NodeId(node)].incarnation.unwrap();
        self.apply(Command::MarkDead { incarnation });
    }

    pub(super) fn add_drive_of(&mut self, node: u32, class: DriveClass, mib: u32) {
        let new = NewDrive {
            uuid: DriveUuid(self.draw_uuid()),
            name: format!("drive-{}", self.leader.state.next.drive),
            home: DriveHome::Node(NodeId(node)),
            class,
            start_mib: 1,
            end_mib: 1 + mib,
            registrants_max: 64,
            indirection_unit: Default::default(),
            zones: (class == DriveClass::Zoned).then_some(ZONES),
        };
        self.apply(Command::AddDrive(new));
    }

    /// Has the effect of `weft drive add`.
    pub(super) fn add_drive(&mut self, node: u32) {
        self.add_drive_of(node, DriveClass::Tlc, ADDED_DRIVE_MIB);
    }

    /// Adds a drive to each server that is up.
    pub(super) fn add_drives(&mut self) {
        for node in self.map().nodes.clone().into_values() {
            if node.state == NodeState::Up && !node.witness {
                self.add_drive(node.id.0);
            }
        }
    }

    pub(super) fn heal(&mut self, command: HealCommand) {
        self.apply(Command::Heal(command));
    }

    pub(super) fn set_state(&mut self, drive: u32, state: DriveState) {
        let drive = DriveId(drive);
        self.apply(Command::SetDriveState { drive, state });
    }

    pub(super) fn set_condition(&mut self, drive: u32, condition: DriveCondition) {
        let drive = DriveId(drive);
        self.heal(HealCommand::SetCondition { drive, condition });
    }

    pub(super) fn mark_out(&mut self, drive: u32) {
        self.heal(HealCommand::SetOut {
            drives: [DriveId(drive)].into(),
            out: true,
            by: Origin::Operator,
        });
    }

    pub(super) fn drain(&mut self, drive: u32) {
        self.heal(HealCommand::SetDraining {
            drives: [DriveId(drive)].into(),
            draining: true,
            by: Origin::Operator,
        });
    }

    pub(super) fn start_maintenance(&mut self, node: u32) {
        self.heal(HealCommand::SetMaintenance {
            node: NodeId(node),
            until: Some(self.leader.time + DAY),
        });
    }

    /// Starts a periodic scrub of the volume, `age` seconds ago.
    pub(super) fn start_scrub(&mut self, age: u64) {
        self.apply(Command::StartScrub {
            volume: VOLUME,
            pass: self.map().volumes[&VOLUME].scrub.passes + 1,
            at: self.leader.time - age,
            by: Origin::Automatic,
        });
    }

    /// Returns the volume, for a change that only a recovery or another site would make.
    pub(super) fn volume_mut(&mut self) -> &mut Volume {
        self.leader.state.map.volumes.get_mut(&VOLUME).unwrap()
    }

    fn new_volume(&mut self, name: &str, geometry: Option<Geometry>) -> NewVolume {
        NewVolume {
            name: name.into(),
            pool: POOL,
            size_bytes: VOLUME_BYTES,
            block_bytes: 4096,
            geometry,
            uuid: self.draw_uuid(),
            subnqn: format!("nqn.2026-01.example:{name}").parse().unwrap(),
            allowed_hosts: Default::default(),
            presentation: Presentation::All,
            preferred: None,
            compression: None,
            labels: Default::default(),
            filters: Vec::new(),
            extra: Default::default(),
        }
    }

    pub(super) fn create_volume(&mut self, name: &str) {
        let new = self.new_volume(name, None);
        self.apply(Command::CreateVolume(new));
        self.settle();
    }

    /// Creates a share of the smallest size, which node 1 serves.
    pub(super) fn create_share(&mut self) {
        let mut new = self.new_volume("files", None);
        (new.extra.share, new.size_bytes) = (true, SHARE_BYTES_MIN);
        self.apply(Command::CreateVolume(new));
        let id = self.map().volume_named("files").unwrap().id;
        let clients = [("198.51.100.0/24".parse().unwrap(), Default::default())];
        self.apply(ShareChange::SetAddress([198, 51, 100, 50].into()).of(id));
        self.apply(ShareChange::Allow(clients.into()).of(id));
        let generation = self.map().volumes[&id].share().unwrap().generation;
        self.apply(
            ShareChange::Assign {
                generation,
                to: Some(NodeId(1)),
            }
            .of(id),
        );
        self.settle();
    }

    /// Takes a snapshot of the volume, `age` seconds ago.
    pub(super) fn snapshot(&mut self, age: u64) -> SnapshotId {
        let new = NewSnapshot {
            name: "s".into(),
            volumes: [(VOLUME, self.draw_uuid())].into(),
            at: self.leader.time - age,
            schedule: None,
        };
        self.apply(ServiceCommand::CreateSnapshot(new));
        self.settle();
        SnapshotId(self.map().volumes[&VOLUME].services.last_snapshot)
    }

    /// Creates the clone `c` of the volume.
    pub(super) fn create_clone(&mut self, geometry: Geometry) -> VolumeId {
        let command = ServiceCommand::Clone {
            volume: VOLUME,
            snapshot: self.snapshot(0),
            new: Box::new(self.new_volume("c", Some(geometry))),
            key: None,
        };
        self.apply(command);
        self.settle();
        self.map().volume_named("c").unwrap().id
    }

    /// Makes the volume a `replica`, or else the primary, of an hourly replication whose last point is a day old.
    pub(super) fn replicate(&mut self, replica: Option<Replica>, is_paused: bool) {
        let snapshot = self.snapshot(DAY);
        let services = &mut self.volume_mut().services;
        services
            .snapshots
            .get_mut(&snapshot)
            .unwrap()
            .set_purpose(weft_state::services::Purpose::Point(PointId(1)));
        services.replication = Some(Box::new(Replication {
            group: "v".into(),
            lineage: [1; 16],
            partner: ClusterId([2; 16]),
            term: 1,
            plan: Plan {
                peer: Some("north".into()),
                every_seconds: 3600,
                max_bytes_per_second: 0,
                is_paused,
                selector: None,
            },
            replica,
            error: None,
            uncovered: None,
            last_taken_at: 0,
            is_contested: false,
            taken_points: 0,
            recent_points: Vec::new(),
        }));
    }

    /// Writes new data to the newest volume of a user, until health finds `code`.
    pub(super) fn fill_until(&mut self, code: Code) {
        self.settle();
        let volume = self.map().user_volumes().last().unwrap().clone();
        while super::finding(&self.leader.health().checks, code).is_none() {
            self.grant(&volume, BandPurpose::User, ChunkSize::Mib8);
            self.run_round();
        }
    }
}
