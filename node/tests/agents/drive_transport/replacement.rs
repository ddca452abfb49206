//! A drive that was replaced is failed, so that its rebuild does not wait. One that may return is offline.

use std::fs;
use std::path::Path;

use weft_health::Code;
use weft_node::local_cluster::Agents;

use super::{listed, wait_for_state};
use crate::advice::wait_for_finding;
use crate::common::{cluster, connect, expect_chunk, folder, on_host, serves, volume_with, write_chunk};

fn create_blank(path: &Path) {
    fs::File::create_new(path).unwrap().set_len(128 << 20).unwrap();
}

fn add(agents: &Agents, path: &Path) -> serde_json::Value {
    let control = &agents.control_addresses()[2];
    let added = agents.weft_json(&[
        "drive",
        "add",
        "--agent",
        control,
        "--path",
        path.to_str().unwrap(),
    ]);
    added.unwrap()["name"].clone()
}

#[test]
fn a_blank_device_fails_no_drive_until_it_is_added_in_its_place() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    on_host(async { write_chunk(&connect(&agents, &subnqn).await, 0, 1).await.unwrap() });
    let path = agents.list[2].config.drives[0].path.clone();
    let aside = folder.path().join("aside.img");
    // Only now is this certain: the rebuild moves the few chunks as soon as the drive has failed.
    assert_ne!(listed(&agents, "n3-drive1")["allocated_bytes"], 0);
    agents.kill(2).unwrap();
    fs::rename(&path, &aside).unwrap();
    create_blank(&path);
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n3"))
        .unwrap();
    wait_for_state(&agents, "n3-drive1", "offline");
    weft_message::assert_says!(
        wait_for_finding(&agents, Code::DriveLeftOut).message,
        "it has no label"
    );
    assert_eq!(listed(&agents, "n3-drive1")["state"], "offline");

    assert_eq!(add(&agents, &path), "n3-drive1-2");
    wait_for_state(&agents, "n3-drive1-2", "online");
    wait_for_state(&agents, "n3-drive1", "failed");

    assert_eq!(add(&agents, &aside), "n3-drive1");
    wait_for_state(&agents, "n3-drive1", "online");
    on_host(async { expect_chunk(&connect(&agents, &subnqn).await, 0, 1).await });
}

#[test]
fn a_drive_is_offline_while_its_path_is_taken_and_failed_once_a_new_one_is_added_there() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let path = agents.list[2].config.drives[0].path.clone();
    let more = folder.path().join("more.img");
    create_blank(&more);
    assert_eq!(add(&agents, &more), "n3-more");

    // Devices were renumbered: the second drive has the first one's path, and a foreign disk has the second one's.
    agents.kill(2).unwrap();
    fs::rename(&more, &path).unwrap();
    fs::write(&more, "a file system").unwrap();
    fs::File::options()
        .write(true)
        .open(&more)
        .unwrap()
        .set_len(128 << 20)
        .unwrap();
    agents.start(2).unwrap();
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n3"))
        .unwrap();
    wait_for_state(&agents, "n3-more", "online");
    wait_for_state(&agents, "n3-drive1", "offline");

    // The second drive goes too, and a used disk is added at the path that was configured for the first drive.
    agents.kill(2).unwrap();
    fs::rename(&more, &path).unwrap();
    agents.start(2).unwrap();
    wait_for_state(&agents, "n3-more", "offline");
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n3"))
        .unwrap();
    let control = &agents.control_addresses()[2];
    let path = path.to_str().unwrap();
    agents
        .weft_ok(&["drive", "add", "--agent", control, "--path", path, "--force"])
        .unwrap();
    wait_for_state(&agents, "n3-drive1", "failed");
    assert_eq!(listed(&agents, "n3-more")["state"], "offline");
}

#[test]
fn the_drive_of_a_server_that_rejoins_with_a_blank_one_is_failed() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    agents.kill(2).unwrap();
    let config = agents.list[2].config.clone();
    fs::remove_dir_all(&config.data_dir).unwrap();
    fs::remove_file(&config.drives[0].path).unwrap();
    create_blank(&config.drives[0].path);
    agents.start(2).unwrap();
    let control = config.control_listen.to_string();
    let joins = |agents: &Agents| agents.weft_ok(&["join", "--agent", &control]).is_ok();
    agents.wait_until("it joins again", joins).unwrap();
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n3"))
        .unwrap();
    wait_for_state(&agents, "n3-drive1", "failed");
    wait_for_state(&agents, "n3-drive1-2", "online");
}
