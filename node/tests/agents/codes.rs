//! One cause has one code, with the same values, whichever command or request meets it.

use serde_json::json;
use weft_node::config::ApiConfig;
use weft_node::local_cluster::Agents;

use crate::common::{HOSTNQN, expect_error, folder, outcome, run};
use crate::http::{Http, cluster};

#[test]
fn a_cause_has_one_code_in_every_command_and_request() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let api = Http::new(&agents, 0);
    run(&agents, "pool set default --trash 1h");
    run(&agents, "volume create v --size 8MiB");
    run(&agents, "snapshot create v s");
    run(&agents, &format!("volume attach v@s --host {HOSTNQN}"));
    let in_use = ["in_use", "noun=snapshot", "name=v@s"];
    expect_error(&agents, "snapshot delete v s", 4, &in_use);
    run(&agents, "volume clone v@s clone");
    expect_error(&agents, "snapshot delete v s --force", 4, &in_use);

    run(&agents, "volume create gone --size 8MiB");
    run(&agents, "volume delete gone");
    expect_error(&agents, "trash restore gone --as v", 4, &["name_taken", "name=v"]);

    let missing = api.expect(404, "GET volumes/v/snapshots/none", json!(null));
    assert_eq!(missing["values"], json!({ "noun": "snapshot", "name": "v@none" }));
    assert_eq!(
        outcome(&agents, "snapshot delete v none").1["values"],
        missing["values"]
    );
    assert_eq!(
        api.expect(409, "POST volumes", json!({ "name": "w" }))["code"],
        "invalid"
    );

    let (exit, usage) = outcome(&agents, &format!("volume create w --size {}", "x".repeat(60_000)));
    assert_eq!((exit, &usage["code"]), (Some(2), &json!("invalid")));
    assert!(usage.to_string().len() < 4000, "{usage}");

    let too_large = "volume set huge --guarantee --label a=b --max-iops 500";
    run(&agents, "volume create huge --size 100GiB");
    expect_error(&agents, too_large, 4, &["no_room", "pool=default"]);
    let huge = api.get("volumes/huge");
    assert_eq!(
        (&huge["labels"], &huge["qos"]["max_iops"]),
        (&json!({}), &json!(0))
    );

    run(&agents, "cluster shutdown");
    expect_error(&agents, "volume export v -", 4, &["shut_down"]);
}

#[test]
#[ignore = ".ci/full slow"]
fn an_outage_has_its_codes() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, false, ApiConfig::default());
    run(&agents, "volume create base --size 8MiB --ec 3+0 --no-redundancy");
    run(&agents, "snapshot create base s");
    run(&agents, "volume clone base@s clone --ec 1+1 --no-flatten");
    agents.wait_until_served("clone").unwrap();
    agents.kill(2).unwrap();
    let waits = |agents: &Agents| {
        let shown = agents.weft_json(&["volume", "show", "clone"]);
        shown.is_ok_and(|shown| shown["info"]["state"] == "waiting_for_base")
    };
    agents.wait_until("the clone waits for its base", waits).unwrap();
    let image = folder.path().join("clone.raw");
    let export = format!("volume export clone {}", image.display());
    expect_error(&agents, &export, 4, &["weft health"]);

    agents.kill(1).unwrap();
    let has_no_leader = |agents: &Agents| outcome(agents, "status").1["code"] == "no_leader";
    agents
        .wait_until("the status has the code", has_no_leader)
        .unwrap();
}
