//! Everybody who is no member, or not the member that it claims to be, against the fabric on each transport.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use rustls::client::ResolvesClientCert;
use weft_block::stream::Stream;
use weft_client::view;
use weft_initiator::dial::{Dialer, Link, connect_tcp};
use weft_initiator::{ConnectError, ConnectOptions, Controller, HostIdentity};
use weft_metadata::client::MetadataClient;
use weft_node::config::fabric::Transport;
use weft_node::local_cluster::Agents;
use weft_proto::id::{ClusterId, HostId, NodeId};
use weft_security::testing::TestCluster;
use weft_security::{Credential, Identity, server_name, unix_now};
use weft_state::map::DriveHome;
use weft_transport::{ALPN_QUIC, ALPN_TCP, ALPN_TLS, quic, tls};

use super::{ASSOCIATIONS, configured_agents};
use crate::common::{IO_TIMEOUT, folder, on_host, path_options, volume_with};
use crate::security::{create_credential, node_credential};

/// Dials by one transport, as the agent does, with any certificate or none.
#[derive(Clone, Debug)]
struct Caller {
    transport: Transport,
    /// Decides which server is trusted.
    identity: Identity,
    certificate: Arc<dyn ResolvesClientCert>,
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[derive(Debug)]
enum CallerLink {
    Tls(SocketAddr, Arc<rustls::ClientConfig>),
    Quic(quic::Client),
}

impl Dialer for Caller {
    fn dial(&self, address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Rc<dyn Link>>> {
        let alpn = match self.transport {
            Transport::Tcp => ALPN_TCP,
            Transport::Tls => ALPN_TLS,
            Transport::Quic => ALPN_QUIC,
            Transport::Rdma => unreachable!("these tests have no RDMA device"),
        };
        let mut config = self.identity.client_config(&[alpn], None);
        Arc::make_mut(&mut config).client_auth_cert_resolver = Arc::clone(&self.certificate);
        Box::pin(async move {
            let link = match alpn {
                ALPN_QUIC => CallerLink::Quic(quic::Client::connect(address, config, &server_name()).await?),
                _ => CallerLink::Tls(address, config),
            };
            Ok(Rc::new(link) as Rc<dyn Link>)
        })
    }
}

impl Link for CallerLink {
    fn open(&self) -> LocalBoxFuture<'static, io::Result<Stream>> {
        match self {
            Self::Quic(client) => Box::pin(client.open()),
            Self::Tls(address, config) => {
                let (address, config) = (*address, Arc::clone(config));
                Box::pin(
                    async move { tls::connect(connect_tcp(address).await?, config, server_name()).await },
                )
            }
        }
    }
}

/// The transport of each of the first three nodes. The fourth lends its certificate, and is removed.
const TRANSPORTS: [Transport; 3] = Transport::ALL;

/// The node whose fabric has a port of its own.
const SEPARATE: usize = 1;

fn fabric_address(agents: &Agents, node: usize) -> SocketAddr {
    let config = &agents.list[node].config;
    config
        .fabric
        .listen
        .first()
        .copied()
        .unwrap_or(config.nvme_listen)
}

fn caller(node: usize, credential: &Credential) -> Caller {
    Caller {
        transport: TRANSPORTS[node],
        identity: Identity::of_credential(credential.clone()),
        certificate: Arc::new(Identity::of_credential(credential.clone())),
    }
}

/// Connects with timeouts that outlast the waits of this test.
async fn connect(options: &ConnectOptions, caller: Option<Caller>) -> Result<Rc<Controller>, ConnectError> {
    Controller::connect(ConnectOptions {
        dialer: caller.map(|caller| Arc::new(caller) as Arc<dyn Dialer>),
        kato: 10 * IO_TIMEOUT,
        connect_timeout: IO_TIMEOUT,
        ..options.clone()
    })
    .await
}

/// Expects `node` to refuse the connection, and to log and count that under `reason`.
async fn expect_refusal(
    agents: &Agents,
    node: usize,
    options: &ConnectOptions,
    caller: Option<Caller>,
    reason: &str,
) {
    let labels = format!("port=\"fabric\",reason=\"{reason}\"");
    let count = |agents: &Agents| agents.metric(node, "weft_access_denied_total", &labels).unwrap();
    let (before, what) = (
        count(agents),
        format!("n{} counts {reason} for {options:?}", node + 1),
    );
    assert!(connect(options, caller).await.is_err(), "{what}");
    // The alert of a client that rejects the server may not have left this thread yet.
    let counted = async {
        while count(agents) <= before {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(IO_TIMEOUT, counted).await.expect(&what);
    let is_logged = |agents: &Agents| {
        let log = std::fs::read_to_string(agents.list[node].log_path()).unwrap();
        log.contains(&format!("port=\"fabric\" reason=\"{reason}\""))
    };
    agents.wait_until(&what, is_logged).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn only_members_in_their_own_name_reach_drives_and_owners() {
    let directory = folder();
    let mut agents = configured_agents(directory.path(), 4, |node, nvme, fabric| {
        fabric.transport = TRANSPORTS[node % 3];
        fabric
            .listen
            .extend((node == SEPARATE).then_some(SocketAddr::new(nvme.ip(), 4421)));
    });
    agents.set_secure(true);
    agents.form(3).unwrap();
    // Only n1 and n4, which are both set to tcp, do without encryption. n3 has nobody to speak QUIC with.
    for (node, expected) in [[1.0, 2.0], [0.0, 3.0], [0.0, 3.0], [1.0, 2.0]]
        .iter()
        .enumerate()
    {
        let count = |agents: &Agents, name| agents.metric(node, ASSOCIATIONS, &format!("\"{name}\""));
        let expected = expected.map(|each| Some(each * agents.list[node].config.fabric.data_threads as f64));
        let has_agreed = |agents: &Agents| ["tcp", "tls"].map(|name| count(agents, name)) == expected;
        agents
            .wait_until("the nodes have agreed on transports", has_agreed)
            .unwrap();
    }
    // The volume gets no space on the node that is removed later.
    agents.weft_ok(&["node", "drain", "n4"]).unwrap();
    let volume = volume_with(&agents, "v", "16MiB", "1+1");
    let operator = Credential::load(Path::new(&create_credential(
        &agents,
        "other",
        &["--role", "admin"],
    )))
    .unwrap();
    let revoked = Credential::load(Path::new(&create_credential(
        &agents,
        "gone",
        &["--role", "admin"],
    )))
    .unwrap();
    agents.weft_ok(&["credential", "revoke", "gone"]).unwrap();
    let member = node_credential(&agents, 3);
    let foreign = TestCluster::new(ClusterId([7; 16]))
        .node(NodeId(4))
        .credentials()
        .remove(0);

    on_host(async {
        let client = MetadataClient::new(agents.control_addresses());
        let map = client
            .with_identity(Identity::of_credential(member.clone()))
            .map()
            .await
            .unwrap();
        let cluster = map.cluster.clone().unwrap();
        let node_named = |name: &str| map.node_named(name).unwrap();
        let host_id = |name| map.incarnations[&node_named(name).incarnation.unwrap()].host_id;
        let owner =
            |agents: &Agents, node| path_options(fabric_address(agents, node), &view::owner_subnqn(&volume));
        let drive = |agents: &Agents, node: usize, name, hostid| {
            let home = DriveHome::Node(node_named(&agents.list[node].config.name).id);
            let drive = map.drives.values().find(|drive| drive.home == home).unwrap();
            let hostnqn = view::node_host_nqn(cluster.id, name);
            let subnqn = view::drive_subnqn(cluster.id, drive.uuid);
            ConnectOptions::new(
                fabric_address(agents, node),
                subnqn,
                HostIdentity { hostnqn, hostid },
            )
        };

        // Associations of a member with brief certificates, which have expired by the end of the table.
        agents
            .weft_ok(&["security", "set", "--node-lifetime", "6s"])
            .unwrap();
        let (mut held, mut brief) = (Vec::new(), member.clone());
        while held.len() < 3 {
            let is_brief = |agents: &Agents| node_credential(agents, 3).claims().expires_at <= unix_now() + 6;
            agents.wait_until("the certificate is brief", is_brief).unwrap();
            brief = node_credential(&agents, 3);
            let node = held.len();
            held.extend(connect(&owner(&agents, node), Some(caller(node, &brief))).await);
        }
        agents
            .weft_ok(&["security", "set", "--node-lifetime", "1h"])
            .unwrap();
        let is_renewed = |agents: &Agents| {
            (0..4).all(|node| node_credential(agents, node).claims().expires_at > unix_now() + 600)
        };
        agents.wait_until("the certificates last", is_renewed).unwrap();

        for node in 0..3 {
            let own = drive(&agents, node, "n4", host_id("n4"));
            let stranger = Caller {
                certificate: Arc::new(NoCertificate),
                ..caller(node, &member)
            };
            // It trusts the server, so that it gets to present its certificate.
            let trusting = Caller {
                identity: stranger.identity.clone(),
                ..caller(node, &foreign)
            };
            for options in [&own, &owner(&agents, node)] {
                for (caller, reason) in [
                    (None, "no_certificate"),
                    (Some(stranger.clone()), "no_certificate"),
                    (Some(trusting.clone()), "unknown_authority"),
                    (Some(caller(node, &foreign)), "handshake"),
                    (Some(caller(node, &operator)), "forbidden"),
                    (Some(caller(node, &revoked)), "revoked"),
                ] {
                    expect_refusal(&agents, node, options, caller, reason).await;
                }
            }
            for (options, reason) in [
                (drive(&agents, node, "n1", host_id("n1")), "wrong_name"),
                (drive(&agents, node, "n1", host_id("n4")), "wrong_name"),
                (drive(&agents, node, "n4", host_id("n1")), "wrong_name"),
                (drive(&agents, node, "n4", cluster.fencing_host_id), "wrong_name"),
                (drive(&agents, node, "n4", HostId([9; 16])), "not_known_yet"),
                (path_options(own.address, &volume), "wrong_name"),
            ] {
                expect_refusal(&agents, node, &options, Some(caller(node, &member)), reason).await;
            }
            let config = &agents.list[node].config;
            for address in [config.nvme_listen, config.discovery_listen] {
                let options = ConnectOptions {
                    address,
                    ..own.clone()
                };
                expect_refusal(&agents, node, &options, None, "no_certificate").await;
            }
        }

        // Ports for hosts and for nodes stay apart, and a node that is set to tls is not talked down to tcp.
        let (node, config) = (SEPARATE, &agents.list[SEPARATE].config);
        for address in [config.nvme_listen, config.discovery_listen] {
            let options = ConnectOptions {
                address,
                ..owner(&agents, node)
            };
            expect_refusal(&agents, node, &options, Some(caller(node, &member)), "forbidden").await;
        }
        let host = path_options(fabric_address(&agents, node), &volume);
        expect_refusal(&agents, node, &host, None, "forbidden").await;
        expect_refusal(
            &agents,
            node,
            &owner(&agents, node),
            Some(caller(0, &member)),
            "handshake",
        )
        .await;
        std::net::UdpSocket::bind(fabric_address(&agents, node)).expect("no UDP listener without quic");

        let has_expired = |_: &Agents| unix_now() > brief.claims().expires_at;
        agents
            .wait_until("the certificate has expired", has_expired)
            .unwrap();
        // Any change of the trust list makes the agents check their peers again.
        agents.weft_ok(&["credential", "revoke", "other"]).unwrap();
        for (node, association) in held.iter().enumerate() {
            let options = owner(&agents, node);
            expect_refusal(&agents, node, &options, Some(caller(node, &brief)), "expired").await;
            association.identify_namespace(1).await.unwrap();
        }

        agents.kill(3).unwrap();
        let remove = |agents: &Agents| agents.weft_ok(&["node", "remove", "n4"]).is_ok();
        agents.wait_until("the node is removed", remove).unwrap();
        for (node, association) in held.iter().enumerate() {
            tokio::time::timeout(IO_TIMEOUT, association.closed())
                .await
                .unwrap();
            let options = drive(&agents, node, "n4", host_id("n4"));
            expect_refusal(&agents, node, &options, Some(caller(node, &member)), "revoked").await;
        }
    });
}
