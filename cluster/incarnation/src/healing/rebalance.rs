//! Chooses the chunks to move from full drives to empty ones. Pure.
//!
//! A chunk moves only from a drive above the mean to one below it, and only if that leaves the source at least as full as
//! the target. So no chunk moves twice, and rebalancing ends.

use std::cell::Cell;
use std::time::Duration;

use weft_proto::id::IncarnationId;
use weft_state::ClusterMap;
use weft_state::healing::{DriveFill, Fills, emptiest_target};
use weft_state::map::{DriveCondition, Pool};
use weft_state::working_set::mix;
use weft_volume::seams::Timestamp;
use weft_volume::usage::BandUsage;

use super::plan::{Action, Reason, Task};

/// Rebalancing starts when a drive differs from the mean by more than this share of the mean.
const TOLERANCE: f64 = 0.05;

/// A difference that arises by itself has to last this long, since new bands, which prefer empty drives, often even it out.
const IMBALANCE_DELAY: Duration = Duration::from_secs(60);

/// A drive that is less full than this share of the mean is new, and is filled without waiting.
const NEW_DRIVE_SHARE: f64 = 0.5;

/// Limits of the moves that a node plans from one reading of the drives' usage.
const BATCH_MIN: usize = 2;
const BATCH_MAX: usize = 256;

/// The drives of one pool that take part in rebalancing.
pub(super) struct Balance {
    fills: Fills,
    /// The share of their total capacity that is taken.
    mean: f64,
    /// Another drive of the pool is absent or slow, so the shares may be about to change.
    is_paused: bool,
}

impl Balance {
    /// Returns `None` if the drives hold nothing, or `all` lacks a drive.
    pub(super) fn of(map: &ClusterMap, pool: &Pool, all: &Fills) -> Option<Self> {
        let mut fills = Fills::new();
        let mut is_paused = false;
        for drive in map.drives.values().filter(|drive| pool.uses(drive)) {
            let fill = all.get(&drive.id);
            if drive.is_leaving() {
                continue;
            }
            if !map.in_service(drive) || drive.condition != DriveCondition::Normal {
                is_paused = true;
                continue;
            }
            fills.insert(drive.id, *fill?);
        }
        let total = DriveFill {
            capacity_mib: fills.values().map(|fill| fill.capacity_mib).sum(),
            allocated_mib: fills.values().map(|fill| fill.allocated_mib).sum(),
        };
        let mean = total.share_with(0);
        (mean > 0.0).then_some(Self {
            fills,
            mean,
            is_paused,
        })
    }

    /// Whether a drive differs from the mean by more than the tolerance.
    pub(super) fn is_uneven(&self) -> bool {
        self.shares().any(|share| (share - 1.0).abs() > TOLERANCE)
    }

    fn shares(&self) -> impl Iterator<Item = f64> {
        self.fills.values().map(|fill| fill.share_with(0) / self.mean)
    }

    /// Returns the share of all chunks that would have to move to make all drives equally full.
    pub(super) fn share_to_move(&self) -> f64 {
        let allocated: u64 = self.fills.values().map(|fill| fill.allocated_mib).sum();
        self.deficit_mib() / allocated.max(1) as f64
    }

    fn deficit_mib(&self) -> f64 {
        let deficit =
            |fill: &DriveFill| (self.mean * fill.capacity_mib as f64 - fill.allocated_mib as f64).max(0.0);
        self.fills.values().map(deficit).sum()
    }

    /// Returns how many chunks of `chunk_mib` one of `nodes` owners may move before it polls again. All owners together
    /// then move about half of what is needed, and do not overshoot.
    pub(super) fn batch(&self, chunk_mib: u32, nodes: usize) -> usize {
        let chunks = self.deficit_mib() as usize / chunk_mib.max(1) as usize;
        (chunks / (2 * nodes.max(1))).clamp(BATCH_MIN, BATCH_MAX)
    }

    /// Whether `drive` is emptier than the tolerance allows.
    pub(super) fn is_below_mean(&self, drive: weft_proto::id::DriveId) -> bool {
        let fill = self.fills.get(&drive);
        fill.is_some_and(|fill| fill.share_with(0) < self.mean * (1.0 - TOLERANCE))
    }

