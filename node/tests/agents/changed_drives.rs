//! Drives that were overwritten, moved, copied, extended or restored from an image.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;
use weft_health::Code;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::advice::{Advice, wait_for_finding};
use crate::common::{self, cluster, connect_by, expect_chunk, folder, on_host, volume_with, write_chunk};

const MIB: u64 = 1 << 20;

/// 12 MiB, which fill several bands.
const CHUNKS: u64 = 96;

/// Three nodes, and a volume of 2+1 that n1 owns and that round 1 has written. The cluster is secure, where a node may
/// change only its own drives.
fn cluster_with_data(folder: &Path) -> (Agents, Nqn) {
    let mut agents = common::agents(folder, 0, 128);
    agents.set_secure(true);
    agents.add_drive_directory(folder);
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    agents.weft_ok(&["volume", "move", "v", "--to", "n1"]).unwrap();
    write(&agents, 0, &subnqn, 1);
    (agents, subnqn)
}

fn write(agents: &Agents, through: usize, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device = connect(agents, through, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, round).await.unwrap();
        }
    });
}

fn expect_data(agents: &Agents, through: usize, subnqn: &Nqn, round: u64) {
    on_host(async {
        let device = connect(agents, through, subnqn).await;
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, round).await;
        }
    });
}

async fn connect(agents: &Agents, through: usize, subnqn: &Nqn) -> weft_block::Device {
    std::rc::Rc::new(connect_by(vec![agents.list[through].config.nvme_listen], subnqn).await)
}

fn drive_path(agents: &Agents, node: usize) -> PathBuf {
    agents.list[node].config.drives[0].path.clone()
}

fn open(path: &Path) -> fs::File {
    fs::File::options().read(true).write(true).open(path).unwrap()
}

/// Runs `weft drive add` on a node, and returns its output or its error.
fn add(agents: &Agents, node: usize, path: &Path, flags: &[&str]) -> Result<Value, String> {
    let control = &agents.control_addresses()[node];
    let command = [
        "drive",
        "add",
        "--agent",
        control,
        "--path",
        path.to_str().unwrap(),
    ];
    let added = agents.weft_json(&[&command[..], flags].concat());
    added.map_err(|error| format!("{error:#}"))
}

fn wait_for_drive(agents: &Agents, name: &str, field: &str, value: impl Into<Value>) {
    let value = value.into();
    let holds = |agents: &Agents| {
        let drives = agents.weft_json(&["drive", "list"]).unwrap_or_default();
        let mut drives = drives.as_array().into_iter().flatten();
        drives.any(|drive| drive["info"]["name"] == name && drive["info"][field] == value)
    };
    agents
        .wait_until(&format!("{field} of {name} is {value}"), holds)
        .unwrap();
}

/// The output of `weft health`, whose exit code follows the verdict.
fn health(agents: &Agents) -> String {
    String::from_utf8(agents.weft(&["health", "--json"]).unwrap().stdout).unwrap()
}

fn wait_for_health(agents: &Agents, text: &str) {
    let says = |agents: &Agents| health(agents).contains(text);
    agents.wait_until(&format!("health says `{text}`"), says).unwrap();
}

fn wait_until_healthy(agents: &Agents) {
    let is_ok = |agents: &Agents| {
        // These tests restart agents often enough to count as flapping.
        for agent in &agents.list {
            let _ = agents.weft_ok(&["node", "maintenance", "stop", &agent.config.name]);
        }
        agents.weft_ok(&["health"]).is_ok()
    };
    agents.wait_until("health is ok", is_ok).unwrap();
}

pub(crate) fn wait_for_event(agents: &Agents, kind: &str) {
    let is_listed = |agents: &Agents| {
        let events = agents.weft_ok(&["events", "--json"]);
        events.is_ok_and(|events| events.contains(kind))
    };
    agents
        .wait_until(&format!("the event {kind}"), is_listed)
        .unwrap();
}

