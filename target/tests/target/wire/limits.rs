//! A greedy peer beside a modest one. Source addresses are those of the loopback network.

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use tokio::net::TcpSocket;
use weft_auth::{ChapSecret, Group, Hash, Keys};
use weft_block::faulty::Faults;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_target::authenticate::{Authenticator, Denied, Requirement};
use weft_target::{AllowedHosts, Limits, NamespaceConfig, Source, SubsystemConfig};

use super::*;

const BUSY: u16 = 0x181;
const MIB: u32 = 1 << 20;

const GREEDY: Identity = Identity {
    hostnqn: "nqn.greedy",
    hostid: [1; 16],
    subnqn: SUBNQN,
    kato_ms: 0,
};

const MODEST: Identity = Identity {
    hostnqn: "nqn.modest",
    hostid: [2; 16],
    ..GREEDY
};

/// A target whose namespace 1 is memory that can be held.
async fn limited(change: impl FnOnce(&mut Limits)) -> (Target, Faults) {
    let mut limits = Limits::default();
    change(&mut limits);
    let (device, faults) = Faulty::wrap(MemoryDrive::device(64 << 20));
    let target = empty_target().await;
    let namespace = NamespaceConfig {
        nsid: 1,
        uuid: UUID,
        ana_group: 1,
        ana_state: AnaState::OPTIMIZED,
        source: Source::PerAssociation(Rc::new(move |_, _| device.clone())),
    };
    target.registry.add_namespace(&nqn(SUBNQN), namespace).unwrap();
    target.registry.set_limits(limits);
    (target, faults)
}

async fn open_from(source: u8, target: SocketAddr) -> Raw {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, source), 0).into()).unwrap();
    let stream = socket.connect(target).await.unwrap();
    Raw { stream }
}

/// Whether the target replies to an ICReq.
async fn is_served(raw: &mut Raw) -> bool {
    let _ = raw.stream.try_write(&ic_req(0));
    raw.receive().await.is_some()
}

/// Returns the admin queue, and so many I/O queues.
async fn queues(host: Identity, target: &Target, count: u16) -> (Raw, Vec<Raw>) {
    let (admin, cntlid) = host.admin(target.address).await;
    let mut queues = Vec::new();
    for qid in 1..=count {
        let (queue, completion) = host.queue(target.address, qid, cntlid).await;
        completion.ok();
        queues.push(queue);
    }
    (admin, queues)
}

/// Sends without letting the target run.
fn send_at_once(raw: &Raw, bytes: &[u8]) {
    assert_eq!(raw.stream.try_write(bytes).unwrap(), bytes.len());
}

/// Lets the target take whatever it is willing to: each round trip polls all connections that can go on.
async fn round_trips(admin: &mut Raw) {
    for _ in 0..20 {
        admin.execute(property_get(3, 0x1c, false), &[]).await.ok();
    }
}

#[test]
fn a_host_at_its_limits_is_told_to_retry_and_others_connect() {
    run(async {
        let (target, _) = limited(|limits| {
            (
                limits.host_connections,
                limits.host_controllers,
                limits.host_io_queues,
            ) = (4, 2, 2);
        })
        .await;
        let (mut first, cntlid) = GREEDY.admin(target.address).await;
        let granted = first.execute(sqe(0x09, 3, 0, &[0x07, 0x000f_000f]), &[]).await;
        assert_eq!(granted.ok().result, 0x0001_0001, "two queues, zero-based");
        let second = queues(GREEDY, &target, 1).await;
        let another_id = Identity {
            hostid: [9; 16],
            ..GREEDY
        };
        assert_eq!(another_id.queue(target.address, 0, 0xffff).await.1.status, BUSY);
        let (_fourth, completion) = GREEDY.queue(target.address, 1, cntlid).await;
        completion.ok();
        assert_eq!(GREEDY.queue(target.address, 2, cntlid).await.1.status, BUSY);

        let mut modest = MODEST.connect(target.address).await;
        modest.io.execute(read_sqe(1, 0, 1), &[]).await.ok();

        drop(second);
        until(|| target.registry.associations().len() == 2).await;
        GREEDY.queue(target.address, 2, cntlid).await.1.ok();
    });
}

