//! A cluster with spare failure domains shrinks by a lost node, a drained drive and a drained node.

use std::fs;

use weft_node::local_cluster::Agents;

use super::{Follower, connect, eventually, expect, json, on_host, verify_data, write_chunk, write_data};
use crate::common::{agents, folder, volume_with};

#[test]
#[ignore = ".ci/full slow"]
fn nodes_are_drained_and_lost_and_the_volume_is_reencoded() {
    let folder = folder();
    let mut agents = agents(folder.path(), 6, 128);
    agents.form(5).unwrap();
    let subnqn = volume_with(&agents, "v", "64MiB", "2+2");
    write_data(&agents, &subnqn);

    lose_the_leader_for_good(&mut agents);
    drain_and_erase_a_drive(&agents);

    let changed = expect(
        &agents,
        "volume set v --ec 2+1 --wait --timeout 2m",
        0,
        "is encoded as 2+1",
    );
    weft_message::assert_says!(changed, "survive 1 failure instead of 2");
    assert_eq!(
        json(&agents, "volume show v")["info"]["ec"]
            .as_str()
            .unwrap()
            .split_once('+')
            .unwrap()
            .1,
        "1"
    );

    drain_the_only_voter(&agents);

    let scrubbed = json(&agents, "scrub start --wait --timeout 2m");
    let progress = &scrubbed[0]["last"]["progress"];
    assert!(
        progress["verified_bytes"].as_u64() > Some(16 << 20) && progress["unrepaired"] == 0,
        "{scrubbed}"
    );
    expect(&agents, "scrub status v", 0, "LAST PASS STARTED");
    verify_data(&agents, &subnqn);
}

#[test]
fn a_watch_right_after_a_join_ends_when_the_new_drive_has_its_share() {
    let folder = folder();
    let mut agents = agents(folder.path(), 3, 128);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write_data(&agents, &subnqn);
    let new = join_another(&mut agents);
    expect(&agents, "rebuild watch --timeout 10m", 0, "nothing is left");
    let new = allocated(&agents, new);
    let old = allocated(&agents, 0);
    assert!(2 * new >= old, "{new} and {old} bytes");
    verify_data(&agents, &subnqn);
}

fn allocated(agents: &Agents, index: usize) -> u64 {
    json(agents, "drive list")[index]["info"]["allocated_bytes"]
        .as_u64()
        .unwrap()
}

fn join_another(agents: &mut Agents) -> usize {
    let index = agents.add().unwrap();
    let address = agents.control_addresses().remove(index);
    expect(agents, &format!("join --agent {address}"), 0, "");
    index
}

