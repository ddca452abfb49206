//! The engine's [`Env`] (clock, timers, tasks and randomness) on tokio's `LocalRuntime`.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_buffer::PooledFuture;
use weft_volume::seams::{Env, Timestamp};

use super::time_slice::TimeSlice;
use super::timer_table::TimerTable;

/// The environment of one data thread. Tasks are spawned on that thread's runtime.
pub struct TokioEnv {
    origin: Instant,
    timers: TimerTable,
    slice: Rc<TimeSlice>,
    random: RefCell<SmallRng>,
    /// Notified when a task panics.
    panicked: Rc<Notify>,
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
            panicked: Rc::default(),
        }
    }

    /// Completes when a task has panicked. The runtime drops such a task and continues, but an engine cannot: it would
    /// serve its volume without checkpoints, or run out of space.
    pub(crate) fn panicked(&self) -> impl Future<Output = ()> + use<> {
        let panicked = Rc::clone(&self.panicked);
        async move { panicked.notified().await }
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

    fn look(&self) -> Option<PooledFuture<()>> {
        weft_block::polling::is_polling().then(|| PooledFuture::new(tokio::task::yield_now()))
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        let panicked = Rc::clone(&self.panicked);
        // Unwind safety: a panic ends the incarnation, which discards the state that the task left behind.
        let task = AssertUnwindSafe(task).catch_unwind();
        tokio::task::spawn_local(async move {
            if task.await.is_err() {
                panicked.notify_one();
            }
        });
    }

    fn random_u64(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "local")]
    async fn a_task_panic_is_reported() {
        let env = TokioEnv::new();
        env.spawn(async {}.boxed_local());
        env.spawn(async { panic!("on purpose") }.boxed_local());
        env.panicked().await;
    }
}