/// Demands a secret in the group that it has for a host's NQN.
struct Demanding(Vec<(Identity, Group)>);

impl Authenticator for Demanding {
    fn requirement(&self, _: &Nqn, hostnqn: &Nqn) -> Requirement {
        let found = self.0.iter().find(|(host, _)| host.hostnqn == hostnqn.as_str());
        found.map_or(Requirement::None, |&(_, group_min)| {
            let host = ChapSecret::generate(Hash::Sha256);
            let keys = vec![Keys {
                host,
                controller: None,
            }];
            Requirement::Chap { keys, group_min }
        })
    }

    fn denied(&self, _: &Nqn, _: &Nqn, _: SocketAddr, _: Denied) {}
}

#[test]
fn the_deadline_covers_authentication_and_is_longer_for_large_groups() {
    run(async {
        let (target, _) = limited(|limits| limits.handshake_timeout = Duration::from_secs(3)).await;
        let groups = vec![(MODEST, Group::Ffdhe8192), (GREEDY, Group::Ffdhe2048)];
        target.registry.set_authenticator(Rc::new(Demanding(groups)));
        let (mut large, _) = MODEST.queue(target.address, 0, 0xffff).await;
        let (mut small, _) = GREEDY.queue(target.address, 0, 0xffff).await;
        assert_eq!(small.receive().await, None);
        let refused = large.execute(property_get(3, 0x1c, false), &[]).await;
        assert_eq!(refused.code(), 0x191, "authentication required");
    });
}

#[test]
fn a_stranger_who_claims_an_nqn_counts_against_its_address_and_not_that_host() {
    run(async {
        let (target, _) =
            limited(|limits| (limits.host_connections, limits.address_connections) = (2, 4)).await;
        let (mut admin, cntlid) = GREEDY.admin(target.address).await;
        target
            .registry
            .set_authenticator(Rc::new(Demanding(vec![(GREEDY, Group::Null)])));
        let mut impostors = Vec::new();
        loop {
            let mut raw = open_from(3, target.address).await;
            if !is_served(&mut raw).await {
                break;
            }
            let data = connect_data([3; 16], 0xffff, SUBNQN, GREEDY.hostnqn);
            let challenged = raw.execute(connect_sqe(0, 0, 31, 0), &data).await.ok();
            assert_ne!(challenged.result & 1 << 17, 0, "AUTHREQ");
            impostors.push(raw);
        }
        assert!(impostors.len() >= 4);
        // From here on the real host is taken at its word.
        target.registry.set_authenticator(Rc::new(Demanding(Vec::new())));
        GREEDY.queue(target.address, 1, cntlid).await.1.ok();
        round_trips(&mut admin).await;
    });
}

#[test]
fn forwarders_are_limited_only_in_the_controllers_of_each_host() {
    run(async {
        let (target, _) = limited(|limits| {
            limits.host_connections = 2;
            limits.host_io_queues = 1;
            limits.forwarded_controllers = 2;
        })
        .await;
        let owner = SubsystemConfig {
            nqn: nqn("nqn.owner"),
            serial: "1".into(),
            model: "1".into(),
            hosts: AllowedHosts::Any,
            namespaces_max: 1,
            traffic_keeps_alive: true,
        };
        target.registry.add_subsystem(owner).unwrap();
        let forwarder = Identity {
            subnqn: "nqn.owner",
            ..GREEDY
        };
        let _before = queues(forwarder, &target, 3).await;
        let _own = GREEDY.connect(target.address).await;
        let _after = queues(forwarder, &target, 3).await;
        assert_eq!(forwarder.queue(target.address, 0, 0xffff).await.1.status, BUSY);
        let for_another_host = Identity {
            subnqn: "nqn.owner",
            ..MODEST
        };
        queues(for_another_host, &target, 1).await;
    });
}

