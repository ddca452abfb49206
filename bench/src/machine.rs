//! The machine a run happened on, its idle CPU, and the clocks and cores of this process.

use std::time::Duration;

use anyhow::Context as _;
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use crate::Node;

/// What has to be known to compare two reports.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Machine {
    /// Processor model.
    pub(crate) machine: String,
    /// Logical processors.
    pub(crate) cores: usize,
    /// Kernel release.
    pub(crate) kernel: String,
    /// That the program was built from, or `unknown`; with `-dirty` if the working tree had something else in it.
    pub(crate) commit: String,
}

impl Machine {
    /// This one.
    pub(crate) fn here(commit: &str) -> Self {
        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo.lines().find_map(|line| {
            line.strip_prefix("model name")?
                .split_once(": ")
                .map(|(_, name)| name)
        });
        Self {
            machine: model.unwrap_or("unknown").to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease")
                .map_or_else(|_| "unknown".to_owned(), |release| release.trim().to_owned()),
            commit: commit.to_owned(),
        }
    }
}

/// Share of all CPUs that nobody uses, over a fifth of a second. This thread sleeps meanwhile.
pub(crate) fn idle_share() -> Option<f64> {
    let (idle_before, all_before) = cpu_ticks()?;
    std::thread::sleep(Duration::from_millis(200));
    let (idle, all) = cpu_ticks()?;
    (all > all_before).then(|| (idle - idle_before) as f64 / (all - all_before) as f64)
}

/// Idle ticks and all ticks since boot.
fn cpu_ticks() -> Option<(u64, u64)> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<u64> = stat
        .lines()
        .next()?
        .split_whitespace()
        .skip(1)
        .take(8)
        .filter_map(|field| field.parse().ok())
        .collect();
    // user nice system idle iowait irq softirq steal
    Some((ticks.get(3)? + ticks.get(4)?, ticks.iter().sum()))
}

/// The two cores that a run uses: one for the subject or its baseline, one for the load generator. They are the same
/// core if the process may use only one.
#[derive(Clone, Copy)]
pub(crate) struct Cores {
    subject: usize,
    host: usize,
    pin: fn(usize) -> anyhow::Result<()>,
}

impl Cores {
    /// Takes the first two cores that the calling thread may use, so that thread must not be pinned.
    pub(crate) fn choose(node: &Node) -> Self {
        let allowed = (node.allowed_cpus)();
        let subject = allowed.first().copied().unwrap_or(0);
        Self {
            subject,
            host: allowed.get(1).copied().unwrap_or(subject),
            pin: node.pin,
        }
    }

    /// Leaves scheduling to the kernel, for tests that check results and not speed.
    #[cfg(test)]
    pub(crate) fn unpinned() -> Self {
        Self {
            subject: 0,
            host: 0,
            pin: |_| Ok(()),
        }
    }

    /// Pins the calling thread, and the threads and processes that it starts, to the subject's core.
    pub(crate) fn pin_to_subject(self) -> anyhow::Result<()> {
        (self.pin)(self.subject)
    }

    /// Pins the calling thread, and the threads and processes that it starts, to the load generator's core.
    pub(crate) fn pin_to_host(self) -> anyhow::Result<()> {
        (self.pin)(self.host)
    }
}

/// A line in kB of a process's status.
pub(crate) fn status_bytes(path: &str, field: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let kib: u64 = text
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .with_context(|| format!("no {field} in {path}"))?;
    Ok(kib << 10)
}

/// Has the first thread of `process` wait for its core when it is woken, and not take it from whoever runs there.
///
/// # Errors
/// The system's.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn take_turns(process: u32) -> anyhow::Result<()> {
    let none = libc::sched_param { sched_priority: 0 };
    // SAFETY: it only reads `none`.
    let result = unsafe { libc::sched_setscheduler(process.cast_signed(), libc::SCHED_BATCH, &none) };
    anyhow::ensure!(
        result == 0,
        "cannot have process {process} scheduled as a batch job: {}",
        std::io::Error::last_os_error()
    );
    Ok(())
}

/// CPU time of this thread and of this whole process.
#[derive(Clone, Copy)]
pub(crate) struct CpuClock {
    thread: Duration,
    process: Duration,
}

impl CpuClock {
    pub(crate) fn now() -> Self {
        Self {
            thread: read(ClockId::ThreadCPUTime),
            process: read(ClockId::ProcessCPUTime),
        }
    }

    /// Since then: this thread's, and that of all other threads of the process.
    pub(crate) fn elapsed(self) -> (Duration, Duration) {
        let now = Self::now();
        let thread = now.thread.saturating_sub(self.thread);
        (
            thread,
            now.process.saturating_sub(self.process).saturating_sub(thread),
        )
    }
}

fn read(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(
        time.tv_sec.unsigned_abs(),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_has_a_kernel_and_cores() {
        let machine = Machine::here("unknown");
        assert!(machine.cores >= 1 && !machine.kernel.is_empty());
    }

    #[test]
    fn cpu_time_of_this_thread_passes_while_it_works() {
        let clock = CpuClock::now();
        while clock.elapsed().0.is_zero() {
            std::hint::spin_loop();
        }
    }
}
