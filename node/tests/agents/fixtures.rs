//! Drives and data directories that earlier releases wrote (`testing/fixtures/README.md`) open, whole.

mod contents;

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use weft_health::Code;
use weft_node::local_cluster::Agents;
use weft_state::Level;

use crate::advice::Advice;
use crate::common::{binary, folder, on_host, run};
use contents::{Contents, Image, NODES};

fn unpack(level: u32, directory: &Path) {
    let archive = format!(
        "{}/../testing/fixtures/level-{level}/cluster.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    let archive = flate2::read::GzDecoder::new(File::open(archive).unwrap());
    tar::Archive::new(archive).unpack(directory).unwrap();
}

/// One secure cluster runs at a time. On two slow cores, the handshakes of several would time out.
static SECURE_CLUSTER: Mutex<()> = Mutex::new(());

/// A recorded cluster that runs again.
struct Restored {
    agents: Agents,
    volumes: Vec<Image>,
    snapshots: Vec<Image>,
    /// Keeps other test processes off the fixture's addresses.
    _claim: TcpListener,
    _turn: Option<MutexGuard<'static, ()>>,
}

impl Restored {
    fn start(directory: &Path, level: u32, change: impl FnOnce(&Path)) -> Self {
        Self::start_without(directory, level, None, change)
    }

    /// The agent `dead` is killed at once, before the cluster can have a leader.
    fn start_without(directory: &Path, level: u32, dead: Option<usize>, change: impl FnOnce(&Path)) -> Self {
        unpack(level, directory);
        let Contents {
            subnet,
            volumes,
            snapshots,
        } = serde_json::from_slice(&fs::read(directory.join("contents.json")).unwrap()).unwrap();
        // The first node finds its cached state, as after a restart of the agent; the others, as after a reboot, do not.
        let state = directory.join("n1/data/metadata/state");
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        fs::rename(state.join("boot"), state.join(boot.trim())).unwrap();
        change(directory);

        let is_secure = directory.join("n1/data/security").exists();
        let turn = is_secure.then(|| SECURE_CLUSTER.lock().unwrap_or_else(PoisonError::into_inner));
        let claim = loop {
            match TcpListener::bind((Ipv4Addr::new(subnet[0], subnet[1], subnet[2], 254), 7420)) {
                Ok(claim) => break claim,
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                    std::thread::sleep(Duration::from_millis(200));
                }
                Err(error) => panic!("{error}"),
            }
        };
        let options = contents::options(binary());
        let mut agents = Agents::in_subnet(directory, options, subnet);
        if directory.join(contents::KEY_FILE).exists() {
            agents.set_key_file(&directory.join(contents::KEY_FILE));
        }
        for node in 0..NODES {
            agents.add().unwrap();
            if dead == Some(node) {
                agents.kill(node).unwrap();
            }
        }
        // The recorded credential expires a year after the recording.
        if is_secure {
            let rescue = |agents: &Agents, node| {
                let config = directory.join(format!("n{node}/agent.toml"));
                agents
                    .weft_ok(&["credential", "rescue", "--config", config.to_str().unwrap()])
                    .is_ok()
            };
            let any = |agents: &Agents| (1..=NODES).any(|node| rescue(agents, node));
            agents.wait_until("there is an administrator", any).unwrap();
        }
        Self {
            agents,
            volumes,
            snapshots,
            _claim: claim,
            _turn: turn,
        }
    }

    /// Compares every byte, and then writes over a part of each volume and deallocates another.
    fn verify_and_write(&mut self, round: u32) {
        for image in &mut self.volumes {
            self.agents.wait_until_served(&image.name).unwrap();
            on_host(async {
                let device = contents::connect(&self.agents, &image.subnqn).await.unwrap();
                image.verify(&device).await.unwrap();
                for (index, blocks) in (round..).zip(image.commands()) {
                    // Part of the command's blocks, so that old and new data share stripes and 4 KiB blocks.
                    let part = blocks.start + 1..blocks.end - 2;
                    match index % 5 {
                        0 | 2 => image.write(&device, part, round << 24 | index).await.unwrap(),
                        1 if index % 2 == 0 => image.write(&device, part, 0).await.unwrap(),
                        _ => {}
                    }
                }
                image.verify(&device).await.unwrap();
            });
        }
        for image in &mut self.snapshots {
            on_host(async {
                let device = contents::connect(&self.agents, &image.subnqn).await.unwrap();
                image.verify(&device).await.unwrap();
            });
        }
    }

    fn kill_and_restart(&mut self) {
        (0..NODES).for_each(|node| self.agents.kill(node).unwrap());
        (0..NODES).for_each(|node| self.agents.start(node).unwrap());
    }
}

