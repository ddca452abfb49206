//! Metadata that is outdated or lost, and `weft recover`.

mod returned;

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use weft_health::Code;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::advice::Advice;
use crate::common::{binary, cluster, connect, expect_chunk, folder, on_host, volume_with, write_chunk};
use crate::external_drives::{ExternalTarget, SUBNQN};

pub(crate) fn write(agents: &Agents, subnqn: &Nqn, chunks: Range<u64>, round: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in chunks {
            write_chunk(&device, chunk, round).await.unwrap();
        }
    });
}

pub(crate) fn expect(agents: &Agents, subnqn: &Nqn, chunks: Range<u64>, round: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in chunks {
            expect_chunk(&device, chunk, round).await;
        }
    });
}

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

pub(crate) fn kill_all(agents: &mut Agents) {
    (0..agents.list.len()).for_each(|node| agents.kill(node).unwrap());
}

/// Starts an agent, and waits until it listens.
fn start(agents: &mut Agents, node: usize) {
    agents.start(node).unwrap();
    let listens = |agents: &Agents| std::net::TcpStream::connect(&agents.control_addresses()[node]).is_ok();
    agents.wait_until("the agent listens", listens).unwrap();
}

pub(crate) fn start_all(agents: &mut Agents) {
    (0..agents.list.len()).for_each(|node| start(agents, node));
}

pub(crate) fn lose_data_dir(agents: &Agents, node: usize) {
    fs::remove_dir_all(&agents.list[node].config.data_dir).unwrap();
}

/// Waits until every label's catalog has `text`.
pub(crate) fn wait_for_catalogs(agents: &Agents, text: &str) {
    let has_it = |agent: &weft_node::local_cluster::Agent| {
        let drive = fs::File::open(&agent.config.drives[0].path).unwrap();
        // A copy's body is written before its header, so only the second body shows that one copy is whole.
        [0, (drive.metadata().unwrap().len() >> 20 << 20) - (1 << 20)]
            .into_iter()
            .all(|copy| {
                let mut body = vec![0; 8192];
                std::os::unix::fs::FileExt::read_exact_at(&drive, &mut body, copy + 4096).unwrap();
                String::from_utf8_lossy(&body).contains(text)
            })
    };
    agents
        .wait_until(text, |agents| agents.list.iter().all(has_it))
        .unwrap();
}

/// Runs `weft recover` through the first agent alone. Returns its exit code and its JSON.
pub(crate) fn recover(agents: &Agents, arguments: &[&str]) -> (i32, Value) {
    let mut command = Command::new(binary());
    command.args(["--json", "--cluster", &agents.control_addresses()[0], "recover"]);
    command.env("XDG_CONFIG_HOME", agents.config_home());
    let output = command.args(arguments).output().unwrap();
    (
        output.status.code().unwrap(),
        serde_json::from_slice(&output.stdout).unwrap(),
    )
}

fn results(report: &Value) -> Value {
    let volumes = report["volumes"].as_array().unwrap_or_else(|| panic!("{report}"));
    volumes
        .iter()
        .map(|volume| json!([volume["name"], volume["result"]]))
        .collect()
}

pub(crate) fn has_check(agents: &Agents, code: &str) -> bool {
    let health = agents.weft(&["--json", "health"]).unwrap();
    let health: Value = serde_json::from_slice(&health.stdout).unwrap_or_default();
    health["checks"]
        .as_array()
        .is_some_and(|checks| checks.iter().any(|check| check["code"] == code))
}

