//! What an agent's most detailed log must not contain.

use std::fs;

use crate::common::{agents, cluster_map, folder};

/// The keys are in the first Raft entry of a cluster, and openraft logs entries.
#[test]
fn the_keys_of_the_cluster_are_not_logged() {
    let directory = folder();
    let mut agents = agents(directory.path(), 0, 128);
    agents.set_variable("WEFT_LOG", "debug");
    agents.add().unwrap();
    agents.form(1).unwrap();
    let known = std::cell::OnceCell::new();
    agents
        .wait_until("the leader sends the map", |agents| {
            cluster_map(agents).is_some_and(|map| known.set(map).is_ok())
        })
        .unwrap();
    let cluster = known.into_inner().unwrap().cluster.unwrap();
    agents.terminate(&[0]).unwrap();

    let log = fs::read_to_string(agents.list[0].log_path()).unwrap();
    assert!(
        log.contains("normal:Init"),
        "the entry with the keys is not logged"
    );
    let key = cluster.authentication_key;
    assert_ne!(key, [0; 32]);
    let spellings = [
        format!("{key:?}").replace(['[', ']'], ""),
        key.map(|byte| format!("{byte:02x}")).concat(),
        cluster.fencing_key.to_string(),
        format!("{:x}", cluster.fencing_key),
    ];
    for spelling in spellings {
        assert_eq!(log.lines().find(|line| line.contains(&spelling)), None);
    }
}
