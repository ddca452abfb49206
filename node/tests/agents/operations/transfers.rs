//! Exports, imports and backups while other things happen.

use std::fs;
use std::io::Read as _;
use std::process::Stdio;

use serde_json::json;
use weft_health::Code;
use weft_node::config::{ApiConfig, RepositoryConfig};

use super::{eventually, expect, json, words};
use crate::advice::Advice;
use crate::common::{HOSTNQN, agents, attach, cluster, expect_error, folder};
use crate::recovery::{expect as expect_data, write};

#[test]
#[ignore = ".ci/full slow"]
fn an_export_is_of_one_moment_and_fails_without_its_hold() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 192);
    expect(&agents, "volume create v --size 32MiB --ec 2+1", 0, "");
    write(&agents, &attach(&agents, "v"), 0..256, 1);
    expect(&agents, &format!("volume detach v --host {HOSTNQN}"), 0, "");
    expect(&agents, "snapshot create v@s", 0, "");
    let before = agents.weft(&words("volume export v -")).unwrap().stdout;
    let start = |line| {
        let mut child = agents
            .command(&words(line))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0; 4096]).unwrap();
        child
    };
    let of_volume = start("volume export v -");
    let of_snapshot = start("volume export v@s -");
    write(&agents, &attach(&agents, "v"), 250..256, 2);
    expect_error(&agents, "snapshot delete v@s --force", 4, &["busy"]);
    let hold = json(&agents, "snapshot list v")[0]["holds"][0].clone();
    expect(
        &agents,
        &format!("snapshot release v@s {}", hold.as_str().unwrap()),
        0,
        "0 holds",
    );
    assert_eq!(of_snapshot.wait_with_output().unwrap().status.code(), Some(4));
    expect(&agents, "snapshot hold v@s", 0, "keep");
    expect_error(
        &agents,
        "volume delete v --force",
        4,
        &["weft snapshot release v@s keep"],
    );
    expect(&agents, "snapshot release v@s", 0, "");
    expect(&agents, "volume delete v --force", 0, "held");
    let exported = of_volume.wait_with_output().unwrap();
    assert!(exported.status.success() && exported.stdout == before[4096..]);
    agents
        .wait_until("the volume is purged", |agents| {
            json(agents, "trash list") == json!([])
        })
        .unwrap();

    let images = concat!(env!("CARGO_MANIFEST_DIR"), "/../management/image/tests/images");
    let [qcow2, raw] = ["small.qcow2", "small.raw.gz"].map(|name| {
        agents
            .weft_ok(&[
                "volume",
                "import",
                &format!("{images}/{name}"),
                name,
                "--ec",
                "2+1",
            ])
            .unwrap();
        assert!(attach(&agents, name).as_str().ends_with(name));
        agents
            .weft(&["volume", "export", name, "-", "--no-checksum"])
            .unwrap()
            .stdout
    });
    assert!(qcow2.len() == 4 << 20 && qcow2 == raw);
}

