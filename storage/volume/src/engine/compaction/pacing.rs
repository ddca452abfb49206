//! Paces compaction and host writes against each other (`docs/design/compaction.md`).
//!
//! While compaction has work, the space that hosts consume is a *debt*, and the space that compaction reclaims pays the debt
//! off. In a pool that is low on space, the debt delays host stripes, so that hosts slow down to the rate of compaction
//! instead of stalling at a refused band. Without a debt, compaction pauses between batches while the hosts of any volume
//! on its thread are busy.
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
use crate::seams::Timestamp;
use crate::sync::timeout_at;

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

/// The ratio of compaction's pause to its working time, while hosts always have a command in flight.
///
/// `PAUSE_FACTOR` keeps compaction out of the hosts' 99th percentile of latency. It also applies in a pool that is low on
/// space, where the debt makes compaction keep up. `PAUSE_FACTOR_WHEN_NEEDED` applies to a rewrite, and to a fast tier that is
/// low on space.
const PAUSE_FACTOR: f64 = 31.0;
const PAUSE_FACTOR_WHEN_NEEDED: f64 = 3.0;

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How fast a relocation runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    /// Without pauses, for a caller that has its own budget.
    Full,
    /// With pauses that depend on the hosts' load and debt.
    Yielding {
        /// The space that the relocation reclaims.
        gain: f64,
        /// The tier in which the space is reclaimed.
        tier: Tier,
    },
}

