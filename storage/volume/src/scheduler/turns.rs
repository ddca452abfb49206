//! Decides when each drive command of background work starts.
//!
//! Without hosts every command starts at once. Beside hosts a command earns a pause, unless its work is behind. In small steps
//! it also needs a *slot*, and waits for a host's command that is in flight. Each of these waits ends by itself, so a drive
//! that hangs or a task that is not polled holds up no other work.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use weft_block::reply::Oneshot;

use super::{Class, Load, Need, Scheduler};
use crate::metrics::BackgroundCounters;
use crate::seams::{Env, Timestamp};
use crate::sync::{Notify, timeout_at};

/// The commands in flight in small steps, for each command that hosts have in flight.
const SLOTS: usize = 2;

/// The resolution of timers. A slot is held, and a host's command is waited for, at most this long. Shorter pauses add up.
const TICK: Duration = Duration::from_millis(1);

/// Hosts with so many commands in flight mostly wait for each other, and gain nothing from small steps.
const DEEP: f64 = 4.0;

/// Work in large steps goes on for this long before it pauses: about one batch of compaction.
const BURST: Duration = Duration::from_millis(4);

/// A command that takes longer has waited for a faulty drive, and earns no longer pause.
const WORK_MAX: Duration = Duration::from_millis(50);

/// The longest pause, and so the longest time for which work rests after the hosts have left.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A command that waits for its turn.
struct Ticket {
    class: Class,
    need: Need,
    grant: Oneshot<Grant>,
}

/// The terms of a turn beside hosts.
#[derive(Clone, Copy)]
struct Grant {
    class: Class,
    slot: u64,
    /// The ratio of the pause to the command's duration.
    pause: f64,
    is_small: bool,
}

#[derive(Default)]
struct Queue {
    tickets: VecDeque<Weak<Ticket>>,
    /// When the first ticket is due. It orders the queues.
    deadline: Timestamp,
}

/// The pause of one class.
#[derive(Default)]
struct Pause {
    /// When the class will have made up for all its work.
    until: Cell<Timestamp>,
    /// When the class may go on. It follows `until` once the pause is worth making.
    resumes_at: Cell<Timestamp>,
    /// The time up to which commands have earned their pauses. Commands that overlap count once.
    charged_until: Cell<Timestamp>,
}

#[derive(Default)]
pub(super) struct Turns {
    /// A queue for each class, and a last one for all work that is behind.
    queues: RefCell<[Queue; Class::ALL.len() + 1]>,
    /// The number and the expiry of each slot that is held, oldest first.
    slots: RefCell<VecDeque<(u64, Timestamp)>>,
    granted: Cell<u64>,
    pauses: [Pause; Class::ALL.len()],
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

/// Compaction that is not behind takes so little time that, in bursts, fewer than one in a hundred commands of a host that
/// sends them back to back meet it. In small steps several times as many would.
fn are_steps_small(class: Class, need: Need, load: Load) -> bool {
    let is_rare = matches!(class, Class::Compaction | Class::Destaging) && need == Need::Normal;
    need != Need::Urgent && load.depth < DEEP && !(is_rare && load.is_back_to_back)
}

impl Scheduler {
    /// Whether work of `class` has to keep its commands small, and send one at a time.
    pub(crate) fn has_small_steps(&self, class: Class, need: Need, now: Timestamp) -> bool {
        let need = self.need_of(class, need);
        let load = self.host_load(class, now);
        load.is_some_and(|load| are_steps_small(class, need, load))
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
        if turn.yields && self.host_load(class, asked).is_some() {
            let is_behind = need == Need::Behind;
            let ticket = Rc::new(Ticket {
                class,
                need,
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
        if ticket.need == Need::Behind {
            Timestamp(0)
        } else if ticket.class.has_rates() {
            self.steps.due_at()
        } else {
            Timestamp(u64::MAX)
        }
    }

    /// Returns when the command of `ticket` may start, if nothing completes before.
    fn start_of(&self, ticket: &Ticket, now: Timestamp) -> Timestamp {
        let Some(load) = self.host_load(ticket.class, now) else {
            return now;
        };
        let turns = &self.turns;
        let pause = &turns.pauses[ticket.class as usize];
        let mut start = pause.resumes_at.get().min(self.deadline_of(ticket));
        if !are_steps_small(ticket.class, ticket.need, load) {
            return start;
        }
        let ramp = if ticket.class.has_rates() {
            self.steps.ramp()
        } else {
            0
        };
        let slots = turns.slots.borrow();
        if let Some(excess) = slots
            .len()
            .checked_sub(SLOTS * (load.depth as usize).max(1) + ramp as usize)
        {
            start = start.max(slots[excess].1);
        }
        if start <= now
            && let Some(since) = self.hosts.waiting_since()
        {
            start = since.after(TICK);
            turns.awaits_host.update(|awaits| awaits || start > now);
        }
        start
    }

    fn grant(&self, ticket: &Ticket, now: Timestamp) -> Grant {
        let Ticket { class, need, .. } = *ticket;
        let load = self.host_load(class, now).unwrap_or_default();
        let is_small = are_steps_small(class, need, load);
        let slot = self.turns.granted.replace(self.turns.granted.get() + 1);
        if is_small {
            self.turns.slots.borrow_mut().push_back((slot, now.after(TICK)));
        }
        let pause = if now >= self.deadline_of(ticket) {
            0.0
        } else {
            load.depth.min(1.0) * class.pause_factor(is_small, load)
        };
        Grant {
            class,
            slot,
            pause,
            is_small,
        }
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
            let pause = &turns.pauses[grant.class as usize];
            let worked = now
                .since(started.max(pause.charged_until.replace(now)))
                .min(WORK_MAX);
            let resumes = pause.until.get().max(now.before(worked));
            let until = resumes.after(worked.mul_f64(1.0 + grant.pause));
            let until = until.min(now.after(PAUSE_MAX));
            pause.until.set(until);
            if grant.is_small || until >= now.after(BURST.mul_f64(grant.pause)) {
                pause.resumes_at.set(until.before(TICK));
            }
        }
        self.scheduler.dispatch(now);
    }
}
