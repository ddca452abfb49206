//! `weft support-bundle`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flate2::read::GzDecoder;

use crate::common::{HOSTNQN, expect_refusal, folder, run, secure_cluster};
use crate::security::create_credential;

/// Returns the contents of each file, by its path below the archive's directory.
fn unpack(path: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path).unwrap()));
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut contents = String::new();
        entry.read_to_string(&mut contents).unwrap();
        let path = entry.path().unwrap().display().to_string();
        (path.split_once('/').unwrap().1.to_owned(), contents)
    });
    entries.collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn a_bundle_has_every_agents_log_and_no_secret_and_needs_no_leader() {
    let directory = folder();
    let mut agents = secure_cluster(directory.path(), 3, 256);
    run(&agents, "volume create db --size 16MiB --ec 2+1");
    let generated = run(&agents, &format!("host secret generate {HOSTNQN}")).to_string();
    let secret = generated
        .split(':')
        .max_by_key(|part| part.len() * usize::from(!part.contains('"')))
        .unwrap();
    assert!(secret.len() >= 48, "{generated}");
    let whole = directory.path().join("whole.tar.gz");
    let command = format!("support-bundle {}", whole.display());
    let reader = create_credential(&agents, "reader", &["--role", "read-only"]);
    expect_refusal(
        &agents,
        &format!("--credential {reader} {command}"),
        4,
        "read an agent's log",
    );
    assert_eq!(run(&agents, &command)["missing"], serde_json::json!({}));
    expect_refusal(&agents, &command, 1, "it exists");
    let files = unpack(&whole);
    assert!(files["events.json"].contains("volume_created") && files["versions.json"].contains("level"));
    assert!(files["doctor.json"].contains("drive_sync"));
    let log_of = |index: usize| format!("agents/{}.log", agents.list[index].config.name);
    let logs = [0, 1, 2].map(log_of);
    for (agent, log) in agents.list.iter().zip(&logs) {
        let printed = std::fs::read_to_string(agent.log_path()).unwrap();
        let (_time, first) = files[log].lines().next().unwrap().split_once(' ').unwrap();
        assert!(printed.contains(first), "{first}");
    }
    assert!(
        files
            .values()
            .all(|text| !text.contains(secret) && !text.contains("PRIVATE KEY"))
    );

    for index in [1, 2] {
        agents.kill(index).unwrap();
    }
    let partial = directory.path().join("partial.tar.gz");
    let result = run(&agents, &format!("support-bundle {}", partial.display()));
    assert_eq!(result["agents"], 1);
    let missing = format!("agent {}", agents.list[2].config.name);
    assert!(result["missing"][&missing].is_string(), "{result}");
    let files = unpack(&partial);
    assert!(files["health.json"].contains("no_leader") && files[&logs[0]].len() > 100);
}
