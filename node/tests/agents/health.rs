//! Health, capacity and their metrics on real agents.

mod prometheus;

use std::cell::Cell;
use std::net::SocketAddr;

use serde_json::Value;
use weft_block::BlockError;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::common::{CHUNK_BLOCKS, cluster, connect, connect_by, folder, on_host, volume_with, write_chunk};
use crate::external_drives::{ExternalTarget, SUBNQN};

const CHUNK_BYTES: u64 = CHUNK_BLOCKS * 4096;

/// Returns the exit code and the output of `weft health`.
fn health(agents: &Agents) -> (Option<i32>, Value) {
    let output = agents.weft(&["--json", "health"]).unwrap();
    (
        output.status.code(),
        serde_json::from_slice(&output.stdout).unwrap(),
    )
}

#[track_caller]
fn wait_for_health(agents: &Agents, what: &str, holds: impl Fn(Option<i32>, &Value) -> bool) {
    let waited = agents.wait_until(what, |agents| {
        let (exit, health) = health(agents);
        holds(exit, &health)
    });
    waited.unwrap_or_else(|error| panic!("{error}: {:#}", health(agents).1));
}

#[track_caller]
fn wait_until_ok(agents: &Agents) {
    wait_for_health(agents, "health is ok", |exit, health| {
        exit == Some(0) && health["status"] == "ok"
    });
}

/// Waits until `weft health` exits with `exit` and has the check `code` about `subject`.
#[track_caller]
fn wait_for_check(agents: &Agents, exit: i32, code: &str, subject: &str) {
    wait_for_health(agents, &format!("{code} names {subject}"), |found, health| {
        let mut checks = health["checks"].as_array().into_iter().flatten();
        found == Some(exit)
            && checks.any(|check| {
                check["code"] == code && check["subjects"].as_array().unwrap().contains(&subject.into())
            })
    });
}

/// Returns the health of the volume `v`, and its failures to spare.
fn redundancy(agents: &Agents) -> (String, Option<u64>) {
    let shown = agents.weft_json(&["volume", "show", "v"]).unwrap_or_default();
    (
        shown["info"]["health"].as_str().unwrap_or_default().to_owned(),
        shown["info"]["failures_to_spare"].as_u64(),
    )
}

/// Sums the series with `label` over the agents that run.
fn total(agents: &Agents, name: &str, label: &str) -> f64 {
    (0..agents.list.len())
        .filter_map(|index| agents.metric(index, name, label))
        .sum()
}

fn write(agents: &Agents, subnqn: &Nqn, chunks: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..chunks {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
}

/// Makes an agent's drive fail.
fn truncate_drive(agents: &Agents, index: usize) {
    std::fs::File::create(&agents.list[index].config.drives[0].path).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_goes_from_healthy_to_lost_and_back_as_its_drives_go() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 5, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "3+2");
    agents.weft_ok(&["volume", "move", "v", "--to", "n1"]).unwrap();
    write(&agents, &subnqn, 64);
    wait_until_ok(&agents);
    assert_eq!(redundancy(&agents), ("healthy".into(), Some(2)));

    agents.kill(4).unwrap();
    wait_for_check(&agents, 1, "node_down", "n5");
    assert_ne!(redundancy(&agents).0, "healthy", "as soon as the node is down");
    wait_for_check(&agents, 1, "volume_degraded", "v");
    agents
        .wait_until("one failure is to spare", |agents| {
            redundancy(agents) == ("degraded".into(), Some(1))
        })
        .unwrap();

    truncate_drive(&agents, 3);
    wait_for_check(&agents, 1, "volume_critical", "v");
    truncate_drive(&agents, 2);
    wait_for_check(&agents, 2, "volume_unavailable", "v");
    assert_eq!(redundancy(&agents), ("unavailable".into(), Some(0)));

    agents.weft_ok(&["node", "out", "n5"]).unwrap();
    wait_for_check(&agents, 2, "volume_lost", "v");
    agents
        .wait_until("the metrics say so", |agents| {
            total(agents, "weft_health_volumes", "lost") > 0.0
        })
        .unwrap();

    agents.start(4).unwrap();
    agents.weft_ok(&["node", "in", "n5"]).unwrap();
    wait_for_check(&agents, 1, "volume_critical", "v");
}

#[test]
#[ignore = ".ci/full slow"]
fn a_dead_external_drive_is_unreachable_and_gets_no_new_chunks() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let SocketAddr::V4(mut address) = agents.list[0].config.nvme_listen else {
        panic!("agents have IPv4 addresses");
    };
    let [a, b, c, _] = address.ip().octets();
    address.set_ip([a, b, c, 200].into());
    let target = ExternalTarget::start(address.into());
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
    // Drives are listed in the order in which they were added.
    let external = || agents.weft_json(&["drive", "list"]).unwrap()[3]["info"].take();
    let name = external()["name"].as_str().unwrap().to_owned();
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    let allocated = || external()["allocated_bytes"].as_u64().unwrap();
    wait_until_ok(&agents);
    write(&agents, &subnqn, 128);
    assert!(allocated() > 0);

    drop(target);
    wait_for_check(&agents, 1, "drive_unreachable", &name);
    let before = allocated();
    write(&agents, &subnqn, 256);
    assert!(allocated() <= before);
    let label = &format!(r#"drive="{name}",condition="unreachable""#);
    agents
        .wait_until("the metrics say so", |agents| {
            total(agents, "weft_drive_condition", label) > 0.0
        })
        .unwrap();
}

fn stated_free_bytes(agents: &Agents) -> u64 {
    let status = agents.weft_json(&["status"]).unwrap();
    status["pools"][0]["free_for_hosts_bytes"].as_u64().unwrap()
}

