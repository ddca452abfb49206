//! A newcomer's cluster of three nodes, which has no spare failure domain.

use serde_json::json;

use super::{Follower, eventually, expect, json, verify_data, write_data};
use crate::common::{cluster, expect_error, folder, volume_with};
use weft_message::assert_says;
use weft_node::local_cluster::Agents;

#[test]
#[ignore = ".ci/full slow"]
fn a_cluster_of_three_is_set_up_restarted_and_lost_with_truthful_output() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let mut events = Follower::start(&agents, "events --follow --limit 1 scratch");
    pools_and_erasure_codes(&agents);
    events.line_with("deleted");
    events.interrupt();
    assert_eq!(events.finish(), (Some(0), String::new()));
    settings(&agents);

    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write_data(&agents, &subnqn);
    eventually(&agents, "volume list", 0, "16 MiB");
    expect(
        &agents,
        "volume move v --to n1",
        0,
        "pinned there until `weft volume set v --unpin`",
    );
    expect(&agents, "volume show v", 0, "n1 (pinned)");
    for line in ["drive drain n2-drive1", "node drain n2"] {
        expect(&agents, line, 4, "volume v needs 3 failure domains for 2+1");
    }
    expect_error(
        &agents,
        "drive remove n2-drive1",
        4,
        &["weft drive drain n2-drive1 --wait"],
    );
    expect_error(&agents, "drive remove n2-drive1 --erase", 4, &["in_use"]);
    expect_error(
        &agents,
        "volume set v --ec 4+2",
        4,
        &["too_few_domains", "needed=6"],
    );
    expect(&agents, "pool delete default", 4, "still has 1 volume");
    for line in [
        "drive out x",
        "node in x",
        "node drain x",
        "node ok-to-stop n1 x",
        "scrub start v x",
    ] {
        expect_error(&agents, line, 3, &["not_found", "name=x"]);
    }

    planned_restart(&mut agents);
    verify_data(&agents, &subnqn);
    loss_of_the_quorum(&mut agents);
}

fn pools_and_erasure_codes(agents: &Agents) {
    expect(agents, "status", 0, "default 2+1");
    expect(agents, "pool set default --ec 4+2", 0, "needs 6 servers");
    expect(agents, "status", 0, "weft pool set default --ec 2+1");
    expect(agents, "pool set default --ec 2+0", 2, "no parity");
    expect(
        agents,
        "pool set default --ec 3+2",
        0,
        "warning: a 3+2 volume needs 5 servers",
    );
    expect(
        agents,
        "pool set default --ec 2+1",
        0,
        "new volumes of pool default get 2+1",
    );
    expect(agents, "pool create other", 0, "created");
    expect(agents, "pool delete other", 0, "deleted");
    expect_error(agents, "pool delete other", 3, &["not_found"]);

    expect(
        agents,
        "volume create scratch --size 16MiB --ec 3+0",
        1,
        "destroys the volume",
    );
    expect(
        agents,
        "volume create scratch --size 16MiB --ec 3+0 --no-redundancy",
        0,
        "created",
    );
    agents.wait_until_served("scratch").unwrap();
    expect(agents, "volume set scratch", 2, "--unpin");
    expect(agents, "volume set scratch --unpin --wait", 2, "--ec");
    expect(agents, "volume set scratch --unpin", 0, "is not pinned");
    expect(agents, "volume delete scratch", 0, "deleted");
    let history = json(agents, "events scratch");
    let deleted = history
        .as_array()
        .unwrap()
        .iter()
        .find(|event| event["kind"] == "volume_deleted");
    assert!(
        deleted.unwrap()["actor"].as_str().unwrap().contains('@'),
        "{history}"
    );
    assert_eq!(json(agents, "events --limit 2").as_array().unwrap().len(), 2);
    expect(agents, "events --limit 0", 1, "use 1 to 8000");
}

