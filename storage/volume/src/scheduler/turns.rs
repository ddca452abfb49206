//! Decides when each drive command of background work starts.
//!
//! Without hosts every command starts at once. Beside hosts a command needs a *slot*, waits for a host's command that is in
//! flight, and is followed by a pause unless its work is behind. Each of these waits ends by itself, so a drive that hangs
//! or a task that is not polled holds up no other work.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use weft_block::reply::Oneshot;

use super::{Class, Need, Scheduler};
use crate::metrics::BackgroundCounters;
use crate::seams::{Env, Timestamp};
use crate::sync::{Notify, timeout_at};

/// The commands in flight beside quiet hosts. Each command that hosts have in flight adds as many.
const SLOTS: usize = 2;

/// The resolution of timers. A slot is held, and a host's command is waited for, at most this long. Shorter pauses add up.
const TICK: Duration = Duration::from_millis(1);

/// Hosts with so many commands in flight mostly wait for each other, and gain nothing from small steps.
const DEEP: f64 = 4.0;

/// A command that takes longer has waited for a faulty drive, and earns no longer pause.
const WORK_MAX: Duration = Duration::from_millis(50);

/// The longest pause, and so the longest time for which work rests after the hosts have left.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A command that waits for its turn.
struct Ticket {
    class: Class,
    is_behind: bool,
    grant: Oneshot<Grant>,
}

/// The terms of a turn beside hosts.
#[derive(Clone, Copy)]
struct Grant {
    slot: u64,
    /// The ratio of the pause to the command's duration.
    pause: f64,
}

#[derive(Default)]
struct Queue {
    tickets: VecDeque<Weak<Ticket>>,
    /// When the first ticket is due. It orders the queues.
    deadline: Timestamp,
}

#[derive(Default)]
pub(super) struct Turns {
    /// A queue for each class, and a last one for all work that is behind.
    queues: RefCell<[Queue; Class::ALL.len() + 1]>,
    /// The number and the expiry of each slot that is held, oldest first.
    slots: RefCell<VecDeque<(u64, Timestamp)>>,
    granted: Cell<u64>,
    paused_until: Cell<Timestamp>,
    /// The time up to which commands have earned their pauses. Commands that overlap count once.
    charged_until: Cell<Timestamp>,
    /// A ticket waits for a host's command.
    awaits_host: Cell<bool>,
    /// When the timer task looks at the queues next. `None` if there is no such task.
    timer: Cell<Option<Timestamp>>,
    timer_moved: Rc<Notify>,
    counters: OnceCell<[BackgroundCounters; Class::ALL.len()]>,
}

/// The right to have one command in flight. It ends when dropped.
pub(crate) struct Turn<'a> {
    scheduler: &'a Scheduler,
    env: &'a dyn Env,
    grant: Option<(Grant, Timestamp)>,
    /// Whether the commands of hosts may overtake the command at its drive.
    pub(crate) yields: bool,
}

impl Scheduler {
    /// Whether work of `class` has to keep its commands small, and send one at a time.
    pub(crate) fn has_small_steps(&self, class: Class, need: Need, now: Timestamp) -> bool {
        self.need_of(class, need) != Need::Urgent
            && self.host_depth(class, now).is_some_and(|depth| depth < DEEP)
    }

    /// Waits until a command of `class` may start. `env` is the environment that this scheduler belongs to.
    pub(crate) async fn turn<'a>(&'a self, env: &'a Rc<dyn Env>, class: Class, need: Need) -> Turn<'a> {
        let (need, asked) = (self.need_of(class, need), env.now());
        let mut turn = Turn {
            scheduler: self,
            env: &**env,
            grant: None,
            yields: need != Need::Urgent,
        };
        let counters = self.turns.counters(class);
        if turn.yields && self.host_depth(class, asked).is_some() {
            let is_behind = need == Need::Behind;
            let ticket = Rc::new(Ticket {
                class,
                is_behind,
                grant: Oneshot::default(),
            });
            let queue = if is_behind {
                Class::ALL.len()
            } else {
                class as usize
            };
            let waiting = Rc::downgrade(&ticket);
            self.turns.queues.borrow_mut()[queue].tickets.push_back(waiting);
            if let Some(next) = self.dispatch(asked)
                && self.turns.timer.get().is_none()
            {
                self.turns.timer.set(Some(next));
                env.spawn(Box::pin(run_timer(Rc::clone(env))));
            }
            let grant = ticket.grant.wait().await;
            let started = env.now();
            counters.waits.record(started.since(asked).as_secs_f64());
            turn.grant = Some((grant, started));
        }
        counters.commands[usize::from(!turn.yields)].increment(1);
        turn
    }