#[test]
#[ignore = ".ci/full slow"]
fn restored_data_directories_are_noticed_and_recovery_returns_the_newer_writes() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let old = volume_with(&agents, "old", "32MiB", "2+1");
    write(&agents, &old, 0..8, 1);
    assert_eq!(recover(&agents, &["--yes"]).0, 4, "the cluster works");
    let data_dirs: Vec<_> = agents
        .list
        .iter()
        .map(|agent| agent.config.data_dir.clone())
        .collect();
    let restore = |agents: &mut Agents| {
        kill_all(agents);
        for data_dir in &data_dirs {
            fs::remove_dir_all(data_dir).unwrap();
            copy(&data_dir.with_extension("backup"), data_dir);
        }
        start_all(agents);
        let is_noticed = |agents: &Agents| has_check(agents, "metadata_outdated");
        agents
            .wait_until("the metadata is known to be outdated", is_noticed)
            .unwrap();
    };
    kill_all(&mut agents);
    data_dirs
        .iter()
        .for_each(|data_dir| copy(data_dir, &data_dir.with_extension("backup")));
    // The backup knows nothing of this drive, and its agent will leave it out.
    let added = agents.list[1].config.drives[0].path.with_file_name("added.img");
    fs::File::create(&added).unwrap().set_len(128 << 20).unwrap();
    start_all(&mut agents);
    let add = [
        "drive",
        "add",
        "--agent",
        &agents.control_addresses()[1],
        "--path",
        added.to_str().unwrap(),
    ];
    agents
        .wait_until("the drive is added", |agents| agents.weft_ok(&add).is_ok())
        .unwrap();
    fs::copy(
        data_dirs[1].join("drives.json"),
        data_dirs[1].with_extension("backup").join("drives.json"),
    )
    .unwrap();
    write(&agents, &old, 0..64, 2);
    let new = volume_with(&agents, "new", "32MiB", "2+1");
    write(&agents, &new, 0..8, 3);

    restore(&mut agents);
    let refused = agents.weft(&["volume", "delete", "old", "--force"]).unwrap();
    assert_says!(String::from_utf8_lossy(&refused.stderr), "weft recover");
    assert_eq!(recover(&agents, &[]).0, 2, "nobody can confirm");
    assert_eq!(recover(&agents, &["--yes", "--without", "olt"]).0, 3);
    let advice = Advice::of(Code::MetadataOutdated, &agents);
    let found = advice.run(&agents, "recover --dry-run", "");
    assert_eq!(results(&found), json!([["old", "complete"], ["new", "complete"]]));
    assert_eq!(found["recovered"], false);
    assert_eq!(found["drives_found"], 4, "{found}");
    assert!(has_check(&agents, "metadata_outdated"));
    assert_eq!(advice.run(&agents, "recover", "--yes")["recovered"], true);
    advice.expect_gone(&agents);
    expect(&agents, &old, 0..64, 2);
    write(&agents, &new, 4..8, 4);

    // The voters of the former generation come back.
    restore(&mut agents);
    let (code, found) = recover(&agents, &["--yes"]);
    assert_eq!((code, &found["generation"]), (0, &json!(2)), "{found}");
    expect(&agents, &new, 0..4, 3);
    expect(&agents, &new, 4..8, 4);
    assert!(agents.panics().unwrap().is_empty());
}

