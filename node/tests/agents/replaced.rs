//! Drives that are replaced, and nodes that move to another address.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use weft_health::Code;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;

use crate::advice::wait_for_finding;
use crate::common::{agents, cluster, expect_no_fencing, online, rewrite_config, serves, volume_with};

/// Adds the drive at `path` to the server of the agent at `control`.
fn add_command<'a>(control: &'a str, path: &'a Path) -> [&'a str; 6] {
    [
        "drive",
        "add",
        "--agent",
        control,
        "--path",
        path.to_str().unwrap(),
    ]
}

#[test]
fn a_new_drive_takes_the_place_of_one_that_is_not_there_when_its_agent_starts() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    let config = agents.list[2].config.clone();
    let path = &config.drives[0].path;
    agents.kill(2).unwrap();
    fs::remove_file(path).unwrap();
    agents.start(2).unwrap();
    // The drive goes offline when its agent stops, and the agent reports it missing after the restart.
    agents
        .wait_until("the drive is missed", |agents| {
            online(agents, 2) && agents.metric(2, "weft_block_drive_gone", "drive1") == Some(1.0)
        })
        .unwrap();

    // The new one is there at the next start, and has no label: the agent has it open.
    agents.kill(2).unwrap();
    fs::File::create(path).unwrap().set_len(128 << 20).unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves without it, and says so", |agents| {
            serves(agents, "n3") && agents.metric(2, "weft_block_drive_gone", "drive1") == Some(1.0)
        })
        .unwrap();
    let control = config.control_listen.to_string();
    let add = add_command(&control, path);
    let added = agents.weft_json(&add).unwrap();
    assert_eq!(added["name"], "n3-drive1-2");
    agents.wait_for_drives(3).unwrap();
    let is_back = |agents: &Agents| agents.metric(2, "weft_block_drive_gone", "drive1") == Some(0.0);
    agents
        .wait_until("the metric shows the new drive", is_back)
        .unwrap();
    let again = agents.weft(&add).unwrap();
    assert_eq!(again.status.code(), Some(4));
    assert_says!(String::from_utf8_lossy(&again.stderr), "is already in service");
}

#[test]
fn a_drive_whose_label_is_damaged_is_left_out_and_can_be_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    let config = agents.list[2].config.clone();
    let path = &config.drives[0].path;
    agents.kill(2).unwrap();
    let drive = fs::File::options().write(true).open(path).unwrap();
    for copy_mib in [0, 127] {
        drive.write_all_at(&[0xff; 16], (copy_mib << 20) + 100).unwrap();
    }
    drop(drive);
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves without it", |agents| serves(agents, "n3"))
        .unwrap();
    let control = config.control_listen.to_string();
    let add = add_command(&control, path);
    let refused = agents.weft(&add).unwrap();
    assert_eq!(refused.status.code(), Some(4));
    let sentence = String::from_utf8_lossy(&refused.stderr);
    assert_says!(
        sentence,
        "both copies of the drive's label are damaged; use --force"
    );
    let added = agents.weft_json(&[&add[..], &["--force"]].concat()).unwrap();
    assert_eq!(added["name"], "n3-drive1-2");
    agents.wait_for_drives(3).unwrap();
}

/// As `docs/operating/servers-and-drives.md` advises.
#[test]
fn a_drive_whose_reservation_file_is_damaged_serves_again_without_that_file() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    agents.kill(2).unwrap();
    let reservations = agents.list[2].config.data_dir.join("reservations");
    let file = fs::read_dir(reservations)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    fs::write(&file, "damaged").unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves without the drive, and says so", |agents| {
            serves(agents, "n3") && agents.metric(2, "weft_block_drive_gone", "drive1") == Some(1.0)
        })
        .unwrap();
    assert_says!(
        wait_for_finding(&agents, Code::DriveLeftOut).message,
        "move that file away"
    );
    agents.kill(2).unwrap();
    fs::remove_file(&file).unwrap();
    agents.start(2).unwrap();
    agents.wait_for_drives(3).unwrap();
}

