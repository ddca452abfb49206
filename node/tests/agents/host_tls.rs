//! Hosts with pre-shared keys. Weft's initiator has no TLS for hosts, so a relay on loopback adds it.

use std::net::SocketAddr;
use std::rc::Rc;

use s2n_tls::connection::{Connection, ModifiedBuilder};
use s2n_tls::enums::PskHmac;
use s2n_tls::psk::Psk;
use s2n_tls_tokio::TlsConnector;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use weft_auth::TlsPsk;
use weft_auth::psk::{Derivation, PskIdentity};
use weft_block::Device;
use weft_initiator::{ConnectError, Controller};
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::common::{
    HOSTNQN, cluster, connect_by, expect_chunk, folder, on_host, path_options, volume_with, write_chunk,
};

/// Returns an address whose connections reach `target` over TLS, with the key of `host` for `subnqn`.
async fn relay(
    target: SocketAddr,
    key: &TlsPsk,
    host: &str,
    subnqn: &Nqn,
    derivation: Derivation,
) -> SocketAddr {
    let identity = format!("NVMe0R01 {host} {subnqn}");
    let secret = PskIdentity::parse(identity.as_bytes())
        .unwrap()
        .tls_psk(key, derivation);
    let mut psk = Psk::builder().unwrap();
    psk.set_identity(identity.as_bytes()).unwrap();
    psk.set_secret(&secret.unwrap()).unwrap();
    psk.set_hmac(PskHmac::SHA256).unwrap();
    let psk = Rc::new(psk.build().unwrap());
    let mut config = s2n_tls::config::Config::builder();
    config
        .with_system_certs(false)
        .unwrap()
        .set_max_blinding_delay(0)
        .unwrap();
    config
        .set_security_policy(&s2n_tls::security::DEFAULT_TLS13)
        .unwrap();
    let builder = ModifiedBuilder::new(config.build().unwrap(), move |connection: &mut Connection| {
        connection.append_psk(&psk).map(|()| connection)
    });
    let connector = Rc::new(TlsConnector::new(builder));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::task::spawn_local(async move {
        while let Ok((mut plain, _)) = listener.accept().await {
            let connector = Rc::clone(&connector);
            tokio::task::spawn_local(async move {
                let socket = TcpStream::connect(target).await.unwrap();
                for stream in [&socket, &plain] {
                    stream.set_nodelay(true).unwrap();
                }
                if let Ok(mut tls) = connector.connect("weft", socket).await {
                    let _ = tokio::io::copy_bidirectional(&mut plain, &mut tls).await;
                }
            });
        }
    });
    address
}

/// Connects as the tests' host to `subnqn` on a node, with a key and the names of its identity.
fn try_connect(
    agents: &Agents,
    node: usize,
    subnqn: &Nqn,
    tls: Option<(&TlsPsk, &str, &Nqn)>,
) -> Result<(), ConnectError> {
    on_host(async {
        let mut address = agents.list[node].config.nvme_listen;
        if let Some((key, host, subnqn)) = tls {
            address = relay(address, key, host, subnqn, Derivation::Standard).await;
        }
        Controller::connect(path_options(address, subnqn)).await.map(drop)
    })
}

