//! The interval between two polls, for every wait that has to poll.

use std::time::Duration;

const INTERVAL_MIN: Duration = Duration::from_millis(3);
const INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Returns the pause before the next poll of a wait that has lasted for `waited`.
///
/// The pause grows by an eighth of that time. So a wait outlasts its work by little, and the number of polls grows only with the
/// logarithm of the wait until there are two in a second.
#[must_use]
pub fn poll_interval(waited: Duration) -> Duration {
    (INTERVAL_MIN + waited / 8).min(INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of polls after the first, and the time of the poll that finds the work finished.
    fn wait_for(work: Duration) -> (u32, Duration) {
        let (mut polls, mut waited) = (0, Duration::ZERO);
        while waited < work {
            polls += 1;
            waited += poll_interval(waited);
        }
        (polls, waited)
    }

    #[test]
    fn a_wait_ends_soon_after_its_work_and_polls_rarely() {
        for (work_ms, late_ms_max, polls_max) in
            [(1, 2, 1), (50, 10, 10), (1000, 128, 32), (60_000, 500, 160)]
        {
            let work = Duration::from_millis(work_ms);
            let (polls, waited) = wait_for(work);
            assert!(
                waited - work <= Duration::from_millis(late_ms_max),
                "{waited:?} for {work:?}"
            );
            assert!(polls <= polls_max, "{polls} polls for {work:?}");
        }
    }
}
