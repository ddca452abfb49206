//! Six whole agents with Raft, leases and preallocated drive files, and a 4+2 volume that is written in full.
//!
//! The kernel schedules all processes, as it does on a server. With `--against`, a second cluster of the other binary takes
//! turns with this one, and each waits for the other's background work to end.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use weft_buffer::Bytes;

use crate::fixture::agents::{self, NODES, check_memory};
use crate::load::host::{Host, Idle};
use crate::load::payload::noise;
use crate::load::standard::{LOADS, Standard};
use crate::measure::neighbour::Neighbour;
use crate::measure::pairs::{Paired, Window, measure, measure_in_turn};
use crate::node::{Agents, Node};
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// The size of the volume with `--quick`.
const VOLUME_BYTES: u64 = 384 << 20;

/// An agent's queue holds 127 commands, so deeper loads take two.
const QUEUE_DEPTH_MAX: usize = 127;

/// The state of the pool.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// The volume takes half of the drives, and has been written once.
    Fresh,
    /// It takes three quarters, and as much again has been written at random.
    Steady,
}

impl Condition {
    /// Each of six drives gets a quarter of the volume's size.
    fn drive_bytes(self, volume_bytes: u64) -> u64 {
        match self {
            Self::Fresh => volume_bytes / 2,
            Self::Steady => (volume_bytes / 3).next_multiple_of(1 << 20),
        }
    }
}

struct Cluster {
    agents: Box<dyn Agents>,
    /// With one connection, and with two.
    hosts: [Host; 2],
    volume_bytes: u64,
    /// The agents of the other build.
    neighbour: Option<Neighbour>,
    /// CPU time of the control threads, and the length of all windows, since the last reset.
    control_time: Duration,
    window_time: Duration,
}

pub(crate) fn run(
    node: &Node,
    against: Option<&Path>,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let (own, volume_bytes) = (std::env::current_exe()?, VOLUME_BYTES * plan.scale);
    for (condition, state) in [(Condition::Fresh, "fresh"), (Condition::Steady, "75 % full")] {
        let directory = tempfile::tempdir()?;
        let drives = NODES as u64 * (1 + u64::from(against.is_some()));
        check_memory(directory.path(), drives * condition.drive_bytes(volume_bytes))?;
        let start = |binary: &Path, name| {
            Cluster::start(
                node,
                binary,
                &directory.path().join(name),
                volume_bytes,
                condition,
            )
        };
        let mut other = against.map(|binary| start(binary, "other")).transpose()?;
        let mut own = start(&own, "own")?;
        if let Some(other) = &mut other {
            own.neighbour = Some(Neighbour::new(other.processes().collect()));
            other.neighbour = Some(Neighbour::new(own.processes().collect()));
        }
        let heading = |workload: String, unit, goal: Option<Goal>| Heading {
            stage: "agents",
            workload: format!("{workload}, {state}"),
            unit,
            baseline_description: if against.is_some() {
                "the other program"
            } else {
                "none"
            },
            goal,
            processes: NODES as u32 + 1,
            drive_kind: "file",
        };
        for load in LOADS {
            let baseline = || {
                other
                    .as_mut()
                    .map_or(Ok(Window::none()), |other| other.window(load, plan.window))
                    .context("with the other program")
            };
            let subject = || own.window(load, plan.window);
            // In a full pool, compaction is most of a write's cost. It must not catch up during the other build's windows.
            let paired = if condition == Condition::Steady && load.reads < 100 {
                measure_in_turn(plan.pairs, baseline, subject)?
            } else {
                measure(plan.pairs, baseline, subject)?
            };
            output.row(Row::new(
                heading(load.name(), load.unit(), against.and(goal(load))),
                &paired,
            ));
            if load.depth == 1 {
                let goal = against.map(|_| Goal::RatioAtMost(0.5));
                output.row(Row::new(
                    heading(format!("p99 of {}", load.name()), "µs", goal),
                    &p99(paired),
                ));
            }
            let shares = (
                own.take_control_share(),
                other.as_mut().map_or(f64::NAN, Cluster::take_control_share),
            );
            if (load.reads, load.depth) == (0, 128) {
                let heading = heading(
                    "control threads during writes".into(),
                    "% of CPUs",
                    Some(Goal::ValueAtMost(3.0)),
                );
                output.row(Row::counted(heading, shares.0, shares.1));
            }
        }
    }
    let (volume, place) = (volume_bytes >> 20, std::env::temp_dir());
    output.note(format!(
        "agents: a volume of {volume} MiB, with its drives in {}; set TMPDIR for another file system",
        place.display()
    ));
    Ok(())
}

