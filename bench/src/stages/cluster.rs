//! `weft bench cluster`: six targets with memory drives, the owner of a 4+2 volume on them, and a host, each a process
//! of its own on the same cores, over loopback; beside one target of `weft bench target`.
//!
//! The processes are the data path of agents without their control side: targets, initiator and engine as agents use
//! them, with a directory in memory. No metadata service, no fencing.

use std::time::Duration;

use weft_block::polling::SPAN_DEFAULT;
use weft_buffer::Bytes;

use crate::Node;
use crate::fixture::cluster::{Cluster, DRIVES};
use crate::fixture::peer::GEOMETRY;
use crate::fixture::target::{Target, random, subnqn};
use crate::load::host::{Host, Idle};
use crate::load::payload::noise;
use crate::measure::pairs::{Window, measure};
use crate::measure::trips;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// Measures the cluster.
///
/// # Errors
/// A process does not start, a command fails.
pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(plan.cores, &std::env::current_exe()?)?;
    let target = Target::start(plan.cores, SPAN_DEFAULT)?;
    let sleeping = Target::start(plan.cores, Duration::ZERO)?;
    let payload: Bytes = noise(128 << 10).into();
    let mut single = Host::to_target(target.address, &subnqn(), 1, &payload)?;
    let owner = cluster.owner()?.address;
    let mut whole = Host::to_target(owner, &subnqn(), 1, &payload)?;
    // It polls as that of the floor does.
    whole.idle = Idle::GiveWay;

    for (reads, name, goal) in [(0, "write", 0.25), (100, "read", 0.35)] {
        let workload = random(reads, 128);
        let paired = measure(
            plan.pairs,
            || single.run(&workload, plan.window),
            || cluster.window(&mut whole, &workload, plan.window),
        )?;
        let floor_is = "one NVMe/TCP target with a memory drive, polling load generator";
        output.row(Row::new(
            heading(
                format!("4+2, 4 KiB random {name}, depth 128"),
                "IOPS",
                floor_is,
                Goal::RatioAtLeast(goal),
            ),
            &paired,
        ));
    }
    let mut single = Host::to_target(sleeping.address, &subnqn(), 1, &payload)?;
    (single.idle, whole.idle) = (Idle::Sleep, Idle::Sleep);
    let workload = random(0, 1);
    let p50 = |window: anyhow::Result<Window>| {
        let mut window = window?;
        window.value = window.latency.quantile_us(0.5).unwrap_or(f64::NAN);
        Ok(window)
    };
    let paired = measure(
        plan.pairs,
        || p50(single.run(&workload, plan.window)),
        || p50(cluster.window(&mut whole, &workload, plan.window)),
    )?;
    output.row(Row::new(
        heading(
            "4+2, 4 KiB random write, depth 1, p50".to_owned(),
            "µs",
            "one NVMe/TCP hop, both ends sleep",
            Goal::RatioAtMost(3.0),
        ),
        &paired,
    ));
    count_trips(node, &mut cluster, whole, output)
}

/// That a write at depth 1 is two round trips one after the other: from the host to the owner, and from there to the
/// drives.
fn count_trips(node: &Node, cluster: &mut Cluster, host: Host, output: &mut Output) -> anyhow::Result<()> {
    // A target that asks for a write's data asks for one more trip.
    let to_owner = 1 + u64::from(host.asked_for_data());
    drop(host);
    let owner = trips::count(node, GEOMETRY, &cluster.stop_owner())?;
    let workload = "4+2, 4 KiB random write, depth 1, trips".to_owned();
    output.row(Row::counted(
        heading(
            workload,
            "trips",
            "one to the owner, one to the drives",
            Goal::ValueAtMost(2.0),
        ),
        (to_owner + owner.trips) as f64,
        2.0,
    ));
    output.note(format!(
        "cluster: a write at depth 1 takes {to_owner} trip to the owner and {} to the drives, {:.2} commands",
        owner.trips, owner.commands
    ));
    Ok(())
}

fn heading(workload: String, unit: &'static str, floor_is: &'static str, goal: Goal) -> Heading {
    Heading {
        stage: "cluster",
        workload,
        unit,
        floor_is,
        goal: Some(goal),
        processes: DRIVES as u32 + 2,
        drive_kind: "memory",
    }
}
