//! Tests of Raft groups whose members run in one process and connect over loopback sockets. Each member has its own runtime,
//! so killing a member ends all its tasks in the middle of whatever they were doing.
//!
//! Nothing here depends on speed: tests wait for conditions, with a deadline that only a defect reaches.

#![expect(
    clippy::unwrap_used,
    reason = "a test, helpers included, ends at the first thing that goes wrong"
)]

mod elections;
mod healing;
mod large_commands;
mod leader_search;
mod outdated;
mod raft_guards;
mod slow_disk;

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::Server;
use weft_metadata::service::{Timing, incoming};
use weft_metadata::{ClientError, Config, MetadataClient, MetadataService};
use weft_proto::band::{BandPurpose, ChunkSize, Geometry, RootPointer, RootUpdate};
use weft_proto::id::{
    ClusterId, DriveUuid, Epoch, HostId, IncarnationId, NodeId, PoolId, StripeNumber, VolumeId,
};
use weft_state::command::BandRequest;
use weft_state::command::{Command, NewDrive, NewNode, NewPool, NewVolume, Reply};
use weft_state::map::member;
use weft_state::map::{
    Cluster as ClusterIdentity, ClusterMap, DomainLevel, DriveClass, DriveHome, NodeState, Phase,
    Presentation, Settings,
};
use weft_state::{ClusterState, Refusal};

const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER: ClusterId = ClusterId([1; 16]);
const ANOTHER: ClusterId = ClusterId([2; 16]);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

/// The metadata side of one agent: a Raft member, and the session of the agent's incarnation.
struct Member {
    node: NodeId,
    address: SocketAddr,
    directory: PathBuf,
    /// How often the member has lost `directory`. The count is part of the member ID.
    data_dir: u32,
    running: Option<Running>,
}

struct Running {
    runtime: Runtime,
    service: Arc<MetadataService>,
    /// The session of the agent's incarnation, once one has started.
    session: Option<watch::Receiver<bool>>,
}

struct Cluster {
    id: ClusterId,
    members: Vec<Member>,
    client: MetadataClient,
    /// The runtime of the test's own tasks.
    runtime: Runtime,
    _directory: TempDir,
}

impl Member {
    /// Starts the member on its files, as after a crash.
    fn start(&mut self, timing: Timing) {
        self.start_with(timing, None);
    }

    /// Starts the member. With `begins`, the member bootstraps that cluster before it serves.
    fn start_with(&mut self, timing: Timing, begins: Option<ClusterIdentity>) {
        let runtime = runtime();
        let mut config = Config::new(&self.directory, member(self.node, self.data_dir));
        config.timing = timing;
        let service = runtime.block_on(async {
            let listener = bind(self.address).await;
            self.address = listener.local_addr().unwrap();
            let service = Arc::new(MetadataService::start(config).await.unwrap());
            if let Some(cluster) = begins {
                service.bootstrap(cluster, self.new_node()).await.unwrap();
            }
            let server = Server::builder().add_routes(service.add_to(Routes::default()));
            tokio::spawn(server.serve_with_incoming(incoming(listener)));
            service
        });
        self.running = Some(Running {
            runtime,
            service,
            session: None,
        });
    }

    /// Ends all the member's tasks abruptly, as a crash would.
    fn kill(&mut self) {
        if let Some(Running { runtime, service, .. }) = self.running.take() {
            runtime.shutdown_timeout(Duration::from_secs(10));
            drop(service);
        }
    }

    fn new_node(&self) -> NewNode {
        NewNode {
            name: format!("node-{}", self.node.0),
            rack: None,
            control_address: self.address.to_string(),
            nvme_address: "127.0.0.1:4420".into(),
            data_dir: self.data_dir,
            max_level: weft_state::Level::MAX,
        }
    }

    fn state(&self) -> ClusterState {
        self.running.as_ref().unwrap().service.local_state()
    }
}

