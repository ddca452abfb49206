//! `weft bench scale`: the real `apply`, placement, leader, map deltas and rebuild planner on the metadata of 1,000 servers,
//! beside those of 100. With `--quick` both are a tenth of that. There is no Raft log, network or drive.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use weft_incarnation::healing::count_rebuilds;
use weft_leader::drives::DrivePolicy;
use weft_leader::owners::OwnerPolicy;
use weft_leader::propose::propose_replacement;
use weft_proto::id::{DriveId, NodeId, VolumeId};
use weft_state::command::ReplacementRequest;
use weft_state::copy::StateCopy;
use weft_state::delta::{NodeView, ViewUpdate};
use weft_state::map::DriveState;
use weft_state::{BandPage, ClusterState, Command};
use weft_volume::usage::BandUsage;

use crate::fixture::large_cluster::{BANDS_PER_VOLUME, DRIVES_PER_SERVER, LargeCluster, VOLUMES_PER_SERVER};
use crate::machine::status_bytes;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// Repetitions of a short operation. Its figure is their median.
const SAMPLES: u64 = 500;

/// Nodes whose traffic is counted.
const WATCHERS: u32 = 10;

/// Ten times the input may cost ten times as much.
const LINEAR: Goal = Goal::RatioAtMost(10.0);

/// Goal for the time in which a voter applies no command, in µs.
const PAUSE: Goal = Goal::ValueAtMost(200_000.0);

/// What was measured, its unit, its goal and its value.
type Figure = (&'static str, &'static str, Goal, f64);

pub(crate) fn run(plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let servers = if plan.scale > 1 { 1000 } else { 100 };
    // The small one stays, so that the large one does not reuse its memory.
    let (_small, baselines) = measure(servers / 10)?;
    let (_large, figures) = measure(servers)?;
    for ((workload, unit, goal, value), (.., baseline)) in figures.into_iter().zip(baselines) {
        let heading = Heading {
            stage: "scale",
            workload: workload.to_owned(),
            unit,
            baseline_description: "a tenth of the cluster",
            goal: Some(goal),
            processes: 1,
            drive_kind: "none",
        };
        output.row(Row::counted(heading, value, baseline));
    }
    let volumes = servers * VOLUMES_PER_SERVER;
    output.note(format!(
        "scale: {servers} servers, {} drives, {volumes} volumes, {} bands",
        servers * DRIVES_PER_SERVER,
        volumes * BANDS_PER_VOLUME
    ));
    Ok(())
}

fn measure(servers: u32) -> anyhow::Result<(LargeCluster, Vec<Figure>)> {
    let mut cluster = LargeCluster::new(servers)?;
    let volumes = u64::from(servers * VOLUMES_PER_SERVER);
    let resident = || status_bytes("/proc/self/status", "VmRSS:").map(|bytes| bytes as f64);
    let before = resident()?;
    (1..=volumes).try_for_each(|volume| cluster.fill(VolumeId(volume)))?;
    let per_band = (resident()? - before) / (volumes * u64::from(BANDS_PER_VOLUME)) as f64;
    let registrations: usize = cluster
        .state
        .map
        .drives
        .values()
        .map(|drive| drive.registrations.len())
        .sum();
    cluster.start_deltas();
    let grant = median_micros(SAMPLES, |sample| {
        cluster.grant(VolumeId(sample * 7919 % volumes + 1), 1).map(drop)
    })?;
    let idle_leader = median_micros(9, |_| cluster.lead())?;
    let mut figures = vec![
        ("place and grant a band", "µs", Goal::ValueAtMost(1000.0), grant),
        (
            "a voter's memory for each band",
            "bytes",
            Goal::RatioAtMost(1.5),
            per_band,
        ),
        (
            "drives that an agent is registered with",
            "drives",
            LINEAR,
            registrations as f64 / f64::from(servers),
        ),
        (
            "the leader's round, with nothing to do",
            "µs",
            LINEAR,
            idle_leader,
        ),
    ];
    figures.extend(measure_pauses(&cluster)?);
    figures.extend(measure_rebuild(&mut cluster)?);
    figures.extend(measure_changes(&mut cluster, servers)?);
    Ok((cluster, figures))
}

/// Measures the leader's policies, and the work that holds commands up: their longest step, and the longest slice of a copy.
fn measure_pauses(cluster: &LargeCluster) -> anyhow::Result<[Figure; 4]> {
    let (state, reports) = (&cluster.state, cluster.reports());
    let mut drives = DrivePolicy::default();
    let longest_step = Cell::new(Duration::ZERO);
    let lend = |step: &mut dyn FnMut(&ClusterState)| {
        let began = Instant::now();
        step(state);
        longest_step.set(longest_step.get().max(began.elapsed()));
    };
    let of_drives = median_micros(9, |second| {
        drop(drives.decide_in_steps(Duration::from_secs(second), second, &reports, lend));
        lend(&mut |state| drop(state.observations(NodeId(1), 1, None, &reports)));
        Ok(())
    })?;
    let mut owners = OwnerPolicy::default();
    let of_owners = median_micros(9, |second| {
        drop(owners.plan(Duration::from_secs(second), &state.map, &reports));
        Ok(())
    })?;
    let mut slice_began = Instant::now();
    let mut copy = StateCopy::whole(state);
    let mut longest = Duration::ZERO;
    loop {
        let is_complete = copy.advance(state);
        longest = longest.max(std::mem::replace(&mut slice_began, Instant::now()).elapsed());
        if is_complete {
            break;
        }
    }
    ensure!(copy.state == *state, "the copy differs from the state");
    Ok([
        (
            "the leader's policies for drives and schedules, each second",
            "µs",
            LINEAR,
            of_drives,
        ),
        (
            "the leader's policy for owners, each second",
            "µs",
            LINEAR,
            of_owners,
        ),
        (
            "the longest pause while the leader runs its policies",
            "µs",
            PAUSE,
            longest_step.get().as_secs_f64() * 1e6,
        ),
        (
            "the longest pause while a voter copies its state",
            "µs",
            PAUSE,
            longest.as_secs_f64() * 1e6,
        ),
    ])
}

