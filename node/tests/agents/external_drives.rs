//! An external NVMe/TCP target as a drive of the cluster.

use std::net::SocketAddr;
use std::sync::mpsc as blocking;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use weft_block::Durability;
use weft_block::memory::MemoryDrive;
use weft_incarnation::local_drive::RESERVATION;
use weft_initiator::Controller;
use weft_node::local_cluster::Agents;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_proto::nvme::reservation::{PersistChange, RegisterAction};
use weft_proto::units::{Lba, LbaRange};
use weft_target::reservation::ReservedNamespace;
use weft_target::{AllowedHosts, NamespaceConfig, Registry, RegistryConfig, Source, SubsystemConfig, serve};

use crate::changed_drives::wait_for_event;
use crate::common::{
    cluster, cluster_with_long_keep_alive, expect_no_fencing, folder, on_host, path_options, run,
};

pub(crate) const SUBNQN: &str = "nqn.2026-01.org.example:box";

/// A target with one namespace. A power loss keeps its data, but loses its reservations and changes the namespace
/// identifier.
pub(crate) struct ExternalTarget {
    failures: mpsc::UnboundedSender<Failure>,
}

enum Failure {
    Power,
    /// A power loss after which the namespace holds another drive.
    DriveSwap,
    /// The namespace is exchanged for another drive, and the connections stay.
    LiveSwap,
    /// A restart with these registrants, and with a namespace that is twice as large.
    ListAndGrowth(Vec<(HostId, u64)>),
}

impl ExternalTarget {
    /// Starts the target. `address` stays bound while the target is down.
    pub(crate) fn start(address: SocketAddr) -> Self {
        let (started, listens) = blocking::channel();
        let (failures, pending) = mpsc::unbounded_channel();
        std::thread::spawn(move || on_host(Self::run(address, started, pending)));
        listens.recv().unwrap();
        Self { failures }
    }

    pub(crate) fn lose_power(&self) {
        self.failures.send(Failure::Power).unwrap();
    }

    async fn run(
        address: SocketAddr,
        started: blocking::Sender<()>,
        mut failures: mpsc::UnboundedReceiver<Failure>,
    ) {
        let mut device = MemoryDrive::device(128 << 20);
        let subnqn: Nqn = SUBNQN.parse().unwrap();
        // Bind only once: a child process may inherit the socket and keep the address in use for a moment after we
        // close it.
        let socket = std::net::TcpListener::bind(address).unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut registrants: Vec<(HostId, u64)> = Vec::new();
        loop {
            let registry = Registry::new(RegistryConfig::default());
            let subsystem = SubsystemConfig {
                nqn: subnqn.clone(),
                serial: "1".into(),
                model: "Box".into(),
                hosts: AllowedHosts::Any,
                namespaces_max: 1,
                traffic_keeps_alive: false,
            };
            registry.add_subsystem(subsystem).unwrap();
            let uuid = rand::random();
            let reserved = ReservedNamespace::open(device.clone(), uuid, None).unwrap();
            for (host, key) in std::mem::take(&mut registrants) {
                let (register, keep) = (RegisterAction::Register, PersistChange::Keep);
                reserved
                    .register(host, register, true, 0, key, keep)
                    .await
                    .unwrap();
                reserved.acquire(host, key, RESERVATION).await.unwrap();
            }
            let namespace = |reserved: ReservedNamespace| NamespaceConfig {
                nsid: 1,
                uuid: reserved.uuid(),
                ana_group: 1,
                ana_state: AnaState::OPTIMIZED,
                source: Source::Reserved(reserved),
            };
            registry.add_namespace(&subnqn, namespace(reserved)).unwrap();
            let listener = TcpListener::from_std(socket.try_clone().unwrap()).unwrap();
            // Only the first start is waited for.
            let _ = started.send(());
            let serving = tokio::task::spawn_local(serve(listener, registry.clone()));
            let mut failure = failures.recv().await;
            while let Some(Failure::LiveSwap) = failure {
                device = MemoryDrive::device(128 << 20);
                let other = ReservedNamespace::open(device.clone(), rand::random(), None).unwrap();
                registry.remove_namespace(&subnqn, 1).unwrap();
                registry.add_namespace(&subnqn, namespace(other)).unwrap();
                failure = failures.recv().await;
            }
            match failure {
                Some(Failure::Power | Failure::LiveSwap) => {}
                Some(Failure::DriveSwap) => device = MemoryDrive::device(128 << 20),
                Some(Failure::ListAndGrowth(list)) => {
                    let larger = MemoryDrive::device(256 << 20);
                    // Only the labels have been written.
                    for start in [Lba(0), Lba(127 * 256)] {
                        let copy = device.read(LbaRange { start, count: 256 }).await.unwrap();
                        larger.write(start, &[copy], Durability::Durable).await.unwrap();
                    }
                    (device, registrants) = (larger, list);
                }
                None => return,
            }
            serving.abort();
            let _ = serving.await;
        }
    }
}

