//! The transports between agents: what is on the wire, two networks, and the switch from plain connections.

mod refusals;
mod relay;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use weft_block::Durability;
use weft_buffer::Bytes;
use weft_initiator::{ConnectError, Controller};
use weft_node::config::FabricConfig;
use weft_node::config::fabric::Transport;
use weft_node::local_cluster::Agents;
use weft_proto::nvme::status::Status;
use weft_proto::units::Lba;

use crate::common::{
    IO_TIMEOUT, agents, connect_by, expect_chunk, expect_no_fencing, folder, metric, on_host, online,
    path_options, volume_with, write_chunk,
};
use relay::{MARKER, Network};

const ASSOCIATIONS: &str = "weft_agent_fabric_associations";

/// Agents with one drive each that are in no cluster yet. `configure` gets each one's index and NVMe address.
pub(crate) fn configured_agents(
    directory: &Path,
    nodes: u32,
    configure: impl Fn(usize, SocketAddr, &mut FabricConfig),
) -> Agents {
    let mut agents = agents(directory, nodes, 256);
    for index in 0..agents.list.len() {
        agents.kill(index).unwrap();
        let config = &mut agents.list[index].config;
        configure(index, config.nvme_listen, &mut config.fabric);
        let file = config.data_dir.with_file_name("agent.toml");
        fs::write(file, toml::to_string(config).unwrap()).unwrap();
        agents.start(index).unwrap();
    }
    agents
}

/// Makes a node listen on one port for each network, and be known by the network's relay.
fn attach(fabric: &mut FabricConfig, nvme: SocketAddr, networks: &[Network]) {
    for (port, network) in (4421..).zip(networks) {
        let listen = SocketAddr::new(nvme.ip(), port);
        fabric.listen.push(listen);
        fabric.advertise.push(network.relay_to(listen));
    }
}

fn associations(agents: &Agents, transport: &str) -> f64 {
    let label = format!("transport=\"{transport}\"");
    let nodes = 0..agents.list.len();
    nodes
        .filter_map(|node| agents.metric(node, ASSOCIATIONS, &label))
        .sum()
}

fn logs(agents: &Agents) -> String {
    let logs = agents
        .list
        .iter()
        .map(|agent| fs::read_to_string(agent.log_path()).unwrap());
    logs.collect()
}

/// The NVMe address of a node that forwards the commands of volume `v`.
fn forwarder(agents: &Agents) -> SocketAddr {
    let index = (agents.owner("v").unwrap() + 1) % agents.list.len();
    agents.list[index].config.nvme_listen
}

