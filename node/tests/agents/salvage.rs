//! `weft volume salvage` on real agents. `storage/volume/tests/engine/salvage.rs` covers the engine's cases.

use std::rc::Rc;

use serde_json::Value;
use weft_block::{BlockError, Device};
use weft_health::Code;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_proto::units::{Lba, LbaRange};

use crate::advice::Advice;
use crate::common::{
    CHUNK_BLOCKS, agents, attach, connect_by, expect_refusal, folder, on_host, online, pattern, run,
    volume_with, write_chunk,
};

/// 8 MiB of data.
const CHUNKS: u64 = 64;

async fn connect(agents: &Agents, subnqn: &Nqn) -> Device {
    let running = agents.list.iter().filter(|agent| agent.runs());
    Rc::new(connect_by(running.map(|agent| agent.config.nvme_listen).collect(), subnqn).await)
}

fn write_all(agents: &Agents, subnqn: &Nqn) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
}

/// Checks that each written block reads as it was written or fails, as `loss` says.
fn check_blocks(agents: &Agents, subnqn: &Nqn, loss: &Value) {
    let ranges = loss["lost_ranges"].as_array().unwrap().iter();
    let ranges =
        ranges.map(|range| [&range["offset"], &range["length"]].map(|bytes| bytes.as_u64().unwrap() / 4096));
    let ranges: Vec<_> = ranges.map(|[start, count]| start..start + count).collect();
    let mut failed = 0;
    on_host(async {
        let device = connect(agents, subnqn).await;
        for lba in 0..CHUNKS * CHUNK_BLOCKS {
            let (start, count) = (Lba(lba), 1);
            match device.read(LbaRange { start, count }).await {
                Ok(bytes) => {
                    let at = (lba % CHUNK_BLOCKS) as usize * 4096;
                    let has_vanished = loss["recent_writes_may_be_missing"] == true && bytes == [0; 4096][..];
                    assert!(
                        has_vanished || bytes == pattern(lba / CHUNK_BLOCKS, 1)[at..at + 4096],
                        "block {lba}"
                    );
                }
                Err(error) => {
                    assert!(matches!(error, BlockError::Unrecovered { .. }), "{error}");
                    assert!(ranges.iter().any(|range| range.contains(&lba)), "block {lba}");
                    failed += 4096;
                }
            }
        }
    });
    assert_eq!(loss["lost_bytes"], failed);
}

fn wait_until_accepted(agents: &Agents, command: &[&str]) {
    let what = format!("`weft {}` succeeds", command.join(" "));
    agents
        .wait_until(&what, |agents| agents.weft_ok(command).is_ok())
        .unwrap();
}

fn wait_for_volume(agents: &Agents, what: &str, condition: impl Fn(&Value) -> bool) {
    let holds = |agents: &Agents| {
        agents
            .weft_json(&["volume", "show", "v"])
            .is_ok_and(|shown| condition(&shown))
    };
    agents.wait_until(what, holds).unwrap();
}

