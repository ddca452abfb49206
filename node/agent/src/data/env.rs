//! The engine's [`Env`] (clock, timers, tasks and randomness) on tokio's `LocalRuntime`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::time::Instant;
use weft_block::jobs::{self, Job, Kind};
use weft_buffer::PooledFuture;
use weft_volume::scheduler::Scheduler;
use weft_volume::seams::{Env, Timestamp};

use super::time_slice::TimeSlice;
use super::timer_table::TimerTable;

/// The environment of one data thread. Tasks are spawned on that thread's runtime.
pub struct TokioEnv {
    origin: Instant,
    timers: TimerTable,
    slice: Rc<TimeSlice>,
    random: RefCell<SmallRng>,
    scheduler: Rc<Scheduler>,
}

impl Default for TokioEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl TokioEnv {
    /// Creates an environment whose timestamps count from now.
    pub fn new() -> Self {
        Self::with_origin(Instant::now())
    }

    /// Creates an environment whose timestamps count from `origin`, which the threads of one incarnation share.
    pub(crate) fn with_origin(origin: Instant) -> Self {
        Self {
            origin,
            timers: TimerTable::default(),
            slice: Rc::new(TimeSlice::new()),
            random: RefCell::new(SmallRng::from_os_rng()),
            scheduler: Rc::default(),
        }
    }
}

impl Env for TokioEnv {
    fn now(&self) -> Timestamp {
        Timestamp(0).after(self.origin.elapsed())
    }

    fn recent(&self) -> Timestamp {
        Timestamp(0).after(Instant::from_std(weft_block::batch::recent()) - self.origin)
    }

    fn sleep_until(&self, deadline: Timestamp) -> PooledFuture<()> {
        PooledFuture::new(self.timers.at(self.origin + Duration::from_nanos(deadline.0)))
    }

    fn give_way(&self) -> PooledFuture<()> {
        let slice = Rc::clone(&self.slice);
        PooledFuture::new(async move { slice.give_way().await })
    }

    fn next_poll(&self) -> Option<PooledFuture<()>> {
        weft_block::polling::is_polling().then(|| PooledFuture::new(tokio::task::yield_now()))
    }

    fn hands_over(&self, is_large: bool) -> bool {
        jobs::hands_over(Kind::Data, is_large)
    }

    fn hand_over(&self, job: Job) {
        jobs::hand_over(Kind::Data, job);
    }

    fn scheduler(&self) -> Rc<Scheduler> {
        Rc::clone(&self.scheduler)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        // Any panic on a data thread restarts the agent.
        tokio::task::spawn_local(task);
    }

    fn random_u64(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }
}
