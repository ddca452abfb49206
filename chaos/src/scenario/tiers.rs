//! Volumes with a fast tier: it is removed and added again, and they move between pools, while owners are killed.

use weft_node::local_cluster::Agents;
use weft_proto::media::Media;

use super::cluster::{Cluster, M};
use super::figures::{Figure, Round};

/// The first drive of each node holds capacity, and the second is fast.
pub(super) const MEDIA: [Media; 2] = [Media::LARGE_QLC, Media::SCM];

/// Makes the pools, before there are volumes.
pub(super) fn create_pools(agents: &Agents) -> anyhow::Result<()> {
    for line in [
        "pool create fast --class scm --ec 1+2",
        "pool create other --class scm --ec 3+2",
        "pool set default --class qlc",
        "pool set default --fast-pool fast",
    ] {
        agents.weft_ok(&Vec::from_iter(line.split(' ')))?;
    }
    Ok(())
}

/// Makes one change in each round, kills an owner, and waits until all data is where it belongs.
pub(super) fn run(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    let changes: [&[&str]; 5] = [
        &["volume set v0 --pool other", "volume set v0 --cancel-move"],
        &["pool set default --no-fast-pool"],
        &["pool set default --fast-pool fast"],
        &["volume set v1 --pool other"],
        &["volume set v1 --pool default"],
    ];
    changes
        .into_iter()
        .cycle()
        .take(rounds)
        .try_for_each(|lines| change(cluster, lines))
}

/// The owner is killed after the first of the commands.
fn change(cluster: &mut Cluster, lines: &[&str]) -> anyhow::Result<()> {
    let baseline = cluster.baseline()?;
    let mut round = Round::new(lines.join(", then "));
    let started = cluster.load.now();
    for (index, line) in lines.iter().enumerate() {
        cluster.insist(&Vec::from_iter(line.split(' ')))?;
        if index == 0 {
            cluster.wait_for_hosts(cluster.load.now())?;
            restart_an_owner(cluster)?;
        }
    }
    cluster.wait_until("all bands are in their volumes' pools", |cluster| {
        let map = cluster.observer.map()?;
        let mut volumes = map.volumes.values();
        Ok(!volumes.any(|volume| volume.tiers.is_displaced || map.awaits_epoch(volume)))
    })?;
    let ended = cluster.load.now();
    round.set(Figure::MoveTime, (ended - started).as_secs_f64());
    cluster.wait_for_health("healthy", M)?;
    cluster.record(round, baseline, &(started..ended))
}

fn restart_an_owner(cluster: &mut Cluster) -> anyhow::Result<()> {
    let node = cluster.choose_node(true, |_| true)?;
    cluster.say(&format!("kill {}", cluster.name(node)));
    let killed = cluster.end_agent(node, Agents::kill)?;
    cluster.wait_for_hosts(killed)?;
    cluster.agents.start(node)?;
    cluster.wait_until_complete()
}
