use std::collections::BTreeMap;

use weft_message::assert_says;
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use super::*;
use crate::command::security::Role;
use crate::healing::HealCommand;
use crate::map::network::Network;
use crate::report::AgentReport;
use crate::services::ServiceCommand;
use crate::tests::led::{Led, NO_FAULT};
use crate::tests::random::Seeded;
use crate::tests::{Checked, geometry, new_volume};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 50);

fn network() -> Network {
    "198.51.100.0/24".parse().unwrap()
}

fn allow() -> ShareChange {
    ShareChange::Allow([(network(), ShareClient::default())].into())
}

fn allow_node(name: &str, address: &str) -> ShareChange {
    let client = ShareClient {
        node: Some(format!("nqn.2026-11.io.weft:csi:{name}").parse().unwrap()),
        ..ShareClient::default()
    };
    ShareChange::Allow([(address.parse().unwrap(), client)].into())
}

fn create(cluster: &mut Checked, name: &str) -> VolumeId {
    let mut new = new_volume(name);
    new.allowed_hosts.clear();
    new.extra.share = true;
    match cluster.accept(Command::CreateVolume(new)) {
        Reply::Volume(id) => id,
        reply => panic!("{reply:?}"),
    }
}

/// Returns a share in service without a server, whose volume node 1 owns.
fn wanted() -> (Checked, VolumeId) {
    let mut cluster = Checked::cluster(3, 256, geometry(1, 1));
    let id = create(&mut cluster, "s");
    cluster.serve(id, 1);
    cluster.accept(ShareChange::SetAddress(ADDRESS).of(id));
    cluster.accept(allow().of(id));
    (cluster, id)
}

fn share(cluster: &Checked, id: VolumeId) -> Share {
    cluster.state.map.volumes[&id].share().unwrap().clone()
}

fn host(key: u64) -> Nqn {
    let plain: Nqn = format!("{SERVER_PREFIX}n").parse().unwrap();
    plain.with_key(&key.to_le_bytes(), "").unwrap().public()
}

fn attach(generation: u64, key: u64) -> ShareChange {
    ShareChange::Attach {
        generation,
        host: host(key),
        proof: Proof::Declined,
    }
}

fn assign(generation: u64, node: u32) -> ShareChange {
    let to = Some(NodeId(node));
    ShareChange::Assign { generation, to }
}

fn offering(_: u32, report: &mut AgentReport) {
    let mut service = ShareService::default();
    service.offer.networks.insert(network());
    report.agent.share_service = Some(service);
}

#[test]
fn a_new_server_detaches_the_former_and_a_stale_server_changes_nothing() {
    let (mut cluster, id) = wanted();
    cluster.accept(assign(0, 1).of(id));
    cluster.accept(attach(1, 1).of(id));
    assert_eq!(cluster.accept(attach(1, 1).of(id)), Reply::Unchanged);
    assert_eq!(cluster.state.map.volumes[&id].withdrawal, None);
    cluster.accept(assign(1, 2).of(id));
    let volume = &cluster.state.map.volumes[&id];
    assert!(volume.allowed_hosts.is_empty() && volume.withdrawal.is_some());
    assert_says!(cluster.refuse(attach(1, 2).of(id)), "another server");
    assert_eq!(
        cluster.accept(ShareChange::Release { generation: 1 }.of(id)),
        Reply::Unchanged
    );
    assert!(!cluster.state.map.node_may(NodeId(1), &attach(2, 2).of(id)));
    assert!(cluster.state.map.node_may(NodeId(2), &attach(2, 2).of(id)));
    assert!(!cluster.state.map.node_may(NodeId(2), &assign(2, 2).of(id)));
}

#[test]
fn only_its_server_gets_the_volume_of_a_share() {
    let (mut cluster, id) = wanted();
    let host = "nqn.2026-11.org.example:h".parse().unwrap();
    let by_hand = Command::AllowHost {
        volume: id,
        host,
        shared: Some(true),
    };
    assert_says!(cluster.refuse(by_hand), "is a share");
    cluster.accept(assign(0, 1).of(id));
    let foreign = ShareChange::Attach {
        generation: 1,
        host: "nqn.2026-11.io.weft:csi:n"
            .parse::<Nqn>()
            .unwrap()
            .with_key(b"k", "")
            .unwrap()
            .public(),
        proof: Proof::Declined,
    };
    assert_says!(cluster.refuse(foreign.of(id)), "a share's server");
    let plain = cluster.volume("plain");
    assert_says!(cluster.refuse(allow().of(plain)), "not a share");
    let operator = Role::VolumeOperator(cluster.state.map.pools.keys().copied().collect());
    assert!(cluster.state.map.role_may(&operator, &allow().of(id)));
    assert!(
        !cluster
            .state
            .map
            .role_may(&operator, &ShareChange::SetAddress(ADDRESS).of(id))
    );
}

#[test]
fn an_address_has_one_share_in_service_also_after_the_trash() {
    let (mut cluster, first) = wanted();
    let second = create(&mut cluster, "second");
    assert_says!(cluster.refuse(allow().of(second)), "has no address");
    let take = ShareChange::SetAddress(ADDRESS).of(second);
    assert_says!(cluster.refuse(take.clone()), "address of share s");
    let other = ShareChange::SetAddress(Ipv4Addr::new(198, 51, 100, 51)).of(first);
    assert_says!(cluster.refuse(other), "`weft share stop s`");
    cluster.accept(ServiceCommand::Trash { volume: first, at: 1 }.into());
    cluster.accept(take);
    let name = "s".to_owned();
    cluster.accept(ServiceCommand::Restore { volume: first, name }.into());
    assert_says!(
        cluster.refuse(ShareChange::SetStopped(false).of(first)),
        "address of share second"
    );
}