#[test]
fn an_address_at_its_limit_displaces_only_its_own_connections() {
    run(async {
        let (target, _) = limited(|limits| {
            (limits.address_connections, limits.handshake_timeout) = (4, Duration::from_secs(600));
        })
        .await;
        let mut modest = open_from(2, target.address).await;
        modest.initialize().await;
        // The oldest is replaced only after a second, so eventually one is refused.
        let mut flood = Vec::new();
        loop {
            let mut raw = open_from(3, target.address).await;
            if !is_served(&mut raw).await {
                break;
            }
            flood.push(raw);
        }
        assert!(flood.len() >= 4);
        MODEST.connect(target.address).await;
        while !is_served(&mut open_from(3, target.address).await).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(flood[0].receive().await, None);
        let data = connect_data(MODEST.hostid, 0xffff, SUBNQN, MODEST.hostnqn);
        modest.execute(connect_sqe(0, 0, 31, 0), &data).await.ok();
    });
}

#[test]
fn room_is_made_at_the_expense_of_the_address_with_the_most() {
    run(async {
        let (target, _) = limited(|limits| {
            (limits.unauthenticated_connections, limits.handshake_timeout) = (5, Duration::from_secs(600));
        })
        .await;
        let mut all = Vec::new();
        for source in [2, 3, 3, 3, 3, 4] {
            all.push(open_from(source, target.address).await);
            all.last_mut().unwrap().initialize().await;
        }
        assert_eq!(all[1].receive().await, None);
        let data = connect_data(MODEST.hostid, 0xffff, SUBNQN, MODEST.hostnqn);
        all[0].execute(connect_sqe(0, 0, 31, 0), &data).await.ok();
    });
}

#[test]
fn one_address_cannot_keep_all_ids_of_discovery_controllers() {
    run(async {
        let config = RegistryConfig {
            cntlid_max: 6,
            ..RegistryConfig::default()
        };
        let target = target_of(config, &[]).await;
        let mut all = Vec::new();
        for source in [2, 3, 3, 3, 3, 3, 4, 3] {
            let mut raw = open_from(source, target.address).await;
            raw.initialize().await;
            let data = connect_data(
                [source; 16],
                0xffff,
                "nqn.2014-08.org.nvmexpress.discovery",
                HOSTNQN,
            );
            raw.execute(connect_sqe(0, 0, 31, 0), &data).await.ok();
            all.push(raw);
        }
        for evicted in [1, 2] {
            assert_eq!(all[evicted].receive().await, None);
        }
        for kept in [0, 6] {
            round_trips(&mut all[kept]).await;
        }
    });
}

#[test]
fn a_handshake_ends_at_its_deadline() {
    run(async {
        let (target, _) = limited(|limits| limits.handshake_timeout = Duration::from_secs(600)).await;
        let mut patient = Raw::open(target.address).await;
        patient.initialize().await;
        target.registry.set_limits(Limits {
            handshake_timeout: Duration::from_millis(1),
            ..Limits::default()
        });
        assert_eq!(Raw::open(target.address).await.receive().await, None);
        let data = connect_data(HOSTID, 0xffff, SUBNQN, HOSTNQN);
        patient.execute(connect_sqe(0, 0, 31, 0), &data).await.ok();
    });
}

