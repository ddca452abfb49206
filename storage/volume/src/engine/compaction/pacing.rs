//! Keeps compaction and host writes in step (`docs/design/compaction.md`).
//!
//! While compaction has work, the space that hosts consume is a *debt*, and the space that compaction reclaims pays the debt
//! off. The debt tells the scheduler how much compaction [needs](need) to go on. In a pool that is low on space, the debt also
//! delays host stripes, so that hosts slow down to the rate of compaction instead of stalling at a refused band.
//!
//! A fast tier has a separate debt, which destaging pays off. In the capacity tier, destaging then runs up the debt as hosts
//! otherwise do. So the capacity tier slows destaging, and the fast tier slows hosts.
//!
//! Space is counted in blocks on the drives, parity and headers included.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::Tier;

use super::victims::gain;
use crate::band::BandState;
use crate::engine::shared::Core;
use crate::scheduler::Need;
use crate::seams::Timestamp;

/// The debt for each block that hosts write. It is above 1 so that free space grows, and higher in a pool short of space.
const CHARGE: f64 = 1.125;
const CHARGE_WHEN_SHORT: f64 = 1.5;

/// The lower bound of the debt limit, which is otherwise one band. The limit has to last through a checkpoint. Guessed.
const DEBT_LIMIT_MIN: f64 = 3072.0;

/// The rate of compaction is averaged over the time in which compaction reclaims this multiple of the debt limit.
const RATE_HORIZON: f64 = 4.0;

/// Hosts are never slowed to less than the rate of compaction divided by this.
const SLOWDOWN_MAX: f64 = 4.0;

/// The longest delay between two host stripes.
const STRIPE_GAP_MAX: Duration = Duration::from_millis(100);

/// How late a timer usually fires at most. The delay of the next stripe is shortened by the lateness, up to this much.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// Compaction that has reclaimed nothing for this long is waiting for drives or for Raft, so slowing hosts would not help.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Compaction is urgent from the debt limit divided by this. In a pool that has room, the debt grows no further.
const URGENT_DIVISOR: f64 = 4.0;

/// The debt that a relocation pays off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Credit {
    /// The space that the relocation reclaims.
    gain: f64,
    /// The tier in which the space is reclaimed, or `None` for a relocation that has another purpose.
    tier: Option<Tier>,
}

impl Credit {
    pub(crate) const NONE: Self = Self {
        gain: 0.0,
        tier: None,
    };

    /// Returns the credit for a `share` of the relocation.
    pub(super) fn part(self, share: f64) -> Self {
        Self {
            gain: self.gain * share,
            ..self
        }
    }
}

/// The debt of the hosts, and the rate at which compaction pays the debt off.
#[derive(Clone, Copy, Debug, Default)]
struct Ledger {
    /// Negative if compaction is ahead.
    debt: f64,
    limit: f64,
    /// Decaying sums of the space reclaimed, and of the seconds spent reclaiming that space.
    gained: f64,
    seconds: f64,
}

impl Ledger {
    fn need(&self) -> Need {
        match self.debt {
            ..=0.0 => Need::Normal,
            debt if debt < self.limit / URGENT_DIVISOR => Need::Behind,
            _ => Need::Urgent,
        }
    }

    fn credit(&mut self, gain: f64, took: Option<Duration>) {
        self.debt = (self.debt - gain).max(-self.limit);
        let Some(took) = took else {
            return;
        };
        let kept = (1.0 - gain / (RATE_HORIZON * self.limit)).max(0.5);
        self.gained = self.gained * kept + gain;
        self.seconds = self.seconds * kept + took.min(STUCK_AFTER).as_secs_f64();
    }

    /// Returns the delay between a host stripe of `blocks` and the next. At half of the debt limit, the delay is the time in
    /// which compaction reclaims `blocks`.
    fn stripe_gap(&self, blocks: f64) -> Duration {
        if self.debt <= 0.0 || self.gained < 1.0 {
            return Duration::ZERO;
        }
        let slowdown = (self.debt / (self.limit - self.debt).max(1.0)).min(SLOWDOWN_MAX);
        Duration::from_secs_f64(blocks * slowdown * self.seconds / self.gained).min(STRIPE_GAP_MAX)
    }
}

/// The pacing state of one tier.
pub(crate) struct Pacing {
    /// Whether compaction has bands to empty.
    is_active: Cell<bool>,
    ledger: Cell<Ledger>,
    /// When compaction last started, or ended a batch.
    resumed_at: Cell<Timestamp>,
    /// Compaction has made no pause since then.
    runs_without_pauses: Cell<bool>,
    /// The hosts' next stripe is not formed before this time.
    next_stripe_at: Cell<Option<Timestamp>>,
}

impl Pacing {
    pub(super) fn new() -> Self {
        Self {
            is_active: Cell::new(false),
            ledger: Cell::default(),
            resumed_at: Cell::new(Timestamp(0)),
            runs_without_pauses: Cell::new(false),
            next_stripe_at: Cell::new(None),
        }
    }

    /// Records that compaction has nothing to reclaim for now, and stops delaying hosts.
    pub(super) fn stop(&self) {
        self.is_active.set(false);
        self.next_stripe_at.set(None);
    }
}

#[inline]
fn pacing_of(core: &Core, tier: Tier) -> &Pacing {
    match tier {
        Tier::Capacity => &core.compaction.pacing,
        Tier::Fast => &core.compaction.fast_pacing,
    }
}

fn drive_blocks(band: &Rc<BandState>) -> f64 {
    f64::from(band.rows) * f64::from(band.geometry.n())
}