/// Fails a drive, and plans as the owner of one of its bands does.
fn measure_rebuild(cluster: &mut LargeCluster) -> anyhow::Result<[Figure; 2]> {
    let (volume, owner) = (VolumeId(1), cluster.owner(VolumeId(1))?);
    let bands_of =
        |cluster: &LargeCluster, volume| cluster.state.bands(volume, BandPage::ALL).unwrap_or_default();
    let band = bands_of(cluster, volume)
        .pop()
        .context("the volume has no band")?;
    let drive = band.columns[0].drive;
    cluster.apply(Command::SetDriveState {
        drive,
        state: DriveState::Failed,
    })?;
    let map = &cluster.state.map;
    let usage = |band| BandUsage {
        band: Rc::new(band),
        sealed: true,
        holds_data: true,
        holds_map: false,
        live_blocks: 1 << 16,
    };
    let owned = map.owned_by(owner.incarnation);
    let owned = Vec::from_iter(owned.map(|volume| {
        (
            volume,
            bands_of(cluster, volume.id).into_iter().map(usage).collect(),
        )
    }));
    let plan = median_micros(9, |_| {
        ensure!(
            count_rebuilds(map, &owned) > 0,
            "no rebuild was planned for {drive}"
        );
        Ok(())
    })?;
    let replace = median_micros(SAMPLES, |request| {
        let request = ReplacementRequest {
            volume,
            epoch: owner.epoch,
            request,
            band: band.id,
            column: 0,
            version: band.version,
        };
        Ok(propose_replacement(&cluster.state, &request).map(drop)?)
    })?;
    Ok([
        (
            "an owner's rebuild plan after a drive has failed",
            "µs",
            LINEAR,
            plan,
        ),
        ("place a rebuilt chunk", "µs", Goal::ValueAtMost(1000.0), replace),
    ])
}

/// Creates volumes and restarts a server, and counts what the leader sends to other agents.
fn measure_changes(cluster: &mut LargeCluster, servers: u32) -> anyhow::Result<[Figure; 5]> {
    let (mut views, mut first_bytes) = (Vec::new(), 0);
    for node in (0..WATCHERS).map(|index| NodeId(1 + index * servers / WATCHERS)) {
        let (view, part) = NodeView::new(node, &cluster.state.map);
        first_bytes += encoded_bytes(&part)?;
        views.push(view);
    }
    let mut sent = |cluster: &LargeCluster| {
        let versions = cluster.versions.as_ref().context("the cluster makes no deltas")?;
        let sizes = views.iter_mut().map(|view| match view.update(versions, false) {
            ViewUpdate::Delta(delta) => encoded_bytes(&delta),
            ViewUpdate::None => Ok(0),
            ViewUpdate::Outdated => anyhow::bail!("a view has fallen behind"),
        });
        sizes.sum::<anyhow::Result<usize>>()
    };
    let (mut times, mut creation_bytes) = (Vec::new(), 0);
    for _ in 0..SAMPLES {
        times.push(median_micros(1, |_| cluster.create_volume())?);
        creation_bytes += sent(cluster)?;
    }
    cluster.lead()?;
    sent(cluster)?;
    let (node, incarnation) = (NodeId(servers), cluster.incarnation(NodeId(servers))?);
    let failover = median_micros(1, |_| {
        cluster
            .apply(Command::MarkDead { incarnation })
            .and_then(|_| cluster.lead())
    })?;
    let mut restart_bytes = sent(cluster)?;
    let registered = cluster
        .state
        .map
        .drives
        .values()
        .filter(|drive| drive.is_registered(incarnation));
    for drive in Vec::<DriveId>::from_iter(registered.map(|drive| drive.id)) {
        cluster.apply(Command::RecordFenced {
            incarnation,
            drives: BTreeSet::from([drive]),
        })?;
        restart_bytes += sent(cluster)?;
    }
    cluster.start_agent(node)?;
    cluster.register_initially(node)?;
    restart_bytes += sent(cluster)?;
    let each = |bytes: usize| bytes as f64 / f64::from(WATCHERS);
    Ok([
        ("create a volume, with its delta", "µs", LINEAR, median(times)),
        (
            "declare a server dead and assign its volumes",
            "µs",
            LINEAR,
            failover,
        ),
        ("an agent's first map", "KiB", LINEAR, each(first_bytes) / 1024.0),
        (
            "an agent's traffic for each new volume",
            "bytes",
            LINEAR,
            each(creation_bytes) / SAMPLES as f64,
        ),
        (
            "an agent's traffic when another restarts",
            "KiB",
            LINEAR,
            each(restart_bytes) / 1024.0,
        ),
    ])
}

/// Returns the size of `value` on the wire, without its envelope.
fn encoded_bytes(value: &impl serde::Serialize) -> anyhow::Result<usize> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes)?;
    Ok(bytes.len())
}

fn median_micros(samples: u64, mut work: impl FnMut(u64) -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let time = |sample| {
        let started = Instant::now();
        work(sample).map(|()| started.elapsed().as_secs_f64() * 1e6)
    };
    Ok(median((0..samples).map(time).collect::<anyhow::Result<_>>()?))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
