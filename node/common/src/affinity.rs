//! CPU affinity of the calling thread.

use anyhow::{Context as _, ensure};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Returns the CPUs that the calling thread may use, in ascending order.
pub fn allowed() -> Vec<usize> {
    let set = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

/// Pins the calling thread, and the threads and processes that it starts, to one CPU.
pub fn pin(cpu: usize) -> anyhow::Result<()> {
    let refusal = || format!("cannot run on processor {cpu}; choose one of {:?}", allowed());
    ensure!(cpu < CpuSet::MAX_CPU, refusal());
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set).with_context(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinning_affects_one_thread_and_rejects_unknown_cpus() {
        let all = allowed();
        let last = *all.last().unwrap();
        let pinned = std::thread::spawn(move || {
            for cpu in [CpuSet::MAX_CPU - 1, usize::MAX] {
                weft_message::assert_says!(pin(cpu).unwrap_err(), "choose one of [");
            }
            pin(last).unwrap();
            allowed()
        });
        assert_eq!(pinned.join().unwrap(), [last]);
        assert_eq!(allowed(), all);
    }
}