/// Writes a known pattern through a forwarder and searches the traffic for it. Then the first network drops everything.
fn capture_and_lose_a_network(transport: Transport) {
    let (directory, networks) = (folder(), [Network::new(), Network::new()]);
    let mut agents = configured_agents(directory.path(), 3, |_, nvme, fabric| {
        fabric.transport = transport;
        attach(fabric, nvme, &networks);
    });
    agents.set_secure(true);
    agents.form(3).unwrap();
    // Every write needs all three drives.
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    let uses_it = |agents: &Agents| associations(agents, transport.label()) == metric(agents, ASSOCIATIONS);
    agents
        .wait_until("all associations use the transport", uses_it)
        .unwrap();
    on_host(async {
        let device: weft_block::Device = Rc::new(connect_by(vec![forwarder(&agents)], &subnqn).await);
        let data = Bytes::from(MARKER.repeat((128 << 10) / MARKER.len()));
        let carried = || networks.iter().map(Network::carried_bytes).sum::<usize>();
        let before = carried();
        let written = device.write(Lba(1024), std::slice::from_ref(&data), Durability::Durable);
        written.await.unwrap();
        // Once to the owner, and two of three shards from there.
        assert!(carried() - before >= 2 * data.len());
        assert_eq!(
            networks.iter().any(Network::saw_marker),
            transport == Transport::Tcp
        );

        networks[0].set_down(true);
        let before = networks[1].carried_bytes();
        for chunk in 0..8 {
            write_chunk(&device, chunk, 1).await.unwrap();
            expect_chunk(&device, chunk, 1).await;
        }
        assert!(networks[1].carried_bytes() - before >= 8 * data.len());
    });
    agents
        .wait_until("all drives are online", |agents| online(agents, 3))
        .unwrap();
    expect_no_fencing(&agents.list);
    if transport == Transport::Tls {
        let is_reported = |agents: &Agents| metric(agents, "weft_agent_fabric_unreachable_addresses") == 6.0;
        agents
            .wait_until("each node misses two addresses", is_reported)
            .unwrap();
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn tls_hides_the_data_and_outlives_one_of_two_networks() {
    capture_and_lose_a_network(Transport::Tls);
}

#[test]
#[ignore = ".ci/full slow"]
fn quic_hides_the_data_and_outlives_one_of_two_networks() {
    capture_and_lose_a_network(Transport::Quic);
}

#[test]
#[ignore = ".ci/full slow"]
fn tcp_shows_the_data_and_outlives_one_of_two_networks() {
    capture_and_lose_a_network(Transport::Tcp);
}

#[test]
#[ignore = ".ci/full slow"]
fn enabling_security_waits_for_the_transport_and_replaces_associations_without_losing_one() {
    let (directory, networks) = (folder(), [Network::new()]);
    let mut agents = configured_agents(directory.path(), 3, |_, nvme, fabric| {
        fabric.transport = Transport::Quic;
        // A slow machine must not end an association.
        fabric.keep_alive_ms = 60_000;
        attach(fabric, nvme, &networks);
    });
    agents.set_secure(false);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    let mut as_forwarder = path_options(forwarder(&agents), &weft_client::view::owner_subnqn(&subnqn));
    as_forwarder.kato = IO_TIMEOUT;
    let lost_before = logs(&agents).matches("path lost").count();
    networks[0].set_dropping_udp(true);
    on_host(async {
        let device: weft_block::Device = Rc::new(connect_by(vec![forwarder(&agents)], &subnqn).await);
        write_chunk(&device, 0, 0).await.unwrap();
        let stranger = Controller::connect(as_forwarder.clone()).await.unwrap();
        let mut enable = agents.command(&["security", "enable"]);
        let mut enable = enable.stdout(std::process::Stdio::null()).spawn().unwrap();
        let n2 = agents.list[1].config.fabric.advertise[0];
        let complaint = format!("cannot reach node n2 by quic: {n2}");
        let (mut round, mut has_complained) = (0, false);
        while enable.try_wait().unwrap().is_none() {
            if !has_complained && logs(&agents).contains(&complaint) {
                has_complained = true;
                assert_eq!(associations(&agents, "quic"), 0.0);
                networks[0].set_dropping_udp(false);
            }
            round += 1;
            let chunks = (0..4).map(async |chunk| {
                write_chunk(&device, chunk, round).await.unwrap();
                expect_chunk(&device, chunk, round).await;
            });
            futures_util::future::join_all(chunks).await;
            if !has_complained {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
        assert!(enable.wait().unwrap().success() && has_complained);
        tokio::time::timeout(IO_TIMEOUT, stranger.closed()).await.unwrap();
        let refused = Controller::connect(as_forwarder).await.unwrap_err();
        assert_eq!(refused, ConnectError::Refused(Status::CONNECT_INVALID_HOST.dnr()));
        expect_chunk(&device, 0, round).await;
    });
    assert_eq!(associations(&agents, "plain"), 0.0);
    expect_no_fencing(&agents.list);
    let logs = logs(&agents);
    if !logs.contains("coming back as a new incarnation") {
        assert_eq!(logs.matches("path lost").count(), lost_before, "{logs}");
        assert_eq!(metric(&agents, "weft_volume_rebuilt_bytes_total"), 0.0);
    }
}
