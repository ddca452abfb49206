//! Notifications on real agents, the reload of a configuration, and what several snapshots hold.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value;
use weft_node::local_cluster::Agents;

use super::{eventually, expect, json, run};
use crate::common::{agents, attach, connect, folder, on_host, write_chunk};

/// A webhook on loopback.
struct Hook {
    url: String,
    /// The body of each request that was accepted. A heartbeat's is null.
    bodies: Arc<Mutex<Vec<Value>>>,
    refuses: Arc<AtomicBool>,
}

impl Hook {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let hook = Self {
            url: format!("http://{}/hidden-path", listener.local_addr().unwrap()),
            bodies: Arc::default(),
            refuses: Arc::default(),
        };
        let bodies = Arc::clone(&hook.bodies);
        let refuses = Arc::clone(&hook.refuses);
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten().map(BufReader::new) {
                let lines = client.by_ref().lines().map_while(Result::ok);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
                let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
                let is_taken = client.read_exact(&mut body).is_ok() && !refuses.load(Ordering::Relaxed);
                let body = serde_json::from_slice(&body).unwrap_or_default();
                bodies.lock().unwrap().extend(is_taken.then_some(body));
                let status = if is_taken { 200 } else { 503 };
                _ = write!(
                    client.get_mut(),
                    "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
                );
            }
        });
        hook
    }

    /// Returns for each message of `code` whether it is an end.
    fn told(&self, code: &str) -> Vec<bool> {
        let bodies = self.bodies.lock().unwrap();
        let own = bodies.iter().filter(|body| body["code"] == code);
        own.map(|body| body["ended"] == true).collect()
    }

    fn wait_for(&self, agents: &Agents, code: &str, count: usize) {
        agents
            .wait_until(code, |_| self.told(code).len() >= count)
            .unwrap();
    }
}

fn cluster(directory: &std::path::Path) -> Agents {
    let agents = agents(directory, 3, 128);
    agents.form(3).unwrap();
    agents
}

fn leader(agents: &Agents) -> usize {
    let name = json(agents, "status")["leader"].clone();
    name.as_str().unwrap()[1..].parse::<usize>().unwrap() - 1
}

#[test]
fn a_receiver_is_tested_and_its_secret_is_shown_nowhere() {
    let directory = folder();
    let agents = cluster(directory.path());
    let hook = Hook::start();
    let alive = Hook::start();
    expect(
        &agents,
        "notify add chat --webhook ftp://example.org/x",
        1,
        "https://HOST",
    );
    expect(
        &agents,
        &format!("notify add chat --webhook {}", hook.url),
        0,
        "added",
    );
    expect(
        &agents,
        &format!("notify add chat --webhook {}2", hook.url),
        4,
        "exists",
    );
    expect(
        &agents,
        &format!("notify add alive --heartbeat {}", alive.url),
        0,
        "added",
    );
    eventually(&agents, "notify test chat", 0, "from n3: delivered");
    agents
        .wait_until("a heartbeat", |_| !alive.bodies.lock().unwrap().is_empty())
        .unwrap();
    hook.refuses.store(true, Ordering::Relaxed);
    expect(&agents, "notify test chat", 1, "503");
    expect(&agents, "notify mute pool_ful --for 1d", 3, "shows the code");
    expect(&agents, "notify mute pool_full default --for 1d", 0, "muted");
    expect(&agents, "notify list", 0, "pool_full");
    expect(&agents, "notify unmute pool_full default", 0, "no longer");
    expect(&agents, "events --since 1h", 0, "receiver chat added");
    assert_eq!(json(&agents, "events --since 2999-01-01"), serde_json::json!([]));
    let log = |node| std::fs::read_to_string(directory.path().join(format!("n{node}/agent.log"))).unwrap();
    let shown =
        ["--json notify list", "--json events", "--json status"].map(|command| run(&agents, command).1);
    assert!(!(shown.concat() + &String::from_iter((1..=3).map(log))).contains("hidden-path"));
}

