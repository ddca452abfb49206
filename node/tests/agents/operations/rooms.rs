//! Two rooms and a witness.

use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use super::{eventually, expect, json, run};
use crate::common::{agents, attach, cluster_map, connect, expect_chunk, folder, on_host, write_chunk};
use crate::recovery::recover;

const CHUNKS: u64 = 16;

/// Starts servers with these racks and numbers of drives.
fn site(directory: &Path, servers: &[(&str, u32)]) -> Agents {
    let mut agents = agents(directory, 0, 128);
    for (rack, drives) in servers {
        agents.set_rack(rack);
        agents.set_drives(*drives);
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    agents
}

fn write(agents: &Agents, subnqn: &Nqn, version: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, version).await.unwrap();
        }
    });
}

fn verify(agents: &Agents, subnqn: &Nqn, version: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, version).await;
        }
    });
}

fn kill(agents: &mut Agents, nodes: Range<usize>) {
    nodes.for_each(|node| agents.kill(node).unwrap());
}

/// Waits for advice that no code stands for, in whatever case `WEFT_REWORD` prints it.
fn eventually_says(agents: &Agents, line: &str, code: i32, phrase: &str) {
    let says = |agents: &Agents| {
        let (found, printed) = run(agents, line);
        found == Some(code) && printed.to_lowercase().contains(phrase)
    };
    agents.wait_until(phrase, says).unwrap();
    expect(agents, line, code, phrase);
}

fn start(agents: &mut Agents, nodes: Range<usize>) {
    nodes.for_each(|node| agents.start(node).unwrap());
}

#[test]
fn the_manual_leads_through_the_set_up_the_loss_of_a_room_and_its_return() {
    let page = include_str!("../../../../docs/operating/rooms.md");
    let mut commands = page.lines().filter_map(|line| line.strip_prefix("$ weft "));
    let mut next = || commands.next().unwrap().replace("server", "n");
    let shown = |text: &'static str| {
        assert!(page.contains(text), "{text}");
        text
    };
    let directory = folder();
    let servers = [("east", 3), ("east", 3), ("west", 3), ("west", 3), ("third", 0)];
    let mut agents = site(directory.path(), &servers);
    let (east, west) = (0..2, 2..4);
    expect(&agents, "pool create p --stretched", 4, "weft node witness");
    expect(
        &agents,
        "volume create v --size 1GiB --room north",
        3,
        "east, third, west",
    );

    expect(&agents, &next(), 0, "witness");
    expect(&agents, "pool create p --stretched --ec 4+2", 1, "such as 2+4");
    expect(
        &agents,
        &next(),
        0,
        shown("get 2+4, and survive a room and 1 further drive"),
    );
    expect(&agents, &next(), 0, "2+4");
    let subnqn = attach(&agents, "db");
    let health = next();
    let promise = shown("may fail 1 rack, 1 server or 4 drives, with the data intact and served");
    agents
        .wait_until(promise, |agents| run(agents, &health).1.contains(promise))
        .unwrap();
    let owner = json(&agents, "volume show db")["info"]["owner"].clone();
    assert!(owner == "n1" || owner == "n2", "{owner}");
    write(&agents, &subnqn, 1);

    kill(&mut agents, east.clone());
    eventually(&agents, &next(), 1, shown("rooms that are down or cut off: east"));
    verify(&agents, &subnqn, 1);
    write(&agents, &subnqn, 2);
    expect(&agents, "node ok-to-stop --rack west", 1, "volume db");

    start(&mut agents, east.clone());
    eventually(&agents, &next(), 0, "");
    eventually(&agents, "volume show db", 0, "1 rack");

    kill(&mut agents, east.clone());
    write(&agents, &subnqn, 3);
    // Its root is in the west, even if the owner has stayed there.
    expect(&agents, "snapshot create db s", 0, "");
    kill(&mut agents, west);
    start(&mut agents, east);
    eventually_says(&agents, "health", 2, "volumes need its data");
    assert_eq!(recover(&agents, &["--dry-run"]).0, 4, "the other room may return");
    expect(&agents, &next(), 0, "n3");
    expect(&agents, &next(), 0, "n4");
    expect(&agents, &next(), 4, "`weft recover`");
    assert_eq!(recover(&agents, &["--yes"]).0, 4, "the loss needs consent");
    assert_eq!(next(), "recover --cluster n1:7420 --accept-loss");
    let (code, report) = recover(&agents, &["--accept-loss", "--yes"]);
    assert_eq!(
        (code, &report["volumes"][0]["result"]),
        (0, &"doubtful".into()),
        "{report}"
    );
    verify(&agents, &subnqn, 2);
    expect(&agents, "volume show db", 0, "in-doubt");
    assert_eq!(commands.next(), None);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_stale_clone_gets_back_the_base_that_was_deleted_during_the_outage() {
    let directory = folder();
    let mut agents = site(directory.path(), &[("east", 3), ("west", 3), ("third", 0)]);
    expect(&agents, "node witness n3", 0, "");
    expect(&agents, "pool set default --stretched", 0, "2+4");
    expect(&agents, "volume create base --size 64MiB", 0, "");
    write(&agents, &attach(&agents, "base"), 1);
    expect(&agents, "snapshot create base s", 0, "");
    expect(&agents, "volume clone base@s clone", 0, "");
    let subnqn = attach(&agents, "clone");
    verify(&agents, &subnqn, 1);
    // Its root then names the base.
    expect(&agents, "snapshot create clone s", 0, "");
    expect(&agents, "snapshot delete clone s", 0, "");

    kill(&mut agents, 0..1);
    write(&agents, &subnqn, 2);
    // The bands have less parity now, and the pool still has room.
    assert!(json(&agents, "status")["pools"][0]["free_for_hosts_bytes"].as_u64() > Some(16 << 20));
    expect(&agents, "volume flatten clone --wait", 0, "");
    expect(&agents, "volume delete base --force", 0, "");
    kill(&mut agents, 1..2);
    start(&mut agents, 0..1);
    eventually_says(&agents, "health", 2, "volumes need its data");
    expect(&agents, "node out n2", 0, "");
    let knows_deletion = |agents: &Agents| {
        let plan = recover(agents, &["--accept-loss", "--dry-run"]).1;
        plan.to_string().contains("it was deleted, and returns")
    };
    agents
        .wait_until("the drives know of the deletion", knows_deletion)
        .unwrap();
    let (code, report) = recover(&agents, &["--accept-loss", "--yes"]);
    assert_eq!(code, 0, "{report}");
    verify(&agents, &subnqn, 1);
}

