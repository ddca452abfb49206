//! Nodes and drives that are lost for good, and their rebuild.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::ensure;
use weft_node::local_cluster::Agents;
use weft_proto::id::DriveId;
use weft_state::ClusterMap;
use weft_state::healing::Policy;
use weft_state::map::Drive;

use super::cluster::{COLUMNS, Cluster, M, all_served, ids};
use super::figures::{Figure, Round, mebibytes};

/// The rebuild delay of rounds in which the leader starts the rebuild.
const SHORT_DELAY: &str = "2s";

/// What starts a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// The operator's `out`.
    Out,
    /// The end of the rebuild delay.
    Delay,
    /// The drive's failure, which its agent reports.
    Failure,
}

/// What is lost, and the state before.
struct Loss {
    /// `node` or `drive`, and its name.
    subject: [String; 2],
    drives: BTreeSet<DriveId>,
    start: Start,
    /// The hosts' latencies.
    baseline: Vec<Duration>,
    /// Bytes of chunks on the lost drives, and on all drives.
    lost_bytes: u64,
    all_bytes: u64,
    moved_before: u64,
}

impl Loss {
    fn prepare(
        cluster: &Cluster,
        [noun, name]: [&str; 2],
        drives: BTreeSet<DriveId>,
        start: Start,
        baseline: Vec<Duration>,
    ) -> anyhow::Result<Self> {
        let lost_bytes = cluster.observer.chunk_bytes_on(&drives)?;
        ensure!(
            lost_bytes > 0,
            "{noun} {name} holds no data, so its loss shows nothing; use more --data"
        );
        Ok(Self {
            subject: [noun, name].map(str::to_owned),
            drives,
            start,
            baseline,
            lost_bytes,
            all_bytes: cluster.observer.chunk_bytes()?.values().sum(),
            moved_before: cluster.moved_bytes()?,
        })
    }
}

/// Loses an owner or another node in each round, with either start of the rebuild.
pub(super) fn lose_nodes(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    let variants = [
        (true, Start::Out),
        (false, Start::Delay),
        (false, Start::Out),
        (true, Start::Delay),
    ];
    for (round, (owner, start)) in variants.into_iter().cycle().take(rounds).enumerate() {
        if round > 0 {
            replace_node(cluster)?;
        }
        let baseline = cluster.baseline()?;
        lose_node(cluster, owner, start, baseline)?;
    }
    Ok(())
}

/// Loses a node `rounds` times on an idle cluster that took sequential writes at `write_rate` MiB/s, and then as often
/// under load.
pub(super) fn measure_rate(cluster: &mut Cluster, rounds: usize, write_rate: f64) -> anyhow::Result<()> {
    cluster.wait_until_quiet()?;
    for round in 0..2 * rounds {
        if round > 0 {
            replace_node(cluster)?;
        }
        let baseline = if round < rounds {
            Vec::new()
        } else {
            cluster.baseline()?
        };
        lose_node(cluster, false, Start::Out, baseline)?;
    }
    for round in &mut cluster.report.rounds {
        for (rate, ratio) in [
            (Figure::IdleChunkRate, Figure::IdleChunkRatio),
            (Figure::IdleDataRate, Figure::IdleDataRatio),
        ] {
            if let Some(rate) = round.figures.get(&rate).copied() {
                round.set(ratio, rate / write_rate);
            }
        }
    }
    Ok(())
}

fn replace_node(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.add_node()?;
    cluster.wait_until_quiet().map(drop)
}

fn lose_node(
    cluster: &mut Cluster,
    owner: bool,
    start: Start,
    baseline: Vec<Duration>,
) -> anyhow::Result<()> {
    let node = cluster.choose_node(owner, |_| true)?;
    let (name, drives) = (cluster.name(node), ids(&cluster.drives_of(node)?));
    set_delay(cluster, start)?;
    let event = format!(
        "node {name}{} is lost for good",
        if owner { ", an owner," } else { "" }
    );
    cluster.say(&event);
    let loss = Loss::prepare(cluster, ["node", &name], drives, start, baseline)?;
    let at = cluster.end_agent(node, Agents::destroy)?;
    rebuild_and_remove(cluster, Round::new(event), loss, at)
}