#[test]
fn a_cluster_is_recovered_from_its_drives_alone_with_a_server_missing() {
    const SNAPSHOTS: usize = 30;
    let folder = folder();
    let mut agents = cluster(folder.path(), 4, 128);
    agents
        .weft_ok(&["pool", "create", "spare", "--ec", "1+1"])
        .unwrap();
    let kept = volume_with(&agents, "kept", "32MiB", "2+1");
    let deleted = volume_with(&agents, "deleted", "32MiB", "2+1");
    write(&agents, &deleted, 0..16, 1);
    wait_for_catalogs(&agents, r#""volumes":[1,2]"#);
    agents
        .weft_ok(&["volume", "delete", "deleted", "--force"])
        .unwrap();
    agents
        .weft_ok(&["volume", "resize", "kept", "--size", "48MiB"])
        .unwrap();
    write(&agents, &kept, 0..96, 1);
    for number in 0..SNAPSHOTS {
        let name = format!("s{number}");
        agents.weft_ok(&["snapshot", "create", "kept", &name]).unwrap();
    }
    write(&agents, &kept, 32..48, 2);
    wait_for_catalogs(&agents, r#""volumes":[1]"#);
    let before = agents.weft_json(&["volume", "show", "kept"]).unwrap();
    kill_all(&mut agents);
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    (0..2).for_each(|node| start(&mut agents, node));

    let refused = agents
        .weft(&[
            "init",
            "--name",
            "again",
            "--agent",
            &agents.control_addresses()[0],
        ])
        .unwrap();
    assert_says!(String::from_utf8_lossy(&refused.stderr), "weft recover");
    let (code, found) = recover(&agents, &["--yes"]);
    assert_eq!(
        (code, &found["recovered"]),
        (4, &json!(false)),
        "two servers are too many: {found}"
    );

    start(&mut agents, 2);
    let (code, found) = recover(&agents, &["--yes"]);
    assert_eq!((code, results(&found)), (0, json!([["kept", "complete"]])));
    assert_eq!(found["missing_drives"], json!(["n4-drive1"]));
    let snapshots = agents.weft_json(&["snapshot", "list"]).unwrap();
    let snapshots = snapshots.as_array().unwrap().iter();
    assert_eq!(
        snapshots.filter(|shown| shown["ready"] == true).count(),
        SNAPSHOTS
    );
    let after = agents.weft_json(&["volume", "show", "kept"]).unwrap();
    for field in ["size_bytes", "subnqn", "allowed_hosts", "uuid", "block_bytes"] {
        let value = |shown: &Value| shown["info"].get(field).cloned().unwrap();
        assert_eq!(value(&after), value(&before), "{field}");
    }
    assert!(agents.weft_ok(&["pool", "list"]).unwrap().contains("spare"));

    // The server that was left out still has the former generation's identity.
    start(&mut agents, 3);
    let is_told = |agents: &Agents| {
        fs::read_to_string(agents.list[3].log_path())
            .unwrap()
            .contains("has separated")
    };
    agents
        .wait_until("the server that was left out is told", is_told)
        .unwrap();
    agents.kill(3).unwrap();
    lose_data_dir(&agents, 3);
    start(&mut agents, 3);
    agents
        .weft_ok(&["join", "--agent", &agents.control_addresses()[3]])
        .unwrap();
    let is_whole = |agents: &Agents| {
        let volumes = agents.weft_json(&["volume", "list"]).unwrap_or_default();
        let status = agents.weft_json(&["status"]).unwrap_or_default();
        volumes[0]["info"]["health"] == "healthy"
            && status["voters"]
                .as_array()
                .is_some_and(|voters| voters.len() == 3)
    };
    agents.wait_until("redundancy has returned", is_whole).unwrap();
    agents.kill(1).unwrap();
    expect(&agents, &kept, 0..32, 1);
    expect(&agents, &kept, 32..48, 2);
    expect(&agents, &kept, 48..96, 1);
    assert!(agents.panics().unwrap().is_empty());
}

#[test]
#[ignore = ".ci/full slow"]
fn an_interrupted_recovery_with_a_surviving_member_and_an_external_drive_can_be_run_again() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let mut address = agents.list[0].config.nvme_listen;
    let std::net::IpAddr::V4(ip) = address.ip() else {
        panic!("agents are at addresses of version 4");
    };
    address.set_ip(std::net::Ipv4Addr::from_bits(ip.to_bits() | 200).into());
    let _target = ExternalTarget::start(address);
    let (control, address) = (&agents.control_addresses()[0], address.to_string());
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
    let subnqn = volume_with(&agents, "v", "32MiB", "3+1");
    write(&agents, &subnqn, 0..48, 1);
    wait_for_catalogs(&agents, SUBNQN);
    for node in 1..3 {
        agents.kill(node).unwrap();
        lose_data_dir(&agents, node);
        start(&mut agents, node);
    }

    // The command and an agent are killed as soon as a drive is stamped.
    let mut interrupted = agents
        .command(&["recover", "--yes"])
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let is_stamped = |agents: &Agents| {
        fs::read_to_string(agents.list[0].log_path())
            .unwrap()
            .contains("drives stamped")
    };
    agents.wait_until("a drive is stamped", is_stamped).unwrap();
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    agents.kill(0).unwrap();
    start(&mut agents, 0);
    // It may have got so far that only joins are left, or nothing.
    let is_whole = |agents: &Agents| {
        let _ = agents.weft(&["recover", "--yes"]);
        crate::common::online(agents, 4)
    };
    agents.wait_until("the recovery is complete", is_whole).unwrap();
    expect(&agents, &subnqn, 0..48, 1);
    write(&agents, &subnqn, 0..8, 2);
    assert_says!(
        agents.weft_ok(&["events"]).unwrap(),
        "was recovered from its drives"
    );
    assert!(agents.panics().unwrap().is_empty());
}
