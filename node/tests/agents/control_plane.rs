//! The leader changes voters and owners while a host writes, and the history says why.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use weft_metadata::MetadataClient;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_state::Command;
use weft_state::events::Event;
use weft_state::map::Phase;

use crate::common::{agents, cluster, connect_by, expect_chunk, folder, on_host, volume_with, write_chunk};

fn ask<T>(agents: &Agents, call: impl AsyncFnOnce(MetadataClient) -> T) -> T {
    on_host(async { call(agents.metadata_client().with_deadline(Duration::from_secs(60))).await })
}

fn events(agents: &Agents) -> Vec<Event> {
    ask(agents, async |client| client.events(None, u32::MAX).await).unwrap()
}

fn has_moved(agents: &Agents, cause: &str) -> bool {
    events(agents)
        .iter()
        .any(|event| event.kind == "owner_changed" && event.cause.as_deref() == Some(cause))
}

/// Counts the volumes that each node serves.
fn served(agents: &Agents) -> Vec<usize> {
    let map = ask(agents, async |client| client.map().await).unwrap();
    let count = |name: &str| {
        let node = map.node_named(name).unwrap().id;
        let volumes = map.volumes.values();
        volumes
            .filter(|volume| matches!(volume.phase, Phase::Serving { owner } if owner.node == node))
            .count()
    };
    agents
        .list
        .iter()
        .map(|agent| count(&agent.config.name))
        .collect()
}

fn all_paths(agents: &Agents) -> Vec<SocketAddr> {
    agents.list.iter().map(|agent| agent.config.nvme_listen).collect()
}

/// Runs `work` while a host writes and verifies. `work` gets the number of completed rounds.
fn under_io(paths: Vec<SocketAddr>, subnqn: &Nqn, work: impl FnOnce(&AtomicU64) + Send) {
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            on_host(async {
                let device: weft_block::Device = std::rc::Rc::new(connect_by(paths, subnqn).await);
                for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    write_chunk(&device, round % 16, round).await.unwrap();
                    expect_chunk(&device, round % 16, round).await;
                    rounds.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
        });
        let outcome = scope.spawn(|| work(&rounds)).join();
        stop.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}

#[test]
#[ignore = ".ci/full slow"]
fn voters_go_from_5_to_3_to_1_to_5_under_io() {
    let directory = folder();
    let mut agents = agents(directory.path(), 5, 256);
    agents.form(5).unwrap();
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    let status = |agents: &Agents| ask(agents, async |client| client.status().await).unwrap();
    under_io(all_paths(&agents), &subnqn, |rounds| {
        let wait_for_io = |agents: &Agents| {
            // Enough to need new bands and roots from the leader.
            let wanted = rounds.load(Ordering::Relaxed) + 100;
            agents
                .wait_until("the host has written", |_| {
                    rounds.load(Ordering::Relaxed) >= wanted
                })
                .unwrap();
        };
        for voters in [3, 1, 5] {
            ask(&agents, async |client| {
                client.propose(Command::SetVoters { voters }).await
            })
            .unwrap();
            agents
                .wait_until("the voters have changed", |agents| {
                    let status = status(agents);
                    (status.voters.len(), status.learners.len()) == (voters.into(), (5 - voters).into())
                })
                .unwrap();
            wait_for_io(&agents);
            // A demoted member restarts. At the end the leader dies, which only promoted members can make up for.
            let status = status(&agents);
            let victim = status.learners.first().unwrap_or(&status.leader);
            let map = ask(&agents, async |client| client.map().await).unwrap();
            let victim = agents.index_of(&map.nodes[victim].name).unwrap();
            agents.kill(victim).unwrap();
            wait_for_io(&agents);
            agents.start(victim).unwrap();
            agents.wait_for_drives(5).unwrap();
        }
    });
    let changes = events(&agents)
        .into_iter()
        .filter(|event| event.kind == "voters_changed");
    let sizes: Vec<usize> = changes.map(|event| event.message.split(", ").count()).collect();
    assert!(sizes.ends_with(&[3, 1, 5]), "{sizes:?}");
}

#[test]
#[ignore = ".ci/full slow"]
fn owners_spread_from_6_0_0_to_2_2_2_after_restarts() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 512);
    let volumes = ["a", "b", "c", "d", "e", "f"].map(|name| volume_with(&agents, name, "16MiB", "2+1"));
    under_io(all_paths(&agents), &volumes[1], |_| {
        // A node in maintenance gets no volumes, so the restarts leave all of them on the first node.
        let map = ask(&agents, async |client| client.map().await).unwrap();
        let set_maintenance = |agents: &Agents, until| {
            for agent in &agents.list[1..] {
                let node = map.node_named(&agent.config.name).unwrap().id;
                let command = Command::Heal(weft_state::healing::HealCommand::SetMaintenance { node, until });
                ask(agents, async |client| client.propose(command).await).unwrap();
            }
        };
        set_maintenance(&agents, Some(u64::MAX));
        for index in [1, 2] {
            agents.terminate(&[index]).unwrap();
            agents.start(index).unwrap();
            agents.wait_for_drives(3).unwrap();
        }
        agents
            .wait_until("one node serves all volumes", |agents| {
                served(agents).contains(&6)
            })
            .unwrap();
        set_maintenance(&agents, None);
        agents
            .wait_until("the volumes are spread", |agents| served(agents) == [2, 2, 2])
            .unwrap();
    });
    assert!(
        has_moved(&agents, "shutdown") && has_moved(&agents, "spreading"),
        "{:#?}",
        events(&agents)
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_follows_a_host_with_one_path() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    let other = (agents.owner("a").unwrap() + 1) % 3;
    under_io(vec![agents.list[other].config.nvme_listen], &subnqn, |_| {
        agents
            .wait_until("the volume has followed", |agents| served(agents)[other] == 1)
            .unwrap();
    });
    assert!(has_moved(&agents, "following_hosts"), "{:#?}", events(&agents));
}