/// The port of a killed member may take a moment to be free again.
async fn bind(address: SocketAddr) -> tokio::net::TcpListener {
    let until = Instant::now() + TIMEOUT;
    loop {
        match tokio::net::TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if Instant::now() < until => {
                eprintln!("{address}: {error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(error) => panic!("{address}: {error}"),
        }
    }
}

impl Cluster {
    /// Starts `count` members, of which `voters` vote. Each node gets a live incarnation.
    fn start(count: u32, voters: u8, timing: Timing) -> Self {
        Self::start_as(CLUSTER, count, voters, timing)
    }

    fn start_as(id: ClusterId, count: u32, voters: u8, timing: Timing) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut members: Vec<Member> = (1..=count)
            .map(|index| Member {
                node: NodeId(index),
                address: "127.0.0.1:0".parse().unwrap(),
                directory: directory.path().join(index.to_string()),
                data_dir: 0,
                running: None,
            })
            .collect();
        for member in &mut members {
            member.start(timing);
        }
        let client = MetadataClient::new(members.iter().map(|member| member.address.to_string()))
            .with_deadline(TIMEOUT)
            .for_cluster(id);
        let mut cluster = Self {
            id,
            members,
            client,
            runtime: runtime(),
            _directory: directory,
        };
        let first = &cluster.members[0];
        let running = first.running.as_ref().unwrap();
        running
            .runtime
            .block_on(running.service.bootstrap(identity(id, voters), first.new_node()))
            .unwrap();
        for index in 1..count as usize {
            let new = cluster.members[index].new_node();
            assert_eq!(
                cluster.propose(Command::AddNode(new)),
                Reply::Node(NodeId(index as u32 + 1))
            );
        }
        for index in 0..count as usize {
            cluster.enliven(index);
        }
        let wanted = usize::from(voters).min(count as usize);
        cluster.wait("the voters", |cluster| {
            cluster
                .ask(|client| async move { client.status().await })
                .is_ok_and(|status| status.voters.len() == wanted)
        });
        cluster
    }

    /// Starts a new incarnation on a node, with a session on that member's own runtime.
    fn enliven(&mut self, index: usize) -> IncarnationId {
        let node = self.members[index].node;
        let key = u64::from(std::process::id()) << 32 | u64::from(unique());
        let reply = self.propose(Command::StartIncarnation {
            node,
            host_id: HostId(u128::from(key).to_le_bytes()),
            key,
            max_level: weft_state::Level::MAX,
        });
        let Reply::Incarnation(incarnation) = reply else {
            panic!("{reply:?}");
        };
        let client = MetadataClient::new(self.members.iter().map(|member| member.address.to_string()))
            .for_cluster(self.id);
        let running = self.members[index].running.as_mut().unwrap();
        let _entered = running.runtime.enter();
        running.session = Some(client.session(incarnation));
        incarnation
    }

    fn ask<T, F: Future<Output = T>>(&self, call: impl FnOnce(MetadataClient) -> F) -> T {
        self.runtime.block_on(call(self.client.clone()))
    }

    fn propose(&self, command: Command) -> Reply {
        self.ask(|client| async move { client.propose(command).await })
            .unwrap()
    }

    fn map(&self) -> ClusterMap {
        self.ask(|client| async move { client.map().await }).unwrap()
    }

    fn wait(&self, what: &str, mut reached: impl FnMut(&Self) -> bool) {
        let until = Instant::now() + TIMEOUT;
        while !reached(self) {
            assert!(Instant::now() < until, "waited for {what} in vain");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Index of the member that leads.
    fn leader(&self) -> usize {
        let status = self.ask(|client| async move { client.status().await }).unwrap();
        self.members
            .iter()
            .position(|member| member.node == status.leader)
            .unwrap()
    }

    fn pool(&self) -> PoolId {
        match self.propose(Command::CreatePool(NewPool {
            name: "pool".into(),
            geometry: Geometry::new(1, 1).unwrap(),
            domain: DomainLevel::Node,
            classes: BTreeSet::from([DriveClass::Tlc]),
        })) {
            Reply::Pool(pool) => pool,
            reply => panic!("{reply:?}"),
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
    }
}

fn unique() -> u32 {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(1);
    NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}

fn identity(id: ClusterId, voters: u8) -> ClusterIdentity {
    ClusterIdentity {
        id,
        name: "test".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: Settings {
            voters,
            ..Settings::default()
        },
    }
}

fn drive(node: NodeId, name: &str) -> Command {
    Command::AddDrive(NewDrive {
        uuid: DriveUuid(u128::from(unique()).to_le_bytes()),
        name: name.into(),
        home: DriveHome::Node(node),
        class: DriveClass::Tlc,
        start_mib: 1,
        end_mib: 1 + 32_768,
        registrants_max: 64,
        indirection_unit: Default::default(),
        zones: None,
    })
}

fn volume(pool: PoolId, name: &str) -> Command {
    Command::CreateVolume(NewVolume {
        name: name.into(),
        pool,
        size_bytes: 1 << 30,
        block_bytes: 4096,
        geometry: None,
        uuid: [7; 16],
        subnqn: format!("nqn.2026-01.example:{name}").parse().unwrap(),
        allowed_hosts: BTreeSet::new(),
        presentation: Presentation::All,
        preferred: None,
        compression: Default::default(),
        labels: Default::default(),
        filters: Default::default(),
        extra: Default::default(),
    })
}

#[test]
fn a_client_finds_the_leader_and_the_refusal_comes_back_typed() {
    let cluster = Cluster::start(3, 3, Timing::default());
    // The client knows only the address of a follower.
    let leader = cluster.leader();
    let follower = cluster.members[(leader + 1) % 3].address.to_string();
    let client = MetadataClient::new([follower]).with_deadline(TIMEOUT);
    cluster.runtime.block_on(async {
        let map = client.map().await.unwrap();
        assert_eq!(map.nodes.len(), 3);
        let refused = client
            .propose(Command::RemoveNode { node: NodeId(77) })
            .await
            .unwrap_err();
        assert_eq!(refused, ClientError::Refused(Refusal::NoSuchNode(NodeId(77))));
    });
    cluster.wait("the client to know who leads", |cluster| {
        cluster.runtime.block_on(client.map()).unwrap();
        client.leader() == Some(cluster.members[cluster.leader()].address.to_string())
    });
}

#[test]
fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    for round in 0..3 {
        for index in 0..10 {
            cluster.propose(drive(NodeId(1), &format!("before-{round}-{index}")));
        }
        let leader = cluster.leader();
        cluster.members[leader].kill();
        for index in 0..10 {
            cluster.propose(drive(NodeId(1), &format!("after-{round}-{index}")));
        }
        assert_ne!(cluster.leader(), leader);
        assert_eq!(cluster.map().drives.len(), (round + 1) * 20);
        cluster.members[leader].start(Timing::default());
        cluster.enliven(leader);
        cluster.wait("the restarted member to catch up", |cluster| {
            cluster.members[leader].state() == cluster.members[cluster.leader()].state()
        });
    }
}

#[test]
fn all_members_killed_at_once_come_back_with_everything_acknowledged() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let pool = cluster.pool();
    cluster.propose(drive(NodeId(1), "one"));
    cluster.propose(drive(NodeId(2), "two"));
    let Reply::Volume(volume) = cluster.propose(volume(pool, "v")) else {
        panic!("no volume");
    };
    for _ in 0..2 {
        let acknowledged = cluster.map();
        cluster.members.iter_mut().for_each(Member::kill);
        for index in 0..3 {
            cluster.members[index].start(Timing::default());
        }
        let found = cluster.map();
        assert_eq!(found.drives, acknowledged.drives);
        assert_eq!(found.volumes[&volume].name, "v");
        assert!(found.volumes[&volume].epoch >= acknowledged.volumes[&volume].epoch);
        assert!(found.version >= acknowledged.version);
        assert_eq!(found.cluster, acknowledged.cluster);
        for index in 0..3 {
            cluster.enliven(index);
        }
    }
}

#[test]
fn a_lone_member_survives_every_restart() {
    let mut cluster = Cluster::start(1, 1, Timing::default());
    for index in 0..5 {
        cluster.propose(drive(NodeId(1), &format!("drive-{index}")));
        cluster.members[0].kill();
        cluster.members[0].start(Timing::default());
        assert_eq!(cluster.map().drives.len(), index + 1);
    }
}

#[test]
fn a_watch_goes_on_through_a_change_of_leader() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let maps = {
        let _entered = cluster.runtime.enter();
        cluster.client.watch()
    };
    let sees = |name: &'static str| {
        let maps = maps.clone();
        move |_: &Cluster| maps.borrow().drive_named(name).is_some()
    };
    cluster.propose(drive(NodeId(1), "before"));
    cluster.wait("the first change", sees("before"));
    let leader = cluster.leader();
    cluster.members[leader].kill();
    cluster.propose(drive(NodeId(1), "after"));
    cluster.wait("a change under another leader", sees("after"));
    assert!(maps.borrow().drive_named("before").is_some());
}

