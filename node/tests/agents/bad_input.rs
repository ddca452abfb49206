//! Bad input: a clear error that names the thing, the value and the way out; nothing written, nobody else harmed.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use weft_message::assert_says;
use weft_node::local_cluster::Agents;

use crate::common::{
    agents, binary, cluster, expect_error, expect_refusal, outcome, run, wait_for_new_agents,
};

fn weft(arguments: &[&str]) -> Output {
    Command::new(binary())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn agent(config: &Path) -> Output {
    weft(&["agent", "--config", config.to_str().unwrap()])
}

#[test]
fn an_unknown_configuration_key_is_refused_with_the_nearest_name() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("agent.toml");
    fs::write(
        &config,
        "name = \"n1\"\ndata_dir = \"/nowhere\"\nmetrics_lisen = \"127.0.0.1:1\"\n",
    )
    .unwrap();
    let output = agent(&config);
    assert_eq!(output.status.code(), Some(1));
    assert_says!(
        stderr(&output),
        "unknown key `metrics_lisen`; did you mean `metrics_listen`?"
    );
}

#[test]
fn a_processor_that_is_not_there_is_refused_with_those_that_are() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("agent.toml");
    let data_dir = folder.path().join("data");
    fs::write(
        &config,
        format!("name = \"n1\"\ndata_dir = {data_dir:?}\n[fabric]\ndata_cpu = 99999\n"),
    )
    .unwrap();
    let output = agent(&config);
    assert_eq!(output.status.code(), Some(1));
    let sentence = "fabric.data_cpu = 99999: cannot run on processor 99999; choose one of [";
    assert_says!(stderr(&output), sentence);
}

#[test]
fn the_leader_is_found_from_any_one_agent_whether_it_votes_or_not() {
    let folder = tempfile::tempdir().unwrap();
    // Three of them vote.
    let agents = cluster(folder.path(), 4, 256);
    for address in agents.control_addresses() {
        let responds = |_: &Agents| weft(&["--cluster", &address, "status"]).status.success();
        agents
            .wait_until(&format!("{address} names the leader"), responds)
            .unwrap();
    }
}

#[test]
fn a_configuration_that_is_missing_is_named() {
    let output = agent(Path::new("/nowhere/agent.toml"));
    assert_eq!(output.status.code(), Some(1));
    assert_says!(stderr(&output), "/nowhere/agent.toml");
}

#[test]
fn an_agent_that_does_not_respond_is_exit_code_5_and_usage_is_2() {
    let output = weft(&["init", "--agent", "127.0.0.1:9", "--name", "x"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert_says!(stderr(&output), "127.0.0.1:9");
    assert_eq!(
        weft(&["volume", "create", "v", "--size", "10KiB"]).status.code(),
        Some(2)
    );
    assert_eq!(weft(&["volum"]).status.code(), Some(2));
}

#[test]
fn a_drive_that_is_too_small_is_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let agents = agents(folder.path(), 1, 8);
    let address = agents.control_addresses()[0].clone();
    agents
        .wait_until("the agent answers", |agents| {
            agents
                .weft(&["init", "--agent", &address, "--name", "x"])
                .is_ok_and(|output| output.status.code() == Some(4))
        })
        .unwrap();
    let output = agents
        .weft(&["init", "--agent", &address, "--name", "x"])
        .unwrap();
    let sentence = stderr(&output);
    assert_says!(sentence, "drive1.img", "needs at least");
}

#[test]
fn a_drive_of_another_cluster_is_refused_without_force_and_not_written() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (folder.path().join("a"), folder.path().join("b"));
    let mut owner = cluster(&first, 1, 128);
    owner.kill(0).unwrap();
    let drive = owner.list[0].config.drives[0].path.clone();
    let before = fs::read(&drive).unwrap();

    let mut thief = agents(&second, 1, 128);
    thief.kill(0).unwrap();
    fs::copy(&drive, &thief.list[0].config.drives[0].path).unwrap();
    thief.start(0).unwrap();
    let address = thief.control_addresses()[0].clone();
    let init = ["init", "--agent", address.as_str(), "--name", "other"];
    thief
        .wait_until("the agent answers", |agents| {
            agents
                .weft(&init)
                .is_ok_and(|output| output.status.code() == Some(4))
        })
        .unwrap();
    let sentence = stderr(&thief.weft(&init).unwrap());
    assert_says!(sentence, "belongs to cluster", "--force");
    let after = fs::read(&thief.list[0].config.drives[0].path).unwrap();
    assert!(before == after, "a refused drive was written to");

    thief
        .weft_ok(&["init", "--agent", &address, "--name", "other", "--force"])
        .unwrap();
    thief.wait_for_drives(1).unwrap();
}