/// The drive was pulled and reinserted, or replaced. Neither needs an agent restart.
#[test]
fn a_failed_drive_can_be_added_again_and_replaced_while_its_agent_runs() {
    let folder = tempfile::tempdir().unwrap();
    let agents = cluster(folder.path(), 3, 128);
    let config = &agents.list[2].config;
    let path = &config.drives[0].path;
    let aside = folder.path().join("aside.img");
    let control = config.control_listen.to_string();
    let add = add_command(&control, path);
    // Do not wait for "two are online": another agent may have missed its heartbeats for a moment.
    let missed = |agents: &Agents| {
        let drives = agents.weft_ok(&["drive", "list"]);
        drives.is_ok_and(|drives| drives.contains("failed"))
    };

    fs::copy(path, &aside).unwrap();
    // The same happens with two paths to one drive, each of which would check reservations separately.
    let copied = agents.weft(&add_command(&control, &aside)).unwrap();
    assert_eq!(copied.status.code(), Some(4));
    let sentence = String::from_utf8_lossy(&copied.stderr);
    assert_says!(sentence, "a second path to that drive, or a copy");
    fs::remove_file(path).unwrap();
    agents.wait_until("the drive is missed", missed).unwrap();
    fs::rename(&aside, path).unwrap();
    assert_eq!(agents.weft_json(&add).unwrap()["name"], "n3-drive1");
    agents.wait_for_drives(3).unwrap();

    fs::remove_file(path).unwrap();
    agents.wait_until("it is missed again", missed).unwrap();
    fs::File::create(path).unwrap().set_len(128 << 20).unwrap();
    assert_eq!(agents.weft_json(&add).unwrap()["name"], "n3-drive1-2");
    agents.wait_for_drives(3).unwrap();
    let knows_successor = |agents: &Agents| {
        let health = agents.weft(&["health"]).unwrap().stdout;
        String::from_utf8_lossy(&health)
            .to_lowercase()
            .contains("a new drive has its place")
    };
    agents
        .wait_until("health asks for no other drive", knows_successor)
        .unwrap();
}

/// A killed agent holds the lock until the drive completes its last operation, which may take long.
#[test]
#[ignore = ".ci/full slow"]
fn a_drive_whose_lock_is_held_at_the_start_comes_into_service_later() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    agents.kill(2).unwrap();
    let holder = fs::File::open(&agents.list[2].config.drives[0].path).unwrap();
    holder.lock().unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves without it", |agents| {
            online(agents, 2) && serves(agents, "n3")
        })
        .unwrap();
    drop(holder);
    agents.wait_for_drives(3).unwrap();
    assert_eq!(agents.metric(2, "weft_block_drive_gone", "drive1"), Some(0.0));
}

/// A server may start before its drives do.
#[test]
fn a_drive_that_is_not_there_at_the_start_comes_into_service_later() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    let path = agents.list[2].config.drives[0].path.clone();
    let aside = folder.path().join("aside.img");
    agents.kill(2).unwrap();
    fs::rename(&path, &aside).unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves without it, and says so", |agents| {
            serves(agents, "n3") && agents.metric(2, "weft_block_drive_gone", "drive1") == Some(1.0)
        })
        .unwrap();
    let listed = |agents: &Agents| {
        let drives = agents.weft_json(&["drive", "list"]).unwrap_or_default();
        let mut drives = drives
            .as_array()
            .into_iter()
            .flatten()
            .map(|drive| &drive["info"]);
        drives
            .find(|drive| drive["name"] == "n3-drive1")
            .cloned()
            .unwrap_or_default()
    };
    // "offline" is the state in the cluster map. A drive of a node that is down is listed as "unreachable".
    agents
        .wait_until("the drive is marked offline", |agents| {
            listed(agents)["state"] == "offline"
        })
        .unwrap();

    fs::rename(&aside, &path).unwrap();
    agents.wait_for_drives(3).unwrap();
    assert_eq!(agents.metric(2, "weft_block_drive_gone", "drive1"), Some(0.0));
    // A band of 2+1 needs all three drives.
    volume_with(&agents, "v", "16MiB", "2+1");
    agents
        .wait_until("the drive holds chunks of a band", |agents| {
            listed(agents)["allocated_bytes"]
                .as_u64()
                .is_some_and(|bytes| bytes > 0)
        })
        .unwrap();
}