impl Pace {
    /// Returns the pace of a `share` of the relocation.
    pub(super) fn part(self, share: f64) -> Self {
        match self {
            Self::Full => self,
            Self::Yielding { gain, tier } => Self::Yielding {
                gain: gain * share,
                tier,
            },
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
    fn credit(&mut self, gain: f64, took: Duration) {
        self.debt = (self.debt - gain).max(-self.limit);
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
    /// When compaction last started, or resumed after a batch.
    resumed_at: Cell<Timestamp>,
    /// The time of the last sample, and the sum of the hosts' latencies up to that time.
    host_sample: Cell<(Timestamp, Duration)>,
    /// The hosts' next stripe is not formed before this time.
    next_stripe_at: Cell<Option<Timestamp>>,
}

impl Pacing {
    pub(super) fn new() -> Self {
        Self {
            is_active: Cell::new(false),
            ledger: Cell::default(),
            resumed_at: Cell::new(Timestamp(0)),
            host_sample: Cell::new((Timestamp(0), Duration::ZERO)),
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

/// Records that compaction starts to empty `victims`, and returns the pace of the relocation.
pub(super) fn start(core: &Core, victims: &[Rc<BandState>]) -> Pace {
    let gains = victims
        .iter()
        .map(|band| gain(band, core.live_footprint(band)) * drive_blocks(band));
    let largest = victims.iter().map(drive_blocks).fold(0.0, f64::max);
    start_in(core, Tier::Capacity, gains.sum(), largest)
}

/// Like [`start`], for bands of the fast tier. Only their map blocks are written to that tier again.
pub(super) fn start_destaging(core: &Core, victims: &[Rc<BandState>]) -> Pace {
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

fn start_in(core: &Core, tier: Tier, gain: f64, limit: f64) -> Pace {
    let pacing = pacing_of(core, tier);
    let mut ledger = pacing.ledger.get();
    ledger.limit = limit.max(DEBT_LIMIT_MIN);
    if !pacing.is_active.get() {
        ledger.debt = 0.0;
        restart(core, pacing);
        pacing.is_active.set(true);
    }
    pacing.ledger.set(ledger);
    Pace::Yielding { gain, tier }
}

/// Records the start of a relocation that reclaims no space, and returns its pace.
pub(super) fn start_without_gain(core: &Core) -> Pace {
    restart(core, &core.compaction.pacing);
    Pace::Yielding {
        gain: 0.0,
        tier: Tier::Capacity,
    }
}

fn restart(core: &Core, pacing: &Pacing) {
    let now = core.deps.env.now();
    pacing.stop();
    pacing.resumed_at.set(now);
    pacing.host_sample.set((now, core.neighbours.host_time()));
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
        ledger.limit / 4.0
    };
    let was_ahead = ledger.debt <= 0.0;
    ledger.debt = (ledger.debt + blocks * charge).min(most);
    pacing.ledger.set(ledger);
    if was_ahead && ledger.debt > 0.0 {
        core.compaction.wake();
    }
    let now = core.deps.env.now();
    let gap = ledger.stripe_gap(blocks);
    let is_stuck = now >= pacing.resumed_at.get().after(STUCK_AFTER);
    let slows = space.is_low() && !is_stuck && !gap.is_zero();
    let due = pacing.next_stripe_at.get().unwrap_or(now);
    let late = now.since(due).min(TIMER_SLACK);
    let next = Timestamp(now.after(gap).0.saturating_sub(late.as_nanos() as u64));
    pacing.next_stripe_at.set(slows.then_some(next));
}

/// Returns the time until which the next stripe of new data for `tier` has to wait, or `None` if it need not wait.
#[inline]
pub(crate) fn delays_hosts_until(core: &Core, tier: Tier) -> Option<Timestamp> {
    let due = pacing_of(core, tier).next_stripe_at.get()?;
    (core.is_serving() && core.deps.env.now() < due).then_some(due)
}

/// Credits the space that a batch has reclaimed, and pauses for as long as hosts need the drives more than compaction does.
pub(super) async fn after_batch(core: &Core, pace: Pace) {
    let Pace::Yielding { gain, tier } = pace else {
        return;
    };
    let pacing = pacing_of(core, tier);
    let ended = core.deps.env.now();
    let worked = ended.since(pacing.resumed_at.get());
    if pacing.is_active.get() {
        let mut ledger = pacing.ledger.get();
        ledger.credit(gain, worked);
        pacing.ledger.set(ledger);
    }
    let (sampled_at, before) = pacing.host_sample.replace((ended, core.neighbours.host_time()));
    let elapsed = ended.since(sampled_at).max(PAUSE_MIN);
    let host_load = (core.neighbours.host_time() - before)
        .div_duration_f64(elapsed)
        .min(1.0);
    pacing.resumed_at.set(ended);
    // The relocations of a thread share the time that hosts leave to compaction.
    let pausing = core.neighbours.pause();
    while core.is_serving() {
        let woken = core.compaction.woken();
        let factor = pause_factor(core, tier) * f64::from(pausing.count());
        let pause = worked.mul_f64(host_load * factor).min(PAUSE_MAX);
        if core.deps.env.now().since(ended) + PAUSE_MIN > pause {
            break;
        }
        let _ = timeout_at(&*core.deps.env, ended.after(pause), woken).await;
    }
    pacing.resumed_at.set(core.deps.env.now());
}

fn pause_factor(core: &Core, tier: Tier) -> f64 {
    let space = core.space_of(tier);
    let pacing = pacing_of(core, tier);
    let is_behind = pacing.is_active.get() && pacing.ledger.get().debt > 0.0;
    let is_urgent = space.is_short() || space.is_wanted() || space.is_stalled();
    if is_behind || is_urgent || core.write.is_host_waiting_for_space() {
        0.0
    } else if tier == Tier::Fast && space.is_low() || core.compaction.scans.has_due() {
        PAUSE_FACTOR_WHEN_NEEDED
    } else {
        PAUSE_FACTOR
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
        (0..10).for_each(|_| ledger.credit(1000.0, Duration::from_millis(10)));
        for (debt, micros) in [(-1.0, 0), (1_000.0, 222), (5_000.0, 2_000), (10_000.0, 8_000)] {
            let gap = Ledger { debt, ..ledger }.stripe_gap(200.0);
            assert!(
                gap.as_micros().abs_diff(micros) <= 1,
                "{gap:?} for a debt of {debt}"
            );
        }
    }
}
