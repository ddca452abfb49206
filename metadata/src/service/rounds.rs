//! The leader's rounds: it asks all sessions for their heartbeats at the same moments, and has its own poll then.
//!
//! A leader that has nothing else to do pays for waking up, with cold caches, many times what a heartbeat costs. Nothing
//! rests on it: a session that is told nothing, or late, beats at its own pace (`docs/design/metadata.md`).

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior};
use weft_leader::HEARTBEAT;

/// Moments [`HEARTBEAT`] apart.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rounds {
    first: Instant,
}

impl Rounds {
    pub(super) fn from_now() -> Self {
        Self {
            first: Instant::now(),
        }
    }

    /// Returns a timer whose ticks fall on rounds if `period` is a multiple of [`HEARTBEAT`].
    pub(super) fn every(self, period: Duration) -> Interval {
        let mut ticks = tokio::time::interval_at(self.first, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// From `now` to the next round: more than nothing, and [`HEARTBEAT`] at most.
    pub(super) fn until_next(self, now: Instant) -> Duration {
        let into = now.duration_since(self.first).as_nanos() % HEARTBEAT.as_nanos();
        HEARTBEAT.saturating_sub(Duration::from_nanos(into as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_asks_between_two_rounds_is_told_the_same_one() {
        let rounds = Rounds::from_now();
        let ms = Duration::from_millis;
        for (now, left) in [(0, 200), (1, 199), (199, 1), (200, 200), (86_400_030, 170)] {
            assert_eq!(rounds.until_next(rounds.first + ms(now)), ms(left), "at {now} ms");
        }
    }
}