#[test]
fn volumes_of_one_name_keep_their_own_backups() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 128);
    let backup = |line: &str| format!("backup {line} -r {}/backups", directory.path().display());
    for (round, announcement) in [(1, "created a new repository"), (2, "")] {
        expect(&agents, "volume create db --size 8MiB --ec 2+1", 0, "");
        write(&agents, &attach(&agents, "db"), 0..4, round);
        expect(
            &agents,
            &backup(&format!("create db --name b{round}")),
            0,
            announcement,
        );
        expect(&agents, &format!("volume detach db --host {HOSTNQN}"), 0, "");
        expect(&agents, "volume delete db", 0, "");
    }
    expect(&agents, &backup("restore db back"), 4, "(newest: db@b1)");
    expect(&agents, &backup("prune db --keep 0"), 4, "--origin");
    assert_eq!(json(&agents, &backup("prune --keep 1"))["deleted"], json!([]));
    let listed = json(&agents, &backup("list"));
    let first = listed
        .as_array()
        .unwrap()
        .iter()
        .find(|found| found["name"] == "b1")
        .unwrap();
    expect(
        &agents,
        &backup(&format!(
            "restore db back --ec 2+1 --origin {}",
            first["origin"].as_str().unwrap()
        )),
        0,
        "db@b1",
    );
    expect_data(&agents, &attach(&agents, "back"), 0..4, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn scheduled_backups_of_a_secure_cluster_survive_their_runner_and_report_a_missing_disk() {
    let directory = folder();
    let location = directory.path().join("nas");
    let mut agents = agents(directory.path(), 0, 128);
    let repository = RepositoryConfig {
        no_encrypt: false,
        append_only: false,
        name: "nas".into(),
        location: location.display().to_string(),
        key_file: None,
    };
    agents.set_api(ApiConfig {
        repositories: vec![repository],
        ..ApiConfig::default()
    });
    agents.set_secure(true);
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    let backup = |line: &str| format!("backup {line} -r {}", location.display());
    expect(&agents, "volume create v --size 8MiB --ec 2+1", 0, "");
    let subnqn = attach(&agents, "v");
    write(&agents, &subnqn, 0..4, 1);
    for line in [
        "snapshot create v@s",
        "volume clone v@s c",
        "volume move v --to n1",
        "volume move c --to n2",
        "volume flatten c --wait --timeout 2m",
        "volume delete c",
    ] {
        expect(&agents, line, 0, "");
    }
    expect(&agents, &backup("create v --name by-hand"), 0, "");
    expect(
        &agents,
        &backup("schedule set v --every 1d --keep 1"),
        1,
        "[[api.repository]]",
    );
    expect(
        &agents,
        "backup schedule set --pool default -r nas --every 5s --keep 1 --verify-every 5s",
        0,
        "1 newest",
    );
    let status = |agents: &_| json(agents, "backup schedule list v")[0].clone();
    agents
        .wait_until("a backup is verified", |agents| {
            status(agents)["status"]["verified_at"].is_u64()
        })
        .unwrap();
    agents
        .kill(
            agents
                .index_of(status(&agents)["runner"].as_str().unwrap())
                .unwrap(),
        )
        .unwrap();
    write(&agents, &subnqn, 0..4, 2);
    let written_at = weft_client::unix_now() + 2;
    let is_replaced = |agents: &_| {
        let all = json(agents, &backup("list"));
        all[0]["name"] == "by-hand"
            && all[1]["created_at"].as_u64() > Some(written_at)
            && all[1]["state"] == "complete"
    };
    agents
        .wait_until("a newer backup replaces the scheduled ones", is_replaced)
        .unwrap();

    expect(
        &agents,
        "backup schedule set v -r nas --every 366d --keep 1 --verify-every 5s",
        0,
        "",
    );
    weft_message::assert_says!(
        eventually(&agents, &backup("prune v --keep 0"), 0, "v@by-hand"),
        "deleted v@by-hand"
    );
    eventually(&agents, &backup("verify v"), 0, "is intact");

    let aside = directory.path().join("aside");
    fs::rename(&location, &aside).unwrap();
    weft_message::assert_says!(
        eventually(&agents, "health", 1, "repository_failing"),
        "does not have the earlier backups"
    );
    assert!(!location.exists());
    expect(
        &agents,
        &format!("backup restore v back --ec 1+1 -r {}", aside.display()),
        0,
        "",
    );
    expect_data(&agents, &attach(&agents, "back"), 0..4, 2);
}

#[test]
fn an_appended_key_rotates_nothing_and_a_removed_key_is_missed_before_a_restart() {
    let directory = folder();
    let file = directory.path().join("keys");
    let set_keys = |keys: &[&str]| {
        fs::write(
            &file,
            String::from_iter(keys.iter().map(|key| key.repeat(32) + "\n")),
        )
        .unwrap()
    };
    crate::common::write_keys(&file, "");
    set_keys(&["a1"]);
    let mut agents = agents(directory.path(), 0, 128);
    agents.set_key_file(&file);
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    expect(&agents, "volume create v --size 8MiB --ec 2+1 --encrypt", 0, "");
    expect(&agents, "key rotate", 4, "nothing was rotated");
    set_keys(&["a1", "b2"]);
    expect(&agents, "key rotate --wait", 4, "move it to the first line");
    set_keys(&["b2"]);
    eventually(&agents, "health", 1, "key_not_stored");
    let advice = Advice::of(Code::KeyNotStored, &agents);
    assert_eq!(advice.run(&agents, "key rotate", "")["rotation_done"], true);
    advice.expect_gone(&agents);
    eventually(&agents, "health", 0, "");
    set_keys(&["b2", "a1"]);
    expect(&agents, "key rotate --wait", 0, "no other key is needed");
}