/// Loses a drive in each round: under its running agent, or while the agent restarts, so that it is only absent.
pub(super) fn lose_drives(cluster: &mut Cluster, rounds: usize) -> anyhow::Result<()> {
    let starts = [Start::Failure, Start::Out, Start::Delay];
    for (round, start) in starts.into_iter().cycle().take(rounds).enumerate() {
        let baseline = cluster.baseline()?;
        let node = cluster.choose_node(round % 2 == 0, |_| true)?;
        let (drive, path) = cluster.fullest_drive(node)?;
        let event = match start {
            Start::Failure => format!("drive {} fails for good", drive.name),
            _ => format!(
                "{} crashes, and restarts without drive {}",
                cluster.name(node),
                drive.name
            ),
        };
        cluster.say(&event);
        let loss = Loss::prepare(
            cluster,
            ["drive", &drive.name],
            BTreeSet::from([drive.id]),
            start,
            baseline,
        )?;
        let at = match start {
            Start::Failure => cluster.load.now(),
            _ => cluster.end_agent(node, Agents::kill)?,
        };
        fs::remove_file(&path)?;
        if start != Start::Failure {
            restart_without(cluster, node, drive.id)?;
        }
        // Only now, or the node's other drive might be marked out too.
        set_delay(cluster, start)?;
        rebuild_and_remove(cluster, Round::new(event), loss, at)?;
        if round + 1 < rounds {
            cluster.add_drive(node, &path)?;
            cluster.wait_until_quiet()?;
        }
    }
    Ok(())
}

fn restart_without(cluster: &mut Cluster, node: usize, lost: DriveId) -> anyhow::Result<()> {
    cluster.agents.start(node)?;
    cluster.wait_until("the agent serves its other drive", |cluster| {
        let (drives, map) = (cluster.drives_of(node)?, cluster.observer.map()?);
        Ok(drives
            .iter()
            .all(|drive| map.in_service(drive) == (drive.id != lost)))
    })
}

fn set_delay(cluster: &mut Cluster, start: Start) -> anyhow::Result<()> {
    match start {
        Start::Delay => cluster.operate(&["cluster", "set", "--rebuild-delay", SHORT_DELAY]),
        Start::Out | Start::Failure => Ok(()),
    }
}

/// Restores the default, with which an agent that a busy machine stalls starts no rebuild.
pub(super) fn reset_delay(cluster: &mut Cluster) -> anyhow::Result<()> {
    let default = format!("{}s", Policy::default().rebuild_delay_seconds);
    cluster.operate(&["cluster", "set", "--rebuild-delay", &default])
}

fn all_of(map: &ClusterMap, drives: &BTreeSet<DriveId>, holds: impl Fn(&Drive) -> bool) -> bool {
    drives
        .iter()
        .all(|drive| map.drives.get(drive).is_some_and(&holds))
}

/// Waits until the cluster has `drives` out of service, and returns when that was.
fn wait_until_noticed(cluster: &mut Cluster, drives: &BTreeSet<DriveId>) -> anyhow::Result<Duration> {
    cluster.wait_until("the cluster notices the loss", |cluster| {
        let map = cluster.observer.map()?;
        Ok(all_of(&map, drives, |drive| !map.in_service(drive)))
    })?;
    Ok(cluster.load.now())
}