/// Opens the fixture of `level`, and runs `before_restart` between the first writes and the restart.
fn opens_takes_writes_and_restarts(level: u32, before_restart: impl FnOnce(&mut Agents)) {
    let directory = folder();
    let mut cluster = Restored::start(directory.path(), level, |_| ());
    let in_doubt = cluster.volumes.iter().map(|image| image.in_doubt.len());
    assert!(in_doubt.min() > Some(0), "it was killed under load");
    cluster.verify_and_write(1);
    assert_eq!(
        cluster_level(&cluster.agents),
        Level(level).max(Level::FLOOR),
        "opening raises the level to the floor, and no further"
    );
    before_restart(&mut cluster.agents);
    cluster.kill_and_restart();
    cluster.verify_and_write(2);
    assert_eq!(cluster_level(&cluster.agents), Level::MAX);
    // The stored parity is still right.
    cluster.agents.wait_for_drives(NODES).unwrap();
    cluster.agents.kill(0).unwrap();
    cluster.verify_and_write(3);
}

fn finish_upgrade(agents: &Agents) {
    let is_finished = |agents: &Agents| agents.weft_ok(&["upgrade", "finish"]).is_ok();
    agents.wait_until("the upgrade is finished", is_finished).unwrap();
}

/// Returns the gap of the encrypted clone, whose base is not encrypted.
fn gap_of_clone(agents: &Agents) -> serde_json::Value {
    run(agents, "volume show clone")["info"]["protection"]["gaps"][0].clone()
}

/// Waits for a leader, and returns the level in its map. `weft upgrade status` would make each agent hash its binary.
fn cluster_level(agents: &Agents) -> Level {
    agents
        .wait_until("there is a leader", |agents| agents.leader().is_ok())
        .unwrap();
    crate::common::cluster_map(agents).unwrap().level
}

#[test]
fn a_cluster_of_level_0_opens_and_finishes_its_upgrade_once_every_node_is_up() {
    opens_takes_writes_and_restarts(0, |agents| {
        agents.wait_for_drives(NODES).unwrap();
        agents.kill(4).unwrap();
        cluster_level(agents);
        let refused = agents.weft(&["upgrade", "finish"]).unwrap();
        let message = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(4), "{message}");
        weft_message::assert_says!(message, "n5 is down");
        agents.start(4).unwrap();
        finish_upgrade(agents);
        let printed = agents.weft_ok(&["--version"]).unwrap();
        let version = printed.trim().strip_prefix("weft ").unwrap();
        assert_eq!(run(agents, "upgrade status")["nodes"][0]["version"], version);
    });
}

#[test]
fn a_cluster_of_level_1_opens() {
    opens_takes_writes_and_restarts(1, |agents| {
        let advice = Advice::of(Code::UpgradeUnfinished, agents);
        advice.run_until_accepted(agents, "upgrade finish", "");
        advice.expect_gone(agents);
    });
}

#[test]
fn a_cluster_of_level_2_opens() {
    opens_takes_writes_and_restarts(2, |agents| {
        finish_upgrade(agents);
    });
}

#[test]
fn a_cluster_of_level_3_opens() {
    opens_takes_writes_and_restarts(3, |agents| {
        finish_upgrade(agents);
    });
}

#[test]
fn a_secure_cluster_of_level_4_opens() {
    opens_takes_writes_and_restarts(4, |agents| {
        let credentials = agents.weft_json(&["credential", "list"]).unwrap();
        assert_eq!(credentials[1]["pools"][0], "default");
        assert_eq!(
            agents.weft_json(&["security", "status"]).unwrap()["phase"],
            "required"
        );
        assert!(
            agents
                .weft_ok(&["host", "secret", "list"])
                .unwrap()
                .contains(contents::HOST_WITH_SECRET)
        );
        assert_eq!(
            agents.weft_json(&["upgrade", "finish"]).unwrap()["previous_level"],
            Level::FLOOR.0
        );
    });
}

#[test]
fn a_cluster_of_level_6_opens() {
    opens_takes_writes_and_restarts(6, |agents| {
        finish_upgrade(agents);
        assert_eq!(run(agents, "pool show default")["info"]["ec"], "4+2");
    });
}

#[test]
fn a_cluster_of_level_7_opens_and_closes_its_gap() {
    opens_takes_writes_and_restarts(7, |agents| {
        assert_eq!(run(agents, "pool show default")["info"]["automatic_ec"], true);
        assert!(run(agents, "volume show copy")["info"]["shared_bytes"].as_u64() > Some(0));
        let map = crate::common::cluster_map(agents).unwrap();
        let mut holds = map
            .snapshots()
            .filter_map(|(.., snapshot)| snapshot.holds.get("audit"));
        assert!(holds.any(|hold| hold.is_administrators));
        let is_closed = |agents: &Agents| gap_of_clone(agents).is_null();
        agents.wait_until("the clone is flattened", is_closed).unwrap();
        assert_eq!(
            run(agents, "volume show clone")["info"]["protection"]["encrypted"],
            true
        );
        finish_upgrade(agents);
    });
}

