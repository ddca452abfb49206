//! Agents that pause, and agents that keep failing.

use std::time::Duration;

use super::{eventually, expect};
use crate::common::{cluster, folder, serves, volume_with};

#[test]
#[ignore = ".ci/full slow"]
fn a_pause_within_the_node_timeout_is_no_failure_and_three_crashes_are_flapping() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 128);
    expect(&agents, "cluster set --node-timeout 1m", 1, "use 1s to 20s");
    expect(&agents, "cluster set --node-timeout 20s", 0, "20s");
    volume_with(&agents, "v", "64MiB", "2+1");
    let owner = agents.owner("v").unwrap();
    let name = agents.list[owner].config.name.clone();
    let epoch = crate::common::stored_volume(&agents, "v").epoch;
    agents.pause(owner).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    agents.resume(owner).unwrap();
    eventually(&agents, "health", 0, "");
    assert_eq!(crate::common::stored_volume(&agents, "v").epoch, epoch);

    for _ in 0..3 {
        agents.kill(owner).unwrap();
        agents.start(owner).unwrap();
        agents
            .wait_until("the agent is back", |agents| serves(agents, &name))
            .unwrap();
    }
    weft_message::assert_says!(
        eventually(&agents, "health", 1, "node_flapping"),
        format!("get no volumes for a while: {name}")
    );
    for volume in ["a", "b", "c"] {
        volume_with(&agents, volume, "8MiB", "2+1");
        assert_ne!(agents.owner(volume).unwrap(), owner);
    }
    expect(&agents, &format!("node maintenance stop {name}"), 0, "");
    assert!(!expect(&agents, &format!("node show {name}"), 0, "up").contains("flapping"));
}
