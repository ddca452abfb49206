//! Every kind of caller against every call of the control port.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tonic::codegen::{Service as _, http};
use tonic::transport::Endpoint;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_node::local_cluster::Agents;
use weft_proto::grpc::admin::data_client::DataClient;
use weft_proto::grpc::metadata::admission_client::AdmissionClient;
use weft_proto::grpc::metadata::metadata_client::MetadataClient as GrpcClient;
use weft_proto::grpc::metadata::{GreetRequest, Heartbeat};
use weft_proto::id::{HostId, NodeId};
use weft_security::files::certificate_pem;
use weft_security::testing::TestCluster;
use weft_security::{Credential, Identity, JoinToken, Key, unix_now};
use weft_state::security::{Role, SecurityCommand};
use weft_state::{Command, Level};

use super::{actors_of, as_other, create_credential, expect_failure, node_credential};
use crate::common::{folder, on_host, secure_cluster, volume_with};

const DENIED: &str = "weft_access_denied_total";

/// Returns the path of every method in the project's `.proto` files.
fn methods() -> Vec<String> {
    let files = [
        include_str!("../../../../proto/proto/admin.proto"),
        include_str!("../../../../proto/proto/metadata.proto"),
    ];
    let (mut package, mut service, mut paths) = ("", "", Vec::new());
    for line in files.iter().flat_map(|file| file.lines()) {
        match line.trim().split([' ', '(', ';']).collect::<Vec<_>>()[..] {
            ["package", name, ..] => package = name,
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => paths.push(format!("/{package}.{service}/{name}")),
            _ => {}
        }
    }
    assert!(paths.len() >= 20, "{paths:?}");
    paths
}

fn channel(address: &str, identity: &Identity) -> tonic::transport::Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    weft_metadata::transport::connect_lazily(&endpoint, identity)
}

/// Calls each method with an empty message, and returns why it was denied.
async fn denials(address: &str, identity: &Identity, paths: &[String]) -> Vec<Option<String>> {
    let (mut channel, mut reasons) = (channel(address, identity), Vec::new());
    for path in paths {
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
        let body = tonic::body::Body::new(axum::body::Body::from(vec![0_u8; 5]));
        let request = http::Request::post(path).header("content-type", "application/grpc");
        let reply = channel.call(request.body(body).unwrap()).await.unwrap();
        let reason = reply.headers().get("weft-denial");
        reasons.push(reason.map(|reason| reason.to_str().unwrap().to_owned()));
    }
    reasons
}

fn client(agents: &Agents, identity: &Identity) -> MetadataClient {
    let client = MetadataClient::new(agents.control_addresses()).with_identity(identity.clone());
    client.with_deadline(Duration::from_secs(60))
}