#[test]
#[ignore = ".ci/full slow"]
fn a_host_with_a_key_connects_only_with_it_and_only_in_its_own_name() {
    const OTHER: &str = "nqn.2014-08.org.example:other";
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let [subnqn, second] = ["v", "w"].map(|name| volume_with(&agents, name, "8MiB", "2+1"));
    let secret = |arguments: &[&str]| {
        agents
            .weft_json(&[&["host", "secret"], arguments].concat())
            .unwrap()
    };
    let key_of =
        |printed: Value| -> TlsPsk { printed["secrets"]["tls_psk"].as_str().unwrap().parse().unwrap() };
    let others = key_of(secret(&["generate", OTHER, "--tls"]));
    let key = key_of(secret(&["generate", HOSTNQN, "--tls"]));
    let works =
        |node, key: &TlsPsk| try_connect(&agents, node, &subnqn, Some((key, HOSTNQN, &subnqn))).is_ok();
    agents
        .wait_until("every node has the key", |_| (0..3).all(|node| works(node, &key)))
        .unwrap();

    // The owner's path and those that forward, with both derivations.
    on_host(async {
        for (round, derivation) in [Derivation::Standard, Derivation::Legacy, Derivation::Standard]
            .into_iter()
            .enumerate()
        {
            let address = relay(
                agents.list[round].config.nvme_listen,
                &key,
                HOSTNQN,
                &subnqn,
                derivation,
            )
            .await;
            let device: Device = Rc::new(connect_by(vec![address], &subnqn).await);
            let chunks = (0..32).map(async |chunk| {
                write_chunk(&device, chunk, round as u64).await.unwrap();
                expect_chunk(&device, chunk, round as u64).await;
            });
            futures_util::future::join_all(chunks).await;
        }
    });

    let denied = |reason: &str| {
        agents
            .metric(
                0,
                "weft_access_denied_total",
                &format!("port=\"nvme\",reason=\"{reason}\""),
            )
            .unwrap()
    };
    for (tls, reason, logged) in [
        (None, "wrong_secret", "connected without TLS"),
        (
            Some((&others, HOSTNQN, &subnqn)),
            "wrong_secret",
            "its TLS key is wrong",
        ),
        (
            Some((&key, "nqn.unknown", &subnqn)),
            "wrong_secret",
            "it has no TLS key",
        ),
        (
            Some((&others, OTHER, &subnqn)),
            "wrong_name",
            "is that of host nqn.2014-08.org.example:other",
        ),
        (
            Some((&key, HOSTNQN, &second)),
            "wrong_name",
            &format!("for subsystem {second}"),
        ),
    ] {
        let before = denied(reason);
        try_connect(&agents, 0, &subnqn, tls).expect_err(logged);
        assert!(denied(reason) > before, "{logged}");
        let log = std::fs::read_to_string(agents.list[0].log_path()).unwrap();
        assert!(
            log.contains(logged) && !log.contains("NVMeTLSkey"),
            "{logged}: {log}"
        );
    }
    let owner = format!("{subnqn}:owner").parse().unwrap();
    try_connect(&agents, agents.owner("v").unwrap(), &owner, None).unwrap_err();

    let rotated = key_of(secret(&["rotate", HOSTNQN]));
    agents
        .wait_until("both keys work", |_| works(0, &rotated) && works(0, &key))
        .unwrap();
    on_host(async {
        let node = agents.list[agents.owner("v").unwrap()].config.nvme_listen;
        let associate = async |key| {
            let address = relay(node, key, HOSTNQN, &subnqn, Derivation::Standard).await;
            let controller = Controller::connect(path_options(address, &subnqn)).await?;
            Ok::<Device, ConnectError>(controller.namespace(1).await.unwrap())
        };
        let new = loop {
            if let Ok(device) = associate(&rotated).await {
                break device;
            }
        };
        let old = associate(&key).await.unwrap();
        write_chunk(&old, 0, 7).await.unwrap();
        // On another thread, so that the host keeps its associations alive.
        let mut finish = agents.command(&["host", "secret", "finish", HOSTNQN]);
        let finished = tokio::task::spawn_blocking(move || finish.output()).await;
        assert!(finished.unwrap().unwrap().status.success());
        write_chunk(&old, 0, 8).await.unwrap_err();
        expect_chunk(&new, 0, 7).await;
    });
    agents
        .wait_until("only the new key works", |_| {
            works(0, &rotated) && !works(0, &key)
        })
        .unwrap();
    secret(&["remove", HOSTNQN]);
    agents
        .wait_until("TLS is no longer required", |_| {
            try_connect(&agents, 0, &subnqn, None).is_ok()
        })
        .unwrap();
}
