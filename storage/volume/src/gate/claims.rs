//! The commands that change a volume and have not ended, and which of them have to wait for which.
//!
//! Commands that overlap start in their order of arrival, so a host's retry never overtakes the first copy. A compound
//! command also has its blocks to itself. While there is none, a claim costs one slot and no search.

use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::HostId;
use weft_proto::units::LbaRange;

/// Compound commands that run at once. Each holds up to 1 MiB that no limit on connections counts.
const COMPOUND_RUNNING_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Write,
    /// It reads first, and writes then.
    Compound,
}

#[derive(Clone, Copy)]
struct Entry {
    order: u64,
    host: HostId,
    first: u64,
    end: u64,
    kind: Kind,
    is_started: bool,
}

#[derive(Default)]
pub(super) struct Claims {
    slots: Vec<Option<Entry>>,
    free: Vec<usize>,
    arrived: u64,
    /// Entries that have not started.
    waiting: usize,
    compound_running: usize,
}

impl Claims {
    /// Returns the slot of a new claim, which has not started.
    pub(super) fn insert(&mut self, host: HostId, range: LbaRange, kind: Kind) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(Entry {
            order: self.arrived,
            host,
            first: range.start.0,
            end: range.start.0.saturating_add(range.count),
            kind,
            is_started: false,
        });
        self.arrived += 1;
        self.waiting += 1;
        slot
    }

    /// Starts a claim, unless it has to wait.
    pub(super) fn try_start(&mut self, slot: usize) -> bool {
        let own = self.slots[slot].expect("a claim keeps its slot");
        let is_compound = own.kind == Kind::Compound;
        let holds_up = |other: &Entry| {
            let excludes =
                (is_compound || other.kind == Kind::Compound) && !planted(Bug::CompareAndWriteIsNotAtomic);
            other.order < own.order
                && other.first < own.end
                && own.first < other.end
                && (excludes || !other.is_started)
        };
        let may_wait = is_compound || self.compound_running > 0 || self.waiting > 1;
        let is_full = is_compound && self.compound_running == COMPOUND_RUNNING_MAX;
        if may_wait && (is_full || self.slots.iter().flatten().any(holds_up)) {
            return false;
        }
        self.slots[slot] = Some(Entry {
            is_started: true,
            ..own
        });
        self.waiting -= 1;
        self.compound_running += usize::from(is_compound);
        true
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let entry = self.slots[slot].take().expect("a claim keeps its slot");
        match entry.is_started {
            true => self.compound_running -= usize::from(entry.kind == Kind::Compound),
            false => self.waiting -= 1,
        }
        self.free.push(slot);
    }

    /// Returns the number of claims so far.
    pub(super) fn arrived(&self) -> u64 {
        self.arrived
    }

    /// Returns the hosts of those among the first `arrived` claims that have not ended.
    pub(super) fn hosts_among(&self, arrived: u64) -> impl Iterator<Item = HostId> {
        let earlier = self
            .slots
            .iter()
            .flatten()
            .filter(move |entry| entry.order < arrived);
        earlier.map(|entry| entry.host)
    }
}
