//! De-duplication on real agents.

use std::path::Path;

use serde_json::{Value, json};
use weft_node::local_cluster::Agents;

use crate::common::{cluster, cluster_map, expect_error, folder, run, secure_cluster};
use crate::recovery::{has_check, kill_all, lose_data_dir, recover, start_all, wait_for_catalogs};

const IMAGE_BYTES: usize = 4 << 20;

/// Returns blocks that differ from each other and cannot be compressed.
fn image(seed: u64) -> Vec<u8> {
    let words = (0..IMAGE_BYTES as u64 / 8).map(|word| weft_state::working_set::mix(seed, word));
    words.flat_map(u64::to_le_bytes).collect()
}

fn import(agents: &Agents, folder: &Path, name: &str, contents: &[u8]) {
    let path = folder.join("in.raw");
    std::fs::write(&path, contents).unwrap();
    run(agents, &format!("volume import {} {name}", path.display()));
}

fn expect_contents(agents: &Agents, folder: &Path, name: &str, contents: &[u8]) {
    let path = folder.join("out.raw");
    run(agents, &format!("volume export {name} {}", path.display()));
    assert!(
        std::fs::read(&path).unwrap()[..contents.len()] == *contents,
        "{name} has changed"
    );
    std::fs::remove_file(path).unwrap();
}

fn shared_bytes(status: &Value) -> u64 {
    status[0]["shared_bytes"].as_u64().unwrap()
}

#[test]
#[ignore = ".ci/full slow"]
fn equal_blocks_of_several_volumes_are_shared_and_copied_back() {
    let folder = folder();
    let folder = folder.path();
    let mut agents = secure_cluster(folder, 3, 256);
    run(&agents, "pool set default --ec 2+1");
    let first = image(1);
    let shifted = [&image(2)[..3 * 4096], &first[..]].concat();
    let volumes = [("a", &first), ("b", &shifted), ("c", &first)];
    for (name, contents) in volumes {
        import(&agents, folder, name, contents);
    }
    let estimate = run(&agents, "dedup estimate default");
    assert_eq!(
        (&estimate["saving_bytes"], &estimate["is_exact"]),
        (&json!(2 * IMAGE_BYTES), &json!(true))
    );
    expect_error(
        &agents,
        "dedup start default",
        4,
        &["weft pool set default --dedup on"],
    );

    run(&agents, "snapshot create a s");
    run(&agents, "pool set default --dedup on");
    assert_eq!(
        shared_bytes(&run(&agents, "dedup status --wait")),
        3 * IMAGE_BYTES as u64
    );
    assert_eq!(run(&agents, "volume list").as_array().unwrap().len(), 3);
    assert_eq!(run(&agents, "snapshot list").as_array().unwrap().len(), 1);
    expect_error(&agents, "volume delete dedup-store.default", 4, &["not_allowed"]);
    run(&agents, "volume clone a@s clone");

    let owner = agents.owner("dedup-store.default").unwrap();
    agents.kill(owner).unwrap();
    for (name, contents) in volumes.into_iter().chain([("clone", &first)]) {
        expect_contents(&agents, folder, name, contents);
    }
    agents.start(owner).unwrap();
    agents.wait_for_drives(3).unwrap();

    run(&agents, "pool set default --dedup off");
    let status = run(&agents, "dedup status default --wait");
    assert_eq!(
        (&status[0]["state"], &status[0]["store"]),
        (&json!("off"), &Value::Null)
    );
    for (name, contents) in volumes.into_iter().chain([("a@s", &first)]) {
        expect_contents(&agents, folder, name, contents);
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn shared_blocks_survive_the_loss_of_all_metadata_and_go_with_their_volumes() {
    let folder = folder();
    let folder = folder.path();
    let mut agents = cluster(folder, 3, 256);
    run(&agents, "pool set default --ec 2+1 --dedup on");
    let contents = image(1);
    import(&agents, folder, "a", &contents);
    import(&agents, folder, "b", &contents);
    assert_eq!(
        shared_bytes(&run(&agents, "dedup start --wait")),
        2 * IMAGE_BYTES as u64
    );

    wait_for_catalogs(&agents, "\"dedup\":true");
    kill_all(&mut agents);
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);
    let (code, report) = recover(&agents, &["--yes", "--without", "dedup-store.default"]);
    assert!(code != 0, "{report}");
    weft_message::assert_says!(report, "store is doubtful, lost or left out");
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!(code, 0, "{report}");
    expect_contents(&agents, folder, "a", &contents);
    run(&agents, "volume delete a");
    assert_eq!(
        shared_bytes(&run(&agents, "dedup start --wait")),
        IMAGE_BYTES as u64
    );
    expect_contents(&agents, folder, "b", &contents);
    assert!(!has_check(&agents, "store_unavailable"));

    run(&agents, "volume delete b");
    let is_gone = |agents: &Agents| run(agents, "dedup status")[0]["store"].is_null();
    agents.wait_until("the store is deleted", is_gone).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn a_store_that_lacks_redundancy_gets_no_more_blocks() {
    let folder = folder();
    let folder = folder.path();
    let mut agents = cluster(folder, 4, 256);
    run(&agents, "pool set default --ec 3+1");
    let contents = image(3);
    for name in ["a", "b"] {
        import(&agents, folder, name, &contents);
    }
    run(&agents, "volume create strong --size 1MiB --ec 2+2");
    run(&agents, "pool set default --dedup on");
    run(&agents, "dedup status --wait");
    let store_code = |agents: &Agents| run(agents, "volume show dedup-store.default")["info"]["ec"].clone();
    assert_eq!(store_code(&agents), "2+2");
    run(&agents, "volume delete strong");
    agents
        .wait_until("the store follows its members", |agents| {
            store_code(agents) == "3+1"
        })
        .unwrap();
    run(&agents, "volume set a --ec 3+1 --wait");

    import(&agents, folder, "new", &contents);
    agents.kill(3).unwrap();
    let is_unsound = |agents: &Agents| {
        let map = cluster_map(agents).unwrap_or_default();
        map.volumes.values().any(|volume| {
            volume
                .services
                .store
                .as_ref()
                .is_some_and(|store| !store.is_sound)
        }) && run(agents, "volume show dedup-store.default")["info"]["health"] == "critical"
    };
    agents
        .wait_until("the store has lost a drive", is_unsound)
        .unwrap();
    run(&agents, "dedup start");
    let blocked = || run(&agents, "dedup status")[0]["blocked"].take();
    agents
        .wait_until("sharing waits", |_| blocked().is_string())
        .unwrap();
    weft_message::assert_says!(blocked(), "full redundancy");
    expect_contents(&agents, folder, "new", &contents);
    assert_eq!(run(&agents, "volume show new")["info"]["shared_bytes"], 0);
    agents.start(3).unwrap();
    assert_eq!(
        shared_bytes(&run(&agents, "dedup status --wait")),
        3 * IMAGE_BYTES as u64
    );
}
