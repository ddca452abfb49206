//! Rebuild and re-encoding on real agents. `chaos --scenario` runs losses, drains and expansion under load.

use weft_block::Device;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::common::{
    agents, cluster, connect_by, expect_chunk, folder, metric, on_host, volume_with, write_chunk,
};

/// 24 MiB of data.
const CHUNKS: u64 = 192;

const REBUILT: &str = "weft_volume_rebuilt_bytes_total";

/// Connects through the agents that run.
async fn connect(agents: &Agents, subnqn: &Nqn) -> Device {
    let running = agents.list.iter().filter(|agent| agent.runs());
    std::rc::Rc::new(connect_by(running.map(|agent| agent.config.nvme_listen).collect(), subnqn).await)
}

fn write_all(agents: &Agents, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, round).await.unwrap();
        }
    });
}

fn expect_all(agents: &Agents, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, round).await;
        }
    });
}

fn wait_for_health(agents: &Agents, health: &str, failures_to_spare: u8) {
    let is_reached = |agents: &Agents| {
        let shown = agents.weft_json(&["volume", "show", "v"]);
        shown.is_ok_and(|shown| {
            shown["info"]["health"] == health && shown["info"]["failures_to_spare"] == failures_to_spare
        })
    };
    agents
        .wait_until(&format!("the volume is {health}"), is_reached)
        .unwrap();
}

fn wait_until_accepted(agents: &Agents, command: &[&str]) {
    let what = format!("`weft {}` succeeds", command.join(" "));
    agents
        .wait_until(&what, |agents| agents.weft_ok(command).is_ok())
        .unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_rebuild_waits_for_a_spare_node_and_then_frees_the_lost_one_while_the_volume_is_idle() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 4, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "3+1");
    write_all(&agents, &subnqn, 1);
    agents
        .weft_ok(&["cluster", "set", "--rebuild-delay", "1s"])
        .unwrap();
    let lost = (agents.owner("v").unwrap() + 1) % 4;
    let name = agents.list[lost].config.name.clone();
    agents.kill(lost).unwrap();
    let is_blocked = |agents: &Agents| {
        agents.weft_json(&["rebuild", "status"]).is_ok_and(|status| {
            status["blocked"]
                .as_str()
                .is_some_and(|why| why.contains("needs 4 failure domains"))
        })
    };
    agents.wait_until("the rebuild is blocked", is_blocked).unwrap();
    wait_for_health(&agents, "critical", 0);
    assert!(agents.weft_ok(&["node", "remove", &name]).is_err());

    let added = agents.add().unwrap();
    let address = agents.list[added].config.control_listen.to_string();
    wait_until_accepted(&agents, &["join", "--agent", &address]);
    wait_for_health(&agents, "healthy", 1);
    wait_until_accepted(&agents, &["node", "remove", &name]);
    // The removed node is listed as a voter until another one has its vote.
    let has_three_voters = |agents: &Agents| {
        let status = agents.weft_json(&["status"]).unwrap_or_default();
        let voters = status["voters"].as_array().into_iter().flatten();
        let runs = |name: &&serde_json::Value| {
            agents
                .list
                .iter()
                .any(|agent| agent.runs() && **name == agent.config.name)
        };
        voters.filter(runs).count() == 3
    };
    agents
        .wait_until("three running nodes vote", has_three_voters)
        .unwrap();
    // A takeover needs all but m drives of every band of the epoch, including those that were never filled.
    agents.kill(agents.owner("v").unwrap()).unwrap();
    expect_all(&agents, &subnqn, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_restart_copies_nothing_and_a_new_geometry_survives_a_takeover_halfway() {
    let directory = folder();
    let mut agents = agents(directory.path(), 5, 128);
    agents.form(5).unwrap();
    agents
        .weft_ok(&["cluster", "set", "--rebalance-data", "off"])
        .unwrap();
    let subnqn = volume_with(&agents, "v", "64MiB", "3+1");
    write_all(&agents, &subnqn, 1);
    let restarted = (agents.owner("v").unwrap() + 1) % 5;
    agents.kill(restarted).unwrap();
    wait_for_health(&agents, "critical", 0);
    agents.start(restarted).unwrap();
    wait_for_health(&agents, "healthy", 1);
    assert_eq!(metric(&agents, REBUILT) as u64, 0);

    agents
        .weft_ok(&[
            "cluster",
            "set",
            "--rebuild-min-rate",
            "1MiB/s",
            "--rebuild-max-rate",
            "2MiB/s",
        ])
        .unwrap();
    wait_until_accepted(&agents, &["volume", "set", "v", "--ec", "2+2"]);
    let has_started = |agents: &Agents| {
        agents
            .weft_json(&["rebuild", "status"])
            .is_ok_and(|status| status["done_bytes"].as_u64() > Some(0))
    };
    agents.wait_until("re-encoding has started", has_started).unwrap();
    let owner = agents.owner("v").unwrap();
    agents.kill(owner).unwrap();
    expect_all(&agents, &subnqn, 1);
    agents.start(owner).unwrap();
    agents
        .weft_ok(&["cluster", "set", "--rebuild-max-rate", "off"])
        .unwrap();
    wait_for_health(&agents, "healthy", 2);
    for node in [1, 3] {
        agents.kill(node).unwrap();
    }
    expect_all(&agents, &subnqn, 1);
}