/// The goal against the first release.
fn goal(load: Standard) -> Option<Goal> {
    match load.reads {
        _ if load.is_sequential() => Some(1.5),
        _ if load.depth == 1 => None,
        100 => Some(1.3),
        0 => Some(1.75),
        _ => None,
    }
    .map(Goal::RatioAtLeast)
}

fn p99(mut paired: Paired) -> Paired {
    for window in paired.baselines.iter_mut().chain(&mut paired.subjects) {
        window.value = window.latency.quantile_us(0.99).unwrap_or(f64::NAN);
    }
    paired
}

impl Cluster {
    fn start(
        node: &Node,
        binary: &Path,
        directory: &Path,
        volume_bytes: u64,
        condition: Condition,
    ) -> anyhow::Result<Self> {
        let drive_bytes = condition.drive_bytes(volume_bytes);
        let mut agents = (node.new_agents)(binary, directory, drive_bytes)?;
        agents::form_preallocated(&mut *agents, drive_bytes)?;
        let subnqn = agents::serve_one_volume(node, &*agents, volume_bytes)?;
        let payload: Bytes = noise(1 << 20).into();
        let connect = |connections| {
            let mut host = Host::to_target(agents.nvme_address(0), &subnqn, connections, &payload)?;
            host.idle = Idle::Sleep;
            anyhow::Ok(host)
        };
        let hosts = [connect(1)?, connect(2)?];
        let mut cluster = Self {
            agents,
            hosts,
            volume_bytes,
            neighbour: None,
            control_time: Duration::ZERO,
            window_time: Duration::ZERO,
        };
        cluster.write_its_size(Standard::new(0, 1024, 8))?;
        if condition == Condition::Steady {
            cluster.write_its_size(Standard::new(0, 4, 128))?;
        }
        cluster.take_control_share();
        Ok(cluster)
    }

    fn write_its_size(&mut self, load: Standard) -> anyhow::Result<()> {
        let mut written = 0;
        while written < self.volume_bytes {
            written += self.window(load, Duration::from_millis(200))?.latency.count() * load.bytes();
        }
        Ok(())
    }

    fn window(&mut self, load: Standard, length: Duration) -> anyhow::Result<Window> {
        if let Some(neighbour) = &mut self.neighbour {
            neighbour.wait_for_rest()?;
        }
        let connections = load.depth.div_ceil(QUEUE_DEPTH_MAX);
        let (before, started) = (self.cpu_time(), std::time::Instant::now());
        let window = self.hosts[connections - 1].run(&load.workload(self.volume_bytes, connections), length);
        let mut window = window.map_err(|error| self.agents.explain(error.context(load.name())))?;
        let after = self.cpu_time();
        self.window_time += started.elapsed();
        self.control_time += after.1.saturating_sub(before.1);
        window.cpu.target =
            Some(after.0.saturating_sub(before.0).as_secs_f64() * 1e6 / window.latency.count() as f64);
        load.convert(&mut window);
        Ok(window)
    }

    fn processes(&self) -> impl Iterator<Item = u32> {
        (0..NODES).filter_map(|index| self.agents.process_id(index))
    }

    /// Returns the CPU time of all agents, and of their control threads.
    fn cpu_time(&self) -> (Duration, Duration) {
        let times = self.processes().map(|process| {
            (
                crate::machine::process_time(process),
                crate::machine::first_thread_time(process),
            )
        });
        times.fold(Default::default(), |sum: (Duration, Duration), (all, control)| {
            (sum.0 + all, sum.1 + control)
        })
    }

    /// Returns the control threads' share of all CPUs since the last call, in per cent.
    fn take_control_share(&mut self) -> f64 {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from) as f64;
        let (control, all) = (
            std::mem::take(&mut self.control_time),
            std::mem::take(&mut self.window_time),
        );
        100.0 * control.as_secs_f64() / all.as_secs_f64() / cpus
    }
}