#[test]
fn a_host_with_too_much_in_flight_waits_and_loses_nothing() {
    run(async {
        let (target, faults) = limited(|limits| limits.host_bytes = 8 << 20).await;
        let (mut admin, mut greedy) = queues(GREEDY, &target, 16).await;
        let mut modest = MODEST.connect(target.address).await;
        faults.every(Ops::READ, Fault::Hold);
        let reads: Vec<u8> = (0..4)
            .flat_map(|cid| capsule(read_sqe(cid, 0, 256), &[]))
            .collect();
        for queue in &greedy {
            send_at_once(queue, &reads);
        }
        // Its admin queue is served too, or it would lose its keep-alives.
        round_trips(&mut admin).await;
        assert_eq!(faults.held(), 9, "the limit, and one queue's overdraft");
        modest.io.command(read_sqe(1, 0, 256), &[]).await;
        until(|| faults.held() == 10).await;

        faults.clear();
        faults.release();
        modest.io.completion().await.ok();
        let drain = greedy.iter_mut().map(async |queue| {
            for _ in 0..4 {
                assert_eq!(queue.completion().await.ok().data.len(), MIB as usize);
            }
        });
        futures_util::future::join_all(drain).await;
    });
}

#[test]
fn incomplete_writes_that_fill_the_limit_are_finished_in_turn() {
    run(async {
        let (target, _) = limited(|limits| limits.host_bytes = 64 << 10).await;
        let (mut admin, mut greedy) = queues(GREEDY, &target, 8).await;
        for queue in &mut greedy {
            queue
                .command(transport(write_sqe(7, 0, 16, false), 64 << 10), &[])
                .await;
            assert_eq!(queue.receive().await.unwrap().pdu_type, 0x09, "R2T");
        }
        for queue in &greedy {
            send_at_once(queue, &h2c_data(7, 7, 0, false, &[1; 32 << 10]));
        }
        round_trips(&mut admin).await;
        // A queue that goes away passes its turn on.
        greedy.drain(1..3);
        for queue in &mut greedy {
            queue.send(&h2c_data(7, 7, 32 << 10, true, &[2; 32 << 10])).await;
        }
        for queue in &mut greedy {
            queue.completion().await.ok();
        }
    });
}

#[test]
fn reconnecting_does_not_renew_a_hosts_memory() {
    run(async {
        let (target, faults) = limited(|limits| limits.host_bytes = 16 << 10).await;
        let mut modest = MODEST.connect(target.address).await;
        faults.every(Ops::WRITE, Fault::Hold);
        for _ in 0..10 {
            let mut greedy = GREEDY.connect(target.address).await;
            greedy
                .io
                .command(inline(write_sqe(1, 0, 2, false), 8192), &[1; 8192])
                .await;
            round_trips(&mut modest.admin).await;
        }
        assert!((2..=3).contains(&faults.held()), "{}", faults.held());
        faults.clear();
        faults.release();
        let mut greedy = GREEDY.connect(target.address).await;
        greedy.io.execute(read_sqe(1, 0, 1), &[]).await.ok();
    });
}

#[test]
fn a_host_with_many_busy_queues_does_not_get_an_iteration_for_each() {
    const COMMANDS: usize = 500;
    const RESPONSE_BYTES: usize = 24;
    run(async {
        let (target, _) = limited(|_| {}).await;
        let (mut admins, mut greedy) = (Vec::new(), Vec::new());
        for _ in 0..4 {
            let (admin, io) = queues(GREEDY, &target, 16).await;
            admins.push(admin);
            greedy.extend(io);
        }
        let mut modest = MODEST.connect(target.address).await;
        // With a reserved value of FUSE each fails at once, and frees its slot for the next.
        let mut command = sqe(0x00, 1, 1, &[]);
        command[1] |= 0b11;
        let backlog = capsule(command, &[]).repeat(COMMANDS);
        for queue in &greedy {
            send_at_once(queue, &backlog);
        }
        modest.io.execute(read_sqe(1, 0, 1), &[]).await.ok();
        let unread =
            |queue: &Raw| rustix::io::ioctl_fionread(&queue.stream).unwrap() as usize / RESPONSE_BYTES;
        let overtaken_by: usize = greedy.iter().map(unread).sum();
        assert!(overtaken_by < greedy.len() * COMMANDS / 4, "{overtaken_by}");
        for queue in &mut greedy {
            for _ in 0..COMMANDS {
                queue.completion().await;
            }
        }
    });
}
