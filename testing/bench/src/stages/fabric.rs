//! The transports between agents: three secure clusters of whole agents serve at the same time, and the load alternates
//! between them. TLS and QUIC are each compared with TCP.
//!
//! The host connects to the volume's owner by plain NVMe/TCP, so only the traffic to the drives differs.

use weft_buffer::Bytes;

use super::against::host_of_a_volume;
use crate::Node;
use crate::fixture::agents;
use crate::fixture::target::random;
use crate::load::host::{Host, Workload};
use crate::load::payload::noise;
use crate::measure::pairs::measure;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// The goal for the rate over TLS, relative to that over TCP.
const TLS_RATE_MIN: f64 = 0.7;

/// Writes every block that the workloads use. A read of an unwritten one would reach no drive.
fn fill(host: &mut Host, plan: &Plan) -> anyhow::Result<()> {
    let workload = Workload {
        sequential: true,
        ..random(0, 127)
    };
    let mut blocks = 0.0;
    while blocks < workload.area.1 as f64 {
        blocks += host.run(&workload, plan.window)?.value * plan.window.as_secs_f64();
    }
    Ok(())
}

/// Measures each workload on each transport.
pub(super) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let (binary, directory) = (std::env::current_exe()?, tempfile::tempdir()?);
    let payload: Bytes = noise(4096).into();
    // As in `cluster`, the owner has a core to itself.
    let pin = |index| match index {
        0 => plan.cores.pin_to_subject(),
        _ => plan.cores.pin_to_host(),
    };
    let start = |transport| {
        let directory = directory.path().join(transport);
        let mut agents = agents::start_with(node, &binary, &directory, Some(transport), pin)?;
        let mut host = host_of_a_volume(node, &*agents, &payload).map_err(|error| agents.explain(error))?;
        fill(&mut host, plan)?;
        anyhow::Ok((agents, host))
    };
    let (_tcp_agents, mut tcp) = start("tcp")?;
    let (_tls_agents, mut tls) = start("tls")?;
    let (_quic_agents, mut quic) = start("quic")?;
    // An agent's queue holds 127 commands.
    for (reads, depth) in [(0, 127), (100, 127), (0, 1), (100, 1)] {
        let workload = random(reads, depth);
        let window = |host: &mut Host| {
            let mut window = host.run(&workload, plan.window)?;
            // The agents run in other processes, so this process's CPU time says nothing about them.
            window.cpu.target = None;
            Ok(window)
        };
        let operation = if reads > 0 { "read" } else { "write" };
        for (name, host, goal) in [
            ("TLS", &mut tls, Some(Goal::RatioAtLeast(TLS_RATE_MIN))),
            ("QUIC", &mut quic, None),
        ] {
            let paired = measure(plan.pairs, || window(&mut tcp), || window(host))?;
            let heading = Heading {
                stage: "fabric",
                workload: format!("4 KiB random {operation}, depth {depth}, {name}"),
                unit: "IOPS",
                baseline_description: "agents over TCP",
                goal,
                processes: agents::NODES as u32 + 1,
                drive_kind: "file",
            };
            output.row(Row::new(heading, &paired));
        }
    }
    Ok(())
}
