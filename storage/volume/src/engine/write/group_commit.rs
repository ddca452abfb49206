//! Group commit: writes that arrive together go into one stripe.
//!
//! A host with many outstanding writes sends a new one for each completion, and these arrive in bursts. A stripe for
//! the first burst alone would cost w + m commands and headers, as a full one does. So the append loop keeps polling
//! while more commands are expected and keep arriving, and stops once empty polls have taken a small fraction of a
//! stripe's time. A QD1 write never waits. `docs/design/engine.md` has the reasons.

use std::cell::Cell;
use std::time::Duration;

use crate::format::header::BLOCKS_MAX;
use crate::seams::Timestamp;

/// Time that group commit may spend on empty polls, per command of the next stripe: a tenth of what a write costs its
/// owner. Measured: twice as much gains nothing.
const EMPTY_POLL_BUDGET: Duration = Duration::from_nanos(250);

/// Decides when the next stripe of the host stream is formed.
#[derive(Default)]
pub(super) struct GroupCommit {
    /// Acknowledged commands that no new command has replaced yet.
    expected: Cell<u32>,
    /// Commands queued since the last stripe.
    queued: Cell<u32>,
    /// When the last poll started; `None` if a command has arrived since.
    polled_at: Cell<Option<Timestamp>>,
    /// Time spent on empty polls since the last stripe.
    empty_polls: Cell<Duration>,
}

impl GroupCommit {
    /// Records that a command was acknowledged.
    pub(super) fn acknowledged(&self) {
        self.expected.set(self.expected.get().saturating_add(1));
    }

    /// Records a new command, read or write, that may replace an acknowledged one.
    pub(super) fn replaced(&self) {
        self.expected.set(self.expected.get().saturating_sub(1));
    }

    /// Records that a write was queued.
    pub(super) fn arrived(&self) {
        self.replaced();
        self.queued.set(self.queued.get().saturating_add(1));
        self.polled_at.set(None);
    }

    /// Whether another poll is worth its time. Reads the clock only if commands are expected.
    pub(super) fn keeps_polling(&self, now: impl FnOnce() -> Timestamp) -> bool {
        if self.expected.get() == 0 {
            return false;
        }
        let now = now();
        if let Some(before) = self.polled_at.replace(Some(now)) {
            self.empty_polls.set(self.empty_polls.get() + now.since(before));
        }
        let commands = self.expected.get().saturating_add(self.queued.get());
        self.empty_polls.get() < EMPTY_POLL_BUDGET * commands.min(BLOCKS_MAX as u32)
    }

    /// Starts the next group after a full stripe. Commands that are still expected count towards it.
    pub(super) fn filled(&self) {
        self.queued.set(0);
        self.polled_at.set(None);
        self.empty_polls.set(Duration::ZERO);
    }

    /// Starts the next group after a partial stripe. Commands that have not arrived are no longer expected.
    pub(super) fn end(&self) {
        self.expected.set(0);
        self.filled();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(acknowledged: u32, arrived: u32) -> GroupCommit {
        let group_commit = GroupCommit::default();
        (0..acknowledged).for_each(|_| group_commit.acknowledged());
        (0..arrived).for_each(|_| group_commit.arrived());
        group_commit
    }

    fn keeps_polling_at(group_commit: &GroupCommit, micros: u64) -> bool {
        group_commit.keeps_polling(|| Timestamp(micros * 1000))
    }

    #[test]
    fn no_polling_once_every_acknowledged_command_is_replaced() {
        for (acknowledged, arrived) in [(0, 1), (1, 1), (32, 32), (32, 40)] {
            assert!(!after(acknowledged, arrived).keeps_polling(|| unreachable!("the clock is not read")));
        }
    }

    #[test]
    fn only_empty_polls_use_up_the_budget() {
        let group_commit = after(40, 10);
        assert!(keeps_polling_at(&group_commit, 0) && keeps_polling_at(&group_commit, 6));
        group_commit.arrived();
        assert!(keeps_polling_at(&group_commit, 500) && keeps_polling_at(&group_commit, 503));
        assert!(
            !keeps_polling_at(&group_commit, 504),
            "a quarter of a microsecond for each of forty"
        );
    }

    #[test]
    fn the_budget_is_at_most_32_microseconds() {
        let group_commit = after(100_000, 1);
        assert!(
            keeps_polling_at(&group_commit, 0)
                && keeps_polling_at(&group_commit, 31)
                && !keeps_polling_at(&group_commit, 32)
        );
    }

    #[test]
    fn a_host_that_has_stopped_is_waited_for_once() {
        let group_commit = after(200, 128);
        group_commit.filled();
        group_commit.arrived();
        assert!(keeps_polling_at(&group_commit, 0));
        group_commit.end();
        group_commit.arrived();
        assert!(!keeps_polling_at(&group_commit, 1));
    }
}
