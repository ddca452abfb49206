//! `weft adapter` with real agents, and a guest that fails at the first error.

use std::iter::zip;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rustix::process::Signal;
use weft_bench::testing::{Guest, GuestLoad};
use weft_node::local_cluster::{Adapter, Agents};

use crate::common::{binary, cluster, expect_refusal, folder, run, secure_cluster};
use crate::guests::serves;

pub(crate) fn usable_paths(agents: &Agents, adapter: &Adapter) -> usize {
    let status = adapter.status(agents).unwrap();
    status["attachments"][0]["paths"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|path| path["usable"] == true)
        .count()
}

/// Stops the guest also when the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Runs `test` while a guest reads and writes at `socket`. `test` gets a function that waits for the guest's progress.
pub(crate) fn with_guest(socket: &str, test: impl FnOnce(&dyn Fn(&Agents, &str))) {
    with_guests(&[socket.to_owned()], test);
}

/// The same with a guest at each socket.
fn with_guests(sockets: &[String], test: impl FnOnce(&dyn Fn(&Agents, &str))) {
    let rounds = Vec::from_iter(sockets.iter().map(|_| AtomicU64::new(0)));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        let guests: Vec<_> = zip(sockets, &rounds)
            .map(|(socket, rounds)| scope.spawn(|| run_guest(socket, rounds, &is_over)))
            .collect();
        let has_one_ended = || guests.iter().any(|guest| guest.is_finished());
        test(&|agents, what| {
            let wanted = Vec::from_iter(rounds.iter().map(|rounds| rounds.load(Relaxed) + 3));
            for (rounds, wanted) in zip(&rounds, wanted) {
                agents
                    .wait_until(what, |_| has_one_ended() || rounds.load(Relaxed) >= wanted)
                    .unwrap();
            }
            assert!(!has_one_ended(), "{what}");
        });
    });
}