/// Returns five nodes and a written 4+1 volume, which the first node owns.
fn written_volume(directory: &std::path::Path) -> (Agents, Nqn) {
    let agents = agents(directory, 5, 128);
    agents.form(5).unwrap();
    let subnqn = volume_with(&agents, "v", "8MiB", "4+1");
    let owner = &agents.list[0].config.name;
    wait_until_accepted(&agents, &["volume", "move", "v", "--to", owner]);
    write_all(&agents, &subnqn);
    let has_five_voters = |agents: &Agents| {
        let status = agents.weft_json(&["status"]).unwrap_or_default();
        status["voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == 5)
    };
    agents.wait_until("all nodes vote", has_five_voters).unwrap();
    (agents, subnqn)
}

#[test]
#[ignore = ".ci/full slow"]
fn a_served_volume_is_salvaged_and_its_lost_nodes_can_be_removed() {
    let directory = folder();
    let (mut agents, subnqn) = written_volume(directory.path());
    expect_refusal(&agents, "volume salvage v", 4, "needs no salvage");
    let lost = [3, 4].map(|index| agents.list[index].config.name.clone());
    for index in [3, 4] {
        agents.kill(index).unwrap();
    }
    wait_for_volume(&agents, "the volume is unavailable", |shown| {
        shown["info"]["health"] == "unavailable"
    });
    agents
        .wait_until("both nodes are down", |agents| online(agents, 3))
        .unwrap();
    expect_refusal(&agents, "volume salvage v --yes", 4, "may still return");
    for node in &lost {
        wait_until_accepted(&agents, &["node", "out", node]);
    }

    let volume_lost = Advice::of(Code::VolumeLost, &agents);
    let preview = volume_lost.run(&agents, "volume salvage", "");
    assert!(
        (1..8 << 20).contains(&preview["lost_bytes"].as_u64().unwrap()),
        "{preview}"
    );
    expect_refusal(&agents, "volume salvage v", 4, "needs --yes");
    let report = agents.weft_json(&["volume", "salvage", "v", "--yes"]).unwrap();
    assert_eq!(report["lost_ranges"], preview["lost_ranges"]);
    assert_eq!(report["recent_writes_may_be_missing"], false);
    check_blocks(&agents, &subnqn, &report);
    assert_says!(agents.weft_ok(&["volume", "show", "v"]).unwrap(), "OFFSET");
    assert_says!(agents.weft_ok(&["events", "v"]).unwrap(), "was salvaged");
    let blocks_lost = Advice::of(Code::BlocksLost, &agents);
    blocks_lost.run(&agents, "volume show", "");

    wait_for_volume(&agents, "the dead bands are freed", |shown| {
        shown["salvage"]["loss"]["dead_bands"] == 0 && shown["info"]["health"] == "healthy"
    });
    volume_lost.expect_gone(&agents);
    wait_until_accepted(&agents, &["node", "remove", &lost[0]]);
    write_all(&agents, &subnqn);
    blocks_lost.expect_gone(&agents);
    wait_for_volume(&agents, "no block is lost", |shown| {
        shown["salvage"]["loss"]["lost_bytes"] == 0
    });
}

#[test]
#[ignore = ".ci/full slow"]
fn neither_the_cache_nor_a_rewrite_hides_the_lost_blocks_of_a_base() {
    let directory = folder();
    let (mut agents, subnqn) = written_volume(directory.path());
    let file = directory.path().join("export.raw");
    let export = ["volume", "export", "clone", file.to_str().unwrap(), "--force"];
    run(&agents, "snapshot create v s");
    // Its own bands survive two lost nodes.
    run(&agents, "volume clone v@s clone --ec 1+2 --no-flatten");
    wait_until_accepted(&agents, &["volume", "move", "clone", "--to", "n2"]);
    agents.weft_ok(&export).unwrap();
    assert!(agents.metric(1, "weft_base_cache_bytes", "") > Some(0.0));
    for (index, name) in [(3, "n4"), (4, "n5")] {
        agents.kill(index).unwrap();
        wait_until_accepted(&agents, &["node", "out", name]);
    }
    wait_until_accepted(&agents, &["volume", "salvage", "v", "--yes"]);
    // The export is refused with another exit code until the base serves again.
    let fails = |agents: &Agents| agents.weft(&export).unwrap().status.code() == Some(1);
    agents.wait_until("the export finds a lost block", fails).unwrap();
    assert_says!(agents.weft_ok(&export).unwrap_err(), "is lost");

    write_all(&agents, &subnqn);
    wait_for_volume(&agents, "the volume itself has no lost block", |shown| {
        shown["salvage"]["loss"]["lost_bytes"] == 0
    });
    assert_says!(agents.weft_ok(&export).unwrap_err(), "is lost");
    let health = String::from_utf8(agents.weft(&["health"]).unwrap().stdout).unwrap();
    for finding in [
        "v@s (may have lost blocks)",
        "clone (may inherit lost blocks of v@s)",
    ] {
        assert_says!(health, finding);
    }

    let is_blocked = |agents: &Agents| {
        let progress = agents
            .weft_json(&["volume", "flatten", "clone"])
            .unwrap_or_default();
        let reason = progress["blocked"].as_str();
        reason.is_some_and(|reason| reason.contains("its base has lost blocks"))
    };
    agents
        .wait_until("the flattening says why it waits", is_blocked)
        .unwrap();
    write_all(&agents, &attach(&agents, "clone"));
    assert_eq!(
        run(&agents, "volume flatten clone --wait --timeout 2m")["done"],
        true
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_takeover_that_cannot_fence_is_salvaged_once_the_former_owner_is_stated_to_be_off() {
    // The root has two shards. If they are on the two lost nodes, the next attempt loses another one.
    assert!((1..5).any(salvage_takeover_without));
}

/// Loses the owner and the node `second`. Returns `false` if the root went with them.
fn salvage_takeover_without(second: usize) -> bool {
    let directory = folder();
    let (mut agents, subnqn) = written_volume(directory.path());
    // The owner comes last, so that no takeover succeeds in between.
    for index in [second, 0] {
        agents.kill(index).unwrap();
    }
    let lost = [0, second].map(|index| agents.list[index].config.name.clone());
    let is_down = |agents: &Agents| {
        let shown = agents.weft_json(&["volume", "show", "v"]);
        shown.is_ok_and(|shown| {
            matches!(
                crate::common::stored_volume(agents, "v").phase,
                weft_state::map::Phase::Recovering { .. }
            ) && shown["info"]["health"] == "lost"
        })
    };
    for node in &lost {
        wait_until_accepted(&agents, &["node", "out", node]);
    }
    agents.wait_until("the takeover waits", is_down).unwrap();
    let message = expect_refusal(&agents, "volume salvage v --yes", 4, "");
    if message.contains("its root") {
        return false;
    }
    assert_says!(message, format!("--powered-off {}", lost[0]));
    let command = ["volume", "salvage", "v", "--yes", "--powered-off", &lost[0]];
    let report = agents.weft_json(&command).unwrap();
    assert_eq!(report["recent_writes_may_be_missing"], true);
    check_blocks(&agents, &subnqn, &report);
    assert_says!(
        agents.weft_ok(&["volume", "show", "v"]).unwrap(),
        "without a trace"
    );
    wait_until_accepted(&agents, &["node", "remove", &lost[0]]);
    true
}
