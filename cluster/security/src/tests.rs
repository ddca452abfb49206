//! Handshakes between identities, in memory.

use std::os::unix::fs::PermissionsExt as _;

use tokio_rustls::{TlsAcceptor, TlsConnector};
use weft_proto::id::{ClusterId, NodeId};
use weft_state::security::{Phase, Role, Subject};

use crate::testing::TestCluster;
use crate::*;

const CLUSTER: ClusterId = ClusterId([1; 16]);

/// Returns how the server sees the client, or why the client refuses the server.
fn handshake(client: &Identity, server: &Identity) -> Result<Result<Access, Denial>, Denial> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let connecting = TlsConnector::from(client.client_config(&[], None)).connect(server_name(), near);
    let accepting = TlsAcceptor::from(server.server_config(&[])).accept(far);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let (connected, accepted) = runtime.block_on(async { tokio::join!(connecting, accepting) });
    connected.map_err(|error| {
        Denial::of_handshake(&error)
            .expect("a refused certificate")
            .clone()
    })?;
    Ok(server.access(
        accepted
            .unwrap()
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default(),
    ))
}

fn seen(client: &Identity, server: &Identity) -> Result<String, Denial> {
    let access = handshake(client, server).expect("an accepted server")?;
    access.require(|_| true, "")?;
    Ok(match access {
        Access::Peer(peer) => peer.to_string(),
        _ => "anybody".to_owned(),
    })
}

fn frozen(node: &Identity) -> Identity {
    let copy = Identity::default();
    copy.install(
        node.credentials().remove(0),
        (*node.trust_list().unwrap()).clone(),
    );
    copy
}

#[test]
fn only_registered_keys_with_valid_certificates_are_accepted() {
    let mut cluster = TestCluster::new(CLUSTER);
    let (server, member) = (cluster.node(NodeId(1)), cluster.node(NodeId(2)));
    let expired = cluster.expired_node(NodeId(3));
    let mut operator =
        |name, seconds| Identity::of_credential(cluster.credential(name, Role::ReadOnly, seconds));
    let (valid, lapsed, revoked) = (operator("a", 600), operator("b", -1), operator("c", 600));
    cluster.revoke("c");
    assert_eq!(seen(&member, &server).unwrap(), "node n2");
    assert_eq!(seen(&valid, &server).unwrap(), "credential `a` (read-only)");
    assert_eq!(seen(&lapsed, &server), Err(Denial::Expired));
    assert_eq!(seen(&revoked, &server), Err(Denial::Revoked));
    assert_eq!(
        handshake(&expired, &server),
        Ok(Ok(Access::ExpiredNode(NodeId(3))))
    );
    assert_eq!(handshake(&valid, &expired), Err(Denial::Expired));
    assert_eq!(server.access(&[]), Err(Denial::NoCertificate));
    // The same cluster ID does not help another authority.
    let foreign = TestCluster::new(CLUSTER).node(NodeId(2));
    assert_eq!(handshake(&foreign, &server), Err(Denial::UnknownAuthority));
    assert_eq!(
        server.authenticate(Some(foreign.credentials()[0].chain())),
        Err(Denial::UnknownAuthority)
    );
    assert!(matches!(handshake(&member, &valid), Err(Denial::WrongName(_))));
}

#[test]
fn a_removed_voter_gains_nothing_from_the_authority_key() {
    let mut cluster = TestCluster::new(CLUSTER);
    let (server, removed) = (cluster.node(NodeId(1)), cluster.node(NodeId(2)));
    let _ = cluster.credential("root", Role::Administrator, 600);
    let peer = server
        .authenticate(Some(removed.credentials()[0].chain()))
        .unwrap();
    let mut stolen = TestCluster::from_state(cluster.security.clone());
    stolen.security.trust.version += 1000;
    cluster.remove_node(NodeId(2));
    assert_eq!(server.is_still_valid(&peer), Err(Denial::Revoked));
    let forged = [
        stolen.credential("root", Role::Administrator, 600),
        stolen.credential("new", Role::Administrator, 600),
        stolen.node(NodeId(1)).credentials().remove(0),
        stolen.node(NodeId(2)).credentials().remove(0),
        stolen.rotated().node(NodeId(9)).credentials().remove(0),
        removed.credentials().remove(0),
    ];
    for _ in ["before the rotation", "after it"] {
        for credential in &forged {
            assert!(
                server.authenticate(Some(credential.chain())).is_err(),
                "{:?}",
                credential.claims()
            );
        }
        cluster = cluster.rotated();
    }
}

