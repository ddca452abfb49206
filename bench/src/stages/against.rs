//! `weft bench --against PROGRAM`: this program beside another build of Weft, in turns.
//!
//! What a change is worth is a few per cent, and the speed of a shared machine moves by half within minutes. So both
//! builds serve at the same time, and one host asks them in turn, for a few milliseconds each: a difference of one or
//! two per cent shows through noise of fifty.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::LocalRuntime;
use weft_buffer::Bytes;
use weft_metadata::client::MetadataClient;

use crate::fixture::agents;
use crate::fixture::cluster::{Cluster, Peer};
use crate::fixture::target::{random, subnqn};
use crate::load::host::{Host, Idle};
use crate::load::payload::noise;
use crate::measure::pairs::measure;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};
use crate::{Agents, Node};

/// Of each side of a pair. Short, so that both have the same machine.
const WINDOW: Duration = Duration::from_millis(32);

/// Pairs for each that a row of the stages has. The interval of a hundred is one or two per cent to either side.
const PAIRS: usize = 8;

/// A row fails if this program is shown to be slower than this, beside the other one. Less than that is within what two
/// builds of one source differ by.
const RATE_MIN: f64 = 0.98;

/// A host of each program: the other one's, and this one's.
struct Pair {
    stage: &'static str,
    processes: u32,
    drive_kind: &'static str,
    other: Host,
    own: Host,
}

/// Compares both programs.
///
/// # Errors
/// The other program is none of Weft's, or older than `bench-peer`; a command fails.
pub(crate) fn run(node: &Node, program: &Path, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let own = std::env::current_exe()?;
    let programs = [program, own.as_path()];
    let payload: Bytes = noise(4096).into();
    targets(programs, &payload, plan, output)?;
    clusters(programs, &payload, plan, output)?;
    whole_agents(node, programs, &payload, plan, output)
}

fn targets(programs: [&Path; 2], payload: &Bytes, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    plan.cores.pin_to_subject()?;
    let targets = programs.map(|program| Peer::start(program, &[]));
    plan.cores.pin_to_host()?;
    let [other, own] = targets;
    let (other, own) = (other.with_context(|| not_ours(programs[0]))?, own?);
    for (connections, depth) in [(1, 1), (16, 1), (1, 32)] {
        let host = |peer: &Peer| Host::to_target(peer.address, &subnqn(), connections, payload);
        let mut pair = Pair {
            stage: "target",
            processes: 2,
            drive_kind: "memory",
            other: host(&other)?,
            own: host(&own)?,
        };
        for reads in [100, 0] {
            pair.compare(reads, connections, depth, plan, output)?;
        }
    }
    Ok(())
}

fn clusters(
    [other, own]: [&Path; 2],
    payload: &Bytes,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let other = Cluster::start(plan.cores, other).with_context(|| not_ours(other))?;
    let own = Cluster::start(plan.cores, own)?;
    let host = |cluster: &Cluster| Host::to_target(cluster.owner()?.address, &subnqn(), 1, payload);
    let mut pair = Pair {
        stage: "cluster",
        processes: 8,
        drive_kind: "memory",
        other: host(&other)?,
        own: host(&own)?,
    };
    for (reads, depth, idle) in [
        (0, 1, Idle::Sleep),
        (100, 128, Idle::GiveWay),
        (0, 128, Idle::GiveWay),
    ] {
        (pair.other.idle, pair.own.idle) = (idle, idle);
        pair.compare(reads, 1, depth, plan, output)?;
    }
    Ok(())
}

/// What `cluster` leaves out: the way of a command through an agent, leases, grants by Raft, drives behind io_uring.
fn whole_agents(
    node: &Node,
    [other, own]: [&Path; 2],
    payload: &Bytes,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    // As in `cluster`, the owner has a core to itself.
    let place = |index| match index {
        0 => plan.cores.pin_to_subject(),
        _ => plan.cores.pin_to_host(),
    };
    let mut other = agents::start(node, other, &folder.path().join("other"), place)?;
    let mut own = agents::start(node, own, &folder.path().join("own"), place)?;
    let host = |agents: &mut dyn Agents| {
        host_of_a_volume(node, agents, payload).map_err(|error| agents.explain(error))
    };
    let mut pair = Pair {
        stage: "agents",
        processes: agents::NODES as u32 + 1,
        drive_kind: "file",
        other: host(&mut *other)?,
        own: host(&mut *own)?,
    };
    // A queue of an agent holds 127. Writes come first, so that reads find something.
    for (reads, depth) in [(0, 127), (100, 127), (0, 1), (100, 1)] {
        pair.compare(reads, 1, depth, plan, output)?;
    }
    Ok(())
}

/// Creates a volume, and connects to its owner.
fn host_of_a_volume(node: &Node, agents: &dyn Agents, payload: &Bytes) -> anyhow::Result<Host> {
    let map = LocalRuntime::new()?.block_on(async {
        let client = MetadataClient::new(agents.control_addresses());
        let map = agents::create_volumes(node, &client, agents, 1).await?;
        agents::wait_until_served(&client, map, 1).await
    })?;
    let volume = map.volumes.values().next().context("a volume was created")?;
    let mut host = Host::to_target(agents.nvme_address(0), &volume.subnqn, 1, payload)?;
    host.idle = Idle::Sleep;
    // The owner serves a moment after that is on record.
    std::thread::sleep(agents::SETTLE);
    Ok(host)
}

fn not_ours(program: &Path) -> String {
    format!(
        "{} does not serve as a part of the benchmark (is it a build of weft?)",
        program.display()
    )
}

impl Pair {
    fn compare(
        &mut self,
        reads: u32,
        connections: usize,
        depth: usize,
        plan: &Plan,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let workload = random(reads, depth);
        let window = |host: &mut Host| {
            let mut window = host.run(&workload, WINDOW)?;
            // What serves is in other processes.
            window.cpu.target = None;
            Ok(window)
        };
        let paired = measure(
            plan.pairs * PAIRS,
            || window(&mut self.other),
            || window(&mut self.own),
        )?;
        let name = if reads > 0 { "read" } else { "write" };
        output.row(Row::new(
            Heading {
                stage: self.stage,
                workload: format!("4 KiB random {name}, depth {depth}, {connections} conn."),
                unit: "IOPS",
                floor_is: "the other program",
                goal: Some(Goal::RatioAtLeast(RATE_MIN)),
                processes: self.processes,
                drive_kind: self.drive_kind,
            },
            &paired,
        ));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Cores;

    #[test]
    fn a_program_that_is_not_weft_is_refused_by_name() {
        let plan = Plan {
            window: WINDOW,
            pairs: 1,
            idle: Duration::ZERO,
            scale: 1,
            fill: &[],
            cores: Cores::unpinned(),
        };
        let mut output = Output {
            rows: Vec::new(),
            notes: Vec::new(),
            print: None,
        };
        let error = targets(
            [Path::new("/bin/true"); 2],
            &noise(4096).into(),
            &plan,
            &mut output,
        )
        .unwrap_err();
        assert!(
            format!("{error:#}").starts_with("/bin/true does not serve"),
            "{error:#}"
        );
    }
}