#[test]
fn a_first_node_with_somebodys_data_is_refused_and_can_be_tried_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = agents(folder.path(), 1, 128);
    let drive = agents.list[0].config.drives[0].path.clone();
    let address = agents.control_addresses()[0].clone();
    fs::OpenOptions::new()
        .write(true)
        .open(&drive)
        .unwrap()
        .write_all_at(b"a partition table", 0)
        .unwrap();
    let init = ["init", "--agent", &address, "--name", "x"];
    agents
        .wait_until("the agent answers", |agents| {
            agents
                .weft(&init)
                .is_ok_and(|output| output.status.code() == Some(4))
        })
        .unwrap();
    let sentence = stderr(&agents.weft(&init).unwrap());
    assert_says!(sentence, "drive1.img: the drive is not empty", "use --force");
    // Nothing of a cluster stays here, and this server may join another one.
    assert!(!agents.list[0].config.data_dir.join("metadata").exists());
    agents.kill(0).unwrap();
    agents.start(0).unwrap();
    let forced = [&init[..], &["--force"]].concat();
    agents
        .wait_until("it begins", |agents| agents.weft_ok(&forced).is_ok())
        .unwrap();
    agents.wait_for_drives(1).unwrap();
}

/// As after a power loss in the middle of it: all is there but who this agent is.
#[test]
fn an_interrupted_init_is_finished_by_the_next_one_of_that_name() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = agents(folder.path(), 1, 128);
    agents.form(1).unwrap();
    let cluster = agents.weft_json(&["status"]).unwrap()["cluster"].clone();
    agents.kill(0).unwrap();
    fs::remove_file(agents.list[0].config.data_dir.join("identity.json")).unwrap();
    agents.start(0).unwrap();
    let address = agents.control_addresses()[0].clone();
    let init = |name| ["init", "--agent", &address, "--name", name];
    agents
        .wait_until("the agent answers", |agents| {
            agents
                .weft(&init("other"))
                .is_ok_and(|output| output.status.code() == Some(4))
        })
        .unwrap();
    let sentence = stderr(&agents.weft(&init("other")).unwrap());
    assert_says!(sentence, "has begun cluster `local`");
    let sentence = stderr(&agents.weft(&["join", "--agent", &address]).unwrap());
    assert_says!(sentence, "an interrupted `weft init` has begun a cluster here");
    let sentence = stderr(&agents.weft(&init("local")).unwrap());
    assert_says!(sentence, "`weft init --open`");
    agents
        .weft_ok(&[&init("local")[..], &["--open"]].concat())
        .unwrap();
    agents.wait_for_drives(1).unwrap();
    assert_eq!(agents.weft_json(&["status"]).unwrap()["cluster"], cluster);
}

#[test]
fn an_agent_raises_its_limit_of_open_files() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("agent.toml");
    let data_dir = folder.path().join("data");
    fs::write(
        &config,
        format!(
            "name = \"n1\"\ndata_dir = {data_dir:?}\ncontrol_listen = \"127.0.0.1:0\"\nnvme_listen = \"127.0.0.1:0\"\n\
             discovery_listen = \"127.0.0.1:0\"\nmetrics_listen = \"127.0.0.1:0\"\n"
        ),
    )
    .unwrap();
    let script = "ulimit -Sn 256; exec \"$0\" agent --exit-with-stdin --config \"$1\"";
    let mut agent = Command::new("sh")
        .args(["-c", script])
        .arg(binary())
        .arg(&config)
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // Its data folder is there after the limit was raised.
    while !data_dir.join("lock").exists() {
        assert!(agent.try_wait().unwrap().is_none());
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    let limits = fs::read_to_string(format!("/proc/{}/limits", agent.id())).unwrap();
    let files = limits
        .lines()
        .find(|line| line.starts_with("Max open files"))
        .unwrap();
    let numbers: Vec<&str> = files.split_whitespace().skip(3).take(2).collect();
    assert_eq!(numbers[0], numbers[1], "{files}");
    drop(agent.stdin.take());
    agent.wait().unwrap();
}

