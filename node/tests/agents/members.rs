//! Servers that are restored, cloned or renumbered, and `init` and `join` that are repeated.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::common::{
    IO_TIMEOUT, agents, binary, cluster, connect_by, expect_chunk, expect_no_fencing, expect_refusal, folder,
    on_host, online, run, serves, volume_with, write_chunk,
};

const OUTDATED: &str = "the data directory is outdated";

fn log(agents: &Agents, index: usize) -> String {
    fs::read_to_string(agents.list[index].log_path()).unwrap()
}

/// Replaces `to` with a copy of the file or directory `from`.
fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let status = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(status.success());
}

/// Copies the data directory of a running agent, as a snapshot of its system disk would.
fn snapshot(agents: &Agents, index: usize) -> PathBuf {
    let data_dir = &agents.list[index].config.data_dir;
    let backup = data_dir.with_extension("backup");
    agents.pause(index).unwrap();
    copy(data_dir, &backup);
    agents.resume(index).unwrap();
    backup
}

fn member_id(agents: &Agents, index: usize) -> u64 {
    let identity = fs::read(agents.list[index].config.data_dir.join("identity.json")).unwrap();
    let identity: serde_json::Value = serde_json::from_slice(&identity).unwrap();
    identity["data_dir"].as_u64().unwrap()
}

fn write_config(agents: &Agents, index: usize) {
    let config = &agents.list[index].config;
    let file = config.data_dir.with_file_name("agent.toml");
    fs::write(file, toml::to_string(config).unwrap()).unwrap();
}

/// Waits until the three nodes serve, vote and have applied the same entries.
fn wait_until_whole(agents: &Agents, indices: [usize; 3]) {
    let is_whole = |agents: &Agents| {
        let status = agents.weft_json(&["status"]).unwrap_or_default();
        let applied = indices.map(|index| agents.metric(index, "weft_raft_applied_index", ""));
        status["voters"].as_array().map_or(0, Vec::len) == 3
            && ["n1", "n2", "n3"].iter().all(|node| serves(agents, node))
            && online(agents, 3)
            && applied.iter().all(|index| *index == applied[0])
    };
    agents.wait_until("the cluster is whole", is_whole).unwrap();
}

fn restart(agents: &mut Agents, index: usize) {
    agents.kill(index).unwrap();
    agents.start(index).unwrap();
    wait_until_whole(agents, [0, 1, 2]);
}

fn paths(agents: &Agents) -> Vec<SocketAddr> {
    let running = agents.list.iter().filter(|agent| agent.runs());
    running.map(|agent| agent.config.nvme_listen).collect()
}

fn write(agents: &Agents, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device: weft_block::Device = std::rc::Rc::new(connect_by(paths(agents), subnqn).await);
        for chunk in 0..4 {
            write_chunk(&device, chunk, round).await.unwrap();
        }
    });
}

fn verify(agents: &Agents, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device: weft_block::Device = std::rc::Rc::new(connect_by(paths(agents), subnqn).await);
        for chunk in 0..4 {
            expect_chunk(&device, chunk, round).await;
        }
    });
}

/// Runs `weft` with `--cluster seed`.
fn weft_at(seed: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command
        .args(["--cluster", seed])
        .args(arguments)
        .output()
        .unwrap()
}

