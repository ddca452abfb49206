//! What the world lends to one incarnation: clock, timers, tasks and randomness.

use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use weft_block::jobs::Job;
use weft_buffer::PooledFuture;
use weft_proto::id::IncarnationId;

use super::World;
use crate::scheduler::Scheduler;
use crate::seams::{Env, Timestamp};
use crate::testing::lossy::{LossyReceiver, lossy_channel};
use crate::testing::rng::Rng;

/// What a poll of the event queue takes.
const POLL: Duration = Duration::from_micros(2);

/// The usual and the longest delay of a job, in microseconds. One in [`JOBS_PER_PAUSE`] meets a paused thread.
const JOB_MICROS: u64 = 300;
const PAUSED_JOB_MICROS: u64 = 300_000;
const JOBS_PER_PAUSE: u64 = 200;

impl World {
    /// Has engines hand most computations to other threads from now on, which run them late and in any order.
    pub fn hand_over_jobs(&self) {
        self.jobs.replace(Some(Rng::new(self.seed).fork(2)));
    }

    fn draw_for_job<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> Option<T> {
        self.jobs.borrow_mut().as_mut().map(draw)
    }
}

/// [`Env`] of one incarnation.
pub struct SimEnv {
    pub(super) world: Weak<World>,
    pub(super) incarnation: IncarnationId,
    pub(super) scheduler: Rc<Scheduler>,
}

impl Env for SimEnv {
    fn scheduler(&self) -> Rc<Scheduler> {
        Rc::clone(&self.scheduler)
    }

    fn now(&self) -> Timestamp {
        self.world.upgrade().map_or(Timestamp(0), |world| {
            let core = world.core.borrow();
            let life = core.lives.get(&self.incarnation);
            life.map_or(core.now, |life| life.clock.local(core.now))
        })
    }

    fn sleep_until(&self, deadline: Timestamp) -> PooledFuture<()> {
        let Some(world) = self.world.upgrade() else {
            return PooledFuture::new(std::future::pending());
        };
        let (giver, wakeup) = lossy_channel();
        // A paused process notices late, never early: the task simply does not run.
        let deadline = {
            let core = world.core.borrow();
            let life = core.lives.get(&self.incarnation);
            life.map_or(deadline, |life| life.clock.world(deadline))
                .max(core.now)
        };
        let key = world.at(deadline, Some(self.incarnation), move |_| giver.give(()));
        PooledFuture::new(Sleep {
            world: self.world.clone(),
            key,
            wakeup,
        })
    }

    fn next_poll(&self) -> Option<PooledFuture<()>> {
        Some(self.sleep_until(self.now().after(POLL)))
    }

    fn hands_over(&self, _: bool) -> bool {
        let draw = |world: Rc<World>| world.draw_for_job(|rng| rng.chance(3, 4));
        self.world.upgrade().and_then(draw) == Some(true)
    }

    fn hand_over(&self, job: Job) {
        let micros = |rng: &mut Rng| {
            let is_paused = rng.chance(1, JOBS_PER_PAUSE);
            rng.below(if is_paused { PAUSED_JOB_MICROS } else { JOB_MICROS })
        };
        let micros = self.world.upgrade().and_then(|world| world.draw_for_job(micros));
        let delay = self.sleep_until(self.now().after(Duration::from_micros(micros.unwrap_or(0))));
        self.spawn(Box::pin(async {
            delay.await;
            job.run();
        }));
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        if let Some(world) = self.world.upgrade() {
            world.spawn(self.incarnation, task);
        }
    }

    fn random_u64(&self) -> u64 {
        self.world.upgrade().map_or(0, |world| {
            let mut core = world.core.borrow_mut();
            core.lives
                .get_mut(&self.incarnation)
                .map_or(0, |life| life.rng.next_u64())
        })
    }
}

struct Sleep {
    world: Weak<World>,
    key: (Timestamp, u64),
    wakeup: LossyReceiver<()>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.wakeup).poll(cx)
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // A timer nobody waits for must not keep the world from noticing a deadlock.
        if let Some(world) = self.world.upgrade() {
            world.cancel(self.key);
        }
    }
}