#[test]
fn a_witness_from_a_backup_gives_a_stale_server_no_majority() {
    let directory = folder();
    let mut agents = site(directory.path(), &[("rack1", 2), ("rack1", 2), ("rack1", 0)]);
    expect(&agents, "node witness n3", 0, "witness");
    expect(&agents, "volume create v --size 64MiB", 0, "1+1");
    let subnqn = attach(&agents, "v");
    let (data, backup) = (
        agents.list[2].config.data_dir.clone(),
        directory.path().join("backup"),
    );
    agents.pause(2).unwrap();
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&data, &backup])
            .status()
            .unwrap()
            .success()
    );
    agents.resume(2).unwrap();
    let witnessed = |agents: &Agents| Some(cluster_map(agents)?.node_named("n3")?.witnessed_index());
    for _ in 0..3 {
        let before = witnessed(&agents);
        write(&agents, &subnqn, 1);
        expect(
            &agents,
            &format!("volume set v --label step={}", before.unwrap_or(0)),
            0,
            "",
        );
        agents
            .wait_until("the witness's log is recorded", |agents| {
                witnessed(agents) > before
            })
            .unwrap();
    }

    agents.kill(0).unwrap();
    write(&agents, &subnqn, 2);
    kill(&mut agents, 1..3);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    agents.start(0).unwrap();
    agents.start(2).unwrap();
    let log = directory.path().join("n3/agent.log");
    let is_noticed = |_: &Agents| {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("has a record that this member stored")
    };
    agents.wait_until("the witness is noticed", is_noticed).unwrap();
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        expect(&agents, "volume list", 5, "leader");
    }
    agents.start(1).unwrap();
    verify(&agents, &subnqn, 2);
}

#[test]
fn a_server_that_joins_without_its_room_gets_no_data() {
    let directory = folder();
    let mut agents = site(directory.path(), &[("east", 2), ("west", 2), ("third", 0)]);
    expect(&agents, "node witness n3", 0, "witness");
    expect(&agents, "pool set default --stretched", 0, "2+2");
    agents.set_rack("rack1");
    agents.set_drives(1);
    let new = agents.add().unwrap();
    let join = format!("join --agent {}", agents.list[new].config.control_listen);
    eventually_says(
        &agents,
        &join,
        4,
        "stretched over east and west, and n4 is in rack rack1",
    );
    assert_eq!(cluster_map(&agents).unwrap().rooms(), Some(["east", "west"]));
}

#[test]
fn status_counts_no_store_among_the_volumes_that_wait() {
    let directory = folder();
    let agents = site(directory.path(), &[("rack1", 1); 3]);
    expect(&agents, "pool set default --dedup on", 0, "");
    expect(&agents, "volume create v --size 64MiB", 0, "");
    let has_store = |agents: &Agents| cluster_map(agents).is_some_and(|map| map.volumes.len() == 2);
    agents.wait_until("the store exists", has_store).unwrap();
    expect(&agents, "cluster shutdown", 0, "");
    weft_message::assert_says!(run(&agents, "status").1, "0 of 1 serving");
}
