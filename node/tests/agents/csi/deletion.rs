//! The snapshots of schedules and backups do not keep a deleted claim.

use serde_json::json;
use tonic::Code;
use weft_csi::proto::SnapshotSource;
use weft_node::local_cluster::Agents;

use super::{Driver, new_volume};
use crate::common::{self, folder, on_host, run};
use crate::security::create_credential;

fn snapshots(agents: &Agents) -> Vec<String> {
    let listed = run(agents, "snapshot list");
    let ready = listed
        .as_array()
        .unwrap()
        .iter()
        .filter(|one| one["ready"] == true);
    ready
        .map(|one| {
            format!(
                "{}@{}",
                one["volume"].as_str().unwrap(),
                one["name"].as_str().unwrap()
            )
        })
        .collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn automatic_snapshots_go_with_their_claim() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 512);
    // Returns the scheduled one.
    let add_snapshots = |volume: &str| {
        let repository = folder.path().join("repository");
        run(
            &agents,
            &format!("backup create {volume} -r {}", repository.display()),
        );
        run(
            &agents,
            &format!("snapshot schedule set {volume} --every 366d --keep 2"),
        );
        let scheduled = || {
            snapshots(&agents)
                .into_iter()
                .find(|name| name.starts_with(&format!("{volume}@auto-")))
        };
        agents
            .wait_until("the schedule has run", |_| scheduled().is_some())
            .unwrap();
        assert!(
            snapshots(&agents)
                .iter()
                .any(|name| name.starts_with(&format!("{volume}@backup-")))
        );
        scheduled().unwrap()
    };
    let is_empty =
        |agents: &Agents| run(agents, "volume list") == json!([]) && run(agents, "trash list") == json!([]);
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        let create = async |name, source| {
            driver
                .controller()
                .create_volume(new_volume(name, 8, source))
                .await
                .unwrap()
        };
        create("plain", "").await;
        add_snapshots("plain");
        assert_eq!(driver.delete("plain").await, Code::Ok);
        assert!(is_empty(&agents));

        create("kept", "").await;
        add_snapshots("kept");
        assert_eq!(driver.snapshot("kept", "s").await, Code::Ok);
        assert_eq!(driver.delete("kept").await, Code::Ok);
        assert_eq!(snapshots(&agents), ["kept.csi-deleted@s"]);
        // As a pool's schedule of backups does.
        add_snapshots("kept.csi-deleted");
        let source = SnapshotSource {
            snapshot_id: "kept@s".into(),
        };
        driver.controller().delete_snapshot(source).await.unwrap();
        assert!(is_empty(&agents));

        create("held", "").await;
        let held = add_snapshots("held");
        run(&agents, &format!("snapshot hold {held} audit"));
        assert_eq!(driver.delete("held").await, Code::Ok);
        let held = held.replace('@', ".csi-deleted@");
        assert_eq!(snapshots(&agents), [held.as_str()]);
        run(&agents, &format!("snapshot release {held} audit"));
        let _restarted = Driver::start(&agents, folder.path(), "two");
        agents
            .wait_until("the driver frees it without a call", is_empty)
            .unwrap();
    });
}

#[test]
fn schedules_of_an_administrator_do_not_block_the_deletion_of_a_claim() {
    let folder = folder();
    let agents = common::secure_cluster(folder.path(), 3, 512);
    let credential = create_credential(
        &agents,
        "csi",
        &["--role", "volume-operator", "--pool", "default"],
    );
    on_host(async {
        let driver = Driver::start_with(&agents, folder.path(), "one", |command| {
            command.env("WEFT_CREDENTIAL", &credential);
        });
        driver
            .controller()
            .create_volume(new_volume("v", 8, ""))
            .await
            .unwrap();
        run(&agents, "volume set v --label plan=gold,app=shop");
        run(
            &agents,
            "snapshot schedule set --selector plan=gold --every 365d --keep 2",
        );
        run(&agents, "snapshot schedule set v --every 366d --keep 2");
        assert_eq!(driver.snapshot("v", "s").await, Code::Ok);
        assert_eq!(driver.delete("v").await, Code::Ok);
        let kept = run(&agents, "volume show v.csi-deleted");
        assert_eq!(kept["info"]["labels"], json!({ "plan": "gold" }));
    });
}

#[test]
fn a_claim_in_a_full_pool_is_exhausted_and_not_invalid() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 512);
    let subnqn = common::volume_with(&agents, "data", "8MiB", "2+1");
    on_host(async {
        let device = common::connect(&agents, &subnqn).await;
        for chunk in 0..32 {
            common::write_chunk(&device, chunk, 1).await.unwrap();
        }
        run(&agents, "pool set default --quota 1MiB");
        let is_full = |agents: &Agents| {
            let pools = &run(agents, "status")["pools"];
            pools[0]["stored_bytes"].as_u64() >= Some(1 << 20)
                && agents
                    .weft_ok(&[
                        "volume",
                        "create",
                        &format!("p{}", rand::random::<u32>()),
                        "--size",
                        "1MiB",
                    ])
                    .is_err()
        };
        agents.wait_until("the pool is full", is_full).unwrap();
        let driver = Driver::start(&agents, folder.path(), "one");
        let create = async || super::code(driver.controller().create_volume(new_volume("v", 8, "")).await);
        assert_eq!(create().await, Code::ResourceExhausted);
        run(&agents, "pool set default --quota 1GiB");
        assert_eq!(create().await, Code::Ok);
    });
}
