//! Servers that return after `weft recover --accept-loss`.

use weft_message::assert_says;

use super::*;
use crate::common::{agents, expect_refusal, online, run};

/// Destroys all metadata, and recovers the cluster from the servers `present`. Returns the exit code and the report.
fn recover_from(agents: &mut Agents, present: &[usize]) -> (i32, Value) {
    kill_all(agents);
    (0..agents.list.len()).for_each(|node| lose_data_dir(agents, node));
    present.iter().for_each(|node| start(agents, *node));
    let (code, report) = recover(agents, &["--yes", "--accept-loss"]);
    assert_eq!(report["recovered"], true, "{report}");
    (code, report)
}

#[test]
#[ignore = ".ci/full slow"]
fn returned_servers_are_not_emptied_and_a_second_recovery_brings_the_volume_back() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 4, 128);
    let subnqn = volume_with(&agents, "v", "32MiB", "3+1");
    write(&agents, &subnqn, 0..96, 1);
    wait_for_catalogs(&agents, r#""volumes":[1]"#);
    let (_, report) = recover_from(&mut agents, &[0, 1]);
    assert_ne!(report["volumes"][0]["result"], "complete");
    let (code, refusal) = recover(&agents, &["--yes"]);
    assert_eq!(code, 4, "{refusal}");
    assert_says!(refusal, "no drive that an earlier recovery lacked");

    // The record of the missing drives outlasts a restart.
    (0..2).for_each(|node| agents.kill(node).unwrap());
    start_all(&mut agents);
    agents
        .wait_until("the cluster works", |agents| online(agents, 2))
        .unwrap();
    let join = format!("join --agent {}", agents.control_addresses()[2]);
    let health = String::from_utf8(agents.weft(&["health"]).unwrap().stdout).unwrap();
    assert_says!(health, "run `weft recover` again", "!reconnect");
    expect_refusal(&agents, &join, 4, "run `weft recover` again");
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!(
        (code, results(&report)),
        (0, json!([["v", "complete"]])),
        "{report}"
    );
    assert_eq!(report["returned_drives"], json!(["n3-drive1", "n4-drive1"]));
    assert_eq!(report["missing_drives"], json!([]));
    expect(&agents, &subnqn, 0..96, 1);
    expect_refusal(&agents, "recover --yes", 4, "needs no recovery");
    assert!(agents.panics().unwrap().is_empty());
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_that_was_served_without_a_returned_server_is_rewound_only_on_request() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 128);
    for drives in [2, 2, 0] {
        agents.set_drives(drives);
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "v", "16MiB", "1+1");
    write(&agents, &subnqn, 0..16, 1);
    let (code, report) = recover_from(&mut agents, &[0, 2]);
    assert_eq!((code, results(&report)), (0, json!([["v", "doubtful"]])));
    write(&agents, &subnqn, 0..8, 2);
    run(&agents, "snapshot create v held");
    run(&agents, "snapshot hold v@held audit");
    // Each snapshot publishes a root, which has the changes before it.
    run(&agents, "snapshot create v later");

    start(&mut agents, 1);
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!((code, &report["recovered"]), (4, &json!(false)), "{report}");
    assert_says!(report["volumes"][0]["notes"], "--rewind v");
    expect(&agents, &subnqn, 0..8, 2);
    assert_eq!(
        recover(&agents, &["--yes", "--accept-loss", "--rewind", "w"]).0,
        3
    );
    let rewind = "recover --yes --accept-loss --rewind v";
    expect_refusal(&agents, rewind, 4, "it is attached");
    run(
        &agents,
        &format!("volume detach v --host {}", crate::common::HOSTNQN),
    );
    run(&agents, "volume set v --label team=new --unlabel in-doubt");
    run(&agents, "snapshot create v detached");
    expect_refusal(&agents, rewind, 4, "has the hold audit");
    run(&agents, "snapshot release v@held audit");
    let reader = format!("v@later --host {}", crate::common::HOSTNQN);
    run(&agents, &format!("volume attach {reader}"));
    run(&agents, "snapshot create v read");
    expect_refusal(&agents, rewind, 4, "its later snapshot later is attached");
    run(&agents, &format!("volume detach {reader}"));
    run(&agents, "snapshot create v last");
    let (code, report) = recover(&agents, &["--yes", "--accept-loss", "--rewind", "v"]);
    assert_eq!((code, &report["recovered"]), (0, &json!(true)), "{report}");
    assert_says!(report, "deletes its snapshots held, later, detached, read, last");
    let map = crate::common::cluster_map(&agents).unwrap();
    let volume = map.volume_named("v").unwrap();
    assert_eq!(volume.services.last_snapshot, 5);
    assert!(volume.allowed_hosts.is_empty());
    assert_eq!(
        json!(volume.services.labels),
        json!({"in-doubt": "rewind", "team": "new"})
    );
    crate::common::attach(&agents, "v");
    expect(&agents, &subnqn, 0..16, 1);
    assert!(agents.panics().unwrap().is_empty());
}

#[test]
#[ignore = ".ci/full slow"]
fn a_store_and_its_members_are_rewound_only_together() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 256);
    for drives in [2, 2, 0] {
        agents.set_drives(drives);
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    run(&agents, "pool set default --ec 1+1 --dedup on");
    let subnqns = ["a", "b"].map(|name| volume_with(&agents, name, "16MiB", "1+1"));
    let share = |agents: &Agents, seed| {
        subnqns
            .iter()
            .for_each(|subnqn| write(agents, subnqn, 0..32, seed));
        // The second pass deletes the store's earlier snapshots.
        (0..2).for_each(|_| _ = run(agents, "dedup start --wait --timeout 2m"));
    };
    share(&agents, 1);
    assert_eq!(recover_from(&mut agents, &[0, 2]).0, 0);
    // Blocks are shared again only once the store has its redundancy back.
    agents.set_drives(2);
    let added = agents.add().unwrap();
    run(
        &agents,
        &format!("join --agent {}", agents.control_addresses()[added]),
    );
    share(&agents, 2);
    for name in ["a", "b"] {
        run(
            &agents,
            &format!("volume detach {name} --host {}", crate::common::HOSTNQN),
        );
        run(&agents, &format!("snapshot create {name} detached"));
    }

    start(&mut agents, 1);
    let rewind = "recover --yes --accept-loss --rewind";
    let store = "dedup-store.default";
    expect_refusal(&agents, &format!("{rewind} {store}"), 4, "add `--rewind b`");
    expect_refusal(
        &agents,
        &format!("{rewind} a"),
        4,
        &format!("add `--rewind {store}`"),
    );
    for (name, subnqn) in ["a", "b"].into_iter().zip(&subnqns) {
        crate::common::attach(&agents, name);
        expect(&agents, subnqn, 0..32, 2);
    }
    assert!(agents.panics().unwrap().is_empty());
}
