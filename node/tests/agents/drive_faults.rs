//! Damaged drives, on real agents.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use weft_node::local_cluster::Agents;

use crate::common::{
    cluster, connect, expect_chunk, folder, metric, on_host, pattern, volume_with, write_chunk,
};

const CHUNKS: u64 = 64;

/// Flips a byte in every block of host data in a drive file, and returns how many there were.
pub(crate) fn damage_host_data(path: &Path) -> usize {
    let data: Vec<_> = (0..CHUNKS).map(|chunk| pattern(chunk, 1)).collect();
    let blocks: BTreeSet<&[u8]> = data.iter().flat_map(|chunk| chunk.chunks(4096)).collect();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let mut damaged = 0;
    for (index, block) in fs::read(path).unwrap().chunks(4096).enumerate() {
        if blocks.contains(block) {
            file.write_all_at(&[!block[99]], index as u64 * 4096 + 99)
                .unwrap();
            damaged += 1;
        }
    }
    file.sync_all().unwrap();
    damaged
}

/// Returns the last finished pass, unless another one is running.
fn last_pass(agents: &Agents) -> Option<serde_json::Value> {
    let status = agents.weft_json(&["scrub", "status", "data"]).ok()?;
    (status[0]["running"].is_null() && status[0]["last"].is_object()).then(|| status[0]["last"].clone())
}

#[test]
fn a_scrub_repairs_a_damaged_drive_before_another_one_is_lost() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "data", "16MiB", "2+1");
    agents
        .wait_until("the first periodic pass", |agents| last_pass(agents).is_some())
        .unwrap();
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
    let owner = agents.owner("data").unwrap();
    let mut others = (0..3).filter(|index| *index != owner);
    // One of the three drives may hold nothing but parity.
    let has_data = |index: &usize| damage_host_data(&agents.list[*index].config.drives[0].path) > 0;
    let damaged = others.clone().find(has_data).expect("a drive with host data");

    agents.weft_ok(&["scrub", "start", "data", "--wait"]).unwrap();
    let pass = last_pass(&agents).unwrap();
    assert_eq!(pass["by"], "operator");
    assert!(pass["progress"]["repaired"].as_u64() > Some(0), "{pass}");
    assert_eq!(pass["progress"]["unrepaired"], 0, "{pass}");
    let drives = agents.weft_json(&["drive", "list"]).unwrap();
    let drives = drives.as_array().unwrap().iter();
    let blamed: Vec<_> = drives
        .filter(|drive| drive["info"]["errors"].as_u64() > Some(0))
        .collect();
    let node = &agents.list[damaged].config.name;
    assert!(
        blamed.len() == 1 && blamed[0]["info"]["name"].as_str().unwrap().contains(node),
        "{blamed:?}"
    );

    agents.weft_ok(&["scrub", "start", "data", "--wait"]).unwrap();
    assert_eq!(last_pass(&agents).unwrap()["progress"]["repaired"], 0);
    assert_eq!(metric(&agents, "weft_volume_user_read_bytes_total"), 0.0);

    let lost = others.find(|index| *index != damaged).unwrap();
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        agents.kill(lost).unwrap();
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, 1).await;
        }
    });
    assert_eq!(metric(&agents, "weft_volume_checksum_mismatches_total"), 0.0);
}

#[test]
fn a_scrub_ends_without_a_missing_drive_and_verifies_the_rest_when_the_drive_returns() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    volume_with(&agents, "data", "16MiB", "2+1");
    agents
        .wait_until("the first periodic pass", |agents| last_pass(agents).is_some())
        .unwrap();
    let first = last_pass(&agents).unwrap();
    let missing = (agents.owner("data").unwrap() + 1) % 3;
    agents.kill(missing).unwrap();
    let status =
        |agents: &Agents| agents.weft_json(&["scrub", "status", "data"]).unwrap_or_default()[0].clone();
    agents
        .wait_until("the cluster has a leader", |agents| {
            agents
                .weft_ok(&["cluster", "set", "--scrub-period", "9d"])
                .is_ok()
        })
        .unwrap();

    let scrub = ["scrub", "start", "data", "--wait", "--timeout", "60s"];
    let output = agents.weft(&scrub).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    weft_message::assert_says!(said, "missing drives leave part of data unverified");
    let ended = status(&agents);
    assert_eq!(ended["last"], first);
    let bytes = |field: &str| ended["partial"]["progress"][field].as_u64().unwrap();
    assert!(
        bytes("unverified_bytes") > 0 && bytes("verified_bytes") > 0,
        "{ended}"
    );

    agents.start(missing).unwrap();
    agents
        .wait_until("the pass is complete", |agents| {
            status(agents)["last"]["number"] == ended["partial"]["number"]
        })
        .unwrap();
    assert!(status(&agents)["partial"].is_null());
}