/// Returns what hosts can write until the pool is full.
fn fill(agents: &Agents, subnqn: &Nqn, first_chunk: u64) -> u64 {
    on_host(async {
        let device = connect(agents, subnqn).await;
        let mut chunks = 0;
        loop {
            match write_chunk(&device, first_chunk + chunks, 2).await {
                Ok(()) => chunks += 1,
                Err(BlockError::Unknown) => {}
                Err(BlockError::CapacityExceeded) => break chunks * CHUNK_BYTES,
                Err(error) => panic!("{error}"),
            }
        }
    })
}

#[test]
#[ignore = ".ci/full slow"]
fn hosts_can_write_the_stated_capacity() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "1GiB", "2+1");
    wait_until_ok(&agents);
    let (stated, written) = (stated_free_bytes(&agents), fill(&agents, &subnqn, 0));
    assert!((stated..stated * 5 / 4).contains(&written), "{stated} {written}");
    wait_for_check(&agents, 2, "pool_full", "default");
}

#[test]
#[ignore = ".ci/full slow"]
fn garbage_counts_neither_as_data_nor_against_the_stated_capacity() {
    const CHUNKS: u64 = 256;
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "480MiB", "2+1");
    wait_until_ok(&agents);
    let empty = stated_free_bytes(&agents);
    for _ in 0..5 {
        write(&agents, &subnqn, CHUNKS);
    }
    let data = (CHUNKS * CHUNK_BYTES) as f64;
    let is_accurate =
        |agents: &Agents| (0.75..1.25).contains(&(total(agents, "weft_pool_stored_bytes", "") / data));
    agents
        .wait_until("the pool stores what was written last", is_accurate)
        .unwrap();
    wait_until_ok(&agents);
    // Bands count as used until their owner has reported them.
    let stated = Cell::new(0);
    let has_no_garbage = |agents: &Agents| {
        stated.set(stated_free_bytes(agents));
        stated.get() + CHUNKS * CHUNK_BYTES * 5 / 4 >= empty
    };
    agents.wait_until("only the data counts", has_no_garbage).unwrap();
    let (stated, written) = (stated.get(), fill(&agents, &subnqn, CHUNKS));
    assert!((stated..stated * 4 / 3).contains(&written), "{stated} {written}");
}

#[test]
#[ignore = ".ci/full slow"]
fn the_series_of_a_volume_follow_its_owner_and_end_with_it() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    agents.weft_ok(&["volume", "move", "v", "--to", "n1"]).unwrap();
    let exporters = |agents: &Agents, name| -> Vec<usize> {
        (0..3)
            .filter(|index| {
                agents
                    .metric(*index, name, r#"volume="v""#)
                    .is_some_and(|value| value > 0.0)
            })
            .collect()
    };
    agents
        .wait_until("n1 serves", |agents| {
            exporters(agents, "weft_volume_size_bytes") == [0]
        })
        .unwrap();
    on_host(async {
        let device = connect_by(vec![agents.list[1].config.nvme_listen], &subnqn).await;
        let device: weft_block::Device = std::rc::Rc::new(device);
        for chunk in 0..8 {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
    let is_counted = |agents: &Agents| {
        total(agents, "weft_volume_host_commands_total", "write") >= 8.0
            && total(agents, "weft_volume_host_bytes_total", "write") >= (8 * CHUNK_BYTES) as f64
            && total(agents, "weft_volume_host_seconds_total", "write") > 0.0
    };
    agents.wait_until("the writes are counted", is_counted).unwrap();
    let forwarded = |agents: &Agents| {
        let shown = agents.weft_json(&["node", "show", "n2"]).unwrap_or_default();
        let counts = shown["live"]["report"]["host_commands"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        counts.values().any(|count| count[1].as_u64() >= Some(8))
    };
    agents
        .wait_until("n2 reports its host's commands", forwarded)
        .unwrap();

    agents.weft_ok(&["volume", "move", "v", "--to", "n3"]).unwrap();
    agents
        .wait_until("only n3 exports it", |agents| {
            exporters(agents, "weft_volume_size_bytes") == [2]
        })
        .unwrap();
    let is_assessed = |agents: &Agents| exporters(agents, "weft_volume_failures_to_spare").len() == 1;
    agents
        .wait_until("only the leader assesses it", is_assessed)
        .unwrap();

    agents.weft_ok(&["volume", "delete", "v", "--force"]).unwrap();
    let is_gone = |agents: &Agents| {
        ["weft_volume_size_bytes", "weft_volume_failures_to_spare"]
            .iter()
            .all(|name| exporters(agents, name).is_empty())
    };
    agents.wait_until("its series are gone", is_gone).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_leader_that_survives_alone_stops_exporting_health() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    volume_with(&agents, "v", "64MiB", "2+1");
    wait_until_ok(&agents);
    let exports = |agents: &Agents| total(agents, "weft_health_volumes", "") > 0.0;
    agents.wait_until("the leader exports health", exports).unwrap();
    let leader = agents.leader().unwrap();
    for other in (0..3).filter(|index| *index != leader) {
        agents.kill(other).unwrap();
    }
    let is_silent = |agents: &Agents| !exports(agents) && total(agents, "weft_raft_is_leader", "") < 1.0;
    agents
        .wait_until("it no longer claims to lead", is_silent)
        .unwrap();
    let (exit, health) = health(&agents);
    assert_eq!(
        (exit, &health["checks"][0]["code"]),
        (Some(2), &"no_leader".into()),
        "{health:#}"
    );
}
