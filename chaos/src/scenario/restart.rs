//! A rolling restart as the manual describes it, which must not copy any data.

use std::time::Duration;

use anyhow::ensure;
use weft_leader::drives::DECISION_INTERVAL;

use super::cluster::{Cluster, M, NODES};
use super::figures::{Figure, Round};
use super::loss::reset_delay;

/// The rebuild delay while a node is down. Only its maintenance mode then keeps a rebuild from starting.
const REBUILD_DELAY: Duration = Duration::from_secs(1);

/// Restarts one node in each round, starting with an owner.
pub(super) fn run(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    // The metric of moved chunks does not tell a rebuild from rebalancing.
    cluster.operate(&["cluster", "set", "--rebalance-data", "off"])?;
    cluster.wait_until_quiet()?;
    let first = cluster.choose_node(true, |_| true)?;
    (0..rounds).try_for_each(|round| restart(cluster, (first + round) % NODES))
}

fn restart(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    let name = cluster.name(node);
    let baseline = cluster.baseline()?;
    let (mut others, moved_before) = (cluster.incarnations()?, cluster.moved_bytes()?);
    others.remove(&node);
    cluster.insist(&["node", "ok-to-stop", &name])?;
    cluster.operate(&["node", "maintenance", "start", &name])?;
    cluster.operate(&[
        "cluster",
        "set",
        "--rebuild-delay",
        &format!("{}s", REBUILD_DELAY.as_secs()),
    ])?;

    cluster.say(&format!("stop {name}"));
    let stopped = cluster.end_agent(node, |agents, node| agents.terminate(&[node]))?;
    cluster.wait_until("the node is down", |cluster| {
        Ok(!cluster.incarnations()?.contains_key(&node))
    })?;
    let noticed = cluster.load.now();
    let mut round = Round::new(format!("node {name} restarts"));
    let resumed = cluster.measure_failover(&mut round, stopped, noticed)?;
    cluster.wait_until(
        "the node has been down for longer than the rebuild delay",
        |cluster| {
            let drives = cluster.drives_of(node)?;
            let is_out = drives.iter().any(|drive| drive.is_leaving());
            ensure!(!is_out, "a drive of {name} was given up during its maintenance");
            std::thread::sleep(Duration::from_millis(100));
            Ok(cluster.load.now() - noticed > REBUILD_DELAY + 2 * DECISION_INTERVAL)
        },
    )?;

    cluster.say(&format!("start {name}"));
    cluster.agents.start(node)?;
    cluster.wait_until_complete()?;
    let whole = cluster.load.now();
    reset_delay(cluster)?;
    cluster.operate(&["node", "maintenance", "stop", &name])?;
    cluster.wait_for_health("healthy", M)?;
    round.set(Figure::FullRedundancy, (whole - stopped).as_secs_f64());

    let moved = cluster.moved_bytes()? - moved_before;
    round.set(Figure::MovedMib, super::figures::mebibytes(moved));
    if moved > 0 {
        let copied = format!(
            "{} were rebuilt during the restart of {name}",
            weft_client::format_bytes(moved)
        );
        let mut now = cluster.incarnations()?;
        now.remove(&node);
        ensure!(now != others, copied);
        cluster.note(format!("{copied}, while another agent missed its heartbeats"));
        cluster.wait_until_quiet()?;
        cluster.load.run();
    }
    cluster.record(round, baseline, &(resumed..whole))
}
