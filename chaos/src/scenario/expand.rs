//! New nodes and drives, which take their share of the data.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use weft_client::view;
use weft_proto::id::DriveId;

use super::cluster::{Cluster, M};
use super::figures::{Figure, Round};

/// The load goes on for this long after the first chunk has moved. The rest moves without it.
const LOADED_TIME: Duration = Duration::from_secs(3);

/// Adds a node under load, a node to an idle cluster, and a drive under load. Only the idle rounds state the bytes
/// moved over the least possible: under load, new writes fill the new drives too, which flatters that figure.
pub(super) fn run(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    for round in 0..rounds {
        let (is_idle, is_drive) = (round % 3 == 1, round % 3 == 2);
        let baseline = if is_idle {
            cluster.wait_until_quiet()?;
            Vec::new()
        } else {
            cluster.baseline()?
        };
        let (before, moved_before) = (usage(cluster)?, cluster.moved_bytes()?);
        let (event, started) = if is_drive {
            add_drive(cluster, round / 3)?
        } else {
            add_node(cluster)?
        };
        cluster.wait_until("data moves to the new drives", |cluster| {
            std::thread::sleep(Duration::from_millis(100));
            Ok(cluster.moved_bytes()? > moved_before)
        })?;
        let loaded_end = cluster.load.now() + LOADED_TIME;
        cluster.wait_until("the load has had its time", |cluster| {
            Ok(is_idle || cluster.load.now() >= loaded_end)
        })?;
        let paused = cluster.load.now();
        let ended = cluster.wait_until_quiet()?;

        let mut round = Round::new(format!(
            "{event}{}",
            if is_idle { " to an idle cluster" } else { "" }
        ));
        let moved = cluster.measure_move(&mut round, ended - started, moved_before)?;
        let after = usage(cluster)?;
        let sizes = Vec::from_iter(after.values().map(|bytes| (bytes >> 20).to_string()));
        cluster.say(&format!("MiB on each drive: {}", sizes.join(" ")));
        round.set(Figure::DistanceFromMean, 100.0 * distance_from_mean(&after));
        if is_idle {
            round.set(
                Figure::MovedOverLeast,
                moved as f64 / least_to_move(&before, after.len()),
            );
        }
        if !is_idle {
            cluster.load.run();
        }
        cluster.record(round, baseline, &(started..ended.min(paused)))?;
        cluster.wait_for_health("healthy", M)?;
    }
    Ok(())
}

fn add_node(cluster: &mut Cluster) -> anyhow::Result<(String, Duration)> {
    let started = cluster.add_node()?;
    let name = cluster.name(cluster.agents.list.len() - 1);
    Ok((format!("node {name} is added"), started))
}

/// Gives a node its third drive. With nine nodes or more, its share is less than one column of every band.
fn add_drive(cluster: &mut Cluster, node: usize) -> anyhow::Result<(String, Duration)> {
    let first = cluster.agents.list[node].config.drives.first();
    let path = first
        .context("a node has drives")?
        .path
        .with_file_name("added.img");
    let started = cluster.add_drive(node, &path)?;
    Ok((format!("a drive of {} is added", cluster.name(node)), started))
}

/// Returns the bytes of chunks on each drive of the cluster. All drives have the same size.
fn usage(cluster: &Cluster) -> anyhow::Result<BTreeMap<DriveId, u64>> {
    let (map, used) = (cluster.observer.map()?, cluster.observer.chunk_bytes()?);
    let drives = view::drives(&map).map(|drive| (drive.id, used.get(&drive.id).copied().unwrap_or(0)));
    Ok(drives.collect())
}

/// Returns the largest distance of a drive from the mean, as a share of the mean.
fn distance_from_mean(usage: &BTreeMap<DriveId, u64>) -> f64 {
    let mean = usage.values().sum::<u64>() as f64 / usage.len() as f64;
    let distances = usage.values().map(|bytes| (*bytes as f64 - mean).abs());
    distances.fold(0.0, f64::max) / mean
}

/// Returns the bytes that have to leave the drives of `before` for `drives` drives to hold the same.
fn least_to_move(before: &BTreeMap<DriveId, u64>, drives: usize) -> f64 {
    let mean = before.values().sum::<u64>() as f64 / drives as f64;
    before.values().map(|bytes| (*bytes as f64 - mean).max(0.0)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_lies_above_the_new_mean_has_to_move() {
        let usage = BTreeMap::from([(DriveId(1), 70), (DriveId(2), 40), (DriveId(3), 10)]);
        assert_eq!(least_to_move(&usage, 4), 50.0);
        assert_eq!(distance_from_mean(&usage), 0.75);
    }
}
