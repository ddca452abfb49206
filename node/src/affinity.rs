//! Which processors a thread runs on.

use anyhow::{Context as _, ensure};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The processors that the calling thread may use now, in ascending order.
pub(crate) fn allowed() -> Vec<usize> {
    let set = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

/// Keeps the calling thread, and threads and processes that it starts, on one processor.
///
/// # Errors
/// The processor is not there, or not ours to use.
pub(crate) fn pin(cpu: usize) -> anyhow::Result<()> {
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
    fn one_thread_is_pinned_and_only_to_a_processor_that_is_there() {
        let all = allowed();
        let last = *all.last().unwrap();
        let pinned = std::thread::spawn(move || {
            for cpu in [CpuSet::MAX_CPU - 1, usize::MAX] {
                assert!(pin(cpu).unwrap_err().to_string().contains("choose one of ["));
            }
            pin(last).unwrap();
            allowed()
        });
        assert_eq!(pinned.join().unwrap(), [last]);
        assert_eq!(allowed(), all);
    }
}
