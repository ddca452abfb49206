//! Keeps the operator's rates, which count in *steps*, such as the rebuild of one shard.
//!
//! The maximum rate delays steps, and the minimum rate gives their commands a deadline. The window of steps in flight shrinks
//! when they take long, so that a slow link or drive is not flooded until commands time out.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::units::MIB;

use super::{Class, Scheduler};
use crate::seams::{Env, Timestamp};
use crate::sync::{Notify, timeout_at};

/// Steps in flight at most. Each holds the shards of one stripe, some 700 KiB at 4+2.
const WINDOW_MAX: u32 = 16;

/// The window halves after a step that took longer. A third of the time after which an engine excludes a drive.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

/// A rate that has fallen behind catches up by at most this much time.
const CATCH_UP: Duration = Duration::from_millis(20);

/// While hosts are busy, one more step may be in flight for each such time that the rate has been below its minimum.
const RAMP_INTERVAL: Duration = Duration::from_millis(500);

/// What a thread's scheduler is told from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The rate in MiB/s that steps reach however busy the hosts are. At least 1.
    pub rate_min: u64,
    /// The limit on that rate, or 0 for none.
    pub rate_max: u64,
    /// Hosts are busy, on this node or on another.
    pub hosts_are_busy: bool,
    /// Some data has no failure to spare.
    pub is_healing_urgent: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            rate_min: 16,
            rate_max: 0,
            hosts_are_busy: false,
            is_healing_urgent: false,
        }
    }
}

pub(super) struct Steps {
    limits: Cell<Limits>,
    in_flight: Cell<u32>,
    window: Cell<u32>,
    halved_at: Cell<Timestamp>,
    ended_at: Cell<Timestamp>,
    /// When the minimum rate needs the next step.
    due_at: Cell<Timestamp>,
    /// Since when steps have followed each other without reaching the minimum rate.
    behind_since: Cell<Timestamp>,
    /// The further steps and commands in flight that this time allows.
    ramp: Cell<u32>,
    /// When the maximum rate allows the next step.
    allowed_at: Cell<Timestamp>,
    step_ended: Rc<Notify>,
}

impl Default for Steps {
    fn default() -> Self {
        Self {
            limits: Cell::default(),
            in_flight: Cell::new(0),
            window: Cell::new(2),
            halved_at: Cell::default(),
            ended_at: Cell::default(),
            due_at: Cell::default(),
            behind_since: Cell::default(),
            ramp: Cell::new(0),
            allowed_at: Cell::default(),
            step_ended: Rc::default(),
        }
    }
}

/// A step in flight. It ends when dropped, so work that is cancelled frees its place in the window.
pub(crate) struct Step<'a> {
    steps: &'a Steps,
    env: &'a dyn Env,
    started: Timestamp,
    is_in_window: bool,
    /// The bytes that count towards the rates.
    pub(crate) bytes: u64,
}

impl Scheduler {
    /// Sets the limits, and returns the former ones.
    pub fn set_limits(&self, limits: Limits) -> Limits {
        self.steps.limits.replace(limits)
    }

    /// Waits until the window and the rates allow another step.
    pub(crate) async fn step<'a>(&'a self, env: &'a dyn Env) -> Step<'a> {
        let steps = &self.steps;
        let started = steps.wait(env).await;
        // One band is scrubbed at a time, and its pauses must not hold up a rebuild.
        let is_in_window = self.current() != Some(Class::Scrub);
        steps.in_flight.update(|count| count + u32::from(is_in_window));
        Step {
            steps,
            env,
            started,
            is_in_window,
            bytes: 0,
        }
    }

    /// Runs `work` of `class` as one step of `bytes`. It takes no place in the window, since it may wait for drives or for
    /// another volume.
    pub(crate) async fn run_step<T>(
        &self,
        env: &dyn Env,
        class: Class,
        bytes: u64,
        work: impl Future<Output = T>,
    ) -> T {
        if !class.has_rates() {
            return self.run(class, work).await;
        }
        let started = self.steps.wait(env).await;
        let output = self.run(class, work).await;
        self.steps.charge(started, env.now(), bytes);
        output
    }
}

impl Steps {
    pub(super) fn limits(&self) -> Limits {
        self.limits.get()
    }

    pub(super) fn due_at(&self) -> Timestamp {
        self.due_at.get()
    }

    pub(super) fn ramp(&self) -> u32 {
        self.ramp.get()
    }

    /// Waits until a step may start, and returns that time.
    async fn wait(&self, env: &dyn Env) -> Timestamp {
        loop {
            let step_ended = self.step_ended.changed();
            let now = env.now();
            let was_idle = self.in_flight.get() == 0 && now.since(self.ended_at.get()) > RAMP_INTERVAL;
            if now < self.due_at.get() || was_idle {
                self.behind_since.set(now);
            }
            let behind = now.since(self.behind_since.get());
            self.ramp.set(behind.div_duration_f32(RAMP_INTERVAL) as u32);
            let mut window = self.window.get();
            if self.limits().hosts_are_busy {
                window = window.min(self.ramp().saturating_add(1));
            }
            if now < self.allowed_at.get() {
                // The limits may change meanwhile.
                let recheck_at = self.allowed_at.get().min(now.after(Duration::from_secs(1)));
                timeout_at(env, recheck_at, step_ended).await;
            } else if self.in_flight.get() >= window {
                step_ended.await;
            } else {
                return now;
            }
        }
    }

    fn charge(&self, started: Timestamp, now: Timestamp, bytes: u64) {
        let Limits {
            rate_min, rate_max, ..
        } = self.limits();
        let time_at = |rate: u64| Duration::from_secs_f64(bytes as f64 / (rate.max(1) * MIB) as f64);
        let next = |last: Timestamp, rate| last.max(started.before(CATCH_UP)).after(time_at(rate));
        self.ended_at.set(now);
        self.allowed_at.update(|at| match rate_max {
            0 => Timestamp(0),
            rate => next(at, rate),
        });
        // Running ahead of the minimum rate earns no right to fall below it later.
        let latest = now.after(time_at(rate_min) + CATCH_UP);
        self.due_at.update(|at| next(at, rate_min).min(latest));
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        let (steps, now) = (self.steps, self.env.now());
        let took = now.since(self.started);
        steps
            .in_flight
            .update(|count| count - u32::from(self.is_in_window));
        // A scan for headers is many commands in a row, so its duration says little.
        let is_timed = self.is_in_window && self.bytes > 0;
        if is_timed && took <= STEP_TIME_MAX / 2 {
            steps.window.update(|window| (window + 1).min(WINDOW_MAX));
        } else if is_timed && took > STEP_TIME_MAX && self.started >= steps.halved_at.get() {
            steps.window.update(|window| (window / 2).max(1));
            steps.halved_at.set(now);
        }
        steps.charge(self.started, now, self.bytes);
        steps.step_ended.notify();
    }
}
