//! `weft bench idle`: CPU and memory use of an agent with a hundred volumes, a hundred connected hosts and no I/O.
//!
//! The cluster has six agent processes with one drive file each, as in `weft demo`. The first agent is measured. It
//! owns all volumes (4+2) and serves all hosts, so it runs lease checks on six drives, associations with five of them,
//! keep-alive with the hosts, Raft and metrics.
//!
//! There is no baseline. The figures are the kernel's accounting for the process, so other load does not affect them.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use tokio::runtime::LocalRuntime;
use weft_initiator::{ConnectOptions, HostIdentity, RemoteDrive};
use weft_metadata::client::MetadataClient;
use weft_proto::id::HostId;

use crate::fixture::agents::{self, NODES, SETUP_TIMEOUT, WARM_UP, create_volumes, wait_until_served};
use crate::load::host::hostnqn;
use crate::machine::status_bytes;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};
use crate::{Agents, Node};

const VOLUMES: usize = 100;

/// The default keep-alive timeout of Linux's `nvme connect`.
const KATO: Duration = Duration::from_secs(5);

/// Measures an idle agent.
///
/// # Errors
/// The cluster does not start, a volume is not served, or a host cannot connect.
pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let started = Instant::now();
    let mut agents = agents::start(node, &std::env::current_exe()?, directory.path(), |_| Ok(()))?;
    let formed = started.elapsed();
    let runtime = LocalRuntime::new()?;
    let measured = runtime.block_on(measure(node, &*agents, plan.idle));
    let Measured {
        created,
        served,
        connected,
        cpu_by_thread,
        resident_bytes,
    } = measured.map_err(|error| agents.explain(error))?;

    let heading = |workload: &str, unit, most| Heading {
        stage: "idle",
        workload: format!("agent with {VOLUMES} volumes and {VOLUMES} hosts, {workload}"),
        unit,
        baseline_description: "nothing",
        goal: Some(Goal::ValueAtMost(most)),
        processes: NODES as u32 + 1,
        drive_kind: "file",
    };
    let percent: f64 = cpu_by_thread.values().sum::<f64>() * 100.0;
    output.row(Row::counted(heading("CPU", "% core", 2.0), percent, 0.0));
    let megabytes = resident_bytes as f64 / 1e6;
    output.row(Row::counted(heading("resident", "MB", 200.0), megabytes, 0.0));
    let threads: Vec<String> = cpu_by_thread
        .iter()
        .filter(|(_, share)| **share >= 0.0001)
        .map(|(name, share)| format!("{name} {:.2} %", share * 100.0))
        .collect();
    output.note(format!(
        "idle: {}; {NODES} agents formed in {:.1} s; {VOLUMES} volumes created in {:.2} s, \
         all served after {:.2} s; {VOLUMES} hosts connected in {:.2} s",
        threads.join(", "),
        formed.as_secs_f64(),
        created.as_secs_f64(),
        served.as_secs_f64(),
        connected.as_secs_f64(),
    ));
    Ok(())
}

/// Resource use of the first agent, and the duration of each setup step.
struct Measured {
    created: Duration,
    served: Duration,
    connected: Duration,
    /// Share of a core, by thread name.
    cpu_by_thread: BTreeMap<String, f64>,
    resident_bytes: u64,
}

async fn measure(node: &Node, agents: &dyn Agents, window: Duration) -> anyhow::Result<Measured> {
    let process = agents.process_id(0).context("the first agent is not running")?;
    let client = MetadataClient::new(agents.control_addresses());
    let started = Instant::now();
    let map = create_volumes(node, &client, agents, VOLUMES).await?;
    let created = started.elapsed();
    let map = wait_until_served(&client, map, VOLUMES).await?;
    let served = started.elapsed();

    let started = Instant::now();
    let hosts: Vec<Rc<RemoteDrive>> = map
        .volumes
        .values()
        .zip(1u128..)
        .map(|(volume, number)| {
            let host = HostIdentity {
                hostnqn: hostnqn(),
                hostid: HostId(number.to_be_bytes()),
            };
            let address = agents.nvme_address(0);
            let mut options = ConnectOptions::new(address, volume.subnqn.clone(), host);
            options.kato = KATO;
            RemoteDrive::open(options, 1)
        })
        .collect();
    let all = join_all(hosts.iter().map(|host| host.connected()));
    tokio::time::timeout(SETUP_TIMEOUT, all)
        .await
        .with_context(|| format!("not all hosts connected within {SETUP_TIMEOUT:?}"))?;
    let connected = started.elapsed();

    tokio::time::sleep(WARM_UP).await;
    let (before, start) = (thread_times(process)?, Instant::now());
    tokio::time::sleep(window).await;
    let (after, elapsed) = (thread_times(process)?, start.elapsed());
    let mut cpu_by_thread = BTreeMap::new();
    for (thread, (name, time)) in after {
        let earlier = before.get(&thread).map_or(0, |(_, time)| *time);
        let share = time.saturating_sub(earlier) as f64 / elapsed.as_nanos() as f64;
        *cpu_by_thread.entry(name).or_default() += share;
    }
    let resident_bytes = resident_bytes(process)?;
    ensure!(
        hosts.iter().all(|host| host.controller().is_some()),
        "a host lost its connection"
    );
    Ok(Measured {
        created,
        served,
        connected,
        cpu_by_thread,
        resident_bytes,
    })
}

/// Returns the name and the CPU time in nanoseconds of each thread of a process, by thread ID.
fn thread_times(process: u32) -> anyhow::Result<BTreeMap<u32, (String, u64)>> {
    let mut times = BTreeMap::new();
    let directory = format!("/proc/{process}/task");
    for entry in std::fs::read_dir(&directory).with_context(|| format!("cannot read {directory}"))? {
        let path = entry?.path();
        // A thread may exit between the listing and the read.
        if let Some((thread, time)) = thread_time(&path) {
            times.insert(thread, time);
        }
    }
    Ok(times)
}

fn thread_time(directory: &Path) -> Option<(u32, (String, u64))> {
    let thread = directory.file_name()?.to_str()?.parse().ok()?;
    let text = std::fs::read_to_string(directory.join("schedstat")).ok()?;
    let name = std::fs::read_to_string(directory.join("comm")).ok()?;
    let time = text.split_whitespace().next()?.parse().ok()?;
    Some((thread, (name.trim().to_owned(), time)))
}

/// Returns the resident set size of a process.
pub(crate) fn resident_bytes(process: u32) -> anyhow::Result<u64> {
    status_bytes(&format!("/proc/{process}/status"), "VmRSS:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_resident_size_of_a_busy_process_are_read() {
        let own = std::process::id();
        let spent = || -> u64 { thread_times(own).unwrap().values().map(|(_, time)| time).sum() };
        let before = spent();
        while spent() <= before {
            std::hint::spin_loop();
        }
        assert!(resident_bytes(own).unwrap() > 0);
    }
}