fn run_guest(socket: &str, rounds: &AtomicU64, is_over: &AtomicBool) {
    let mut guest = Guest::connect(Path::new(socket))
        .unwrap()
        .patient(Duration::from_secs(120));
    while !is_over.load(Relaxed) {
        let load = GuestLoad {
            read: rounds.fetch_add(1, Relaxed).is_multiple_of(3),
            depth: 16,
            blocks: 4096,
        };
        guest.run(load, Duration::from_millis(20)).unwrap();
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn a_guest_outlives_its_agent_and_upgrades_of_its_adapter() {
    let directory = folder();
    let mut agents = secure_cluster(directory.path(), 4, 512);
    run(&agents, "volume create v --size 16MiB --ec 2+1");
    run(
        &agents,
        &format!("volume move v --to {}", agents.list[3].config.name),
    );
    let program = directory.path().join("weft");
    std::fs::hard_link(binary(), &program)
        .or_else(|_| std::fs::copy(binary(), &program).map(drop))
        .unwrap();
    let mut adapter = Adapter::new(&agents, &program, directory.path(), "a").unwrap();
    let socket = adapter.attach(&agents, "v", "--vfio-user", 3, &[]).unwrap();
    let host = adapter.status(&agents).unwrap()["attachments"][0]["host"].clone();
    assert_eq!(run(&agents, "host secret list")[0]["nqn"], host);
    assert_eq!(
        adapter.status(&agents).unwrap()["attachments"][0]["encrypted"],
        true
    );
    with_guest(&socket, |goes_on| {
        goes_on(&agents, "the guest runs");
        agents.kill(3).unwrap();
        goes_on(&agents, "after the death of its agent");
        adapter.upgrade(&agents).unwrap();
        goes_on(&agents, "after an upgrade without its agent");
        agents.start(3).unwrap();
        agents
            .wait_until("its agent is a path again", |agents| {
                usable_paths(agents, &adapter) == 4
            })
            .unwrap();
        agents.wait_for_drives(4).unwrap();
        agents.pause(3).unwrap();
        goes_on(&agents, "while its agent hangs");
        agents.resume(3).unwrap();

        std::fs::remove_file(&program).unwrap();
        symlink("/bin/false", &program).unwrap();
        let refusal = adapter.upgrade(&agents).unwrap_err().to_string();
        weft_message::assert_says!(refusal, "keeps its guests");
        goes_on(&agents, "after an upgrade to a program that fails");
        std::fs::remove_file(&program).unwrap();
        symlink(binary(), &program).unwrap();
        // An upgrade is refused while the volume fails over.
        while adapter
            .upgrade(&agents)
            .is_err_and(|error| error.to_string().contains("does not complete"))
        {}
        goes_on(&agents, "after another upgrade");
    });
    assert_eq!(
        std::fs::read_to_string(adapter.path("log"))
            .unwrap()
            .matches("guests taken over")
            .count(),
        2
    );
    adapter
        .run(
            &agents,
            &["volume", "detach", "v", "--adapter", "--vfio-user", &socket],
        )
        .unwrap();
    assert!(!Path::new(&socket).exists());
    assert_eq!(
        [run(&agents, "host list"), run(&agents, "host secret list")],
        [serde_json::json!([]), serde_json::json!([])]
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn attachments_survive_a_restart_and_a_volume_has_one_guest() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    run(&agents, "volume create v --size 16MiB --ec 2+1");
    run(&agents, "volume create w --size 16MiB --ec 2+1");
    let [mut first, second] =
        ["a", "b"].map(|name| Adapter::new(&agents, &binary(), directory.path(), name).unwrap());
    let socket = first.attach(&agents, "v", "--vfio-user", 0, &[]).unwrap();
    first.attach(&agents, "v", "--vfio-user", 0, &[]).unwrap();
    first.kill(&agents).unwrap();
    let [at_first, at_second] =
        [&first, &second].map(|adapter| format!("--adapter --adapter-socket {}", adapter.path("control")));
    expect_refusal(
        &agents,
        &format!("volume attach w --vhost-user {socket} {at_first}"),
        5,
        "no adapter responds",
    );
    first.start(&agents).unwrap();
    agents
        .wait_until("the socket is back", |_| serves(Path::new(&socket)))
        .unwrap();
    agents
        .wait_until("the paths are back", |agents| usable_paths(agents, &first) == 3)
        .unwrap();
    assert_eq!(
        std::fs::metadata(first.path("data/adapter.json"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );

    let other = second.path("v.sock");
    for (line, code, text) in [
        (
            format!("volume attach v --vhost-user {other} {at_second}"),
            4,
            "adapter a has a guest",
        ),
        (
            format!("volume attach v --vfio-user {other}"),
            4,
            "adapter a has a guest",
        ),
        (
            format!("volume attach w --vfio-user {socket} {at_first}"),
            4,
            "serves volume v",
        ),
        (
            format!("volume attach v --vhost-user {socket} {at_first}"),
            4,
            "detach it first",
        ),
        (
            format!("volume attach w --vhost-user relative {at_first}"),
            1,
            "not an absolute path",
        ),
        (
            format!("volume attach w --vhost-user /nowhere/w {at_first}"),
            4,
            "/nowhere/w",
        ),
        (format!("volume attach x --vhost-user {other} {at_first}"), 3, "x"),
        (
            format!("volume detach w --vhost-user {other} {at_second}"),
            4,
            "has no volume at",
        ),
        (
            format!(
                "adapter --data-dir {} --adapter-socket {}",
                second.path("more"),
                first.path("control")
            ),
            1,
            "an adapter is running",
        ),
        (
            format!(
                "adapter --data-dir {} --adapter-socket {}",
                first.path("data"),
                second.path("more.sock")
            ),
            1,
            "another adapter uses",
        ),
    ] {
        expect_refusal(&agents, &line, code, text);
    }
    assert_eq!(
        run(&agents, "host list").as_array().unwrap().len(),
        1,
        "a refused attach leaves no access"
    );

    // Its server stands still, and the guest is started elsewhere. It must not come back.
    first.signal(Signal::STOP).unwrap();
    agents
        .wait_until("the other adapter gets the volume", |agents| {
            second.attach(agents, "v", "--vhost-user", 1, &[]).is_ok()
        })
        .unwrap();
    first.signal(Signal::CONT).unwrap();
    let is_refused = |agents: &Agents| {
        first
            .status(agents)
            .unwrap()
            .to_string()
            .matches("refused the connection")
            .count()
            == 3
    };
    agents
        .wait_until("every node refuses the first", is_refused)
        .unwrap();
    run(&agents, "volume delete v --force");
    first
        .run(
            &agents,
            &["volume", "detach", "v", "--adapter", "--vfio-user", &socket],
        )
        .unwrap();
    assert_eq!(
        first.status(&agents).unwrap()["attachments"],
        serde_json::json!([])
    );
}

fn guests_share_the_threads_of_an_adapter(guests: usize, threads: usize) {
    let directory = folder();
    let mut agents = cluster(directory.path(), 4, 8192);
    let options = ["--threads", &threads.to_string()];
    let mut adapter = Adapter::with_options(&agents, &binary(), directory.path(), "a", &options).unwrap();
    let sockets = Vec::from_iter((0..guests).map(|index| {
        let name = format!("v{index}");
        run(&agents, &format!("volume create {name} --size 16MiB --ec 2+1"));
        adapter.attach(&agents, &name, "--vfio-user", 0, &[]).unwrap()
    }));
    let connected_by_thread = |agents: &Agents, adapter: &Adapter| {
        let mut counts = vec![0; threads];
        for attachment in adapter.status(agents).unwrap()["attachments"].as_array().unwrap() {
            counts[attachment["thread"].as_u64().unwrap() as usize] +=
                usize::from(attachment["guest_connected"] == true);
        }
        counts
    };
    with_guests(&sockets, |go_on| {
        go_on(&agents, "all guests run");
        assert_eq!(
            connected_by_thread(&agents, &adapter),
            vec![guests / threads; threads]
        );
        // On a busy machine the commands may take too long.
        while let Err(refusal) = adapter.upgrade(&agents) {
            weft_message::assert_says!(refusal, "keeps its guests");
        }
        go_on(&agents, "after an upgrade");
        assert_eq!(
            connected_by_thread(&agents, &adapter),
            vec![guests / threads; threads]
        );
        agents.kill(3).unwrap();
        go_on(&agents, "after the death of an agent");
    });
    adapter.signal(Signal::TERM).unwrap();
    let are_removed = |_: &Agents| sockets.iter().all(|socket| !Path::new(socket).exists());
    agents.wait_until("the sockets are removed", are_removed).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn an_adapter_spreads_its_guests_over_its_threads() {
    guests_share_the_threads_of_an_adapter(6, 3);
}

#[test]
#[ignore = ".ci/full soak"]
fn an_adapter_runs_128_controllers() {
    guests_share_the_threads_of_an_adapter(128, 4);
}
