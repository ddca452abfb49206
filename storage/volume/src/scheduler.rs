//! The scheduler of all background work on a data thread (`docs/design/scheduler.md`).
//!
//! Work gets its [`Class`] from the task that [runs](Scheduler::run) it, and the engine asks for a *turn* before each drive
//! command of such work. So no kind of work paces itself. [`hosts`] measures the hosts' load, [`turns`] decides which command
//! starts when, and [`steps`] keeps the operator's rates.

mod hosts;
mod steps;
#[cfg(test)]
mod tests;
mod turns;

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use crate::seams::Timestamp;

use hosts::Load;
pub use steps::Limits;
pub(crate) use steps::Step;
pub(crate) use turns::Turn;

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Rebuilds, drains, rebalancing, and other copies that change where or how data is protected.
    Healing,
    /// The reads of exports, backups and replication, and the flattening of clones.
    Transfer,
    /// Emptying a fast tier.
    Destaging,
    /// Compaction and defragmentation.
    Compaction,
    /// Passes of de-duplication.
    Dedup,
    /// Scrubs and their repairs.
    Scrub,
}

/// How much a piece of work needs to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The work leaves most of the time to busy hosts.
    Normal,
    /// The work has missed its deadline. It makes no pauses, but hosts still overtake it.
    Behind,
    /// The work takes what it needs.
    Urgent,
}

impl Class {
    const ALL: [Self; 6] = [
        Self::Healing,
        Self::Transfer,
        Self::Destaging,
        Self::Compaction,
        Self::Dedup,
        Self::Scrub,
    ];

    /// Returns the label of the class in metrics.
    fn name(self) -> &'static str {
        match self {
            Self::Healing => "healing",
            Self::Transfer => "transfer",
            Self::Destaging => "destaging",
            Self::Compaction => "compaction",
            Self::Dedup => "dedup",
            Self::Scrub => "scrub",
        }
    }

    /// Whether the operator's rates apply.
    fn has_rates(self) -> bool {
        matches!(self, Self::Healing | Self::Dedup | Self::Scrub)
    }

    /// Returns the time after a turn at which the class is due for the next. The class that is due first goes first.
    fn patience(self) -> Duration {
        Duration::from_millis(match self {
            Self::Healing => 0,
            Self::Transfer => 2,
            Self::Destaging | Self::Compaction => 5,
            Self::Dedup | Self::Scrub => 20,
        })
    }

    /// Returns the ratio of pauses to working time, beside hosts that always have a command in flight. Small steps use one
    /// drive at a time, so work needs more time in them. Where hosts send back to back, the tail of their latency does not depend
    /// on how much more.
    fn pause_factor(self, has_small_steps: bool, load: Load) -> f64 {
        match self {
            Self::Transfer => 1.0,
            Self::Healing | Self::Dedup | Self::Scrub if has_small_steps && load.is_back_to_back => 1.5,
            Self::Healing | Self::Dedup | Self::Scrub => 4.0,
            Self::Destaging | Self::Compaction if has_small_steps => 10.0,
            Self::Destaging | Self::Compaction => 31.0,
        }
    }
}

/// The scheduler that the engines of one thread share.
#[derive(Default)]
pub struct Scheduler {
    /// The class of the future that is being polled.
    current: Cell<Option<Class>>,
    hosts: hosts::Hosts,
    steps: steps::Steps,
    turns: turns::Turns,
}

impl Scheduler {
    /// Runs `work` as background work of `class`. Tasks that it spawns are not included.
    pub async fn run<T>(&self, class: Class, work: impl Future<Output = T>) -> T {
        self.run_as(Some(class), work).await
    }

    /// Runs `work` in `class`, or for `None` with the priority of hosts.
    pub(crate) async fn run_as<T>(&self, class: Option<Class>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let outer = self.current.replace(class);
            let poll = work.as_mut().poll(context);
            self.current.set(outer);
            poll
        })
        .await
    }

    /// Returns the class of the caller, or `None` if the caller is no background work.
    #[inline]
    #[must_use]
    pub fn current(&self) -> Option<Class> {
        self.current.get()
    }

    /// Records that a read or write of `bytes` has arrived at a volume. Those of background work do not count.
    #[inline]
    pub(crate) fn note_arrival(&self, now: Timestamp, bytes: u64) {
        if self.current().is_none() {
            self.hosts.note_arrival(now, bytes);
        }
    }

    /// Records that a read or write has completed after `latency`.
    #[inline]
    pub(crate) fn note_completion(&self, now: Timestamp, latency: Duration) {
        if self.current().is_none() {
            self.hosts.note_completion(now, latency);
            self.follow_host(now);
        }
    }

    /// Returns the bytes that hosts have read and written on this thread.
    #[must_use]
    pub fn host_bytes(&self) -> u64 {
        self.hosts.bytes()
    }

    /// Returns the load of the hosts that `class` yields to, or `None` if it has none to yield to.
    fn host_load(&self, class: Class, now: Timestamp) -> Option<Load> {
        let own = self.hosts.load(now);
        if class.has_rates() && self.steps.limits().hosts_are_busy {
            let own = own.unwrap_or_default();
            return Some(Load {
                depth: own.depth.max(1.0),
                ..own
            });
        }
        own
    }

    /// Returns `need`, unless the work is more urgent than its engine knows.
    fn need_of(&self, class: Class, need: Need) -> Need {
        if class == Class::Healing && self.steps.limits().is_healing_urgent {
            Need::Urgent
        } else {
            need
        }
    }
}