/// Each agent's registration state on drive 4, the external drive.
fn registration_states(agents: &Agents) -> Vec<String> {
    let state = |node| {
        let shown = agents.weft_json(&["node", "show", node]).unwrap_or_default();
        let state = &shown["live"]["drives"]["d4"]["standing"];
        state.as_str().unwrap_or_default().to_owned()
    };
    ["n1", "n2", "n3"].map(state).to_vec()
}

#[test]
#[ignore = ".ci/full slow"]
fn an_external_drive_recovers_from_lost_reservations_without_fencing_an_agent() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let mut address = agents.list[0].config.nvme_listen;
    let SocketAddr::V4(v4) = &mut address else {
        panic!("agents are at addresses of version 4");
    };
    let [a, b, c, _] = v4.ip().octets();
    v4.set_ip([a, b, c, 200].into());
    let target = ExternalTarget::start(address);
    let address = address.to_string();
    let control = &agents.control_addresses()[0];
    let add = [
        "drive",
        "add",
        "--agent",
        control,
        "--nvme-tcp",
        &address,
        "--subnqn",
        SUBNQN,
        "--nsid",
        "1",
    ];
    agents.weft_ok(&add).unwrap();
    let all_are = |state: &'static str| move |agents: &Agents| registration_states(agents) == [state; 3];
    // Check the logs: a state that lasts only seconds may be over before the last agent is queried.
    let all_log = |message: &'static str| {
        move |agents: &Agents| {
            let logs = agents
                .list
                .iter()
                .map(|agent| std::fs::read_to_string(agent.log_path()));
            logs.flatten().filter(|log| log.contains(message)).count() == agents.list.len()
        }
    };
    agents
        .wait_until("all are registered with it", all_are("registered"))
        .unwrap();

    // A second fencing test would clear all registrations if it failed, so adding the drive again is rejected.
    let again = agents.weft(&add).unwrap();
    assert_eq!(again.status.code(), Some(4));
    let message = String::from_utf8_lossy(&again.stderr);
    weft_message::assert_says!(message, "is already drive", address);
    agents
        .wait_until("all are registered still", all_are("registered"))
        .unwrap();

    target.failures.send(Failure::Power).unwrap();
    agents
        .wait_until(
            "all agents distrust it",
            all_log("the drive has lost its reservation"),
        )
        .unwrap();
    agents
        .wait_until("all trust it again", all_are("registered"))
        .unwrap();

    // The substituted drive is neither read nor written, although it has the same address, NQN and NSID.
    target.failures.send(Failure::DriveSwap).unwrap();
    let another = "does not have the expected drive label";
    agents
        .wait_until("all notice another drive", all_log(another))
        .unwrap();
    agents
        .wait_until("it is not used", |agents| {
            let shown = agents.weft_json(&["node", "show", "n1"]);
            shown.is_ok_and(|shown| shown["live"]["drives"]["d4"]["reachable"] == false)
        })
        .unwrap();
    agents
        .wait_until("it is listed as unreachable", |agents| {
            let drives = agents.weft_json(&["drive", "list"]);
            drives.is_ok_and(|drives| drives[3]["info"]["state"] == "unreachable")
        })
        .unwrap();
    expect_no_fencing(&agents.list);
}

/// The agent reads a drive's label only after a connect, so the association has to end.
#[test]
fn an_external_namespace_that_is_exchanged_under_a_live_connection_is_left_out() {
    let folder = folder();
    let agents = cluster_with_long_keep_alive(folder.path(), 1, 128);
    let SocketAddr::V4(mut address) = agents.list[0].config.nvme_listen else {
        panic!("agents have IPv4 addresses");
    };
    let [a, b, c, _] = address.ip().octets();
    address.set_ip([a, b, c, 200].into());
    let target = ExternalTarget::start(address.into());
    let control = &agents.control_addresses()[0];
    run(
        &agents,
        &format!("drive add --agent {control} --nvme-tcp {address} --subnqn {SUBNQN} --nsid 1"),
    );
    let drive = |agents: &Agents| {
        let shown = agents.weft_json(&["node", "show", "n1"]).unwrap_or_default();
        shown["live"]["drives"]["d2"].clone()
    };
    agents
        .wait_until("the drive is in use", |agents| {
            let drive = drive(agents);
            drive["standing"] == "registered" && drive["reachable"] == true
        })
        .unwrap();

    target.failures.send(Failure::LiveSwap).unwrap();
    for message in [
        "namespace 1 was replaced",
        "does not have the expected drive label",
    ] {
        agents
            .wait_until(&format!("the agent logs `{message}`"), |agents| {
                let log = std::fs::read_to_string(agents.list[0].log_path()).unwrap();
                log.contains(message)
            })
            .unwrap();
    }
    agents
        .wait_until("the drive is not used", |agents| {
            drive(agents)["reachable"] == false
        })
        .unwrap();
}

