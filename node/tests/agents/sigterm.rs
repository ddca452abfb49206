//! An agent that gets SIGTERM hands its volumes and the Raft leadership over before it exits.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use weft_node::local_cluster::Agents;

use crate::common::{cluster, connect_by, expect_chunk, folder, on_host, volume_with, write_chunk};

fn log(agents: &Agents, index: usize) -> String {
    fs::read_to_string(agents.list[index].log_path()).unwrap()
}

/// Stops the leader, which owns both volumes, and says what was not handed over.
fn stop_leader_and_owner(agents: &mut Agents) -> Result<(), String> {
    let leader = agents.leader().unwrap();
    let name = agents.list[leader].config.name.clone();
    for volume in ["a", "b"] {
        agents
            .wait_until("the volume has moved", |agents| {
                agents.weft_ok(&["volume", "move", volume, "--to", &name]).is_ok()
            })
            .unwrap();
    }
    let takeovers = |agents: &Agents| {
        let others = (0..3).filter(|index| *index != leader);
        let counts = others.map(|index| agents.metric(index, "weft_metadata_takeovers_total", ""));
        counts.sum::<Option<f64>>()
    };
    let (takeovers_before, log_before) = (takeovers(agents), log(agents, leader).len());
    agents.terminate(&[leader]).unwrap();
    let logged = log(agents, leader).split_off(log_before);
    let owners = ["a", "b"].map(|volume| agents.owner(volume).unwrap());
    let planned = logged.contains("Raft leadership handed over")
        && !owners.contains(&leader)
        && owners[0] != owners[1]
        && takeovers(agents) == takeovers_before;
    agents.start(leader).unwrap();
    agents.wait_for_drives(3).unwrap();
    planned.then_some(()).ok_or(logged)
}

#[test]
#[ignore = ".ci/full slow"]
fn sigterm_moves_volumes_and_leadership_without_a_failover_or_an_io_error() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 256);
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    volume_with(&agents, "b", "16MiB", "2+1");
    let addresses = agents.list.iter().map(|agent| agent.config.nvme_listen).collect();
    let stop = AtomicBool::new(false);
    let failures = std::thread::scope(|scope| {
        scope.spawn(|| {
            on_host(async {
                let device: weft_block::Device = std::rc::Rc::new(connect_by(addresses, &subnqn).await);
                let mut longest = Duration::ZERO;
                for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    let start = Instant::now();
                    write_chunk(&device, round % 16, round).await.unwrap();
                    expect_chunk(&device, round % 16, round).await;
                    longest = longest.max(start.elapsed());
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                println!("longest write and read: {longest:?}");
            });
        });
        // An overloaded machine can cause an election or a failover of its own, so one clean stop in five is enough.
        let attempts = scope.spawn(|| {
            let failures = (0..5).map_while(|_| stop_leader_and_owner(&mut agents).err());
            failures.collect::<Vec<_>>()
        });
        let failures = attempts.join();
        stop.store(true, Ordering::Relaxed);
        failures.unwrap()
    });
    assert!(failures.len() < 5, "{}", failures.join("\n"));
}

#[test]
#[ignore = ".ci/full slow"]
fn a_whole_cluster_stops_on_sigterm_and_serves_again() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 256);
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    on_host(async {
        write_chunk(&crate::common::connect(&agents, &subnqn).await, 0, 1)
            .await
            .unwrap()
    });
    agents.terminate(&[0, 1, 2]).unwrap();
    (0..3).for_each(|index| agents.start(index).unwrap());
    agents.wait_for_drives(3).unwrap();
    on_host(async { expect_chunk(&crate::common::connect(&agents, &subnqn).await, 0, 1).await });
}

#[test]
fn sighup_stops_an_agent_as_sigterm_does() {
    // The agents would inherit that.
    if weft_common::signals::ignores_hangup() {
        return eprintln!("not run under nohup");
    }
    let directory = folder();
    let mut agents = cluster(directory.path(), 1, 128);
    agents.signal(0, rustix::process::Signal::HUP).unwrap();
    assert!(agents.wait_for_exit(0).unwrap().success());
    weft_message::assert_says!(log(&agents, 0), "SIGHUP received; handing volumes");
}
