//! Somebody else's NVMe/TCP box as a drive of the cluster.

use std::net::SocketAddr;
use std::sync::mpsc as blocking;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use weft_block::memory::MemoryDrive;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_target::reservation::ReservedNamespace;
use weft_target::{AllowedHosts, NamespaceConfig, Registry, RegistryConfig, Source, SubsystemConfig, serve};

use crate::common::{cluster, expect_no_new_lives, folder, on_host};

const SUBNQN: &str = "nqn.2026-01.org.example:box";

/// A target with one namespace, which keeps its data when its power fails, and not its reservations, nor the
/// namespace's identifier.
struct ForeignBox {
    failures: mpsc::UnboundedSender<Failure>,
}

enum Failure {
    Power,
    /// And another drive has the place of the one that was there.
    Mixup,
}

impl ForeignBox {
    /// At an address that nobody else takes while it is away.
    fn start(address: SocketAddr) -> Self {
        let (started, listens) = blocking::channel();
        let (failures, to_come) = mpsc::unbounded_channel();
        std::thread::spawn(move || on_host(Self::live(address, started, to_come)));
        listens.recv().unwrap();
        Self { failures }
    }

    async fn live(
        address: SocketAddr,
        started: blocking::Sender<()>,
        mut failures: mpsc::UnboundedReceiver<Failure>,
    ) {
        let mut device = MemoryDrive::device(128 << 20);
        let subnqn: Nqn = SUBNQN.parse().unwrap();
        // Bound once: a command that this process starts may hold the socket a moment longer than we do, and the
        // address with it.
        let socket = std::net::TcpListener::bind(address).unwrap();
        socket.set_nonblocking(true).unwrap();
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
            let namespace = NamespaceConfig {
                nsid: 1,
                uuid,
                ana_group: 1,
                ana_state: AnaState::OPTIMIZED,
                source: Source::Reserved(ReservedNamespace::open(device.clone(), uuid, None).unwrap()),
            };
            registry.add_namespace(&subnqn, namespace).unwrap();
            let listener = TcpListener::from_std(socket.try_clone().unwrap()).unwrap();
            // Asked for once.
            let _ = started.send(());
            let serving = tokio::task::spawn_local(serve(listener, registry));
            match failures.recv().await {
                Some(Failure::Power) => {}
                Some(Failure::Mixup) => device = MemoryDrive::device(128 << 20),
                None => return,
            }
            serving.abort();
            let _ = serving.await;
        }
    }
}

/// How each agent stands with drive 4, the box's.
fn standings(agents: &Agents) -> Vec<String> {
    let standing = |node| {
        let shown = agents.weft_json(&["node", "show", node]).unwrap_or_default();
        let standing = &shown["live"]["drives"]["d4"]["standing"];
        standing.as_str().unwrap_or_default().to_owned()
    };
    ["n1", "n2", "n3"].map(standing).to_vec()
}

#[test]
fn a_box_that_forgets_its_reservations_comes_back_with_its_data_and_nobody_begins_anew() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let mut address = agents.list[0].config.nvme_listen;
    let SocketAddr::V4(v4) = &mut address else {
        panic!("agents are at addresses of version 4");
    };
    let [a, b, c, _] = v4.ip().octets();
    v4.set_ip([a, b, c, 200].into());
    let foreign = ForeignBox::start(address);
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
    let all_are = |standing: &'static str| move |agents: &Agents| standings(agents) == [standing; 3];
    // What lasts for some seconds is gone when the last of them is asked.
    let all_log = |sentence: &'static str| {
        move |agents: &Agents| {
            let logs = agents
                .list
                .iter()
                .map(|agent| std::fs::read_to_string(agent.log_path()));
            logs.flatten().filter(|log| log.contains(sentence)).count() == agents.list.len()
        }
    };
    agents
        .wait_until("all are registered with it", all_are("registered"))
        .unwrap();

    // To prove it once more would cost everybody the registration, if it failed.
    let again = agents.weft(&add).unwrap();
    assert_eq!(again.status.code(), Some(4));
    let sentence = String::from_utf8_lossy(&again.stderr);
    assert!(sentence.contains("of this cluster already"), "{sentence}");
    agents
        .wait_until("all are registered still", all_are("registered"))
        .unwrap();

    foreign.failures.send(Failure::Power).unwrap();
    agents
        .wait_until("nobody trusts it", all_log("the drive has lost its reservation"))
        .unwrap();
    agents
        .wait_until("all trust it again", all_are("registered"))
        .unwrap();

    // Whatever is there instead is neither read nor written, though it has everything else that the drive had.
    foreign.failures.send(Failure::Mixup).unwrap();
    let another = "another drive is in the place of one of the cluster";
    agents
        .wait_until("all notice another drive", all_log(another))
        .unwrap();
    agents
        .wait_until("it is not used", |agents| {
            let shown = agents.weft_json(&["node", "show", "n1"]);
            shown.is_ok_and(|shown| shown["live"]["drives"]["d4"]["reachable"] == false)
        })
        .unwrap();
    expect_no_new_lives(&agents.list);
}
