//! One budget for all background copying of a node.
//!
//! While the cluster's hosts are idle, only latency limits it: the window of steps in flight shrinks when they take long,
//! so that a slow link or drive is not flooded until commands time out. While hosts are busy, one step runs at a time
//! with a pause after it. Where that falls below the minimum rate, the pause goes first, and then the window grows slowly.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select};
use tokio::sync::Notify;
use weft_proto::units::MIB;
use weft_state::healing::Policy;
use weft_volume::seams::{Env, Pace, Timestamp};

/// Steps in flight at most. Each holds the shards of one stripe, some 700 KiB at 4+2.
const WINDOW_MAX: u32 = 16;

/// The window halves after a step that took longer. A third of the time after which an engine excludes a drive.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

/// While hosts are busy, a step is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;

/// A rate that has fallen behind catches up by at most this much time.
const CATCH_UP: Duration = Duration::from_millis(20);

/// While hosts are busy, one more step may be in flight for each such time that the rate has been below its minimum.
const RAMP_INTERVAL: Duration = Duration::from_millis(500);

/// What the budget has to respect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) policy: Policy,
    /// Hosts are busy, on this node or on another.
    pub(crate) hosts_active: bool,
    /// Some data has no failure to spare, so steps follow each other without a pause.
    pub(crate) urgent: bool,
}

/// Admits the steps of rebuilds, relocations and scrubs.
pub(crate) struct Budget {
    env: Rc<dyn Env>,
    limits: Cell<Limits>,
    in_flight: Cell<u32>,
    window: Cell<u32>,
    halved_at: Cell<Timestamp>,
    /// The end of the pause for hosts.
    paused_until: Cell<Timestamp>,
    /// When the minimum rate needs the next step.
    due_at: Cell<Timestamp>,
    /// Since when steps have followed each other without reaching the minimum rate.
    behind_since: Cell<Timestamp>,
    /// When the maximum rate allows the next step.
    allowed_at: Cell<Timestamp>,
    step_ended: Notify,
}

impl Budget {
    pub(crate) fn new(env: Rc<dyn Env>) -> Self {
        let never = || Cell::new(Timestamp(0));
        Self {
            env,
            limits: Cell::default(),
            in_flight: Cell::new(0),
            window: Cell::new(2),
            halved_at: never(),
            paused_until: never(),
            due_at: never(),
            behind_since: never(),
            allowed_at: never(),
            step_ended: Notify::new(),
        }
    }

    pub(crate) fn set_limits(&self, limits: Limits) {
        self.limits.set(limits);
    }

    /// Runs `work`, which handles about `bytes` and cannot be split into steps. It takes no slot of the window, since it
    /// may wait for drives, but it starts like a step and is charged like one.
    pub(crate) async fn run<T>(&self, bytes: u64, work: impl Future<Output = T>) -> T {
        let started = self.wait_for_turn().await;
        let output = work.await;
        self.charge(started, bytes);
        output
    }

    async fn wait_for_turn(&self) -> Timestamp {
        loop {
            let step_ended = pin!(self.step_ended.notified());
            let (now, due_at) = (self.env.now(), self.due_at.get());
            let yields = self.limits.get().hosts_active && now < due_at;
            let mut start_at = self.allowed_at.get();
            let was_idle = self.in_flight.get() == 0 && now.since(self.paused_until.get()) > RAMP_INTERVAL;
            if now < due_at || was_idle {
                self.behind_since.set(now);
            }
            if yields {
                let is_alone = self.in_flight.get() == 0;
                start_at = start_at.max(if is_alone {
                    self.paused_until.get().min(due_at)
                } else {
                    due_at
                });
            }
            if now < start_at {
                // The limits may change meanwhile.
                let recheck_at = start_at.min(now.after(Duration::from_secs(1)));
                select(step_ended, self.env.sleep_until(recheck_at)).await;
            } else if self.in_flight.get() >= self.steps_allowed(now) {
                step_ended.await;
            } else {
                return now;
            }
        }
    }

    fn steps_allowed(&self, now: Timestamp) -> u32 {
        if !self.limits.get().hosts_active {
            return self.window.get();
        }
        let ramp = now.since(self.behind_since.get()).div_duration_f32(RAMP_INTERVAL) as u32;
        self.window.get().min(ramp.saturating_add(1))
    }

    fn charge(&self, started: Timestamp, bytes: u64) {
        let Limits { policy, urgent, .. } = self.limits.get();
        let now = self.env.now();
        let pause = if urgent {
            Duration::ZERO
        } else {
            now.since(started) * PAUSE_FACTOR
        };
        self.paused_until.set(now.after(pause));
        let earliest = Timestamp(started.0.saturating_sub(CATCH_UP.as_nanos() as u64));
        for (next, mib_per_second) in [
            (&self.due_at, policy.rebuild_min_mib_per_second),
            (&self.allowed_at, policy.rebuild_max_mib_per_second),
        ] {
            next.set(match mib_per_second {
                0 => Timestamp(0),
                rate => next
                    .get()
                    .max(earliest)
                    .after(Duration::from_secs_f64(bytes as f64 / (rate * MIB) as f64)),
            });
        }
        // Running ahead of the minimum rate earns no right to fall below it later.
        let step =
            Duration::from_secs_f64(bytes as f64 / (policy.rebuild_min_mib_per_second.max(1) * MIB) as f64);
        self.due_at
            .update(|due_at| due_at.min(now.after(step + CATCH_UP)));
    }
}

impl Pace for Budget {
    fn start_step(&self) -> LocalBoxFuture<'_, Timestamp> {
        async {
            let now = self.wait_for_turn().await;
            self.in_flight.update(|count| count + 1);
            now
        }
        .boxed_local()
    }

    fn end_step(&self, started: Timestamp, bytes: u64) {
        let now = self.env.now();
        self.in_flight.update(|count| count - 1);
        // A scan for headers is many commands in a row, so its duration says little.
        if bytes > 0 && now.since(started) <= STEP_TIME_MAX / 2 {
            self.window.update(|window| (window + 1).min(WINDOW_MAX));
        } else if bytes > 0 && now.since(started) > STEP_TIME_MAX && started >= self.halved_at.get() {
            self.window.update(|window| (window / 2).max(1));
            self.halved_at.set(now);
        }
        self.charge(started, bytes);
        self.step_ended.notify_waiters();
    }
}

/// Paces steps that may wait for another volume. As in [`Budget::run`], they take no slot from rebuilds.
#[derive(Clone)]
pub(crate) struct Unslotted(pub(crate) Rc<Budget>);

impl Pace for Unslotted {
    fn start_step(&self) -> LocalBoxFuture<'_, Timestamp> {
        self.0.wait_for_turn().boxed_local()
    }

    fn end_step(&self, started: Timestamp, bytes: u64) {
        // A long step has waited, and has not kept the drives busy.
        let earliest = self.0.env.now().0.saturating_sub(STEP_TIME_MAX.as_nanos() as u64);
        self.0.charge(started.max(Timestamp(earliest)), bytes);
    }
}