/// Records that compaction starts to empty `victims`, and returns the credit for the relocation.
pub(super) fn start(core: &Core, victims: &[Rc<BandState>]) -> Credit {
    let gains = victims
        .iter()
        .map(|band| gain(band, core.live_footprint(band)) * drive_blocks(band));
    let largest = victims.iter().map(drive_blocks).fold(0.0, f64::max);
    start_in(core, Tier::Capacity, gains.sum(), largest)
}

/// Like [`start`], for bands of the fast tier. Only their map blocks are written to that tier again.
pub(super) fn start_destaging(core: &Core, victims: &[Rc<BandState>]) -> Credit {
    let gains = victims
        .iter()
        .map(|band| gain(band, core.map().page_references(band.id)) * drive_blocks(band));
    start_in(
        core,
        Tier::Fast,
        gains.sum(),
        victims.iter().map(drive_blocks).sum(),
    )
}

fn start_in(core: &Core, tier: Tier, gain: f64, limit: f64) -> Credit {
    let pacing = pacing_of(core, tier);
    let mut ledger = pacing.ledger.get();
    ledger.limit = limit.max(DEBT_LIMIT_MIN);
    if !pacing.is_active.get() {
        ledger.debt = 0.0;
        pacing.resumed_at.set(core.deps.env.now());
        pacing.runs_without_pauses.set(false);
        pacing.is_active.set(true);
    }
    pacing.ledger.set(ledger);
    Credit {
        gain,
        tier: Some(tier),
    }
}

/// Adds a stripe of new data to the debt of `tier`. The stripe takes `blocks` of a band.
#[inline]
pub(crate) fn charge(core: &Core, tier: Tier, blocks: u64) {
    if pacing_of(core, tier).is_active.get() {
        add_debt(core, tier, blocks as f64);
    }
}

fn add_debt(core: &Core, tier: Tier, blocks: f64) {
    let space = core.space_of(tier);
    let pacing = pacing_of(core, tier);
    let mut ledger = pacing.ledger.get();
    let charge = if space.is_short() {
        CHARGE_WHEN_SHORT
    } else {
        CHARGE
    };
    // A debt from the time when the pool had room must not slow hosts abruptly.
    let most = if space.is_low() {
        ledger.limit
    } else {
        ledger.limit / URGENT_DIVISOR
    };
    let need = ledger.need();
    ledger.debt = (ledger.debt + blocks * charge).min(most);
    pacing.ledger.set(ledger);
    if ledger.need() != need {
        core.compaction.wake();
    }
    let now = core.deps.env.now();
    let gap = ledger.stripe_gap(blocks);
    let is_stuck = now >= pacing.resumed_at.get().after(STUCK_AFTER);
    let slows = space.is_low() && !is_stuck && !gap.is_zero();
    let due = pacing.next_stripe_at.get().unwrap_or(now);
    let late = now.since(due).min(TIMER_SLACK);
    let next = now.after(gap).before(late);
    pacing.next_stripe_at.set(slows.then_some(next));
}

/// Returns the time until which the next stripe of new data for `tier` has to wait, or `None` if it need not wait.
#[inline]
pub(crate) fn delays_hosts_until(core: &Core, tier: Tier) -> Option<Timestamp> {
    let due = pacing_of(core, tier).next_stripe_at.get()?;
    (core.is_serving() && core.deps.env.now() < due).then_some(due)
}

/// Credits the space that a batch has reclaimed.
pub(super) fn after_batch(core: &Core, credit: Credit) {
    let Some(tier) = credit.tier else {
        return;
    };
    let pacing = pacing_of(core, tier);
    let now = core.deps.env.now();
    let took = now.since(pacing.resumed_at.replace(now));
    if pacing.is_active.get() {
        let mut ledger = pacing.ledger.get();
        // The time of a batch with pauses says nothing of the rate that compaction can reach.
        ledger.credit(credit.gain, pacing.runs_without_pauses.get().then_some(took));
        pacing.ledger.set(ledger);
        pacing.runs_without_pauses.set(need(core, tier) != Need::Normal);
    }
}

/// Whether hosts of this or another volume wait for space in `tier`, or are about to.
pub(crate) fn lacks_space(core: &Core, tier: Tier) -> bool {
    let space = core.space_of(tier);
    space.is_short() || space.is_wanted() || space.is_stalled() || core.write.is_host_waiting_for_space()
}

/// Returns how much the relocations that empty bands of `tier` need to go on.
pub(crate) fn need(core: &Core, tier: Tier) -> Need {
    if lacks_space(core, tier) {
        return Need::Urgent;
    }
    let pacing = pacing_of(core, tier);
    match pacing.ledger.get().need() {
        need if need != Need::Normal && pacing.is_active.get() => need,
        _ if tier == Tier::Fast && core.space_of(tier).is_low() => Need::Behind,
        _ => Need::Normal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_debt_slows_hosts_to_the_rate_of_compaction_and_no_further_than_a_quarter() {
        let mut ledger = Ledger {
            limit: 10_000.0,
            debt: 5_000.0,
            ..Ledger::default()
        };
        assert_eq!(ledger.stripe_gap(200.0), Duration::ZERO, "the rate is not known");
        (0..10).for_each(|_| ledger.credit(1000.0, Some(Duration::from_millis(10))));
        for (debt, micros) in [(-1.0, 0), (1_000.0, 222), (5_000.0, 2_000), (10_000.0, 8_000)] {
            let gap = Ledger { debt, ..ledger }.stripe_gap(200.0);
            assert!(
                gap.as_micros().abs_diff(micros) <= 1,
                "{gap:?} for a debt of {debt}"
            );
        }
    }
}
