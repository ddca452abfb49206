//! Workloads take all CPU time and memory that they can get, and saturate the disk of the agents' data directories. No agent
//! may restart, and no host may see an I/O error.
//!
//! The workloads run at the lowest CPU priority, which stands in for the CPU weight of `weft.slice` and needs no root. The
//! agents get neither the slice's I/O weight nor its protection of memory.

use std::num::NonZero;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use weft_client::{format_bytes, format_duration};
use weft_proto::units::MIB;

use super::cluster::{Cluster, M};
use super::figures::{Figure, Round, milliseconds};

const DEFAULT_DURATION: Duration = Duration::from_secs(600);
const BUSY_PER_CORE: usize = 4;
/// The memory that the neighbours leave for the page cache, and for the growth of all other processes.
const LEFT_BYTES: u64 = 512 * MIB;
const POLL_INTERVAL: Duration = Duration::from_secs(5);

const BUSY: &str = ":";
const TOUCH_MEMORY: &str = "dd if=/dev/zero of=/dev/null bs=$1 count=4 iflag=fullblock";
const WRITE_LARGE: &str = r#"dd if=/dev/zero of="$1" bs=1M count=256 conv=fsync"#;
const WRITE_SMALL: &str = r#"dd if=/dev/zero of="$1" bs=4k count=4096 oflag=dsync"#;

/// The processes of the workloads. Dropping the value ends them.
#[derive(Default)]
struct Neighbours(Vec<Child>);

impl Neighbours {
    /// Starts a shell that repeats `work` while this process lives. The kernel kills that shell first if memory runs out.
    fn start(&mut self, work: &str, argument: impl AsRef<std::ffi::OsStr>) -> anyhow::Result<()> {
        let script = format!("echo 1000 > /proc/self/oom_score_adj; while kill -0 $PPID; do {work}; done");
        let mut shell = Command::new("nice");
        shell
            .args(["-n", "19", "sh", "-c", &script, "neighbour"])
            .arg(argument);
        shell.stdin(Stdio::null()).stderr(Stdio::null()).process_group(0);
        self.0
            .push(shell.spawn().context("start a neighbour with `nice` and `sh`")?);
        Ok(())
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // The group may have ended by itself.
            _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            _ = child.wait();
        }
    }
}

/// Returns the memory that is available to this process, on the machine and in its container.
fn available_bytes() -> anyhow::Result<u64> {
    let number = |path: &str| std::fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let info = std::fs::read_to_string("/proc/meminfo").context("read /proc/meminfo")?;
    let field = info.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = field.and_then(|field| field.trim_end_matches("kB").trim().parse::<u64>().ok());
    let of_machine = kib.context("/proc/meminfo states no MemAvailable")? << 10;
    let of_container = number("/sys/fs/cgroup/memory.max").zip(number("/sys/fs/cgroup/memory.current"));
    Ok(of_container.map_or(of_machine, |(limit, used)| {
        of_machine.min(limit.saturating_sub(used))
    }))
}

fn start_neighbours(cluster: &mut Cluster, directory: &Path) -> anyhow::Result<Neighbours> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let taken_bytes = available_bytes()?.saturating_sub(LEFT_BYTES);
    let mut neighbours = Neighbours::default();
    for _ in 0..cores * BUSY_PER_CORE {
        neighbours.start(BUSY, "")?;
    }
    for _ in 0..cores {
        neighbours.start(TOUCH_MEMORY, (taken_bytes / cores as u64).max(MIB).to_string())?;
    }
    for (number, work) in [WRITE_LARGE, WRITE_LARGE, WRITE_SMALL, WRITE_SMALL]
        .into_iter()
        .enumerate()
    {
        neighbours.start(work, directory.join(format!("neighbour-{number}")))?;
    }
    cluster.note(format!(
        "neighbours: {} busy processes, {cores} that keep touching {}, and 4 that write with syncs",
        cores * BUSY_PER_CORE,
        format_bytes(taken_bytes)
    ));
    Ok(neighbours)
}

/// Runs the neighbours for `duration`, or for ten minutes if that is zero.
pub(super) fn run(cluster: &mut Cluster, directory: &Path, duration: Duration) -> anyhow::Result<()> {
    let duration = if duration.is_zero() {
        DEFAULT_DURATION
    } else {
        duration
    };
    // This process is the hosts, whose own page faults would count as pauses.
    weft_common::resident::lock_code();
    cluster.wait_until_quiet()?;
    let baseline = cluster.baseline()?;
    let incarnations = cluster.incarnations()?;
    let neighbours = start_neighbours(cluster, directory)?;
    let began = cluster.load.now();
    let mut longest_delay: f64 = 0.0;
    while cluster.load.now() - began < duration {
        let poll_at = cluster.load.now() + POLL_INTERVAL;
        cluster.wait_until("the next look at the agents", |cluster| {
            Ok(cluster.load.now() >= poll_at)
        })?;
        let now = cluster.incarnations()?;
        let restarted = incarnations
            .iter()
            .filter(|(node, incarnation)| now.get(node) != Some(incarnation));
        let restarted = Vec::from_iter(restarted.map(|(node, _)| cluster.name(*node)));
        let elapsed = format_duration(Duration::from_secs((poll_at - began).as_secs()));
        ensure!(
            restarted.is_empty(),
            "declared dead or restarted within {elapsed}: {}",
            restarted.join(", ")
        );
        let delays = cluster.running().filter_map(|node| {
            cluster
                .agents
                .metric(node, "weft_agent_longest_delay_seconds", "")
        });
        longest_delay = delays.fold(longest_delay, f64::max);
    }
    drop(neighbours);
    let during = began..cluster.wait_for_hosts(cluster.load.now())?;
    let mut round = Round::new(format!("hostile neighbours for {}", format_duration(duration)));
    let longest_pause = cluster.load.timeline().longest_wait(&during);
    round.set(Figure::LongestPause, longest_pause.map_or(f64::NAN, milliseconds));
    round.set(Figure::LongestDelay, longest_delay * 1000.0);
    cluster.record(round, baseline, &during)?;
    cluster.wait_for_health("healthy", M)
}
