//! Nodes and drives that are drained and removed under load.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use weft_node::local_cluster::Agents;
use weft_proto::id::DriveId;

use super::cluster::{Cluster, M, ids, succeeded};
use super::figures::{Figure, Round, mebibytes};

/// Interval at which `failures_to_spare` is read during a drain.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Drains a node and a drive in turn, of an owner and of another node. Each is destroyed once it is removed.
pub(super) fn run(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    let variants = [(true, true), (false, false), (true, false), (false, true)];
    for (round, (is_node, owner)) in variants.into_iter().cycle().take(rounds).enumerate() {
        let is_last = round + 1 == rounds;
        let node = cluster.choose_node(owner, |_| true)?;
        if is_node {
            let drives = ids(&cluster.drives_of(node)?);
            drain_and_remove(cluster, Some(node), &cluster.name(node), &drives)?;
            if !is_last {
                cluster.add_node()?;
            }
        } else {
            let (drive, path) = cluster.fullest_drive(node)?;
            drain_and_remove(cluster, None, &drive.name, &BTreeSet::from([drive.id]))?;
            std::fs::remove_file(&path)?;
            if is_last {
                // It is no longer among the files that a loss of the node deletes.
                cluster.agents.list[node]
                    .config
                    .drives
                    .retain(|drive| drive.path != path);
            } else {
                cluster.add_drive(node, &path)?;
            }
        }
        if !is_last {
            cluster.wait_until_quiet()?;
        }
    }
    Ok(())
}

/// Drains and removes `node`, or without one the drive of that `name`.
fn drain_and_remove(
    cluster: &mut Cluster,
    node: Option<usize>,
    name: &str,
    drives: &BTreeSet<DriveId>,
) -> anyhow::Result<()> {
    let noun = if node.is_some() { "node" } else { "drive" };
    let baseline = cluster.baseline()?;
    let incarnations = cluster.incarnations()?;
    cluster.wait_for_health("healthy", M)?;
    let (held, moved_before) = (cluster.observer.chunk_bytes_on(drives)?, cluster.moved_bytes()?);
    ensure!(
        held > 0,
        "{noun} {name} holds no data, so its drain shows nothing; use more --data"
    );

    let arguments = [noun, "drain", name, "--wait"];
    cluster.say(&format!("$ weft {}", arguments.join(" ")));
    let mut command = cluster.agents.command(&arguments);
    let started = cluster.load.now();
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // If the run fails first, the command ends when it loses the agents.
    let waiter = std::thread::spawn(move || child.wait_with_output());
    let (mut least_spare, mut emptied, mut sampled) = (M, None, None::<Instant>);
    cluster.wait_until("the drain ends", |cluster| {
        let has_ended = waiter.is_finished();
        if emptied.is_none() && cluster.observer.chunk_bytes_on(drives)? == 0 {
            emptied = Some(cluster.load.now());
        }
        if has_ended || sampled.is_none_or(|sampled| sampled.elapsed() >= SAMPLE_INTERVAL) {
            sampled = Some(Instant::now());
            let volumes = cluster.observer.health()?.volumes.into_values();
            least_spare = volumes.fold(least_spare, |least, volume| {
                least.min(volume.failures_to_spare.into())
            });
        }
        Ok(has_ended)
    })?;
    let drained = cluster.load.now();
    succeeded(
        &arguments,
        waiter
            .join()
            .map_err(|_| anyhow!("waiting for a command panicked"))??,
    )?;
    let emptied =
        emptied.ok_or_else(|| anyhow!("the drain has ended, and {noun} {name} still holds chunks"))?;
    let was_undisturbed = cluster.incarnations()? == incarnations;

    let mut round = Round::new(format!("{noun} {name} is drained"));
    cluster.measure_move(&mut round, emptied - started, moved_before)?;
    round.set(Figure::ChunkMib, mebibytes(held));
    let remove = [noun, "remove", name];
    if let Some(node) = node {
        cluster.say(&format!("$ weft {}", remove.join(" ")));
        // In one step, since the agent of a removed node soon exits by itself.
        cluster.end_agent(node, |agents, node| {
            succeeded(&remove, agents.weft(&remove)?)?;
            Agents::destroy(agents, node)
        })?;
    } else {
        cluster.operate(&remove)?;
    }
    cluster.measure_failover(&mut round, started, drained)?;
    if least_spare < M {
        let dropped = format!("failures_to_spare dropped to {least_spare} during the drain of {noun} {name}");
        ensure!(!was_undisturbed, dropped);
        cluster.note(format!("{dropped}, while an agent missed its heartbeats"));
    }
    cluster.record(round, baseline, &(started..emptied))?;
    cluster.wait_until_complete()
}