#[test]
fn claims_keep_distinct_ports_and_a_node_keeps_one_address() {
    let mut cluster = Checked::cluster(3, 256, geometry(1, 1));
    let [first, second] = ["a", "bb"].map(|name| create(&mut cluster, name));
    cluster.accept(allow_node("n1", "192.0.2.1").of(first));
    cluster.accept(allow_node("n1", "192.0.2.9").of(first));
    assert_eq!(Network::list(share(&cluster, first).clients.keys()), "192.0.2.9");
    cluster.accept(ShareChange::Deny(["192.0.2.9".parse().unwrap()].into()).of(first));
    cluster.accept(allow_node("n1", "192.0.2.1").of(second));
    let ports = [first, second].map(|id| share(&cluster, id).port);
    assert_eq!(ports, [Some(CLAIM_PORTS.start), Some(CLAIM_PORTS.start + 1)]);
}

#[test]
fn random_changes_never_give_a_share_two_hosts() {
    let mut attached = 0;
    for seed in 0..20 {
        let (mut cluster, id) = wanted();
        let mut random = Seeded(seed);
        for step in 0..150 {
            let generation = share(&cluster, id)
                .generation
                .saturating_sub(random.next() % 4 / 3);
            let to = NodeId(1 + (random.next() % 3) as u32);
            let command = match random.next() % 12 {
                0 => allow().of(id),
                1 => ShareChange::Deny([network()].into()).of(id),
                2 => ShareChange::SetStopped(random.next().is_multiple_of(3)).of(id),
                3 => ShareChange::Move { generation, to }.of(id),
                4 | 5 => assign(generation, to.0).of(id),
                6 => ShareChange::Release { generation }.of(id),
                7 if step > 100 => ServiceCommand::Trash { volume: id, at: 1 }.into(),
                _ => attach(generation, step).of(id),
            };
            let before = cluster.state.map.volumes[&id].allowed_hosts.clone();
            cluster.apply(command);
            let volume = &cluster.state.map.volumes[&id];
            if !before.is_subset(&volume.allowed_hosts) {
                assert_eq!(
                    volume.withdrawal.unwrap().requested,
                    cluster.state.map.version,
                    "seed {seed}"
                );
            }
            attached += usize::from(!volume.allowed_hosts.is_subset(&before));
        }
    }
    assert!(attached > 100, "{attached}");
}

#[test]
fn the_leader_replaces_a_lost_server_and_health_says_why_none_can_serve() {
    let (cluster, id) = wanted();
    let mut led = Led::new(cluster);
    led.run(1, NO_FAULT);
    assert_eq!(share(&led.cluster, id).server, None);
    assert_says!(
        led.check("share_unavailable").unwrap().message,
        "weft-share does not run"
    );
    led.run(1, &offering);
    assert_eq!(share(&led.cluster, id).server, Some(NodeId(1)));
    assert!(led.check("share_unavailable").is_none() && led.check("share_without_standby").is_none());
    let only = |wanted| {
        move |node, report: &mut AgentReport| {
            if node == wanted {
                offering(node, report)
            }
        }
    };
    led.run(1, &only(3));
    assert_eq!(share(&led.cluster, id).server, Some(NodeId(3)));
    assert!(led.check("share_without_standby").is_some());
    // The server may still reach the volume through other agents.
    let incarnation = led.cluster.state.map.nodes[&NodeId(3)].incarnation.unwrap();
    led.cluster.accept(Command::MarkDead { incarnation });
    led.run(1, NO_FAULT);
    assert_eq!(share(&led.cluster, id).server, Some(NodeId(3)));
    led.run(1, &offering);
    assert_eq!(share(&led.cluster, id).server, Some(NodeId(1)));
}

#[test]
fn a_draining_server_is_asked_first_and_replaced_if_it_does_not_release() {
    let (cluster, id) = wanted();
    let mut led = Led::new(cluster);
    led.run(1, &offering);
    led.cluster.accept(Command::Heal(HealCommand::SetMaintenance {
        node: NodeId(1),
        until: Some(led.time + 3600),
    }));
    led.run(20, &offering);
    let asked = share(&led.cluster, id);
    assert_eq!(
        (asked.server, asked.successor),
        (Some(NodeId(1)), Some(NodeId(2)))
    );
    led.run(15, &offering);
    assert_eq!(share(&led.cluster, id).server, Some(NodeId(2)));
}

#[test]
fn each_node_tries_a_failing_share_once() {
    let (cluster, id) = wanted();
    let mut led = Led::new(cluster);
    for _ in 0..60 {
        let generation = share(&led.cluster, id).generation;
        led.run(1, &|node, report| {
            offering(node, report);
            let failed = ShareReport {
                generation,
                problem: Some("the file system is damaged".to_owned()),
                ..ShareReport::default()
            };
            report.agent.share_service.as_mut().unwrap().shares = BTreeMap::from([(id, failed)]);
        });
    }
    assert_eq!(share(&led.cluster, id).generation, 3);
    assert_says!(led.check("share_unavailable").unwrap().message, "is damaged");
}
