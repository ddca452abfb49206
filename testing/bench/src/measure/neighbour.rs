//! Waits for the processes of another build to rest. They share the cores, so their background work would count against the
//! build that is measured.

use std::time::{Duration, Instant};

use crate::machine::process_time;

/// Processes rest if together they use less than this share of a core. Six idle agents use about a twentieth.
const RESTING_LOAD: f64 = 0.2;
const SAMPLE: Duration = Duration::from_millis(25);
const WAIT_MAX: Duration = Duration::from_mins(5);

pub(crate) struct Neighbour {
    processes: Vec<u32>,
    /// When the processes were last looked at, and their CPU time then.
    sample: (Instant, Duration),
}

impl Neighbour {
    pub(crate) fn new(processes: Vec<u32>) -> Self {
        Self {
            processes,
            sample: (Instant::now(), Duration::ZERO),
        }
    }

    /// Returns at once if the processes have rested since the last call.
    pub(crate) fn wait_for_rest(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let (now, used) = (
                Instant::now(),
                self.processes.iter().copied().map(process_time).sum(),
            );
            let (then, before) = std::mem::replace(&mut self.sample, (now, used));
            if used.saturating_sub(before) <= (now - then).mul_f64(RESTING_LOAD) {
                return Ok(());
            }
            anyhow::ensure!(
                now < deadline,
                "the agents of one build are still busy {} s after their load has ended",
                WAIT_MAX.as_secs()
            );
            std::thread::sleep(SAMPLE);
        }
    }
}
