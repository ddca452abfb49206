//! Group commit: writes that come back together go into one stripe.
//!
//! A host that keeps many writes outstanding sends new ones for those that were answered, and they arrive in pieces. A
//! stripe of the first piece would cost w + m commands and headers, as a full one does. So the batcher goes on looking while
//! commands are expected and keep coming, and gives up after looks in vain that take a small part of what a stripe does.
//! Nothing is expected beside the next write of a host that waits for each. `docs/design/group-commit.md` has the reasons.

use std::cell::Cell;
use std::time::Duration;

use crate::format::header::BLOCKS_MAX;
use crate::seams::Timestamp;

/// Looks in vain may take so long for each command of the stripe to be: a tenth of what a write takes its owner.
/// Measured: twice as much gains nothing.
const PATIENCE: Duration = Duration::from_nanos(250);

/// Of the hosts' stream.
#[derive(Default)]
pub(crate) struct Gathering {
    /// Commands that were answered, and that no new one has followed yet.
    expected: Cell<u32>,
    /// Commands since the last stripe.
    gathered: Cell<u32>,
    /// When the last look began, unless something has come since.
    looked_at: Cell<Option<Timestamp>>,
    /// What the looks since the last stripe took that brought nothing.
    in_vain: Cell<Duration>,
}

impl Gathering {
    /// A command was acknowledged.
    pub(crate) fn answered(&self) {
        self.expected.set(self.expected.get().saturating_add(1));
    }

    /// A command has come that may have taken the place of one that was answered: a read, too.
    pub(crate) fn followed(&self) {
        self.expected.set(self.expected.get().saturating_sub(1));
    }

    /// A command was queued.
    pub(crate) fn arrived(&self) {
        self.followed();
        self.gathered.set(self.gathered.get().saturating_add(1));
        self.looked_at.set(None);
    }

    /// Whether another look is worth its time. The clock is read only if something is expected.
    pub(crate) fn goes_on(&self, now: impl FnOnce() -> Timestamp) -> bool {
        if self.expected.get() == 0 {
            return false;
        }
        let now = now();
        if let Some(before) = self.looked_at.replace(Some(now)) {
            self.in_vain.set(self.in_vain.get() + now.since(before));
        }
        let commands = self.expected.get().saturating_add(self.gathered.get());
        self.in_vain.get() < PATIENCE * commands.min(BLOCKS_MAX as u32)
    }

    /// What waits is enough for a stripe. Who is still expected is waited for with the next one.
    pub(crate) fn filled(&self) {
        self.gathered.set(0);
        self.looked_at.set(None);
        self.in_vain.set(Duration::ZERO);
    }

    /// What waits goes as it is. Who has not come is expected no more.
    pub(crate) fn end(&self) {
        self.expected.set(0);
        self.filled();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(answered: u32, arrived: u32) -> Gathering {
        let gathering = Gathering::default();
        (0..answered).for_each(|_| gathering.answered());
        (0..arrived).for_each(|_| gathering.arrived());
        gathering
    }

    fn goes_on_at(gathering: &Gathering, micros: u64) -> bool {
        gathering.goes_on(|| Timestamp(micros * 1000))
    }

    #[test]
    fn nobody_is_waited_for_when_as_many_have_come_as_were_answered() {
        for (answered, arrived) in [(0, 1), (1, 1), (32, 32), (32, 40)] {
            assert!(!after(answered, arrived).goes_on(|| unreachable!("the clock is not read")));
        }
    }

    #[test]
    fn only_looks_that_bring_nothing_use_patience_up() {
        let gathering = after(40, 10);
        assert!(goes_on_at(&gathering, 0) && goes_on_at(&gathering, 6));
        gathering.arrived();
        assert!(goes_on_at(&gathering, 500) && goes_on_at(&gathering, 503));
        assert!(
            !goes_on_at(&gathering, 504),
            "a quarter of a microsecond for each of forty"
        );
    }

    #[test]
    fn no_queue_is_so_deep_that_more_than_32_microseconds_are_lost() {
        let gathering = after(100_000, 1);
        assert!(goes_on_at(&gathering, 0) && goes_on_at(&gathering, 31) && !goes_on_at(&gathering, 32));
    }

    #[test]
    fn a_host_that_has_stopped_is_waited_for_once() {
        let gathering = after(200, 128);
        gathering.filled();
        gathering.arrived();
        assert!(goes_on_at(&gathering, 0));
        gathering.end();
        gathering.arrived();
        assert!(!goes_on_at(&gathering, 1));
    }
}
