//! `weft bench --against`: compares this binary with another build of Weft, in interleaved runs.
//!
//! A typical change gains a few per cent, while the speed of a shared machine can vary by half within minutes. So both
//! builds serve at the same time and the load alternates between them every few milliseconds, which resolves
//! differences of one or two per cent.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use weft_buffer::Bytes;

use crate::fixture::agents;
use crate::fixture::cluster::{Cluster, Peer};
use crate::fixture::target::{random, subnqn};
use crate::load::host::{Host, Idle};
use crate::load::payload::noise;
use crate::measure::pairs::measure;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};
use crate::{Agents, Node};

/// Duration of one side of a pair. Short, so that both sides see the same machine conditions.
const WINDOW: Duration = Duration::from_millis(32);

/// Multiplies the pairs per row. A hundred pairs give an interval of one or two per cent to either side.
const PAIRS: usize = 8;

/// The goal for this binary's rate, relative to the other's. Two builds of the same source can differ by this much.
const RATE_MIN: f64 = 0.98;

/// Two hosts: one connected to the other binary, one to this binary.
struct Pair {
    stage: &'static str,
    processes: u32,
    drive_kind: &'static str,
    other: Host,
    own: Host,
}

/// Compares `binary` with this binary.
///
/// # Errors
/// `binary` is not a build of Weft that has `bench-peer`, or a command fails.
pub(crate) fn run(node: &Node, binary: &Path, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let own = std::env::current_exe()?;
    let binaries = [binary, own.as_path()];
    let payload: Bytes = noise(4096).into();
    targets(binaries, &payload, plan, output)?;
    clusters(binaries, &payload, plan, output)?;
    whole_agents(node, binaries, &payload, plan, output)
}

fn targets(binaries: [&Path; 2], payload: &Bytes, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    plan.cores.pin_to_subject()?;
    let targets = binaries.map(|binary| Peer::start(binary, &[]));
    plan.cores.pin_to_host()?;
    let [other, own] = targets;
    let (other, own) = (other.with_context(|| start_failed(binaries[0]))?, own?);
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
    let other = Cluster::start(plan.cores, other).with_context(|| start_failed(other))?;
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
        (100, 128, Idle::Yield),
        (0, 128, Idle::Yield),
    ] {
        (pair.other.idle, pair.own.idle) = (idle, idle);
        pair.compare(reads, 1, depth, plan, output)?;
    }
    Ok(())
}

/// Covers what `cluster` leaves out: an agent's routing, leases, band grants through Raft, and drives on io_uring.
fn whole_agents(
    node: &Node,
    [other, own]: [&Path; 2],
    payload: &Bytes,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    // As in `cluster`, the owner has a core to itself.
    let pin = |index| match index {
        0 => plan.cores.pin_to_subject(),
        _ => plan.cores.pin_to_host(),
    };
    let mut other = agents::start(node, other, &directory.path().join("other"), pin)?;
    let mut own = agents::start(node, own, &directory.path().join("own"), pin)?;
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
    // An agent's queue holds 127 commands. Writes run first, so that reads find data.
    for (reads, depth) in [(0, 127), (100, 127), (0, 1), (100, 1)] {
        pair.compare(reads, 1, depth, plan, output)?;
    }
    Ok(())
}

/// Creates a volume, and connects to its owner.
pub(super) fn host_of_a_volume(node: &Node, agents: &dyn Agents, payload: &Bytes) -> anyhow::Result<Host> {
    let subnqn = agents::serve_one_volume(node, agents, agents::VOLUME_BYTES)?;
    let mut host = Host::to_target(agents.nvme_address(0), &subnqn, 1, payload)?;
    host.idle = Idle::Sleep;
    Ok(host)
}

fn start_failed(binary: &Path) -> String {
    format!(
        "{} did not start as a benchmark target; give --against a build of weft",
        binary.display()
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
            // The targets run in other processes, so this process's CPU time says nothing about them.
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
                baseline_description: "the other program",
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
    fn the_error_names_a_binary_that_is_not_weft() {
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
            format!("{error:#}").starts_with("/bin/true did not start"),
            "{error:#}"
        );
    }
}