#[test]
fn the_volumes_of_a_killed_agent_go_to_the_living() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let pool = cluster.pool();
    for index in 1..=3_u32 {
        cluster.propose(drive(NodeId(index), &format!("drive-{index}")));
    }
    for name in ["a", "b", "c", "d", "e", "f"] {
        cluster.propose(volume(pool, name));
    }
    let owner = |map: &ClusterMap, id: u64| map.volumes[&VolumeId(id)].phase.owner();
    cluster.wait("an owner for every volume", |cluster| {
        let map = cluster.map();
        (1..=6).all(|id| owner(&map, id).is_some())
    });
    // The victim is first a follower, and then the leader.
    for victim in [(cluster.leader() + 1) % 3, cluster.leader()] {
        let node = cluster.members[victim].node;
        let killed = Instant::now();
        cluster.members[victim].kill();
        cluster.wait("new owners", |cluster| {
            let map = cluster.map();
            map.nodes[&node].state == NodeState::Down
                && (1..=6).all(|id| owner(&map, id).is_some_and(|owner| owner.node != node))
        });
        println!("took over {:?} after the kill", killed.elapsed());
        let map = cluster.map();
        let orphans = map
            .volumes
            .values()
            .filter(|volume| matches!(volume.phase, Phase::Recovering { .. }))
            .count();
        assert_eq!(orphans, 6, "nobody serves in this test");
        cluster.members[victim].start(Timing::default());
        cluster.enliven(victim);
    }
}