#[test]
fn a_node_that_has_moved_to_another_address_is_reached_there() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    let reaches = |agents: &Agents| {
        agents.weft_json(&["node", "show", "n1"]).is_ok_and(|shown| {
            let drives = shown["live"]["drives"].as_object().cloned().unwrap_or_default();
            drives.len() == 3 && drives.values().all(|drive| drive["reachable"] == true)
        })
    };
    agents.wait_until("all drives are reached", reaches).unwrap();
    agents.kill(2).unwrap();
    agents
        .wait_until("one is not reached any more", |agents| !reaches(agents))
        .unwrap();
    rewrite_config(&agents, folder.path(), 2, |config| {
        config.nvme_listen.set_port(4421)
    });
    agents.start(2).unwrap();
    agents
        .wait_until("all drives are reached again", reaches)
        .unwrap();
}

#[test]
fn the_first_node_is_found_when_its_control_port_is_another_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = agents(folder.path(), 1, 128);
    agents.form(1).unwrap();
    agents.kill(0).unwrap();
    let moved = SocketAddr::new(agents.list[0].config.control_listen.ip(), 7430);
    rewrite_config(&agents, folder.path(), 0, |config| config.control_listen = moved);
    agents.start(0).unwrap();
    agents.list[0].config.control_listen = moved;
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n1"))
        .unwrap();
}

/// The system disk died, and the drives did not.
#[test]
fn a_server_that_lost_its_data_directory_rejoins_without_fencing_others() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    agents.kill(2).unwrap();
    let config = agents.list[2].config.clone();
    fs::remove_dir_all(&config.data_dir).unwrap();
    agents.start(2).unwrap();
    let control = config.control_listen.to_string();
    let joins = |agents: &Agents| agents.weft_ok(&["join", "--agent", &control]).is_ok();
    agents.wait_until("it joins again", joins).unwrap();
    // Both others have read the reservation report of its drive since.
    let confirmed = |agents: &Agents, node: &str| {
        let shown = agents.weft_json(&["node", "show", node]).unwrap_or_default();
        let drives = shown["live"]["drives"].as_object().cloned().unwrap_or_default();
        let fresh =
            |drive: &serde_json::Value| drive["confirmed_ms_ago"].as_u64().is_some_and(|ago| ago < 1000);
        drives.len() == 3 && drives.values().all(fresh)
    };
    agents
        .wait_until("all drives are confirmed by all", |agents| {
            ["n1", "n2", "n3"].iter().all(|node| confirmed(agents, node))
        })
        .unwrap();
    expect_no_fencing(&agents.list[..2]);
    agents
        .wait_until("its vote is somebody's again", has_voters)
        .unwrap();
}

fn has_voters(agents: &Agents) -> bool {
    let status = agents.weft_json(&["status"]).unwrap_or_default();
    status["voters"].as_array().map_or(0, Vec::len) == 3
}

/// The node has forgotten its votes and its acknowledgements.
#[test]
fn a_server_that_lost_its_raft_log_rejoins_as_a_new_raft_member() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    agents.wait_until("all vote", has_voters).unwrap();
    agents.kill(2).unwrap();
    let data_dir = agents.list[2].config.data_dir.clone();
    let member = || {
        let identity = fs::read_to_string(data_dir.join("identity.json")).unwrap();
        let identity: serde_json::Value = serde_json::from_str(&identity).unwrap();
        identity["data_dir"].as_u64().unwrap()
    };
    let former = member();
    fs::remove_dir_all(data_dir.join("metadata/log")).unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("it serves and votes", |agents| {
            serves(agents, "n3") && has_voters(agents)
        })
        .unwrap();
    assert_ne!(member(), former);
}

