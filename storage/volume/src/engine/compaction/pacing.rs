//! Keeps compaction and hosts in step (`docs/design/compaction.md`).
//!
//! While compaction has work, the space that hosts take is a *debt*, and the space that it gains pays the debt off. In a
//! pool that is low on space, the debt spreads the hosts' stripes out, so that they slow down to the rate of compaction and
//! do not stop at a refused band. Without a debt, compaction pauses between its batches while hosts are busy.
//!
//! A fast tier has a debt of its own, which destaging pays off. Destaging then takes the place of the hosts in the capacity
//! tier, so each tier slows the one before it.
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

/// What hosts owe for a block: a little more than it takes, so that the free space grows. More in a pool that is short.
const CHARGE: f64 = 1.125;
const CHARGE_WHEN_SHORT: f64 = 1.5;

/// The least limit of the debt, which is otherwise one band. It has to bridge a checkpoint. Guessed.
const DEBT_LIMIT_MIN: f64 = 3072.0;

/// The rate of compaction is the mean over so many limits of the debt.
const RATE_HORIZON: f64 = 4.0;

/// Hosts are never slowed to less than the rate of compaction divided by this.
const SLOWDOWN_MAX: f64 = 4.0;

/// The longest time between two of the hosts' stripes.
const STRIPE_GAP_MAX: Duration = Duration::from_millis(100);

/// Timers are this late at most, as a rule. Stripes may catch up by so much.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// Compaction that has gained nothing for this long waits for drives or for Raft, and slowing hosts would not help it.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Beside hosts that always have a command in flight, compaction pauses so many times as long as it has worked. The first
/// keeps it out of their 99th percentile. The second applies when space or a rewrite is waiting for it.
const PAUSE_FACTOR: f64 = 31.0;
const PAUSE_FACTOR_WHEN_NEEDED: f64 = 3.0;

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How fast a relocation runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    /// Without pauses, for a caller that has its own budget.
    Full,
    /// In step with hosts.
    Yielding {
        /// The space that the relocation gains.
        gain: f64,
        /// Where it gains it.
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

/// The debt of the hosts, and the rate at which compaction pays it off.
#[derive(Clone, Copy, Debug, Default)]
struct Ledger {
    /// Negative if compaction is ahead.
    debt: f64,
    limit: f64,
    /// Decaying sums of the space gained, and of the seconds that it took.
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

    /// Returns the time that a stripe of `blocks` should take. With half of the debt's limit, that is the time in which
    /// compaction gains as much.
    fn stripe_gap(&self, blocks: f64) -> Duration {
        if self.debt <= 0.0 || self.gained < 1.0 {
            return Duration::ZERO;
        }
        let slowdown = (self.debt / (self.limit - self.debt).max(1.0)).min(SLOWDOWN_MAX);
        Duration::from_secs_f64(blocks * slowdown * self.seconds / self.gained).min(STRIPE_GAP_MAX)
    }
}

/// State of the pacing.
pub(crate) struct Pacing {
    /// Compaction has bands to empty.
    is_active: Cell<bool>,
    ledger: Cell<Ledger>,
    /// When compaction last started, or went on after a batch.
    resumed_at: Cell<Timestamp>,
    /// A time, and the sum of the hosts' latencies up to then.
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

    /// Records that compaction has nothing to gain for now, which releases the hosts.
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

/// Records that compaction starts to empty `victims`, and returns the pace for that.
pub(super) fn start(core: &Core, victims: &[Rc<BandState>]) -> Pace {
    let gains = victims
        .iter()
        .map(|band| gain(band, core.live_footprint(band)) * drive_blocks(band));
    let largest = victims.iter().map(drive_blocks).fold(0.0, f64::max);
    start_in(core, Tier::Capacity, gains.sum(), largest)
}

/// Does [`start`] for bands of the fast tier, to which only their map blocks return.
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

/// Records that a relocation starts which gains no space, and returns its pace.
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
    pacing.host_sample.set((now, host_time(core)));
}

/// Books a stripe of new data, which takes `blocks` of a band in `tier`.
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

/// Returns until when the next stripe of new data for `tier` has to wait, if it has to.
#[inline]
pub(crate) fn delays_hosts_until(core: &Core, tier: Tier) -> Option<Timestamp> {
    let due = pacing_of(core, tier).next_stripe_at.get()?;
    (core.is_serving() && core.deps.env.now() < due).then_some(due)
}

/// Books the gain of a batch, and pauses for as long as hosts need the drives more than compaction does.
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
    let (sampled_at, before) = pacing.host_sample.replace((ended, host_time(core)));
    let elapsed = ended.since(sampled_at).max(PAUSE_MIN);
    let host_load = (host_time(core) - before).div_duration_f64(elapsed).min(1.0);
    pacing.resumed_at.set(ended);
    while core.is_serving() {
        let woken = core.compaction.woken();
        let pause = worked
            .mul_f64(host_load * pause_factor(core, tier))
            .min(PAUSE_MAX);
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
    } else if space.is_low() || core.compaction.scans.has_due() {
        PAUSE_FACTOR_WHEN_NEEDED
    } else {
        PAUSE_FACTOR
    }
}

fn host_time(core: &Core) -> Duration {
    core.counters.reads.sum() + core.counters.writes.sum()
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