/// One reply holds at most 8,192 bands, so the client has to read several pages.
#[test]
fn a_volume_of_very_many_bands_is_granted_with_all_of_them() {
    const BANDS: usize = 20_000;
    let mut cluster = Cluster::start(2, 1, Timing::default());
    let pool = cluster.pool();
    for index in 1..=2_u32 {
        cluster.propose(drive(NodeId(index), &format!("drive-{index}")));
    }
    let Reply::Volume(id) = cluster.propose(volume(pool, "many")) else {
        panic!("no volume");
    };
    let taken_over = |cluster: &Cluster, after: Epoch| {
        let mut grant = None;
        cluster.wait("an owner to be", |cluster| {
            grant = cluster
                .ask(|client| async move { client.epoch_grant(id).await })
                .unwrap();
            grant.as_ref().is_some_and(|grant| grant.epoch > after)
        });
        grant.unwrap()
    };
    let first = taken_over(&cluster, Epoch(0));
    let owner = cluster.map().volumes[&id].phase.owner().unwrap();
    cluster.propose(Command::RecordRegistrations {
        incarnation: owner.incarnation,
        drives: cluster.map().drives.keys().copied().collect(),
    });
    let mut granted = Vec::new();
    while granted.len() < BANDS {
        let request = BandRequest {
            volume: id,
            epoch: first.epoch,
            request: granted.len() as u64,
            purpose: BandPurpose::Internal,
            chunk_size: ChunkSize::Mib1,
            count: 256,
            patient: false,
            tier: Default::default(),
        };
        granted.extend(
            cluster
                .ask(|client| async move { client.grant_bands(request).await })
                .unwrap(),
        );
    }
    granted.sort_by_key(|band| band.id);
    let update = RootUpdate {
        volume: id,
        epoch: first.epoch,
        expected_version: 0,
        root: RootPointer {
            band: granted[0].id,
            row: 0,
            start: 0,
            w: 1,
            d: 1,
            stripe: StripeNumber(1),
        },
        freed: Vec::new(),
        in_doubt: Vec::new(),
        usage: None,
        coverage: Default::default(),
    };
    cluster.propose(Command::FinishTakeover {
        update,
        recovered: None,
        ended_at: StripeNumber(0),
    });
    let bands = cluster
        .ask(|client| async move { client.bands(id).await })
        .unwrap();
    assert!(bands.unwrap() == granted);
    let index = cluster
        .members
        .iter()
        .position(|member| member.node == owner.node)
        .unwrap();
    cluster.enliven(index);
    assert!(taken_over(&cluster, first.epoch).bands == granted);
}