fn wait_for_log(agents: &Agents, index: usize, text: &str) {
    agents
        .wait_until(text, |agents| log(agents, index).contains(text))
        .unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_restored_voter_rejoins_as_a_new_member_and_fences_no_other_agent() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    let (restored, other) = (2, 1);
    let backup = snapshot(&agents, restored);
    let former = member_id(&agents, restored);
    // The backup's reservation table has neither of the new incarnations.
    restart(&mut agents, other);
    restart(&mut agents, restored);
    assert_eq!(
        member_id(&agents, restored),
        former,
        "a restart is no reason to rejoin"
    );
    write(&agents, &subnqn, 1);
    let all_are_registered = |agents: &Agents| {
        crate::common::cluster_map(agents).is_some_and(|map| {
            let is_on = |drive: &weft_state::map::Drive| {
                let mut current = map.nodes.values().map(|node| node.incarnation);
                current.all(|id| id.is_some_and(|id| drive.registrations.contains_key(&id)))
            };
            map.drives.values().all(is_on)
        })
    };
    agents
        .wait_until("all are registered", all_are_registered)
        .unwrap();

    agents.kill(restored).unwrap();
    let data_dir = agents.list[restored].config.data_dir.clone();
    copy(&backup, &data_dir);
    agents.start(restored).unwrap();
    wait_for_log(&agents, restored, OUTDATED);
    wait_until_whole(&agents, [0, 1, 2]);
    assert_ne!(member_id(&agents, restored), former);
    assert_says!(log(&agents, restored), "reservation table was lost or outdated");
    let mut files = fs::read_dir(&data_dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let aside = files.find(|path| path.to_string_lossy().contains("metadata.outdated-"));
    assert!(aside.unwrap().join("log").is_dir());
    write(&agents, &subnqn, 2);
    expect_no_fencing(&agents.list);

    agents.kill(0).unwrap();
    let commits = |agents: &Agents| {
        agents
            .weft_ok(&["cluster", "set", "--scrub-period", "9d"])
            .is_ok()
    };
    agents.wait_until("its vote counts", commits).unwrap();
    verify(&agents, &subnqn, 2);
}

/// The restored voter and one that lags are a majority, and neither has the last committed command.
#[test]
#[ignore = ".ci/full slow"]
fn a_restored_voter_elects_no_leader_that_lacks_committed_entries() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let (current, lagging, restored) = (0, 1, 2);
    let backup = snapshot(&agents, restored);
    restart(&mut agents, restored);
    // A member persists its commit position only with later entries.
    for period in ["8d", "9d"] {
        agents
            .weft_ok(&["cluster", "set", "--scrub-period", period])
            .unwrap();
        wait_until_whole(&agents, [0, 1, 2]);
    }
    agents.kill(lagging).unwrap();
    let has_pool = |agents: &Agents| {
        agents
            .weft_ok(&["pool", "list"])
            .is_ok_and(|list| list.contains("later"))
    };
    agents
        .wait_until("the pool is created", |agents| {
            agents.weft_ok(&["pool", "create", "later"]).is_ok() || has_pool(agents)
        })
        .unwrap();
    agents.kill(restored).unwrap();
    agents.kill(current).unwrap();
    copy(&backup, &agents.list[restored].config.data_dir);
    agents.start(restored).unwrap();
    wait_for_log(&agents, restored, "most voters do not reply");
    agents.start(lagging).unwrap();
    wait_for_log(&agents, restored, OUTDATED);
    agents.start(current).unwrap();
    wait_until_whole(&agents, [0, 1, 2]);
    assert!(has_pool(&agents));
}

#[test]
#[ignore = ".ci/full slow"]
fn of_a_server_and_its_clone_only_one_runs() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let (original, clone) = (2, agents.add().unwrap());
    agents.kill(clone).unwrap();
    agents.kill(original).unwrap();
    let (from, to) = (
        agents.list[original].config.clone(),
        agents.list[clone].config.clone(),
    );
    copy(&from.data_dir, &to.data_dir);
    copy(&from.drives[0].path, &to.drives[0].path);
    agents.list[clone].config.name.clone_from(&from.name);
    write_config(&agents, clone);
    let expect_refused = |agents: &mut Agents, second: usize, first: usize| {
        let before = log(agents, second).len();
        agents.start(second).unwrap();
        assert_eq!(agents.wait_for_exit(second).unwrap().code(), Some(1));
        let log = &log(agents, second)[before..];
        let address = agents.list[first].config.control_listen;
        assert_says!(log, format!("already running at {address}"));
        assert!(
            !log.contains("incarnation started") && !log.contains(OUTDATED),
            "{log}"
        );
    };

    // Both start while no leader can tell them apart.
    agents.kill(0).unwrap();
    agents.kill(1).unwrap();
    agents.start(original).unwrap();
    wait_for_log(&agents, original, "most voters do not reply");
    expect_refused(&mut agents, clone, original);
    agents.start(0).unwrap();
    agents.start(1).unwrap();
    wait_until_whole(&agents, [0, 1, original]);
    expect_refused(&mut agents, clone, original);
    expect_no_fencing(&agents.list);

    // The server moves for good, and its former self is started by mistake.
    agents.kill(original).unwrap();
    copy(&from.data_dir, &to.data_dir);
    agents.start(clone).unwrap();
    wait_for_log(&agents, clone, "incarnation started");
    wait_until_whole(&agents, [0, 1, clone]);
    assert!(!log(&agents, clone).contains(OUTDATED));
    expect_refused(&mut agents, original, clone);

    // Without the clone it may return, as an outdated copy.
    agents.kill(clone).unwrap();
    agents.start(original).unwrap();
    wait_for_log(&agents, original, OUTDATED);
    wait_until_whole(&agents, [0, 1, original]);
}