/// Sees a loss that happened `at` through its rebuild, and removes what was lost from the cluster.
fn rebuild_and_remove(
    cluster: &mut Cluster,
    mut round: Round,
    loss: Loss,
    at: Duration,
) -> anyhow::Result<()> {
    let [noun, name] = loss.subject.each_ref().map(String::as_str);
    let Loss {
        lost_bytes,
        all_bytes,
        moved_before,
        ..
    } = loss;
    let noticed = wait_until_noticed(cluster, &loss.drives)?;
    let started = if loss.start == Start::Out {
        cluster.wait_until("all volumes are served", |cluster| {
            Ok(all_served(&cluster.observer.map()?))
        })?;
        cluster.wait_for_health("degraded", M - 1)?;
        let verdict = cluster.attempt(&["health"])?.status;
        ensure!(
            !verdict.success(),
            "`weft health` says ok while {noun} {name} is missing"
        );
        let started = cluster.load.now();
        cluster.operate(&[noun, "out", name])?;
        started
    } else {
        cluster.wait_until("the leader starts the rebuild", |cluster| {
            Ok(all_of(&cluster.observer.map()?, &loss.drives, Drive::is_leaving))
        })?;
        cluster.say("the leader has started the rebuild");
        cluster.load.now()
    };
    cluster.wait_until("no band has a column on the lost drives", |cluster| {
        Ok(cluster.observer.chunk_bytes_on(&loss.drives)? == 0)
    })?;
    let whole = cluster.load.now();

    let resumed = cluster.measure_failover(&mut round, at, noticed)?;
    cluster.measure_move(&mut round, whole - started, moved_before)?;
    round.set(Figure::FullRedundancy, (whole - at).as_secs_f64());
    round.set(Figure::ChunkMib, mebibytes(lost_bytes));
    if !cluster.load.is_running() {
        let seconds = (whole - started).as_secs_f64();
        // A band has at most one column on a node.
        let share = (lost_bytes * COLUMNS as u64) as f64 / all_bytes as f64;
        round.set(Figure::IdleChunkRate, mebibytes(lost_bytes) / seconds);
        round.set(
            Figure::IdleDataRate,
            share * mebibytes(cluster.load.bulk.bytes()) / seconds,
        );
    }
    cluster.record(round, loss.baseline, &(started.max(resumed)..whole))?;

    if loss.start == Start::Delay {
        reset_delay(cluster)?;
    }
    cluster.wait_for_health("healthy", M)?;
    cluster.insist(&[noun, "remove", name])?;
    cluster.wait_until_complete()
}

/// Loses m more nodes at once under load, an owner among them. With `drives_only` their agents live on without drives.
///
/// A band that a scenario has left with a missing or wrong column is unreadable afterwards, if it has columns on these
/// nodes. Where six nodes are left, every band has.
pub(super) fn lose_m_more(cluster: &mut Cluster, drives_only: bool) -> anyhow::Result<()> {
    cluster.load.run();
    cluster.wait_for_hosts(cluster.load.now())?;
    cluster.wait_until_complete()?;
    cluster.wait_for_health("healthy", M)?;
    cluster.observer.check_placement()?;
    let (mut nodes, mut drives) = (Vec::new(), BTreeSet::new());
    while nodes.len() < M {
        let node = cluster.choose_node(nodes.is_empty(), |node| !nodes.contains(&node))?;
        drives.extend(ids(&cluster.drives_of(node)?));
        nodes.push(node);
    }
    let names = Vec::from_iter(nodes.iter().map(|node| cluster.name(*node))).join(" and ");
    let event = format!(
        "{}{names} are lost for good",
        if drives_only { "all drives of " } else { "" }
    );
    cluster.say(&event);
    let at = cluster.load.now();
    for node in nodes {
        if drives_only {
            // The drive of the last round has not been replaced.
            let paths = cluster.agents.list[node]
                .config
                .drives
                .iter()
                .map(|drive| &drive.path);
            paths.filter(|path| path.exists()).try_for_each(fs::remove_file)?;
        } else {
            cluster.end_agent(node, Agents::destroy)?;
        }
    }
    let noticed = wait_until_noticed(cluster, &drives)?;
    let mut round = Round::new(event);
    let resumed = cluster.measure_failover(&mut round, at, noticed)?;
    cluster.record(round, Vec::new(), &(resumed..resumed))?;
    let (health, spare) = cluster.weakest_volume()?;
    cluster.say(&format!(
        "the weakest volume is {health}, with {spare} failures to spare"
    ));
    ensure!(health != "lost", "a volume is reported lost after m failures");
    Ok(())
}