#[test]
fn a_second_agent_on_the_same_drives_is_locked_out() {
    let folder = tempfile::tempdir().unwrap();
    let agents = agents(folder.path(), 1, 128);
    agents
        .wait_until("the agent has its drives", |agents| {
            let drive = fs::File::open(&agents.list[0].config.drives[0].path);
            drive.is_ok_and(|drive| drive.try_lock().is_err())
        })
        .unwrap();
    let config = &agents.list[0].config;
    let text = format!(
        "name = \"n2\"\ndata_dir = {:?}\ncontrol_listen = \"127.0.0.1:0\"\nnvme_listen = \"127.0.0.1:0\"\n\
         discovery_listen = \"127.0.0.1:0\"\nmetrics_listen = \"127.0.0.1:0\"\n[[drive]]\npath = {:?}\n",
        folder.path().join("second"),
        config.drives[0].path
    );
    let second = folder.path().join("second.toml");
    fs::write(&second, text).unwrap();
    let output = agent(&second);
    assert_eq!(output.status.code(), Some(1));
    let sentence = stderr(&output);
    assert_says!(sentence, "drive1.img", "in use");
}

#[test]
fn what_the_cluster_cannot_hold_is_refused_and_it_says_what_would_fit() {
    let folder = tempfile::tempdir().unwrap();
    let agents = cluster(folder.path(), 3, 128);
    let too_wide = "volume create v --size 64MiB --ec 4+2";
    expect_refusal(
        &agents,
        too_wide,
        4,
        "needs 6 servers with drives, and there are 3: add some, or say `--ec 2+1`",
    );
    // 16 TiB: what a volume with one data shard can keep account of.
    let too_large = "volume create v --size 1024TiB --ec 1+2";
    expect_refusal(
        &agents,
        too_large,
        4,
        "1 PiB exceeds the maximum size of a 1+2 volume, 16 TiB",
    );
    expect_error(
        &agents,
        "volume show nothing",
        3,
        &["noun=volume", "name=nothing"],
    );
    expect_refusal(&agents, "volume create bad/name --size 64MiB", 1, "bad/name");
    run(&agents, "volume create v --size 64MiB --ec 1+2");
    expect_error(&agents, "volume resize v --size 32MiB", 4, &["would_shrink"]);
    // A success would let the user believe that a host is cut off.
    let host = "nqn.2014-08.org.nvmexpress:uuid:nobody";
    expect_refusal(&agents, &format!("volume detach v --host {host}"), 3, host);
    // Its owner has asked for space by then.
    agents.wait_until_served("v").unwrap();
    expect_error(
        &agents,
        "drive remove n1-drive1",
        4,
        &["in_use", "name=n1-drive1"],
    );
}

/// What an operator does first when nothing works.
#[test]
#[ignore = ".ci/full slow"]
fn who_asks_a_cluster_that_cannot_respond_is_told_what_to_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = agents(folder.path(), 3, 128);
    wait_for_new_agents(&agents);
    expect_error(&agents, "status", 5, &["in_no_cluster", "weft init", "weft join"]);
    agents.form(3).unwrap();
    for killed in [1, 2] {
        agents.kill(killed).unwrap();
    }
    let has_no_leader = |agents: &Agents| outcome(agents, "status").1["code"] == "no_leader";
    agents
        .wait_until("the one that is left has no leader", has_no_leader)
        .unwrap();
    assert_says!(expect_refusal(&agents, "status", 5, "no leader"), "n2 (", "n3 (");
    let output = weft(&["status", "--cluster", "127.0.0.1"]);
    assert_says!(stderr(&output), "127.0.0.1:7420");
}