#[test]
fn a_node_that_was_offline_accepts_new_nodes_and_authorities_but_no_new_operator() {
    let mut cluster = TestCluster::new(CLUSTER);
    let old = Identity::of_credential(cluster.credential("old", Role::Administrator, 600));
    let offline = frozen(&cluster.node(NodeId(1)));
    let mut cluster = cluster.rotated().rotated();
    let new = cluster.node(NodeId(2));
    assert_eq!(seen(&new, &offline).unwrap(), "node n2");
    assert_eq!(seen(&offline, &new).unwrap(), "node n1");
    let operator = cluster.credential("new", Role::Administrator, 600);
    assert_eq!(
        offline.authenticate(Some(operator.chain())),
        Err(Denial::NotKnownYet)
    );
    assert!(seen(&old, &offline).is_ok() && !old.has_met_newer_authority());
    assert!(seen(&old, &new).is_ok() && old.has_met_newer_authority());
}

#[test]
fn a_credential_of_any_kept_authority_verifies_a_node_of_the_newest() {
    let mut cluster = TestCluster::new(CLUSTER);
    let mut clients = Vec::new();
    for number in 1..weft_state::security::AUTHORITIES_MAX {
        let credential = cluster.credential(&format!("c{number}"), Role::ReadOnly, 60);
        clients.push(Identity::default().with_credential(credential));
        cluster = cluster.rotated();
    }
    let node = cluster.node(NodeId(1));
    for client in &clients {
        seen(client, &node).unwrap();
    }
}

#[test]
fn a_client_presents_the_credential_of_the_cluster_that_it_calls() {
    let mut clusters = [1, 2].map(|id| TestCluster::new(ClusterId([id; 16])));
    let credentials =
        [0, 1].map(|index| clusters[index].credential(&format!("c{index}"), Role::ReadOnly, 600));
    let client = Identity::of_any(credentials.into());
    for (index, cluster) in clusters.iter_mut().enumerate() {
        let expected = format!("credential `c{index}` (read-only)");
        assert_eq!(seen(&client, &cluster.node(NodeId(1))).unwrap(), expected);
    }
}

#[test]
fn callers_without_a_certificate_are_accepted_until_one_is_required() {
    let mut cluster = TestCluster::new(CLUSTER);
    let server = cluster.node(NodeId(1));
    cluster.change(|trust| trust.phase = Phase::Switching);
    assert_eq!(server.access(&[]), Ok(Access::Open));
    assert_eq!(Identity::default().access(&[]), Ok(Access::Open));
}

#[test]
fn a_token_proves_its_key_and_names_its_cluster() {
    let mut cluster = TestCluster::new(CLUSTER);
    let server = cluster.node(NodeId(1));
    let token = JoinToken::generate(server.credentials()[0].authority());
    let text = token.reveal();
    assert_eq!(format!(" {text}\r\n").parse(), Ok(token.clone()));
    assert!(text[..text.len() - 4].parse::<JoinToken>().is_err());
    let joining = Identity::of_token(&token);
    let stranger = Access::Stranger(token.public_key(), Denial::UnknownAuthority);
    assert_eq!(handshake(&joining, &server), Ok(Ok(stranger)));
    let other = TestCluster::new(CLUSTER).node(NodeId(1));
    assert_eq!(handshake(&joining, &other), Err(Denial::UnknownAuthority));
}