fn wait_for_log(agents: &Agents, node: usize, text: &str) {
    let says = |agents: &Agents| {
        fs::read_to_string(agents.list[node].log_path())
            .unwrap()
            .contains(text)
    };
    agents
        .wait_until(&format!("the log says `{text}`"), says)
        .unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_file_system_on_a_drive_is_overwritten_only_by_force_and_a_damaged_label_is_repaired() {
    let folder = folder();
    let (mut agents, subnqn) = cluster_with_data(folder.path());
    let path = drive_path(&agents, 2);
    agents.kill(2).unwrap();
    open(&path).write_all_at(&[0; 4096], 127 * MIB).unwrap();
    agents.start(2).unwrap();
    wait_for_log(&agents, 2, "restoring it from the other copy");
    wait_until_healthy(&agents);

    // The start of an ext4 file system, which reaches into the chunks.
    agents.kill(2).unwrap();
    let mut file_system = vec![0; 4 * MIB as usize];
    file_system[1080..1082].copy_from_slice(&[0x53, 0xef]);
    open(&path).write_all_at(&file_system, 0).unwrap();
    let before = fs::read(&path).unwrap();
    agents.start(2).unwrap();
    wait_for_log(&agents, 2, "ext4 file system");
    assert_says!(
        wait_for_finding(&agents, Code::DriveLeftOut).message,
        "ext4 file system"
    );
    wait_for_drive(&agents, "n3-drive1", "state", "offline");
    let refused = add(&agents, 2, &path, &[]).unwrap_err();
    assert_says!(refused, "ext4", "--force");
    assert!(fs::read(&path).unwrap() == before, "the drive was written");

    assert_eq!(add(&agents, 2, &path, &["--force"]).unwrap()["name"], "n3-drive1");
    wait_for_event(&agents, "drive_verified");
    wait_until_healthy(&agents);
    agents.kill(1).unwrap();
    expect_data(&agents, 0, &subnqn, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn swapped_drives_serve_where_they_are_and_a_copy_does_not() {
    let folder = folder();
    let (mut agents, subnqn) = cluster_with_data(folder.path());
    let [second, third] = [1, 2].map(|node| drive_path(&agents, node));
    let aside = folder.path().join("aside.img");
    // The second time each drive finds the reservation table that it has left behind.
    for (round, home) in [(2, "n3"), (3, "n2")] {
        [1, 2].into_iter().for_each(|node| agents.kill(node).unwrap());
        for (from, to) in [(&second, &aside), (&third, &second), (&aside, &third)] {
            fs::rename(from, to).unwrap();
        }
        [1, 2].into_iter().for_each(|node| agents.start(node).unwrap());
        wait_for_drive(&agents, "n2-drive1", "node", home);
        wait_until_healthy(&agents);
        expect_data(&agents, 0, &subnqn, round - 1);
        write(&agents, 0, &subnqn, round);
    }

    fs::copy(&third, &aside).unwrap();
    let refused = add(&agents, 1, &aside, &["--force"]).unwrap_err();
    assert_says!(refused, "n3-drive1 of node n3");

    // The agent advances the original's write mark when it starts.
    agents.kill(2).unwrap();
    agents.start(2).unwrap();
    wait_for_log(&agents, 2, "incarnation started");
    write(&agents, 2, &subnqn, 4);
    agents.kill(2).unwrap();
    wait_for_drive(&agents, "n3-drive1", "state", "unreachable");
    let refused = add(&agents, 1, &aside, &[]).unwrap_err();
    assert_says!(refused, "an older copy of drive n3-drive1");

    // A copy that an agent finds at its start.
    agents.start(2).unwrap();
    wait_until_healthy(&agents);
    agents.kill(1).unwrap();
    fs::rename(&aside, &second).unwrap();
    agents.start(1).unwrap();
    wait_for_health(&agents, "n3-drive1 of node n3");
    wait_for_drive(&agents, "n3-drive1", "node", "n3");
    expect_data(&agents, 0, &subnqn, 4);
}

#[test]
#[ignore = ".ci/full slow"]
fn shards_that_a_moved_drive_puts_on_one_server_are_separated() {
    let folder = folder();
    let (mut agents, subnqn) = cluster_with_data(folder.path());
    let [moved, spare, away] =
        ["moved", "spare", "away"].map(|name| folder.path().join(format!("{name}.img")));
    // While n3 has a drive that is expected back, separation waits for it. Without one the volume would be narrowed at once.
    fs::File::create_new(&spare).unwrap().set_len(128 * MIB).unwrap();
    agents
        .weft_ok(&["node", "maintenance", "start", "n3", "--force"])
        .unwrap();
    add(&agents, 2, &spare, &[]).unwrap();
    agents.kill(2).unwrap();
    fs::rename(drive_path(&agents, 2), &moved).unwrap();
    fs::rename(&spare, &away).unwrap();
    agents.start(2).unwrap();
    wait_for_drive(&agents, "n3-drive1", "state", "offline");
    assert_eq!(add(&agents, 1, &moved, &[]).unwrap()["name"], "n3-drive1");
    wait_for_health(&agents, "shared_domain");
    assert!(agents.weft_ok(&["node", "ok-to-stop", "n2"]).is_err());

    // The agent keeps looking for it.
    fs::rename(&away, &spare).unwrap();
    wait_until_healthy(&agents);
    agents.kill(1).unwrap();
    expect_data(&agents, 0, &subnqn, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn the_space_that_a_drive_has_gained_is_used() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 66);
    let paths = [0, 1, 2].map(|node| drive_path(&agents, node));
    // One grows while its agent is stopped, one while it runs, and one over other data.
    agents.kill(0).unwrap();
    open(&paths[2])
        .write_all_at(b"a neighbouring partition", 66 * MIB)
        .unwrap();
    paths
        .iter()
        .for_each(|path| open(path).set_len(258 * MIB).unwrap());
    agents.start(0).unwrap();
    wait_for_drive(&agents, "n1-drive1", "size_bytes", 256 * MIB);
    wait_for_drive(&agents, "n2-drive1", "size_bytes", 256 * MIB);
    wait_for_log(&agents, 1, "drive has grown");
    wait_for_event(&agents, "drive_grown");
    assert_eq!(add(&agents, 1, &paths[1], &[]).unwrap()["bytes"], 256 * MIB);
    wait_for_log(&agents, 2, "new space stays unused");
    assert_says!(add(&agents, 2, &paths[2], &[]).unwrap_err(), "--force");
    assert_eq!(
        add(&agents, 2, &paths[2], &["--force"]).unwrap()["bytes"],
        256 * MIB
    );

    // Three copies of more than any drive held before.
    let subnqn = volume_with(&agents, "v", "80MiB", "1+2");
    on_host(async {
        let device = connect(&agents, 0, &subnqn).await;
        for chunk in 0..560 {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
        for chunk in 0..560 {
            expect_chunk(&device, chunk, 1).await;
        }
    });
    assert_eq!(
        common::metric(&agents, "weft_volume_checksum_mismatches_total"),
        0.0
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_restored_drive_loses_nothing_when_the_owner_has_crashed_too_and_is_repaired() {
    let folder = folder();
    let (mut agents, subnqn) = cluster_with_data(folder.path());
    let (second, image) = (drive_path(&agents, 1), folder.path().join("image"));
    agents.kill(1).unwrap();
    fs::copy(&second, &image).unwrap();
    agents.start(1).unwrap();
    wait_for_log(&agents, 1, "incarnation started");
    wait_until_healthy(&agents);
    write(&agents, 1, &subnqn, 2);

    // The last writes are now on the drives of n1 and n3 alone, and some on that of n1 alone.
    [0, 1].into_iter().for_each(|node| agents.kill(node).unwrap());
    fs::rename(&image, &second).unwrap();
    agents.start(1).unwrap();
    let outdated = Advice::of(Code::DriveOutdated, &agents);
    wait_for_health(&agents, "volume_unavailable");
    outdated.run(&agents, "scrub status", "");

    agents.start(0).unwrap();
    wait_for_event(&agents, "drive_verified");
    outdated.expect_gone(&agents);
    wait_until_healthy(&agents);
    wait_for_drive(&agents, "n2-drive1", "errors", 0);
    agents.kill(2).unwrap();
    expect_data(&agents, 1, &subnqn, 2);
}

#[test]
#[ignore = ".ci/full slow"]
fn an_added_drive_keeps_its_data_when_its_server_loses_its_data_directory() {
    let folder = folder();
    let (mut agents, subnqn) = cluster_with_data(folder.path());
    let path = folder.path().join("more.img");
    fs::File::create(&path).unwrap().set_len(128 * MIB).unwrap();
    add(&agents, 2, &path, &[]).unwrap();
    // All shards of n3 are then on the added drive.
    common::run(&agents, "drive drain n3-drive1 --wait");
    let drives = common::run(&agents, "drive list");
    let mut drives = drives.as_array().unwrap().iter();
    let id = drives.find(|drive| drive["info"]["name"] == "n3-more").unwrap()["info"]["id"].clone();

    agents.kill(2).unwrap();
    fs::remove_dir_all(&agents.list[2].config.data_dir).unwrap();
    agents.start(2).unwrap();
    let control = &agents.control_addresses()[2];
    let joins = |agents: &Agents| agents.weft_ok(&["join", "--agent", control]).is_ok();
    agents.wait_until("it joins again", joins).unwrap();
    wait_for_drive(&agents, "n3-more", "state", "offline");
    let is_added = |agents: &Agents| add(agents, 2, &path, &[]).is_ok();
    agents.wait_until("the drive is added again", is_added).unwrap();
    wait_for_drive(&agents, "n3-more", "state", "online");
    wait_for_drive(&agents, "n3-more", "id", id);

    let may_stop = |agents: &Agents| agents.weft_ok(&["node", "ok-to-stop", "n2"]).is_ok();
    agents.wait_until("n2 may stop", may_stop).unwrap();
    agents.destroy(1).unwrap();
    expect_data(&agents, 0, &subnqn, 1);
}
