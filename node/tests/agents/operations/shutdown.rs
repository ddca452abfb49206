//! The whole cluster, off and on.

use std::time::Duration;

use serde_json::json as value;
use weft_node::local_cluster::Agents;

use super::{eventually, expect, json, verify_data, write_data};
use crate::common::{
    cluster, connect, expect_chunk, expect_error, folder, metric, on_host, volume_with, write_chunk,
};

/// Waits until health has no finding but the shutdown, which waits for these nodes.
fn expect_awaited(agents: &Agents, nodes: &[&str]) {
    let holds = |agents: &Agents| json(agents, "health")["checks"][0]["subjects"] == value!(nodes);
    agents
        .wait_until("health names the awaited nodes", holds)
        .unwrap();
    let health = json(agents, "health");
    assert_eq!(
        (&health["status"], &health["checks"][0]["code"]),
        (&value!("ok"), &value!("cluster_shut_down"))
    );
}

#[test]
fn servers_stop_and_start_in_any_order_without_a_rebuild_or_a_warning() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 4, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write_data(&agents, &subnqn);
    let owner = agents.owner("v").unwrap();
    expect(&agents, "cluster shutdown --grace 2h", 1, "use 0s to 1h");
    expect(&agents, "cluster shutdown", 0, "may stop now");
    expect(&agents, "cluster shutdown --grace 0s", 0, "may stop now");
    expect_error(&agents, "snapshot create v s", 4, &["shut_down"]);
    expect(&agents, "volume list", 0, "closed");
    expect(&agents, "dedup estimate default", 4, "the cluster is shut down");
    expect(&agents, "cluster set --rebuild-delay 1s", 0, "");
    agents.terminate(&[0]).unwrap();
    agents.kill(2).unwrap();
    expect(
        &agents,
        "cluster shutdown",
        5,
        "no leader replies; the cluster was shut down",
    );
    agents.kill(1).unwrap();
    agents.terminate(&[3]).unwrap();

    // It has no vote, and so no metadata.
    agents.start(3).unwrap();
    expect_awaited(&agents, &["n1", "n2", "n3"]);
    agents.start(2).unwrap();
    expect_awaited(&agents, &["n1", "n2"]);
    assert_eq!(agents.metric(2, "weft_cluster_shut_down", ""), Some(1.0));
    agents.start(1).unwrap();
    expect_awaited(&agents, &["n1"]);
    // Several times the rebuild delay.
    std::thread::sleep(Duration::from_secs(4));
    eventually(&agents, "cluster set --rebuild-delay 10m", 0, "");
    agents.start(0).unwrap();
    agents.wait_until_served("v").unwrap();
    assert_eq!(agents.owner("v").unwrap(), owner);
    verify_data(&agents, &subnqn);
    eventually(&agents, "health", 0, "");
    let events = expect(&agents, "events --limit 200", 0, "serves its volumes again");
    assert!(
        !events.contains("marked out") && !events.contains("fail"),
        "{events}"
    );
    assert_eq!(metric(&agents, "weft_volume_rebuilt_bytes_total"), 0.0);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_connected_host_waits_through_a_shutdown_that_is_called_off() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    expect(&agents, "cluster resume", 0, "is not shut down");
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        write_chunk(&device, 0, 1).await.unwrap();
        // On another thread, so that the host keeps its associations alive.
        let mut command = agents.command(&["cluster", "shutdown", "--grace", "1s"]);
        let output = tokio::task::spawn_blocking(move || command.output())
            .await
            .unwrap()
            .unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{output:?}");
        weft_message::assert_says!(warnings, "hosts are still connected to v;");
        let mut written = Box::pin(write_chunk(&device, 1, 1));
        assert!(
            tokio::time::timeout(Duration::from_secs(1), &mut written)
                .await
                .is_err()
        );
        expect(&agents, "cluster resume", 0, "has resumed");
        written.await.unwrap();
        expect_chunk(&device, 0, 1).await;
        expect_chunk(&device, 1, 1).await;
    });
}