#[test]
#[ignore = ".ci/full slow"]
fn a_lost_leader_and_a_lost_quorum_are_each_told_once_with_their_end() {
    let directory = folder();
    let mut agents = cluster(directory.path());
    let hook = Hook::start();
    expect(&agents, "volume create v --size 16MiB", 0, "");
    expect(&agents, &format!("notify add chat --webhook {}", hook.url), 0, "");
    hook.refuses.store(true, Ordering::Relaxed);
    let first = leader(&agents);
    agents.kill(first).unwrap();
    eventually(&agents, "health", 1, "receiver_failing");
    hook.refuses.store(false, Ordering::Relaxed);
    hook.wait_for(&agents, "node_down", 1);
    eventually(&agents, "--json notify list", 0, "\"waiting\":0");

    let second = leader(&agents);
    agents.kill(second).unwrap();
    hook.wait_for(&agents, "no_leader", 1);
    agents.start(second).unwrap();
    hook.wait_for(&agents, "no_leader", 2);
    agents.start(first).unwrap();
    agents
        .wait_until("the end", |_| hook.told("node_down").contains(&true))
        .unwrap();
    assert_eq!(hook.told("no_leader"), [false, true]);
    assert_eq!(hook.told("node_down"), [false, true]);
    assert_eq!(hook.told("volume_critical"), [false; 0]);
    expect(&agents, "events --since 1h", 0, "found no leader");
}

#[test]
fn a_reload_adds_a_repository_and_names_what_needs_a_restart() {
    let directory = folder();
    let agents = cluster(directory.path());
    expect(&agents, "volume create v --size 16MiB", 0, "");
    let schedule = "backup schedule set v -r nas --every 1d --keep 1";
    expect(&agents, schedule, 3, "systemctl reload weft");
    let file = directory.path().join("n1/agent.toml");
    let reload = format!("config reload {}", file.display());
    let mut config = agents.list[0].config.clone();
    config
        .api
        .repositories
        .push(weft_common::config::RepositoryConfig {
            name: "nas".to_owned(),
            location: directory.path().join("nas").display().to_string(),
            key_file: None,
            no_encrypt: false,
            append_only: false,
        });
    std::fs::write(&file, "[api").unwrap();
    expect(&agents, &reload, 1, "keeps its configuration");
    std::fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
    expect(&agents, &reload, 0, "repositories: nas");
    expect(&agents, schedule, 0, "");
    eventually(&agents, "--json backup schedule list v", 0, "\"state\":\"ok\"");
    config.fabric.polling_us += 1;
    std::fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
    expect(&agents, &reload, 4, "restart of the agent: fabric.polling_us\n");
}

#[test]
fn a_dry_run_counts_what_only_several_snapshots_together_hold() {
    let directory = folder();
    let agents = cluster(directory.path());
    expect(&agents, "volume create v --size 16MiB", 0, "");
    let subnqn = attach(&agents, "v");
    let write = |chunks: std::ops::Range<u64>, version| {
        on_host(async {
            let device = connect(&agents, &subnqn).await;
            for chunk in chunks {
                write_chunk(&device, chunk, version).await.unwrap();
            }
        });
    };
    let freed = |names: &str| {
        json(&agents, &format!("snapshot delete {names} --dry-run"))["freed_bytes"]
            .as_u64()
            .unwrap()
    };
    write(0..4, 1);
    for name in ["a", "b"] {
        expect(&agents, &format!("snapshot create v {name}"), 0, "");
    }
    write(0..1, 2);
    expect(&agents, "snapshot create v c", 0, "");
    write(0..3, 3);
    let chunk = freed("v@c");
    assert!(chunk > 0);
    assert_eq!(
        ["v a", "v@b", "v a b", "v@a v@b v@c"].map(freed),
        [0, 0, chunk, 4 * chunk]
    );
    expect(&agents, "snapshot hold v@b legal", 0, "");
    expect(&agents, "snapshot delete v a b", 4, "legal");
    expect(&agents, "snapshot delete v a c", 0, "2 snapshots");
    assert_eq!(json(&agents, "snapshot list v").as_array().unwrap().len(), 1);
}