#[test]
fn a_leader_whose_disk_fails_takes_no_agent_with_it() {
    let timing = Timing {
        snapshot_entries: 20,
        ..Timing::default()
    };
    let mut cluster = Cluster::start(3, 3, timing);
    let pool = cluster.pool();
    let incarnations = cluster.map().incarnations;
    let failed = cluster.leader();
    // Make the leader's next snapshot fail, by replacing the snapshot directory with a file.
    let directory = cluster.members[failed].directory.clone();
    let (snapshots, aside) = (directory.join("snapshots"), directory.join("aside"));
    std::fs::rename(&snapshots, &aside).unwrap();
    std::fs::write(&snapshots, b"").unwrap();
    let has_stopped = |cluster: &Cluster| {
        let running = cluster.members[failed].running.as_ref().unwrap();
        running.service.has_stopped()
    };
    cluster.wait("the leader to stop", |cluster| {
        for index in 1..=3 {
            cluster.propose(drive(NodeId(index), &format!("drive-{}", unique())));
        }
        has_stopped(cluster)
    });
    // A volume goes to its preferred node only if that node is live and the leader receives its heartbeats.
    let is_heard = |cluster: &Cluster, node: NodeId| {
        let name = format!("volume-{}", unique());
        let Command::CreateVolume(new) = volume(pool, &name) else {
            unreachable!()
        };
        cluster.propose(Command::CreateVolume(NewVolume {
            preferred: Some(node),
            ..new
        }));
        let mut owner = None;
        cluster.wait("an owner", |cluster| {
            let volumes = cluster.map().volumes;
            let created = volumes.values().find(|volume| volume.name == name).unwrap();
            owner = created.phase.owner().map(|owner| owner.node);
            owner.is_some()
        });
        owner == Some(node)
    };
    // On a busy machine one agent may time out. The defect under test would make all agents time out.
    cluster.wait("agents to be heard by another leader", |cluster| {
        (1..=3).map(NodeId).any(|node| is_heard(cluster, node))
    });
    let now = cluster.map().incarnations;
    assert!(
        incarnations
            .keys()
            .any(|incarnation| now.contains_key(incarnation))
    );

    // A new member in the same process can open the files as soon as they are usable again.
    let mut config = Config::new(&directory, member(cluster.members[failed].node, 0));
    config.timing = timing;
    let start = || {
        let running = cluster.members[failed].running.as_ref().unwrap();
        running.runtime.block_on(MetadataService::start(config.clone()))
    };
    start().unwrap_err();
    std::fs::remove_file(&snapshots).unwrap();
    std::fs::rename(&aside, &snapshots).unwrap();
    start().unwrap();
    cluster.members[failed].kill();
    cluster.members[failed].start(timing);
    cluster.wait("the member to catch up", |cluster| {
        cluster.members[failed].state() == cluster.members[cluster.leader()].state()
    });
}

#[test]
fn a_leader_without_a_majority_keeps_no_session() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let leader = cluster.leader();
    let node = cluster.members[leader].node;
    let incarnation = cluster.map().nodes[&node].incarnation.unwrap();
    // This client stands for an agent that reaches only the leader.
    let client = MetadataClient::new([cluster.members[leader].address.to_string()]);
    let _session = {
        let _entered = cluster.runtime.enter();
        client.session(incarnation)
    };
    cluster.wait("its session", |_| client.leader().is_some());
    for other in [1, 2] {
        cluster.members[(leader + other) % 3].kill();
    }
    cluster.wait("it to look for another leader", |_| client.leader().is_none());
}