#[test]
fn a_drive_that_was_added_by_command_is_there_after_a_restart_and_stays_with_its_server() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    let path = folder.path().join("more.img");
    fs::File::create(&path).unwrap().set_len(128 << 20).unwrap();
    let control = agents.control_addresses();
    let add = |agent: usize| add_command(&control[agent], &path);
    let reservations = agents.list[2].config.data_dir.join("reservations");
    let files = || -> BTreeSet<PathBuf> {
        let found = fs::read_dir(&reservations).unwrap();
        found.map(|file| file.unwrap().path()).collect()
    };
    let before = files();
    agents.weft_ok(&add(2)).unwrap();
    let of_the_drive = files().difference(&before).next().cloned().unwrap();
    agents.kill(2).unwrap();
    agents
        .wait_until("its drives are missed", |agents| online(agents, 2))
        .unwrap();
    agents.start(2).unwrap();
    agents.wait_for_drives(4).unwrap();

    let refused = agents.weft(&add(0)).unwrap();
    assert_eq!(refused.status.code(), Some(4));
    let sentence = String::from_utf8_lossy(&refused.stderr);
    assert_says!(sentence, "in use by another process");

    // After its removal from the cluster, the drive may be put to another use.
    agents.weft_ok(&["drive", "remove", "n3-more"]).unwrap();
    let file = fs::File::open(&path).unwrap();
    agents
        .wait_until("the agent lets go of it", |_| file.try_lock().is_ok())
        .unwrap();
    drop(file);
    let record = agents.list[2].config.data_dir.join("drives.json");
    agents
        .wait_until("it is off the record", |_| {
            fs::read_to_string(&record).is_ok_and(|drives| !drives.contains("more.img"))
        })
        .unwrap();

    // It returns under a new drive ID, and its old registrations are discarded.
    fs::write(&of_the_drive, "of a former life").unwrap();
    agents.weft_ok(&add(2)).unwrap();
    agents.wait_for_drives(4).unwrap();
}

/// A restart would not help, so the agent has to exit and tell the operator.
#[test]
fn an_agent_that_can_never_serve_exits_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = agents(folder.path(), 1, 128);
    agents.form(1).unwrap();
    agents.kill(0).unwrap();
    let config = agents.list[0].config.clone();
    let file = folder.path().join("n1").join("agent.toml");
    let renamed = toml::to_string(&config).unwrap().replace("\"n1\"", "\"other\"");
    fs::write(file, renamed).unwrap();
    agents.start(0).unwrap();
    let ended = (0..1200).find_map(|_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        agents.first_dead()
    });
    let ended = ended.expect("it ends");
    assert_says!(ended, "exit status: 1");
    assert_says!(ended, "a node cannot be renamed");
}

#[test]
fn a_node_without_data_is_taken_out_and_another_one_votes_in_its_place() {
    let folder = tempfile::tempdir().unwrap();
    let agents = cluster(folder.path(), 4, 128);
    let unknown = agents.weft(&["drive", "remove", "n9-drive1"]).unwrap();
    assert_eq!(unknown.status.code(), Some(3));
    let removed = agents.weft_json(&["drive", "remove", "n1-drive1"]).unwrap();
    assert_eq!(removed["removed"], "n1-drive1");
    agents.weft_ok(&["node", "remove", "n2"]).unwrap();
    let is_replaced = |agents: &Agents| {
        let status = agents.weft_json(&["status"]).unwrap_or_default();
        let mut voters: Vec<&str> = status["voters"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|name| name.as_str())
            .collect();
        voters.sort_unstable();
        (&status["nodes"], &status["drives"]) == (&3.into(), &2.into()) && voters == ["n1", "n3", "n4"]
    };
    agents.wait_until("another one votes", is_replaced).unwrap();
    let says_why = |agents: &Agents| {
        let log = fs::read_to_string(agents.list[1].log_path()).unwrap();
        log.contains("is no longer in the cluster; remove its data_dir and run `weft join` again")
    };
    agents.wait_until("its agent says why it ends", says_why).unwrap();
}