#[test]
fn a_bootstrap_secret_is_proved_in_both_directions() {
    let directory = tempfile::tempdir().unwrap();
    let load = |text: &str| {
        std::fs::write(directory.path().join("secret"), text).unwrap();
        BootstrapSecret::load(&directory.path().join("secret"))
    };
    weft_message::assert_says!(load("short").unwrap_err(), "at least 20");
    let agent = Identity::default();
    agent.set_waiting(load("0123456789abcdefghij\n").unwrap());
    let attempts = |texts: &[&str], is_proxy, is_local| {
        let secrets = texts.iter().map(|text| load(text).unwrap()).collect();
        let operator = Identity::default().with_bootstrap(Bootstrap { secrets, is_proxy }, false);
        operator.attempts(|| is_local)
    };
    let [wrong, right] = &attempts(&["0123456789abcdefghiX", "0123456789abcdefghij"], false, false)[..]
    else {
        panic!("one attempt for each secret");
    };
    assert_eq!(seen(right, &agent).unwrap(), "anybody");
    assert!(matches!(handshake(wrong, &agent), Err(Denial::WrongSecret(_))));
    assert!(matches!(agent.access(&[]), Err(Denial::WrongSecret(_))));

    // Without a secret, a client talks only to an agent on its own machine, whose listener then asks the kernel.
    let unprotected = Identity::default();
    unprotected.set_waiting(BootstrapSecret::none());
    for agent in [&agent, &unprotected] {
        assert!(handshake(&attempts(&[], false, false)[0], agent).is_err());
        assert!(handshake(&attempts(&[], true, true)[0], agent).is_err());
        assert!(handshake(&attempts(&[], false, true)[0], agent).unwrap().is_err());
    }
}

#[test]
fn a_credential_forbids_plain_connections_to_the_addresses_of_its_cluster() {
    let mut credential = TestCluster::new(CLUSTER).credential("admin", Role::Administrator, 600);
    let mut allows = |known: Option<&[&str]>, address, server: &str| {
        credential.addresses = known.map(|known| known.iter().map(|&address| address.to_owned()).collect());
        let stored = Credential::from_pem(credential.to_pem().replace('\n', "\r\n").as_bytes()).unwrap();
        assert_eq!(stored.addresses, credential.addresses);
        let client = Identity::of_any(vec![stored]);
        client
            .expect_no_secure_cluster(address, server.parse().unwrap())
            .is_ok()
    };
    let known = Some(&["10.0.0.1:7420", "storage:7420"][..]);
    assert!(!allows(known, "10.0.0.1:7420", "10.0.0.1:7420"));
    assert!(!allows(known, "alias:7420", "10.0.0.1:7420"));
    assert!(!allows(known, "storage:7420", "10.0.0.9:7420"));
    assert!(allows(known, "10.0.0.9:7420", "10.0.0.9:7420"));
    assert!(allows(Some(&[]), "10.0.0.1:7420", "10.0.0.1:7420"));
    assert!(!allows(None, "10.0.0.9:7420", "10.0.0.9:7420"));
}

#[test]
fn a_credential_file_is_private_and_complete() {
    let mut cluster = TestCluster::new(CLUSTER).rotated();
    let credential = cluster.credential("csi", Role::ReadOnly, 600);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("new/csi.pem");
    credential.save(&path).unwrap();
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let loaded = Credential::load(&path).unwrap();
    assert_eq!(loaded.chain(), credential.chain());
    assert_eq!(loaded.claims().subject, Subject::Credential("csi".into()));
    let text = credential.to_pem();
    assert!(Credential::from_pem(text.replace('\n', "\r\n").as_bytes()).is_ok());
    let certificates = &text[text.find("-----BEGIN CERT").unwrap()..];
    let other_key = Key::generate().to_pem() + certificates;
    for damaged in [
        certificates,
        &other_key,
        &credential.key().to_pem(),
        &text[..text.len() / 2],
        "",
    ] {
        assert!(Credential::from_pem(damaged.as_bytes()).is_err(), "{damaged}");
    }
    assert!(!format!("{credential:?}").contains(text.lines().nth(1).unwrap()));
}
