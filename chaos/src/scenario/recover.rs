//! The metadata of all nodes goes back to a backup, or is lost, while hosts write. They wait until it is recovered.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::cluster::{Cluster, M, NODES, WAIT_LIMIT};
use super::figures::Round;
use super::observer::Observer;

/// Restores a backup in even rounds, and deletes the data directories in odd ones.
pub(super) fn run(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    (0..rounds).try_for_each(|round| lose_metadata(cluster, round % 2 == 0))
}

fn lose_metadata(cluster: &mut Cluster, restores: bool) -> anyhow::Result<()> {
    let backup = |data_dir: &Path| data_dir.with_extension("backup");
    let baseline = cluster.baseline()?;
    if restores {
        cluster.say("all agents are killed, and their data directories backed up");
        restart_all(cluster, |data_dir| {
            let copied = Command::new("cp")
                .arg("-a")
                .arg(data_dir)
                .arg(backup(data_dir))
                .status();
            ensure!(
                copied.context("run cp")?.success(),
                "cannot copy {}",
                data_dir.display()
            );
            Ok(())
        })?;
        cluster.wait_until_complete()?;
        cluster.baseline()?;
    }
    let name = if restores {
        "all data directories are restored"
    } else {
        "all data directories are lost"
    };
    cluster.say(name);
    let stopped = cluster.load.now();
    restart_all(cluster, |data_dir| {
        fs::remove_dir_all(data_dir)?;
        if restores {
            fs::rename(backup(data_dir), data_dir)?;
        }
        Ok(())
    })?;
    if restores {
        cluster.wait_until("the metadata is known to be outdated", |cluster| {
            Ok(cluster.observer.map()?.outdated.is_some())
        })?;
    }
    cluster.operate(&["recover", "--yes"])?;
    let recovered = cluster.load.now();
    // A client belongs to one generation.
    cluster.observer = Observer::new(
        &cluster.agents.control_addresses(),
        cluster.agents.identity(),
        WAIT_LIMIT,
    )?;
    let mut round = Round::new(name.to_owned());
    let resumed = cluster.measure_failover(&mut round, stopped, recovered)?;
    cluster.wait_until_complete()?;
    cluster.wait_for_health("healthy", M)?;
    let whole = cluster.load.now();
    cluster.record(round, baseline, &(resumed..whole))
}

/// Kills all agents, runs `change` on each data directory, and starts them again.
fn restart_all(cluster: &mut Cluster, change: impl Fn(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    (0..NODES).try_for_each(|node| cluster.agents.kill(node))?;
    cluster
        .agents
        .list
        .iter()
        .try_for_each(|agent| change(&agent.config.data_dir))?;
    (0..NODES).try_for_each(|node| cluster.agents.start(node))
}