#[test]
fn an_external_drive_that_is_added_again_loses_its_former_registrants() {
    const FORMER_KEY: u64 = 0xdead;
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let address = SocketAddr::new(agents.list[0].config.nvme_listen.ip(), 4430);
    let _target = ExternalTarget::start(address);
    let add = || {
        let address = address.to_string();
        let added = agents.weft_json(&[
            "drive",
            "add",
            "--nvme-tcp",
            &address,
            "--subnqn",
            SUBNQN,
            "--nsid",
            "1",
        ]);
        added.unwrap()["name"].as_str().unwrap().to_owned()
    };
    let all_are = |state: &'static str| move |agents: &Agents| registration_states(agents) == [state; 3];
    let host = || Controller::connect(path_options(address, &SUBNQN.parse().unwrap()));
    let keys = || {
        let report = on_host(async { host().await.unwrap().reservation_report(1).await.unwrap() });
        report
            .registrants
            .iter()
            .map(|found| found.key)
            .collect::<Vec<_>>()
    };
    let name = add();
    agents
        .wait_until("all are registered", all_are("registered"))
        .unwrap();
    agents.weft_ok(&["drive", "remove", &name]).unwrap();
    agents
        .wait_until("all have dropped the drive", all_are(""))
        .unwrap();
    on_host(async {
        let (register, keep) = (RegisterAction::Register, PersistChange::Keep);
        let host = host().await.unwrap();
        host.reservation_register(1, register, 0, FORMER_KEY, true, keep)
            .await
            .unwrap();
    });
    assert!(keys().contains(&FORMER_KEY));

    add();
    assert!(!keys().contains(&FORMER_KEY));
    agents
        .wait_until("the cluster and three agents are registered", |_| {
            keys().len() == 4
        })
        .unwrap();
    expect_no_fencing(&agents.list);
}

#[test]
#[ignore = ".ci/full slow"]
fn an_external_drive_that_returns_larger_and_with_an_older_list_of_registrants_is_corrected() {
    const FORMER: (HostId, u64) = (HostId([0xde; 16]), 0xdead);
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let address = SocketAddr::new(agents.list[0].config.nvme_listen.ip(), 4430);
    let target = ExternalTarget::start(address);
    let text = address.to_string();
    let add = [
        "drive",
        "add",
        "--nvme-tcp",
        &text,
        "--subnqn",
        SUBNQN,
        "--nsid",
        "1",
    ];
    let name = agents.weft_json(&add).unwrap()["name"]
        .as_str()
        .unwrap()
        .to_owned();
    let registrants = || {
        on_host(async {
            let host = Controller::connect(path_options(address, &SUBNQN.parse().unwrap()));
            let report = host.await.ok()?.reservation_report(1).await.ok()?;
            let found = report.registrants.iter().map(|found| (found.hostid, found.key));
            Some(found.collect::<Vec<_>>())
        })
    };
    let are_on_record = |count: usize| {
        let name = name.clone();
        move |agents: &Agents| {
            let map = crate::common::cluster_map(agents);
            map.is_some_and(|map| {
                let entries = serde_json::json!(map.drive_named(&name).unwrap().registrations).to_string();
                entries.matches("egistered\"").count() == count
            })
        }
    };
    agents.wait_until("all are on record", are_on_record(3)).unwrap();
    let identity = crate::common::cluster_map(&agents).unwrap().cluster.unwrap();

    // The list lacks the two live agents and the dead one, and has a host that was fenced long ago.
    agents.kill(2).unwrap();
    let list = vec![(identity.fencing_host_id, identity.fencing_key), FORMER];
    target.failures.send(Failure::ListAndGrowth(list)).unwrap();
    wait_for_event(&agents, "drive_grown");
    agents
        .wait_until("the dead one is fenced", are_on_record(2))
        .unwrap();
    let is_corrected =
        |_: &Agents| registrants().is_some_and(|found| found.len() == 3 && !found.contains(&FORMER));
    agents.wait_until("the list is corrected", is_corrected).unwrap();
    assert_eq!(agents.weft_json(&add).unwrap()["bytes"], 254 << 20);
    for agent in &agents.list[..2] {
        let log = std::fs::read_to_string(agent.log_path()).unwrap();
        assert!(
            !log.contains("has been fenced") || log.contains("declared this incarnation dead"),
            "{log}"
        );
    }
}