#[test]
#[ignore = ".ci/full slow"]
fn a_watch_outlasts_a_change_of_owner_late_in_a_rebalance() {
    let folder = folder();
    let mut agents = agents(folder.path(), 3, 256);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "128MiB", "2+1");
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        for chunk in 0..768 {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
    expect(&agents, "volume move v --to n1", 0, "");
    expect(
        &agents,
        "cluster set --rebuild-min-rate 1MiB/s --rebuild-max-rate 1MiB/s",
        0,
        "",
    );
    let new = join_another(&mut agents);
    // From half of the mean on, the drive no longer counts as new.
    let is_late = |agents: &Agents| {
        let total: u64 = (0..=new).map(|index| allocated(agents, index)).sum();
        4 * allocated(agents, new) > total * 6 / 10
    };
    agents
        .wait_until("the new drive has 60 % of its share", is_late)
        .unwrap();
    expect(&agents, "volume move v --to n2", 0, "");
    expect(&agents, "rebuild watch --timeout 10m", 0, "nothing is left");
    let new = allocated(&agents, new);
    let old = allocated(&agents, 0);
    assert!(5 * new >= 4 * old, "{new} and {old} bytes");
    verify_data(&agents, &subnqn);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_watch_names_the_empty_drive_whose_absence_pauses_a_rebalance() {
    let folder = folder();
    let mut agents = agents(folder.path(), 3, 128);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write_data(&agents, &subnqn);
    expect(&agents, "cluster set --rebalance-data off", 0, "");
    let dead = join_another(&mut agents);
    let new = join_another(&mut agents);
    eventually(&agents, "health", 0, "ok");
    expect(&agents, "rebuild watch --timeout 2m", 0, "rebalancing is off");
    agents.kill(dead).unwrap();
    eventually(&agents, "health", 1, "node_down");
    expect(&agents, "cluster set --rebalance-data on", 0, "");
    let advice = format!("drive out {}-drive1", name(&agents, dead));
    eventually(&agents, "rebuild status", 0, &advice);
    expect(&agents, "rebuild watch --timeout 5s", 4, "");
    expect(&agents, &advice, 0, "");
    expect(&agents, "rebuild watch --timeout 10m", 0, "nothing is left");
    assert!(2 * allocated(&agents, new) >= allocated(&agents, 0));
    verify_data(&agents, &subnqn);
}

fn name(agents: &Agents, index: usize) -> String {
    agents.list[index].config.name.clone()
}

/// Returns a node that is up and has a drive, other than the leader.
fn follower_with_drive(agents: &Agents) -> usize {
    let (drives, leader) = (json(agents, "drive list"), agents.leader().unwrap());
    let homes = drives
        .as_array()
        .unwrap()
        .iter()
        .filter(|drive| drive["info"]["state"] == "online");
    let mut homes = homes.map(|drive| agents.index_of(drive["info"]["node"].as_str().unwrap()).unwrap());
    homes.find(|index| *index != leader).unwrap()
}

/// The watch runs through a change of leader, the delay and the rebuild.
fn lose_the_leader_for_good(agents: &mut Agents) {
    // A node that is down and in maintenance keeps the watch from ending before the leader dies.
    let absent = follower_with_drive(agents);
    expect(
        agents,
        &format!("node maintenance start {} --force", name(agents, absent)),
        0,
        "maintenance",
    );
    agents.kill(absent).unwrap();
    eventually(
        agents,
        "--json rebuild status",
        0,
        &format!("\"{}-drive1\"", name(agents, absent)),
    );
    expect(agents, "rebuild status", 0, "is in maintenance");
    let mut watch = Follower::start(agents, "--json rebuild watch");
    weft_message::assert_says!(watch.line_with("\"waiting\":\""), "is in maintenance");

    let leader = agents.leader().unwrap();
    let lost = name(agents, leader);
    agents.kill(leader).unwrap();
    watch.line_with(&format!("\"{lost}-drive1\""));
    agents.start(absent).unwrap();
    expect(
        agents,
        &format!("node remove {lost}"),
        4,
        &format!("weft node out {lost}"),
    );
    expect(agents, &format!("node out {lost}"), 0, "is out");
    expect(agents, "node list", 0, "down, out");
    watch.line_with("\"done\":true");
    assert_eq!(watch.finish().0, Some(0));
    expect(agents, &format!("node remove {lost}"), 0, "removed");
    expect(
        agents,
        &format!("node maintenance stop {}", name(agents, absent)),
        0,
        "has ended",
    );
    eventually(agents, "health", 0, "health   ok");
    assert_eq!(json(agents, "volume list")[0]["info"]["failures_to_spare"], 2);
}

fn drain_and_erase_a_drive(agents: &Agents) {
    let node = follower_with_drive(agents);
    let drive = format!("{}-drive1", name(agents, node));
    expect(agents, &format!("drive drain {drive}"), 0, "draining");
    expect(
        agents,
        &format!("drive drain {drive} --cancel"),
        0,
        "is cancelled",
    );
    expect(
        agents,
        &format!("drive drain {drive} --cancel"),
        0,
        "is not being drained",
    );
    expect(agents, &format!("drive out {drive}"), 0, "is out");
    expect(agents, "drive list", 0, "online, out");
    assert_eq!(json(agents, &format!("drive in {drive}"))["changed"], true);

    let drained = json(agents, &format!("drive drain {drive} --wait --timeout 2m"));
    assert_eq!(drained["done"], true, "{drained}");
    expect(agents, "drive list", 0, "online, drained");
    // The second command finds the drive removed.
    for _ in 0..2 {
        expect(
            agents,
            &format!("drive remove {drive} --erase"),
            0,
            "128 MiB erased",
        );
    }
    let contents = fs::read(&agents.list[node].config.drives[0].path).unwrap();
    assert!(contents.len() == 128 << 20 && contents.iter().all(|byte| *byte == 0));
}

/// The node also owns the volume, which is pinned to it.
fn drain_the_only_voter(agents: &Agents) {
    expect(agents, "cluster set --voters 1", 0, "With one voter");
    let voters = |agents: &Agents| json(agents, "cluster show")["voting_nodes"].clone();
    let has_one = |agents: &Agents| voters(agents).as_array().is_some_and(|voters| voters.len() == 1);
    agents.wait_until("one voter is left", has_one).unwrap();
    let voter = voters(agents)[0].as_str().unwrap().to_owned();
    expect(agents, &format!("volume move v --to {voter}"), 0, "pinned");
    expect(agents, &format!("node ok-to-stop {voter}"), 1, "voters");
    expect(
        agents,
        &format!("node remove {voter}"),
        4,
        &format!("weft node drain {voter} --wait"),
    );
    expect(
        agents,
        &format!("node drain {voter} --wait --timeout 2m"),
        0,
        "is drained",
    );
    expect(
        agents,
        &format!("volume move v --to {voter}"),
        4,
        "is being drained",
    );
    expect(agents, &format!("node remove {voter}"), 0, "removed");
    eventually(agents, "health", 0, "health   ok");
}