#[test]
fn servers_whose_addresses_have_all_changed_find_each_other_by_join() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    write(&agents, &subnqn, 1);
    let members = [0, 1, 2].map(|index| member_id(&agents, index));
    for index in 0..3 {
        agents.kill(index).unwrap();
    }
    for index in 0..3 {
        let config = &mut agents.list[index].config;
        let SocketAddr::V4(former) = config.control_listen else {
            unreachable!("agents of tests have IPv4 addresses");
        };
        let [a, b, c, host] = former.ip().octets();
        let moved = Ipv4Addr::new(a, b, c, host + 100).into();
        config.control_listen.set_ip(moved);
        config.nvme_listen.set_ip(moved);
        write_config(&agents, index);
        agents.start(index).unwrap();
    }
    let addresses = agents.control_addresses();
    for address in &addresses[1..] {
        let joins = |_: &Agents| {
            weft_at(&addresses[0], &["join", "--agent", address])
                .status
                .success()
        };
        agents.wait_until("the join is accepted", joins).unwrap();
    }
    wait_until_whole(&agents, [0, 1, 2]);
    assert_eq!([0, 1, 2].map(|index| member_id(&agents, index)), members);
    verify(&agents, &subnqn, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_join_that_no_leader_confirms_is_not_reported_as_done() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 4, 96);
    // Two of the three voters.
    for index in [0, 1] {
        agents.kill(index).unwrap();
    }
    let addresses = agents.control_addresses();
    let output = weft_at(&addresses[2], &["join", "--agent", &addresses[3]]);
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    let message = String::from_utf8_lossy(&output.stderr);
    assert_says!(message, "no leader confirms");
}

#[test]
fn init_and_join_refuse_a_removed_server_and_say_how_it_returns() {
    let folder = folder();
    let mut agents = agents(folder.path(), 2, 128);
    agents.set_secure(true);
    agents.form(1).unwrap();
    let address = agents.control_addresses()[1].clone();
    agents.weft_ok(&["node", "drain", "n2", "--wait"]).unwrap();
    agents.kill(1).unwrap();
    agents.weft_ok(&["node", "remove", "n2"]).unwrap();
    // Until its certificate is revoked, the agent reads the map and exits.
    let deadline = Instant::now() + IO_TIMEOUT;
    agents.start(1).unwrap();
    while !log(&agents, 1).contains("has revoked this node's certificate") {
        assert!(Instant::now() < deadline, "{}", log(&agents, 1));
        if agents.first_dead().is_some() {
            agents.wait_for_exit(1).unwrap();
            agents.start(1).unwrap();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let join = format!("join --agent {address}");
    let init = format!("init --agent {address} --name local --if-not-exists");
    for command in [&join, &init] {
        expect_refusal(&agents, command, 4, "remove its data_dir");
    }
    agents.kill(1).unwrap();
    fs::remove_dir_all(&agents.list[1].config.data_dir).unwrap();
    agents.start(1).unwrap();
    assert_eq!(run(&agents, &join)["already_member"], false);
    agents.wait_for_drives(2).unwrap();
}

#[test]
fn init_and_join_wait_for_an_agent_that_does_not_listen_yet() {
    let folder = folder();
    let mut agents = agents(folder.path(), 2, 128);
    (0..2).for_each(|index| agents.kill(index).unwrap());
    let addresses = agents.control_addresses();
    let init = ["init", "--name", "local", "--agent", &addresses[0]];
    let join = ["join", "--agent", &addresses[1]];
    for (index, arguments) in [&init[..], &join].into_iter().enumerate() {
        let mut command = agents.command(arguments).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(500));
        agents.start(index).unwrap();
        assert!(command.wait().unwrap().success(), "{arguments:?}");
    }
    agents.wait_for_drives(2).unwrap();
}

#[test]
fn init_and_join_can_be_repeated_for_the_same_cluster_only() {
    let (folder, other_folder) = (folder(), folder());
    let ours = agents(folder.path(), 2, 128);
    ours.form(1).unwrap();
    let theirs = agents(other_folder.path(), 1, 128);
    theirs.form(1).unwrap();
    let identities = || [0, 1].map(|index| member_id(&ours, index));
    let before = identities();
    let refusal = |output: Output| {
        assert_eq!(output.status.code(), Some(4), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    // The second agent is no Raft member, and has no map of its own.
    for (node, address) in (1..).zip(&ours.control_addresses()) {
        let init = |name| {
            [
                "init",
                "--agent",
                address,
                "--name",
                name,
                "--force",
                "--if-not-exists",
            ]
        };
        for command in [&["join", "--agent", address, "--force"][..], &init("local")] {
            let reply = ours.weft_json(command).unwrap();
            assert_eq!(
                (&reply["node"], &reply["already_member"]),
                (&node.into(), &true.into())
            );
        }
        let plain = refusal(ours.weft(&init("local")[..5]).unwrap());
        assert_says!(plain, "--if-not-exists");
        let renamed = refusal(ours.weft(&init("other")).unwrap());
        assert_says!(renamed, "cluster `local`, not of `other`");
        let foreign = refusal(theirs.weft(&["join", "--agent", address]).unwrap());
        assert_says!(foreign, "the request is for another one");
    }
    assert_eq!(identities(), before);
    assert!(online(&ours, 2));
    assert_eq!(theirs.weft_json(&["status"]).unwrap()["nodes"], 1);
}
