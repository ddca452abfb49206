//! A fence that fails is retried, although the cluster map does not change.

use std::fs;

use weft_node::local_cluster::Agents;

use crate::common::{cluster, folder};

fn registered(agents: &Agents, drive: &str) -> usize {
    let registrations = crate::common::cluster_map(agents)
        .map(|map| serde_json::json!(map.drive_named(drive).unwrap().registrations))
        .unwrap_or_default();
    let states = registrations
        .as_object()
        .into_iter()
        .flat_map(|states| states.values());
    states.filter(|state| *state == "Registered").count()
}

#[test]
fn a_fence_that_could_not_be_persisted_is_retried() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    agents
        .wait_until("all are registered", |agents| {
            registered(agents, "n1-drive1") == 3
        })
        .unwrap();
    let reservations = agents.list[0].config.data_dir.join("reservations");
    let aside = reservations.with_extension("aside");
    fs::rename(&reservations, &aside).unwrap();
    agents.kill(2).unwrap();
    let failures = |agents: &Agents| {
        let log = fs::read_to_string(agents.list[0].log_path()).unwrap();
        log.matches("cannot fence a dead incarnation").count()
    };
    // More attempts than the death of a node causes changes of the map.
    agents
        .wait_until("the fence is retried", |agents| failures(agents) >= 7)
        .unwrap();
    assert_eq!(registered(&agents, "n1-drive1"), 3);
    fs::rename(&aside, &reservations).unwrap();
    agents
        .wait_until("the fence is committed", |agents| {
            registered(agents, "n1-drive1") == 2
        })
        .unwrap();
}