fn settings(agents: &Agents) {
    let before = json(agents, "cluster show");
    expect(agents, "cluster set", 2, "--voters");
    expect(agents, "cluster set --rebuild-delay 10", 2, "such as 10m");
    expect(
        agents,
        "cluster set --voters 1 --scrub-period 400d",
        1,
        "400d is invalid",
    );
    expect(
        agents,
        "cluster set --voters 1 --rebuild-max-rate 1MiB/s",
        1,
        "exceed the maximum",
    );
    assert_eq!(json(agents, "cluster show"), before);
    let changed = json(
        agents,
        "cluster set --rebuild-delay 1h30m --critical-rebuild-delay 45s --rebuild-min-rate 8MiB/s \
         --rebuild-max-rate 1GiB --scrub-period off --drive-error-budget 7 --rebalance-data off --rebalance-owners off",
    );
    let expected = json!({
        "rebuild_delay_seconds": 5400, "critical_rebuild_delay_seconds": 45, "rebuild_min_mib_per_second": 8,
        "rebuild_max_mib_per_second": 1024, "scrub_period_seconds": 0, "drive_error_budget": 7,
        "rebalance_data": false, "rebalance_owners": false, "voters": 3, "node_timeout_seconds": 1,
        "stall_timeout_seconds": 4,
        "deallocate_mib_per_second": 256, "deallocation_paused": false,
    });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&changed[field], value, "{field}");
    }
    expect(agents, "cluster show", 0, "1h 30m");
}

fn planned_restart(agents: &mut Agents) {
    eventually(agents, "health", 0, "health   ok");
    eventually(agents, "node ok-to-stop n3", 0, "ok to stop n3");
    let refused = expect(agents, "node ok-to-stop n2 n3", 1, "volume v would be unreadable");
    assert_says!(refused, "needs 2 of its 3 voters");
    expect(agents, "node maintenance start n3 --for 8d", 1, "use 1s to 7d");
    expect(agents, "node maintenance start n3", 0, "in maintenance for 1h");

    agents.kill(2).unwrap();
    // Before the leader has noticed.
    expect(agents, "node maintenance start n2", 4, "may not stop now");
    expect(agents, "node ok-to-stop n2", 1, "NOT ok");
    eventually(agents, "health", 1, "volume_critical");
    eventually(agents, "node list", 0, "down, maintenance");
    expect(agents, "drive list", 0, "unreachable, maintenance");
    let shown = json(agents, "volume show v");
    assert_eq!(
        (&shown["info"]["health"], &shown["info"]["failures_to_spare"]),
        (&json!("critical"), &json!(0))
    );
    let status = expect(agents, "status", 0, "1 critical");
    assert_says!(status, "^health   warning", "!--ec");
    expect(agents, "node remove n2", 4, "needs 2 of its 3 voters");

    expect(
        agents,
        "rebuild watch --timeout 1s",
        4,
        "did not finish within 1s",
    );
    let mut watch = Follower::start(agents, "rebuild watch");
    watch.line_with("no rebuild starts while n3 is in maintenance");
    watch.interrupt();
    let (code, errors) = watch.finish();
    assert_eq!(code, Some(130), "{code:?}: {errors}");
    assert_says!(errors, "continues");

    agents.start(2).unwrap();
    expect(agents, "rebuild watch --timeout 2m", 0, "nothing is left");
    expect(agents, "node maintenance stop n3", 0, "has ended");
    expect(agents, "node maintenance stop n3", 0, "is not in maintenance");
    eventually(agents, "health", 0, "health   ok");
    expect(agents, "volume set v --unpin", 0, "no longer pinned to n1");
}

fn loss_of_the_quorum(agents: &mut Agents) {
    let owner = agents.owner("v").unwrap();
    for other in [1, 2].map(|step| (owner + step) % 3) {
        agents.kill(other).unwrap();
    }
    eventually(agents, "status", 5, "unavailable volumes: v (");
    let health = json(agents, "health");
    assert_eq!(
        (&health["status"], &health["checks"][0]["code"]),
        (&json!("error"), &json!("no_leader"))
    );
    assert_eq!(health["agents"][owner]["state"], "running", "{health}");
    agents.kill(owner).unwrap();
    expect(agents, "health", 2, "no_agent");
}