#[track_caller]
fn expect_denied<T: std::fmt::Debug>(result: Result<T, ClientError>, expected: &str) {
    assert!(
        matches!(&result, Err(ClientError::Denied { reason, .. }) if reason == expected),
        "{result:?}"
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn every_caller_without_the_right_is_refused_logged_and_counted() {
    let directory = folder();
    let mut agents = secure_cluster(directory.path(), 4, 128);
    agents.weft_ok(&["pool", "create", "csi", "--ec", "1+1"]).unwrap();
    let create = |name, options: &[&str]| create_credential(&agents, name, options);
    let expired = create("expired", &["--role", "admin", "--lifetime", "3s", "--no-renew"]);
    let revoked = create("revoked", &["--role", "admin"]);
    let reader = create("reader", &["--role", "read-only"]);
    let operator = create("operator", &["--role", "volume-operator", "--pool", "csi"]);
    let load = |path: &str| Credential::load(Path::new(path)).unwrap();
    let of = |path: &str| Identity::of_credential(load(path));

    // Revocation ends a stream that is open.
    on_host(async {
        let leader = agents.control_addresses().swap_remove(agents.leader().unwrap());
        let mut watcher = GrpcClient::new(channel(&leader, &of(&revoked)));
        let mut stream = watcher
            .watch(weft_proto::grpc::metadata::WatchRequest::default())
            .await
            .unwrap()
            .into_inner();
        agents.weft_ok(&["credential", "revoke", "revoked"]).unwrap();
        let ended = async { while let Ok(Some(_)) = stream.message().await {} };
        tokio::time::timeout(Duration::from_secs(120), ended)
            .await
            .unwrap();
    });
    let removed = Identity::of_credential(node_credential(&agents, 3));
    agents.kill(3).unwrap();
    let remove = |agents: &Agents| agents.weft_ok(&["node", "remove", "n4"]).is_ok();
    agents.wait_until("the node is removed", remove).unwrap();
    let has_rotated = |agents: &Agents| (0..3).all(|node| node_credential(agents, node).chain().len() > 2);
    agents
        .wait_until("the authority is rotated", has_rotated)
        .unwrap();
    agents
        .wait_until("the credential has expired", |_| {
            unix_now() > load(&expired).claims().expires_at
        })
        .unwrap();
    volume_with(&agents, "other", "16MiB", "1+1");

    // It takes the server for its own, so that it gets to make its calls.
    let foreign =
        TestCluster::new(load(&reader).claims().cluster).credential("admin", Role::Administrator, 3600);
    let foreign = foreign.to_pem() + &certificate_pem(load(&reader).authority());
    let foreign = Identity::of_credential(Credential::from_pem(foreign.as_bytes()).unwrap());
    let guessed_token = Identity::of_token(&JoinToken::generate(load(&reader).authority()));
    let (node, administrator) = (
        Identity::of_credential(node_credential(&agents, 1)),
        agents.identity(),
    );
    let public = [
        "Propose",
        "Query",
        "Watch",
        "Inspect",
        "ListChanges",
        "CountSnapshots",
        "ListKeys",
        "ShowFilters",
        "HashProgram",
    ];
    let blocks = ["ListBlocks", "HashBlocks", "ReadBlocks"];
    let contents = [&["Read", "Write", "NewVolumeKey", "CheckFilter"][..], &blocks].concat();
    let admin = [
        "Init",
        "Join",
        "AddDrive",
        "EraseDrive",
        "AttachGuest",
        "DetachGuest",
        "Recover",
        "Examine",
        "TestReceiver",
    ];
    let replication = ["ListPoint", "ReadPoint", "ShowPeer"];
    let members = [
        "Session",
        "Report",
        "AppendEntries",
        "Vote",
        "PreVote",
        "TransferLeader",
        "InstallSnapshot",
    ];
    let table = [
        ("a stranger", Identity::default(), "no_certificate", vec![]),
        ("another cluster", foreign, "unknown_authority", vec![]),
        (
            "a guessed token",
            guessed_token.clone(),
            "unknown_authority",
            vec![],
        ),
        ("expired", of(&expired), "expired", vec![]),
        ("revoked", of(&revoked), "revoked", vec![]),
        ("a removed node", removed, "revoked", vec![]),
        ("read-only", of(&reader), "forbidden", public.to_vec()),
        (
            "a volume operator",
            of(&operator),
            "forbidden",
            [&public[..], &contents].concat(),
        ),
        (
            "a node",
            node.clone(),
            "wrong_name",
            [
                &public[..],
                &members,
                &blocks,
                &["WriteReplica", "NewVolumeKey", "CheckFilter"],
            ]
            .concat(),
        ),
        (
            "an administrator",
            administrator.clone(),
            "forbidden",
            [&public[..], &admin, &contents, &replication].concat(),
        ),
    ];
    // What this method allows depends on the request, and is tried below.
    let paths: Vec<String> = methods()
        .into_iter()
        .filter(|path| !path.ends_with("Security/Call"))
        .collect();
    on_host(async {
        for (who, identity, reason, allowed) in &table {
            let count = || agents.metric(0, DENIED, &format!("reason=\"{reason}\"")).unwrap();
            let (before, mut refused) = (count(), 0.0);
            let denials = denials(&agents.control_addresses()[0], identity, &paths).await;
            for (path, denial) in paths.iter().zip(denials) {
                let is_allowed = allowed.contains(&path.rsplit('/').next().unwrap());
                assert_eq!(
                    denial.as_deref(),
                    (!is_allowed).then_some(*reason),
                    "{who} calls {path}"
                );
                refused += f64::from(u8::from(!is_allowed));
            }
            assert!(count() >= before + refused, "{who}");
            let log = fs::read_to_string(agents.list[0].log_path()).unwrap();
            assert!(
                log.lines()
                    .any(|line| line.contains("access denied") && line.contains(reason)),
                "{who}"
            );
            if *who != "an administrator" {
                let (client, key) = (client(&agents, identity), Key::generate().public());
                expect_denied(client.rotate_authority(2).await, reason);
                expect_denied(client.add_token("t".into(), key, 60).await, reason);
            }
            if allowed.is_empty() {
                expect_denied(client(&agents, identity).trust_list().await, reason);
                expect_denied(client(&agents, identity).renew_credential().await, reason);
            }
        }
        expect_denied(
            client(&agents, &guessed_token).map_for_joining().await,
            "wrong_secret",
        );

        // A member in another's name, or as an operator; and an operator as a member.
        let (as_node, map) = (
            client(&agents, &node),
            client(&agents, &node).map().await.unwrap(),
        );
        let (first, volume) = (&map.nodes[&NodeId(1)], map.volume_named("other").unwrap().id);
        let incarnation = first.incarnation.unwrap();
        let start = Command::StartIncarnation {
            node: first.id,
            host_id: HostId([9; 16]),
            key: 9,
            max_level: Level::MAX,
        };
        let revoke = Command::Security(SecurityCommand::RevokeCredential {
            name: "reader".into(),
        });
        let delete = Command::DeleteVolume { volume };
        for command in [&start, &Command::MarkDead { incarnation }, &delete, &revoke] {
            expect_denied(as_node.propose(command.clone()).await, "wrong_name");
            expect_denied(
                as_node.propose(Command::Batch(vec![command.clone()])).await,
                "wrong_name",
            );
            for path in [&reader, &operator] {
                expect_denied(
                    client(&agents, &of(path)).propose(command.clone()).await,
                    "forbidden",
                );
            }
        }
        expect_denied(client(&agents, &administrator).propose(start).await, "forbidden");
        expect_denied(
            client(&agents, &administrator).epoch_grant(volume).await,
            "forbidden",
        );
        expect_denied(client(&agents, &of(&operator)).events(None, 1).await, "forbidden");
        let owner = &agents.control_addresses()[agents.owner("other").unwrap()];
        let read = weft_proto::grpc::admin::ReadRequest {
            volume_id: volume.0,
            length: 4096,
            ..Default::default()
        };
        let read = DataClient::new(channel(owner, &of(&operator))).read(read).await;
        assert_eq!(
            read.unwrap_err().code(),
            tonic::Code::PermissionDenied,
            "outside its pools"
        );
        let third = channel(&agents.control_addresses()[2], &node);
        let greeting = GreetRequest {
            member: first.member(),
            ..GreetRequest::default()
        };
        let greeted = AdmissionClient::new(third.clone()).greet(greeting).await;
        assert_eq!(greeted.unwrap_err().code(), tonic::Code::PermissionDenied);
        let beat = Heartbeat {
            incarnation: incarnation.0,
            max_level: 0,
        };
        let session = GrpcClient::new(third)
            .session(futures_util::stream::iter([beat]))
            .await;
        let beaten = session.unwrap().into_inner().message().await;
        assert_eq!(beaten.unwrap_err().code(), tonic::Code::PermissionDenied);

        // Only nodes get the keys.
        assert_ne!(map.cluster.unwrap().authentication_key, [0; 32]);
        for identity in [&administrator, &of(&reader), &of(&operator)] {
            let client = client(&agents, identity);
            let mut watch = client.watch();
            let watched = watch.wait_for(|map| map.cluster.is_some()).await.unwrap().clone();
            for map in [&client.map().await.unwrap(), &watched] {
                let cluster = map.cluster.as_ref().unwrap();
                assert_eq!((cluster.authentication_key, cluster.fencing_key), ([0; 32], 0));
                assert!(map.incarnations.values().all(|incarnation| incarnation.key == 0));
            }
        }
    });

    let with =
        |path: &str, arguments: &[&str]| as_other(&agents, &[&["--credential", path], arguments].concat());
    let printed = |path: &str, arguments: &[&str]| {
        let output = with(path, arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    printed(
        &operator,
        &["volume", "create", "own", "--pool", "csi", "--size", "8MiB"],
    );
    printed(
        &operator,
        &["volume", "attach", "own", "--host", crate::common::HOSTNQN],
    );
    for line in [
        "snapshot schedule set own --every 1d --keep 7",
        "snapshot schedule set --selector !x --every 2d --keep 7",
        "snapshot schedule set --selector x --every 2d --keep 7",
        "volume move own --to n1",
    ] {
        crate::common::run(&agents, line);
    }
    for (line, text) in [
        (
            "snapshot schedule remove own --every 1d",
            "an administrator has given",
        ),
        (
            "snapshot schedule set own --every 2d --keep 1",
            "keeps 7 snapshots",
        ),
        ("snapshot schedule remove --selector x --every 2d", "denied"),
        ("volume set own --unpin", "an administrator has pinned"),
        ("volume move own --to n2", "an administrator has pinned"),
    ] {
        expect_failure(&with(&operator, &Vec::from_iter(line.split(' '))), 4, text);
    }
    for command in [
        &["volume", "list"][..],
        &["status"],
        &["node", "show", "n1"],
        &["credential", "list"],
    ] {
        let shown = printed(&operator, &[&["--json"], command].concat());
        assert!(
            !shown.contains("\"other\"") && !shown.contains("reader"),
            "{shown}"
        );
    }
    expect_failure(
        &with(&operator, &["volume", "delete", "other", "--force"]),
        3,
        "not found",
    );
    printed(&operator, &["volume", "delete", "own", "--force"]);
    assert!(printed(&reader, &["volume", "list"]).contains("other"));
    expect_failure(
        &with(&reader, &["volume", "delete", "other", "--force"]),
        4,
        "may not make this request (`weft volume delete`)",
    );
    expect_failure(&as_other(&agents, &["status"]), 4, "--credential");
    assert_eq!(actors_of(&agents, "volume_created"), ["admin", "operator"]);
}