#[test]
fn a_session_learns_of_its_death() {
    let cluster = Cluster::start(1, 1, Timing::default());
    let incarnation = cluster.map().nodes[&NodeId(1)].incarnation.unwrap();
    let mut session = cluster.members[0]
        .running
        .as_ref()
        .unwrap()
        .session
        .clone()
        .unwrap();
    cluster.propose(Command::MarkDead { incarnation });
    cluster.runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, session.wait_for(|live| !live))
            .await
            .unwrap()
            .unwrap();
    });
}

#[test]
fn five_voters_lose_two_and_a_late_one_comes_back_by_snapshot() {
    let timing = Timing {
        snapshot_entries: 20,
        ..Timing::default()
    };
    let mut cluster = Cluster::start(5, 5, timing);
    let leader = cluster.leader();
    let late = (leader + 1) % 5;
    cluster.members[late].kill();
    cluster.members[leader].kill();
    // Write far more entries than the log keeps beside a snapshot.
    for index in 0..150 {
        cluster.propose(drive(NodeId(1), &format!("drive-{index}")));
    }
    cluster.members[late].start(timing);
    cluster.members[leader].start(timing);
    cluster.wait("both to catch up", |cluster| {
        let expected = cluster.members[cluster.leader()].state();
        cluster.members.iter().all(|member| member.state() == expected)
    });
    assert_eq!(cluster.map().drives.len(), 150);
    // All members also restart at once from their own files.
    cluster.members.iter_mut().for_each(Member::kill);
    for index in 0..5 {
        cluster.members[index].start(timing);
    }
    assert_eq!(cluster.map().drives.len(), 150);
}

#[test]
fn voters_that_are_lost_one_after_the_other_leave_a_group_that_decides() {
    let timing = Timing {
        voter_timeout: Duration::from_secs(2),
        ..Timing::default()
    };
    let mut cluster = Cluster::start(5, 3, timing);
    let vote = |cluster: &Cluster, node: NodeId| {
        let status = cluster.ask(|client| async move { client.status().await });
        status.is_ok_and(|status| status.voters.len() == 3 && !status.voters.contains(&node))
    };
    let mut lost = Vec::new();
    for _ in 0..2 {
        let status = cluster
            .ask(|client| async move { client.status().await })
            .unwrap();
        // The first victim is the leader, and the second is another voter.
        let victim = if lost.is_empty() {
            status.leader
        } else {
            *status
                .voters
                .iter()
                .find(|voter| **voter != status.leader)
                .unwrap()
        };
        cluster.members[victim.0 as usize - 1].kill();
        lost.push(victim);
        cluster.wait("somebody else to vote", |cluster| vote(cluster, victim));
    }
    // The lost members come back believing that they are voters, and must follow the new group.
    for node in lost {
        cluster.members[node.0 as usize - 1].start(timing);
    }
    cluster.propose(drive(NodeId(1), "drive"));
    cluster.wait("all to follow", |cluster| {
        let expected = cluster.members[cluster.leader()].state();
        let status = cluster.ask(|client| async move { client.status().await });
        status.is_ok_and(|status| status.voters.len() + status.learners.len() == 5)
            && cluster.members.iter().all(|member| member.state() == expected)
    });
}

/// A voter without its files no longer knows its vote or the entries that it acknowledged.
#[test]
fn a_voter_that_lost_its_files_votes_again_as_somebody_else() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let voters = |cluster: &Cluster| {
        let status = cluster.ask(|client| async move { client.status().await });
        status.map_or(0, |status| status.voters.len())
    };
    let leader = cluster.leader();
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[lost].kill();
    // Damage a file, and follow the advice in the resulting error message.
    let directory = &cluster.members[lost].directory;
    std::fs::write(directory.join("snapshots/current.snapshot"), "damaged").unwrap();
    let start = MetadataService::start(Config::new(directory, member(cluster.members[lost].node, 0)));
    let advice = runtime().block_on(start).unwrap_err().to_string();
    let named = format!("move {} away", directory.display());
    weft_message::assert_says!(advice, "the snapshot is damaged", named);
    std::fs::remove_dir_all(directory).unwrap();
    cluster.members[lost].data_dir = 1;
    cluster.members[lost].start(Timing::default());
    let again = cluster.members[lost].new_node();
    let node = cluster.members[lost].node;
    assert_eq!(cluster.propose(Command::AddNode(again)), Reply::Node(node));
    cluster.enliven(lost);
    cluster.wait("its vote", |cluster| voters(cluster) == 3);
    cluster.members[other].kill();
    cluster.propose(drive(node, "drive"));
    assert_eq!(cluster.map().drives.len(), 1);
}