    /// Starts the commands that have waited for the host's command that has completed `now`.
    #[inline]
    pub(super) fn follow_host(&self, now: Timestamp) {
        if self.turns.awaits_host.get() {
            self.dispatch(now);
        }
    }

    /// Grants all turns that are possible, and returns when the next one may be.
    fn dispatch(&self, now: Timestamp) -> Option<Timestamp> {
        let turns = &self.turns;
        let mut queues = turns.queues.borrow_mut();
        turns.slots.borrow_mut().retain(|(_, expiry)| *expiry > now);
        loop {
            turns.awaits_host.set(false);
            let mut next: Option<Timestamp> = None;
            let ready = queues.iter_mut().filter_map(|queue| {
                let ticket = queue.first()?;
                let start = self.start_of(&ticket, now);
                if start > now {
                    next = Some(next.map_or(start, |next| next.min(start)));
                }
                (start <= now).then_some((queue, ticket))
            });
            let Some((queue, ticket)) = ready.min_by_key(|(queue, _)| queue.deadline) else {
                if next
                    .zip(turns.timer.get())
                    .is_some_and(|(next, timer)| next < timer)
                {
                    turns.timer_moved.notify();
                }
                return next;
            };
            queue.tickets.pop_front();
            queue.deadline = now.after(ticket.class.patience());
            ticket.grant.complete(self.grant(&ticket, now));
        }
    }

    /// Returns the time from which the command of `ticket` makes no pause.
    fn deadline_of(&self, ticket: &Ticket) -> Timestamp {
        if ticket.is_behind {
            Timestamp(0)
        } else if ticket.class.has_rates() {
            self.steps.due_at()
        } else {
            Timestamp(u64::MAX)
        }
    }

    /// Returns when the command of `ticket` may start, if nothing completes before.
    fn start_of(&self, ticket: &Ticket, now: Timestamp) -> Timestamp {
        let Some(depth) = self.host_depth(ticket.class, now) else {
            return now;
        };
        let turns = &self.turns;
        let mut start = turns
            .paused_until
            .get()
            .before(TICK)
            .min(self.deadline_of(ticket));
        let ramp = if ticket.class.has_rates() {
            self.steps.ramp()
        } else {
            0
        };
        let slots = turns.slots.borrow();
        if let Some(excess) = slots
            .len()
            .checked_sub(SLOTS * (depth as usize).max(1) + ramp as usize)
        {
            start = start.max(slots[excess].1);
        }
        if start <= now
            && depth < DEEP
            && let Some(since) = self.hosts.waiting_since()
        {
            start = since.after(TICK);
            turns.awaits_host.update(|awaits| awaits || start > now);
        }
        start
    }

    fn grant(&self, ticket: &Ticket, now: Timestamp) -> Grant {
        let slot = self.turns.granted.replace(self.turns.granted.get() + 1);
        self.turns.slots.borrow_mut().push_back((slot, now.after(TICK)));
        let depth = self.host_depth(ticket.class, now).unwrap_or(0.0);
        let pause = if now >= self.deadline_of(ticket) {
            0.0
        } else {
            depth.min(1.0) * ticket.class.pause_factor(depth < DEEP)
        };
        Grant { slot, pause }
    }
}

impl Turns {
    fn counters(&self, class: Class) -> &BackgroundCounters {
        let all = self
            .counters
            .get_or_init(|| Class::ALL.map(|class| BackgroundCounters::new(class.name())));
        &all[class as usize]
    }
}

impl Queue {
    /// Returns the first ticket whose command still waits.
    fn first(&mut self) -> Option<Rc<Ticket>> {
        loop {
            match self.tickets.front()?.upgrade() {
                Some(ticket) => return Some(ticket),
                None => self.tickets.pop_front(),
            };
        }
    }
}

/// Grants the turns that only wait for a time, for as long as there are any.
async fn run_timer(env: Rc<dyn Env>) {
    let scheduler = env.scheduler();
    let turns = &scheduler.turns;
    while let Some(next) = scheduler.dispatch(env.now()) {
        turns.timer.set(Some(next));
        timeout_at(&*env, next, turns.timer_moved.changed()).await;
    }
    turns.timer.set(None);
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let Some((grant, started)) = self.grant else {
            return;
        };
        let (turns, now) = (&self.scheduler.turns, self.env.now());
        turns.slots.borrow_mut().retain(|(slot, _)| *slot != grant.slot);
        if grant.pause > 0.0 {
            let worked = now
                .since(started.max(turns.charged_until.replace(now)))
                .min(WORK_MAX);
            let resumes = turns.paused_until.get().max(now.before(worked));
            let until = resumes.after(worked.mul_f64(1.0 + grant.pause));
            turns.paused_until.set(until.min(now.after(PAUSE_MAX)));
        }
        self.scheduler.dispatch(now);
    }
}