#[test]
fn a_cluster_of_level_8_opens() {
    opens_takes_writes_and_restarts(8, |agents| {
        let gap = gap_of_clone(agents);
        assert_eq!([&gap["cause"], &gap["state"]], ["plain_base", "declined"]);
        let map = crate::common::cluster_map(agents).unwrap();
        let pin = weft_state::security::authors::Setting::Pin;
        assert!(map.volume_named("wide").unwrap().is_administrators(pin));
        let primary = run(agents, "replication status wide");
        assert_eq!(primary["recovery_point"]["name"], "point-000000000001");
        assert_eq!(run(agents, "replication status standby")["role"], "replica");
        crate::common::expect_refusal(agents, "snapshot create standby s", 4, "is a replica");
        assert_eq!(
            run(agents, "replication promote standby --force --yes")["role"],
            "primary"
        );
        // Its host has no proof, and its scrapers no token. Both go on working.
        finish_upgrade(agents);
        assert_eq!(run(agents, "security status")["private_metrics"], false);
    });
}

#[test]
fn a_cluster_of_level_9_opens() {
    opens_takes_writes_and_restarts(9, |agents| {
        assert_eq!(proofs(agents), ["address", "none", "secret"]);
        assert_eq!(run(agents, "security status")["private_metrics"], true);
        let share = run(agents, "share show files");
        assert_eq!([&share["state"], &share["address"]], ["stopped", "192.0.2.50"]);
        assert_eq!(share["clients"][0]["network"], "192.0.2.0/24");
        assert_eq!(run(agents, "replication status standby")["role"], "replica");
    });
}

/// Returns what the hosts of the volume `hosts` have to prove, in alphabetical order.
fn proofs(agents: &Agents) -> Vec<String> {
    let hosts = run(agents, "host list");
    let hosts = hosts.as_array().unwrap().iter();
    let of_volume = hosts.filter(|host| host["volumes"].as_array().unwrap().contains(&"hosts".into()));
    let mut proofs = Vec::from_iter(of_volume.map(|host| host["proof"].as_str().unwrap().to_owned()));
    proofs.sort();
    proofs
}

#[test]
fn the_drives_of_level_9_are_recovered_with_what_their_hosts_have_to_prove() {
    let directory = folder();
    let mut cluster = without_metadata(directory.path(), 9);
    cluster.agents.weft_ok(&["recover", "--yes"]).unwrap();
    assert_eq!(proofs(&cluster.agents), ["address", "none", "secret"]);
    assert_eq!(run(&cluster.agents, "share list")[0]["name"], "files");
    cluster.verify_and_write(1);
}

#[test]
fn a_cluster_of_level_5_opens_with_its_snapshots_and_its_encrypted_clone() {
    opens_takes_writes_and_restarts(5, |agents| {
        let is_closed = |agents: &Agents| gap_of_clone(agents).is_null();
        agents.wait_until("the clone is flattened", is_closed).unwrap();
        let clone = run(agents, "volume show clone");
        assert_eq!(clone["info"]["protection"]["encrypted"], true);
        assert_eq!(run(agents, "volume show narrow")["info"]["qos"]["weight"], 200);
        assert_eq!(clone["info"]["compression"], "lz4");
        assert_eq!(run(agents, "snapshot schedule list")[0]["keep"], 2);
        finish_upgrade(agents);
    });
}

#[test]
fn a_volume_of_the_first_release_is_snapshotted_and_cloned() {
    let directory = folder();
    let mut cluster = Restored::start(directory.path(), 0, |_| ());
    cluster.verify_and_write(1);
    let agents = &cluster.agents;
    run(agents, "snapshot create wide s");
    run(agents, "volume clone wide@s clone");
    for name in ["wide@s", "clone"] {
        let attached = run(
            agents,
            &format!("volume attach {name} --host {}", contents::HOSTNQN),
        );
        cluster.snapshots.push(Image {
            subnqn: attached["subnqn"].as_str().unwrap().parse().unwrap(),
            ..cluster.volumes[1].clone()
        });
    }
    cluster.verify_and_write(2);
}

/// Opens the fixture of `level` without its first voter, which returns after the migration and keeps its Raft member.
fn opens_with_a_dead_server(level: u32) {
    let directory = folder();
    let mut cluster = Restored::start_without(directory.path(), level, Some(0), |_| ());
    cluster.verify_and_write(1);
    assert_eq!(cluster_level(&cluster.agents), Level::FLOOR);
    cluster.agents.start(0).unwrap();
    finish_upgrade(&cluster.agents);
    cluster.verify_and_write(2);
    let log = fs::read_to_string(cluster.agents.list[0].log_path()).unwrap();
    assert!(!log.contains("outdated"), "{log}");
}

