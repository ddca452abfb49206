//! Agents that stall, and system disks that hang.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{eventually, expect, incarnations, json, verify_data, write_data};
use crate::common::{agents, cluster, folder, volume_with};

#[test]
#[ignore = "needs root"]
fn an_agent_locks_its_code_in_memory() {
    let directory = folder();
    let agents = cluster(directory.path(), 1, 128);
    let process = format!("/proc/{}", agents.process_id(0).unwrap());
    let program = std::fs::metadata(format!("{process}/exe")).unwrap().len();
    let is_locked = |_: &_| {
        let status = std::fs::read_to_string(format!("{process}/status")).unwrap();
        let locked = status
            .lines()
            .find_map(|line| line.strip_prefix("VmLck:"))
            .unwrap();
        let kib: u64 = locked.trim_end_matches("kB").trim().parse().unwrap();
        // The rest of the file is symbols.
        kib * 1024 > program / 4
    };
    agents.wait_until("the code is locked", is_locked).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_stall_within_the_stall_timeout_restarts_no_agent_and_a_longer_stall_fails_over() {
    let directory = folder();
    let agents = cluster(directory.path(), 4, 128);
    expect(&agents, "cluster set --stall-timeout 1m", 1, "use 1s to 20s");
    expect(&agents, "cluster set --stall-timeout 20s", 0, "20s");
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write_data(&agents, &subnqn);
    let owner = agents.owner("v").unwrap();
    let before = incarnations(&agents);
    for stalled in [owner, agents.leader().unwrap()] {
        agents.pause(stalled).unwrap();
        std::thread::sleep(Duration::from_secs(7));
        agents.resume(stalled).unwrap();
        let is_told = |_: &_| {
            let checks = json(&agents, "health")["checks"].as_array().unwrap().clone();
            let mut starved = checks.iter().filter(|check| check["code"] == "agent_starved");
            starved.any(|check| {
                check["subjects"]
                    .to_string()
                    .contains(&agents.list[stalled].config.name)
            })
        };
        agents.wait_until("health tells of the stall", is_told).unwrap();
        assert!(agents.metric(stalled, "weft_agent_longest_delay_seconds", "") > Some(6.0));
        verify_data(&agents, &subnqn);
        assert_eq!(incarnations(&agents), before);
    }

    expect(&agents, "cluster set --stall-timeout 4s", 0, "4s");
    agents.pause(owner).unwrap();
    let has_moved =
        |agents: &weft_node::local_cluster::Agents| agents.owner("v").is_ok_and(|now| now != owner);
    agents.wait_until("the volume fails over", has_moved).unwrap();
    agents.resume(owner).unwrap();
    verify_data(&agents, &subnqn);
}

/// A file system of its own, whose writes can be held up.
struct Disk(PathBuf);

fn succeed(program: &str, arguments: &[&str], path: &Path) {
    let status = Command::new(program).args(arguments).arg(path).status().unwrap();
    assert!(status.success(), "{program}: {status}");
}

impl Disk {
    fn mount(directory: &Path) -> Self {
        let image = directory.with_extension("fs");
        std::fs::File::create(&image).unwrap().set_len(1 << 30).unwrap();
        succeed("mkfs.ext4", &["-q", "-m0"], &image);
        std::fs::create_dir_all(directory).unwrap();
        succeed("mount", &["-o", "loop", image.to_str().unwrap()], directory);
        Self(directory.to_owned())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        _ = Command::new("fsfreeze").arg("-u").arg(&self.0).output();
        _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_leader_whose_system_disk_hangs_resigns_and_no_other_voter_may_stop() {
    let directory = folder();
    let mut agents = agents(directory.path(), 3, 128);
    // Declared after the agents, so that the disks thaw before the agents are ended.
    let mut disks = Vec::new();
    for node in 0..3 {
        agents.kill(node).unwrap();
        disks.push(Disk::mount(&agents.list[node].config.data_dir));
        agents.start(node).unwrap();
    }
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    let sick = agents.leader().unwrap();
    let [name, other] = [sick, (sick + 1) % 3].map(|node| agents.list[node].config.name.clone());
    eventually(&agents, &format!("node ok-to-stop {other}"), 0, "");

    succeed("fsfreeze", &["-f"], &disks[sick].0);
    expect(
        &agents,
        &format!("node ok-to-stop {other}"),
        1,
        &format!("{name} (it"),
    );
    weft_message::assert_says!(
        eventually(&agents, "health", 1, "system_disk_stalled"),
        format!("{name} ({} on /dev/loop", disks[sick].0.display())
    );
    agents
        .wait_until("another voter leads", |agents| {
            agents.leader().is_ok_and(|leader| leader != sick)
        })
        .unwrap();
    eventually(
        &agents,
        &format!("node ok-to-stop {other}"),
        1,
        "its system disk has hung",
    );
    eventually(&agents, &format!("node ok-to-stop {name}"), 0, "");
    write_data(&agents, &subnqn);

    succeed("fsfreeze", &["-u"], &disks[sick].0);
    eventually(&agents, &format!("node ok-to-stop {other}"), 0, "");
    verify_data(&agents, &subnqn);
}
