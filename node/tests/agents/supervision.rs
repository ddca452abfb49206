//! Panics in the vital tasks of real agents, adapters and CSI drivers. Only a debug binary can be made to panic, so these
//! tests always run Cargo's own.

use std::cell::RefCell;
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use weft_bench::testing::{Guest, GuestLoad};
use weft_node::config::ApiConfig;
use weft_node::local_cluster::{Adapter, Agents};
use weft_state::Command;

use crate::common::{self, IO_TIMEOUT, expect_chunk, folder, on_host, run, write_chunk};

const WEFT: &str = env!("CARGO_BIN_EXE_weft");

fn start(directory: &Path, nodes: usize) -> Agents {
    let mut agents = common::agents(directory, 0, 256);
    agents.set_program(Path::new(WEFT));
    agents.set_variable("WEFT_TEST_PANICS", directory);
    agents.set_api(ApiConfig::default());
    for _ in 0..nodes {
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    agents
}

fn request_panic(directory: &Path, process: impl Display, task: &str) {
    fs::write(directory.join(format!("{process}.{task}")), "").unwrap();
}

/// Makes `task` panic, and waits until the agent has restarted by itself and has a new incarnation.
fn expect_restart(agents: &Agents, directory: &Path, node: usize, task: &str) {
    request_panic(directory, agents.process_id(node).unwrap(), task);
    let has_restarted = |agents: &Agents| {
        let log = fs::read_to_string(agents.list[node].log_path()).unwrap();
        log.split_once(&format!("\"{task}: panic in"))
            .and_then(|(_, later)| later.split_once("agent starting"))
            .is_some_and(|(_, later)| later.contains("incarnation started"))
    };
    agents
        .wait_until(&format!("a restart after {task}"), has_restarted)
        .unwrap();
    agents
        .wait_until("the failure is counted", |agents| {
            agents.metric(node, "weft_task_failures", "") >= Some(1.0)
        })
        .unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn an_agent_restarts_after_a_panic_in_any_vital_task() {
    let directory = folder();
    let mut agents = start(directory.path(), 1);
    for task in [
        "lease-watcher",
        "healer",
        "node-limits",
        "map-follower",
        "shard-map-follower",
        "external-fencing",
        "registration-recorder",
        "catalog-writer",
        "name-resolver",
        "nvme-listener",
        "certificate-renewal",
        "incarnation",
        "reporter",
        "secret-follower",
        "revocation-watcher",
        "fence-watcher",
        "free-space-watcher",
        "control-listener",
        "metrics-listener",
        "api-listener",
    ] {
        expect_restart(&agents, directory.path(), 0, task);
        // A start by the operator resets the delay of the next restart.
        agents.kill(0).unwrap();
        agents.start(0).unwrap();
    }
}

#[test]
fn a_volume_outlives_its_owners_task_and_health_names_a_repeated_failure() {
    let directory = folder();
    let mut agents = start(directory.path(), 3);
    let subnqn = common::volume_with(&agents, "v", "16MiB", "2+1");
    let owner = agents.owner("v").unwrap();
    on_host(async {
        let device = common::connect(&agents, &subnqn).await;
        write_chunk(&device, 0, 1).await.unwrap();
        expect_restart(&agents, directory.path(), owner, "lease-watcher");
        write_chunk(&device, 1, 1).await.unwrap();
        expect_chunk(&device, 0, 1).await;
        expect_chunk(&device, 1, 1).await;
    });

    agents.kill(owner).unwrap();
    agents.set_variable("WEFT_TASK_FAILURES", "4");
    agents.start(owner).unwrap();
    let is_reported = |agents: &Agents| {
        // Repeated, since an agent that is short of CPU may be fenced and restart.
        request_panic(
            directory.path(),
            agents.process_id(owner).unwrap(),
            "healer.child",
        );
        let health = String::from_utf8(agents.weft(&["--json", "health"]).unwrap().stdout).unwrap();
        health.contains("task_failed") && health.contains("weft-data")
    };
    agents.wait_until("health names the task", is_reported).unwrap();

    // The delay does not apply to a named task: without this one, the agent would serve hosts that were detached.
    let log = agents.list[owner].log_path();
    let starts = || fs::read_to_string(log).unwrap().matches("agent starting").count();
    let before = starts();
    request_panic(
        directory.path(),
        agents.process_id(owner).unwrap(),
        "map-follower",
    );
    agents
        .wait_until("the agent restarts", |_| starts() > before)
        .unwrap();
}

fn send_sigterm(process: u32) {
    kill_process(Pid::from_raw(process as i32).unwrap(), Signal::TERM).unwrap();
}

#[test]
fn a_panic_ends_the_hand_over_of_a_stopping_agent() {
    let directory = folder();
    let mut agents = start(directory.path(), 3);
    let log = agents.list[0].log_path().to_owned();
    // Without a leader the hand-over lasts some seconds. A slow machine may still end it before the panic.
    let has_ended_it = (0..10).any(|_| {
        let process = agents.process_id(0).unwrap();
        (1..3).for_each(|other| agents.pause(other).unwrap());
        std::thread::sleep(Duration::from_secs(1));
        send_sigterm(process);
        std::thread::sleep(Duration::from_millis(200));
        request_panic(directory.path(), process, "map-follower");
        agents.wait_for_exit(0).unwrap();
        (1..3).for_each(|other| agents.resume(other).unwrap());
        agents.start(0).unwrap();
        agents
            .wait_until("the agent serves", |agents| common::serves(agents, "n1"))
            .unwrap();
        fs::read_to_string(&log)
            .unwrap()
            .contains("by=\"map-follower: panic in")
    });
    assert!(has_ended_it, "{}", fs::read_to_string(&log).unwrap());
}

#[test]
fn a_fenced_agent_has_no_failed_task_and_starts_without_a_pause() {
    let directory = folder();
    let mut agents = start(directory.path(), 1);
    agents.kill(0).unwrap();
    agents.set_variable("WEFT_TASK_FAILURES", "2");
    agents.start(0).unwrap();
    let log = || fs::read_to_string(agents.list[0].log_path()).unwrap();
    let is_often_fenced = |agents: &Agents| {
        let map = common::cluster_map(agents).filter(|_| common::serves(agents, "n1"));
        if let Some(incarnation) = map.and_then(|map| map.incarnations.into_keys().max()) {
            let _ = on_host(async {
                agents
                    .metadata_client()
                    .propose(Command::MarkDead { incarnation })
                    .await
            });
        }
        log().matches("agent fenced").count() >= 4
    };
    agents
        .wait_until("the agent was fenced four times", is_often_fenced)
        .unwrap();
    agents
        .wait_until("the count is unchanged", |agents| {
            agents.metric(0, "weft_task_failures", "") == Some(2.0)
        })
        .unwrap();
    assert!(!log().contains("pausing before the start"));
}

#[test]
fn sigterm_between_a_panic_and_the_restart_stops_the_agent() {
    let directory = folder();
    let mut agents = start(directory.path(), 1);
    for panics in 1..=3 {
        let process = agents.process_id(0).unwrap();
        request_panic(directory.path(), process, "healer");
        let deadline = std::time::Instant::now() + IO_TIMEOUT;
        let log = agents.list[0].log_path();
        while fs::read_to_string(log)
            .unwrap()
            .matches("a vital task has failed")
            .count()
            < panics
        {
            assert!(std::time::Instant::now() < deadline, "the healer has not failed");
            std::thread::sleep(Duration::from_micros(200));
        }
        send_sigterm(process);
        agents.wait_for_exit(0).unwrap();
        agents.start(0).unwrap();
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn an_adapter_keeps_its_other_guests_through_a_panic() {
    let directory = folder();
    let agents = start(directory.path(), 3);
    // An upgrade has replaced the file, and must not take effect unasked.
    let installed = directory.path().join("weft");
    fs::hard_link(WEFT, &installed)
        .or_else(|_| fs::copy(WEFT, &installed).map(drop))
        .unwrap();
    let mut adapter = Adapter::new(&agents, &installed, directory.path(), "a").unwrap();
    fs::remove_file(&installed).unwrap();
    std::os::unix::fs::symlink("/bin/false", &installed).unwrap();
    let sockets = ["v", "w"].map(|name| {
        run(&agents, &format!("volume create {name} --size 16MiB --ec 2+1"));
        adapter.attach(&agents, name, "--vfio-user", 0, &[]).unwrap()
    });
    let connect = |socket: &String| Guest::connect(Path::new(socket)).unwrap().patient(IO_TIMEOUT);
    let mut guests = sockets.each_ref().map(connect);
    let write = |guest: &mut Guest| {
        let load = GuestLoad {
            read: false,
            depth: 4,
            blocks: 4096,
        };
        guest.run(load, Duration::from_millis(20)).unwrap();
    };
    guests.iter_mut().for_each(write);

    let process = adapter.status(&agents).unwrap()["process"].clone();
    request_panic(directory.path(), &process, "attachment");
    let is_replaced = |agents: &Agents| {
        adapter
            .status(agents)
            .is_ok_and(|status| status["process"] != process)
    };
    agents.wait_until("a new process serves", is_replaced).unwrap();
    let status = adapter.status(&agents).unwrap();
    let name = fs::read_to_string(format!("/proc/{}/comm", status["process"])).unwrap();
    assert_eq!(name, "weft\n");
    let lost =
        Vec::from_iter((0..2).filter(|index| status["attachments"][index]["guest_connected"] == false));
    assert_eq!(lost.len(), 1, "{status}");
    guests[lost[0]] = connect(&sockets[lost[0]]);
    guests.iter_mut().for_each(write);

    fs::remove_file(&installed).unwrap();
    std::os::unix::fs::symlink(WEFT, &installed).unwrap();
    adapter.upgrade(&agents).unwrap();
    guests.iter_mut().for_each(write);
}

#[test]
fn a_csi_driver_exits_after_a_panic() {
    let directory = folder();
    let agents = start(directory.path(), 1);
    let mut command = agents.command(&["csi", "--services", "controller", "--endpoint"]);
    command
        .arg(directory.path().join("csi.sock"))
        .stderr(Stdio::piped());
    let driver = RefCell::new(command.spawn().unwrap());
    request_panic(directory.path(), driver.borrow().id(), "signal-handler");
    let exited = agents.wait_until("the driver exits", |_| {
        driver.borrow_mut().try_wait().unwrap().is_some()
    });
    driver.borrow_mut().kill().unwrap();
    exited.unwrap();
    let output = driver.into_inner().wait_with_output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{log}");
    weft_message::assert_says!(log, "a vital task has failed (signal-handler: panic in");
}
