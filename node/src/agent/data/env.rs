//! The engine's clock, timers, tasks and randomness, as tokio's `LocalRuntime` gives them.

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

use super::time_slice::Slice;
use super::timer_table::Alarm;

/// Of one data thread. Tasks are spawned on that thread's runtime.
pub(crate) struct TokioEnv {
    origin: Instant,
    alarm: Alarm,
    slice: Rc<Slice>,
    random: RefCell<SmallRng>,
    /// Told when a task has panicked.
    panicked: Rc<Notify>,
}

impl TokioEnv {
    /// Timestamps count from now.
    pub(crate) fn new() -> Self {
        Self {
            origin: Instant::now(),
            alarm: Alarm::default(),
            slice: Rc::new(Slice::new()),
            random: RefCell::new(SmallRng::from_os_rng()),
            panicked: Rc::default(),
        }
    }

    /// Completes when a task has panicked. The runtime drops such a task and goes on, but an engine without one of its own
    /// does not: it would serve its volume without checkpoints, or without space.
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
        PooledFuture::new(self.alarm.at(self.origin + Duration::from_nanos(deadline.0)))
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
        // Whatever the task has left half done is not looked at any more.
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
    async fn it_is_told_when_a_task_has_panicked() {
        let env = TokioEnv::new();
        env.spawn(async {}.boxed_local());
        env.spawn(async { panic!("on purpose") }.boxed_local());
        env.panicked().await;
    }
}