    /// Keeps `drives` from being chosen as sources or targets. Returns whether any of them takes part in rebalancing.
    pub(super) fn exclude(&mut self, drives: &[weft_proto::id::DriveId]) -> bool {
        let count = self.fills.len();
        self.fills.retain(|drive, _| !drives.contains(drive));
        self.fills.len() < count
    }

    /// Plans the move of one column of a band, and counts it as done. Returns `None` if no move of this band helps.
    pub(super) fn plan_move(
        &mut self,
        map: &ClusterMap,
        pool: &Pool,
        writer: IncarnationId,
        usage: &BandUsage,
    ) -> Option<Task> {
        let band = &*usage.band;
        let mib = i64::from(band.chunk_size.mib());
        let columns = (0u8..).zip(&band.columns);
        let mut sources: Vec<_> = columns
            .filter_map(|(column, chunk)| Some((column, chunk.drive, *self.fills.get(&chunk.drive)?)))
            .filter(|(.., fill)| fill.share_with(0) > self.mean)
            .collect();
        sources.sort_by(|a, b| b.2.share_with(0).total_cmp(&a.2.share_with(0)));
        let (column, source, target) = sources.into_iter().find_map(|(column, source, from)| {
            let target = emptiest_target(map, &self.fills, pool, band, column, writer)?;
            let to = self.fills[&target];
            let helps = to.share_with(0) < self.mean && to.share_with(mib) <= from.share_with(-mib);
            helps.then_some((column, source, target))
        })?;
        for (drive, change) in [(source, -mib), (target, mib)] {
            let fill = self.fills.get_mut(&drive)?;
            fill.allocated_mib = fill.allocated_mib.saturating_add_signed(change);
        }
        Some(Task {
            spare: u8::MAX,
            reason: Reason::Rebalance,
            is_data_only: !usage.holds_map,
            band: band.id,
            action: Action::Replace(column),
            bytes: band.chunk_size.bytes(),
        })
    }
}

/// Decides when one pool is rebalanced. Once started, it goes on until no move helps.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trigger {
    uneven_since: Option<Timestamp>,
    is_running: bool,
}

impl Trigger {
    /// Whether to move chunks now. After a lasting change of the drives an operator may be waiting, so there is no delay.
    pub(super) fn update(&mut self, now: Timestamp, balance: &Balance, follows_change: bool) -> bool {
        if balance.is_paused {
            return false;
        }
        self.uneven_since = balance.is_uneven().then(|| self.uneven_since.unwrap_or(now));
        let has_lasted = self
            .uneven_since
            .is_some_and(|since| follows_change || now.since(since) >= IMBALANCE_DELAY);
        self.is_running |= has_lasted || balance.shares().any(|share| share < NEW_DRIVE_SHARE);
        self.is_running
    }

    /// Notes that this node has found no move that helps.
    pub(super) fn finish(&mut self) {
        *self = Self::default();
    }
}

/// Tells a lasting change of the cluster's drives from a restart, after which new bands get their time to even the pool out.
#[derive(Default)]
pub(super) struct DriveChanges {
    /// Hashes of the drives that are not leaving, and of those of them that are in service.
    seen: Cell<Option<(u64, u64)>>,
    was_last_lasting: Cell<bool>,
}

impl DriveChanges {
    pub(super) fn follow(&self, map: &ClusterMap) {
        let drives = map.drives.values().filter(|drive| !drive.is_leaving());
        let lasting = drives.fold(0, |hash, drive| {
            mix(mix(hash, drive.id.0.into()), drive.end_mib.into())
        });
        let now = (lasting, map.staying_drives_hash());
        if let Some(before) = self.seen.replace(Some(now)).filter(|before| *before != now) {
            self.was_last_lasting.set(before.0 != lasting);
        }
    }

    /// Whether the last change that this incarnation has seen added, grew or gave up a drive.
    pub(super) fn was_last_lasting(&self) -> bool {
        self.was_last_lasting.get()
    }
}