#[test]
fn a_cluster_of_level_0_opens_with_a_dead_server() {
    opens_with_a_dead_server(0);
}

#[test]
fn a_cluster_of_level_7_opens_with_a_dead_server() {
    opens_with_a_dead_server(7);
}

/// Puts the data directories of the fixture of `level` back, after its cluster has migrated and taken writes.
fn notices_restored_data_directories(level: u32) {
    let directory = folder();
    let mut cluster = Restored::start(directory.path(), level, |_| ());
    cluster.verify_and_write(1);
    (0..NODES).for_each(|node| cluster.agents.kill(node).unwrap());
    let former = folder();
    unpack(level, former.path());
    for node in 0..NODES {
        let data = format!("n{}/data", node + 1);
        fs::remove_dir_all(directory.path().join(&data)).unwrap();
        fs::rename(former.path().join(&data), directory.path().join(&data)).unwrap();
        cluster.agents.start(node).unwrap();
    }
    let is_outdated =
        |agents: &Agents| crate::common::cluster_map(agents).is_some_and(|map| map.outdated.is_some());
    cluster
        .agents
        .wait_until("the drives are newer", is_outdated)
        .unwrap();
    let is_recovered = |agents: &Agents| agents.weft_ok(&["recover", "--yes"]).is_ok();
    cluster
        .agents
        .wait_until("the cluster is recovered", is_recovered)
        .unwrap();
    cluster.verify_and_write(2);
}

#[test]
fn data_directories_of_level_0_are_outdated_after_the_migration() {
    notices_restored_data_directories(0);
}

#[test]
fn data_directories_of_level_3_are_outdated_after_the_migration() {
    notices_restored_data_directories(3);
}

/// Opens the fixture of `level` after deleting all its data directories.
fn without_metadata(directory: &Path, level: u32) -> Restored {
    let cluster = Restored::start(directory, level, |directory| {
        for node in 1..=NODES {
            fs::remove_dir_all(directory.join(format!("n{node}/data"))).unwrap();
        }
    });
    let listens = |address: &String| std::net::TcpStream::connect(address).is_ok();
    let all_listen = |agents: &Agents| agents.control_addresses().iter().all(listens);
    cluster
        .agents
        .wait_until("all agents listen", all_listen)
        .unwrap();
    cluster
}

#[test]
fn the_drives_of_level_0_are_recovered_once_the_block_sizes_are_stated() {
    let directory = folder();
    let mut cluster = without_metadata(directory.path(), 0);
    let refused = cluster.agents.weft(&["recover", "--yes"]).unwrap();
    let printed = String::from_utf8_lossy(&refused.stdout);
    assert_eq!(refused.status.code(), Some(4), "{refused:?}");
    weft_message::assert_says!(printed, "--block-size");
    let sizes = cluster
        .volumes
        .iter()
        .map(|image| format!("--block-size={}={}", image.name, image.block_bytes));
    let mut command = cluster.agents.command(&["recover", "--yes"]);
    let recovered = command.args(sizes).output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    for image in &cluster.volumes {
        cluster
            .agents
            .weft_ok(&["volume", "attach", &image.name, "--host", contents::HOSTNQN])
            .unwrap();
    }
    cluster.verify_and_write(1);
}

#[test]
fn the_drives_of_level_3_are_recovered() {
    let directory = folder();
    let mut cluster = without_metadata(directory.path(), 3);
    cluster.agents.weft_ok(&["recover", "--yes"]).unwrap();
    cluster.verify_and_write(1);
}

#[test]
fn the_drives_of_level_7_are_recovered() {
    let directory = folder();
    let mut cluster = without_metadata(directory.path(), 7);
    cluster.agents.weft_ok(&["recover", "--yes"]).unwrap();
    cluster.verify_and_write(1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_node_that_is_lost_before_the_upgrade_is_finished_can_be_rebuilt_and_removed() {
    let directory = folder();
    let mut cluster = Restored::start(directory.path(), 0, |_| ());
    cluster.verify_and_write(1);
    let agents = &mut cluster.agents;
    agents.kill(4).unwrap();
    let added = agents.add().unwrap();
    let address = agents.list[added].config.control_listen.to_string();
    for command in [
        &["join", "--agent", &address][..],
        &["node", "out", "n5"],
        &["node", "remove", "n5"],
        &["upgrade", "finish"],
    ] {
        agents
            .wait_until(&command.join(" "), |agents| agents.weft_ok(command).is_ok())
            .unwrap();
    }
    cluster.verify_and_write(2);
}