#[test]
fn a_removed_leader_hands_over_and_leaves_the_group() {
    let cluster = Cluster::start(4, 3, Timing::default());
    let removed = cluster.members[cluster.leader()].node;
    cluster.propose(Command::RemoveNode { node: removed });
    cluster.wait("another leader of three other voters", |cluster| {
        let status = cluster.ask(|client| async move { client.status().await });
        status.is_ok_and(|status| {
            let is_in = status.voters.contains(&removed) || status.learners.contains(&removed);
            status.leader != removed && status.voters.len() == 3 && !is_in
        })
    });
}

#[test]
fn agents_beyond_the_voters_follow_without_a_vote() {
    let cluster = Cluster::start(4, 3, Timing::default());
    let status = cluster
        .ask(|client| async move { client.status().await })
        .unwrap();
    assert_eq!(status.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    // The fourth member cannot serve requests, so a client that starts there continues with its other addresses.
    let maps = {
        let _entered = cluster.runtime.enter();
        MetadataClient::new(
            cluster
                .members
                .iter()
                .rev()
                .map(|member| member.address.to_string()),
        )
        .watch()
    };
    cluster.wait("the map", |_| maps.borrow().nodes.len() == 4);
}

/// The other cluster's leader may be a former node of this cluster, at its old address.
#[test]
fn another_clusters_leader_is_not_taken_for_ones_own() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let other = Cluster::start_as(ANOTHER, 1, 1, Timing::default());
    let leader = cluster.leader();
    // The client asks the other cluster's member next when the first address does not reply.
    let known = [&cluster.members[leader], &other.members[0]];
    let client = MetadataClient::new(known.map(|member| member.address.to_string())).with_deadline(TIMEOUT);
    let map = || cluster.runtime.block_on(client.map()).unwrap();
    assert_eq!(map().cluster.unwrap().id, CLUSTER);
    cluster.members[leader].kill();
    assert_eq!(map().cluster.unwrap().id, CLUSTER);
}

/// The first server has lost its disk, and bootstraps a new cluster instead of joining again. As the first node of the new
/// cluster it has the same member ID as before.
#[test]
fn a_first_server_that_begins_another_cluster_takes_no_part_in_its_former_one() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let first = &mut cluster.members[0];
    first.kill();
    std::fs::remove_dir_all(&first.directory).unwrap();
    first.start_with(Timing::default(), Some(identity(ANOTHER, 1)));
    let client = MetadataClient::new([first.address.to_string()]).with_deadline(TIMEOUT);
    for round in 1..=20 {
        cluster.propose(drive(NodeId(2), &format!("drive-{round}")));
        let map = cluster.runtime.block_on(async {
            let new = drive(NodeId(1), &format!("drive-{round}"));
            client.propose(new).await.unwrap();
            client.map().await.unwrap()
        });
        let former = cluster.map();
        assert_eq!((map.cluster.unwrap().id, map.nodes.len()), (ANOTHER, 1));
        assert_eq!((former.cluster.unwrap().id, former.nodes.len()), (CLUSTER, 3));
        assert_eq!((map.drives.len(), former.drives.len()), (round, round));
    }
}

#[test]
fn a_new_cluster_is_at_the_highest_level_and_clients_cannot_propose_a_level() {
    let cluster = Cluster::start(3, 3, Timing::default());
    assert_eq!(cluster.map().level, weft_state::Level::MAX);
    let raise = Command::RaiseLevel {
        level: weft_state::Level(99),
        supported_by: cluster.map().incarnations.into_keys().collect(),
    };
    let batch = Command::Batch(vec![raise]);
    let refused = cluster.ask(|client| async move { client.propose(batch).await });
    weft_message::assert_says!(refused.unwrap_err(), "only the leader proposes a level");
    assert_eq!(cluster.map().level, weft_state::Level::MAX);
}
