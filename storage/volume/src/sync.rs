//! Single-threaded waiting: notifications, timeouts, and helpers for starting futures.
//!
//! Nothing here is `Send`. No wake-up is lost as long as no await lies between checking a condition and creating its
//! [`Changed`].

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, MaybeDone, join_all, maybe_done, select};
use weft_block::reply::Oneshot;
use weft_block::{BlockError, Io};
use weft_buffer::{List, PooledFuture};

use crate::seams::{Env, Timestamp};

/// Wakes all tasks that wait for a change.
#[derive(Default)]
pub(crate) struct Notify {
    generation: Cell<u64>,
    wakers: RefCell<Vec<Waker>>,
}

impl Notify {
    /// Wakes all current waiters.
    pub(crate) fn notify(&self) {
        self.generation.set(self.generation.get().wrapping_add(1));
        // Wakers only schedule tasks, so none of them re-enters this list.
        for waker in self.wakers.borrow_mut().drain(..) {
            waker.wake();
        }
    }

    /// Completes at the first [`Self::notify`] after this call.
    pub(crate) fn changed(self: &Rc<Self>) -> Changed {
        Changed {
            seen: self.generation.get(),
            notify: Rc::clone(self),
        }
    }
}

/// The future of [`Notify::changed`].
pub(crate) struct Changed {
    notify: Rc<Notify>,
    seen: u64,
}

impl Future for Changed {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.notify.generation.get() != self.seen {
            return Poll::Ready(());
        }
        let mut wakers = self.notify.wakers.borrow_mut();
        if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            wakers.push(context.waker().clone());
        }
        Poll::Pending
    }
}

/// Starts `work` now and runs it to completion even if the returned future is dropped, as the block contract requires
/// of commands that modify a device. Work that never waits is complete on return.
pub(crate) fn detached<T: 'static>(
    env: &dyn Env,
    work: impl Future<Output = Result<T, BlockError>> + 'static,
) -> Io<T> {
    let mut work = PooledFuture::new(work);
    // This first poll uses a no-op waker, which the task's own poll replaces.
    match (&mut work).now_or_never() {
        Some(output) => Io::ready(output),
        None => {
            let reply = Rc::new(Oneshot::default());
            let sender = Rc::clone(&reply);
            env.spawn(Box::pin(async move { sender.complete(work.await) }));
            Io::running(async move { reply.wait().await })
        }
    }
}

/// Starts `work` now. It advances only while the returned future is polled and is cancelled with it, so it must not
/// modify anything.
pub(crate) fn started<T: 'static>(work: impl Future<Output = Result<T, BlockError>> + 'static) -> Io<T> {
    let mut work = PooledFuture::new(work);
    match (&mut work).now_or_never() {
        Some(output) => Io::ready(output),
        None => work.into(),
    }
}

/// Up to this many futures are all polled on every wake-up. With more, tracking which one woke pays off.
const POLL_ALL_MAX: usize = 32;

/// Returns the outputs of all `futures` in order. Does not call the allocator for up to [`POLL_ALL_MAX`] futures.
pub(crate) async fn all<F: Future + Unpin>(futures: impl ExactSizeIterator<Item = F>) -> List<F::Output> {
    if futures.len() > POLL_ALL_MAX {
        return join_all(futures).await.into_iter().collect();
    }
    let mut futures: List<MaybeDone<F>> = futures.map(maybe_done).collect();
    poll_fn(|context| {
        let polls = futures.iter_mut().map(|future| future.poll_unpin(context));
        if polls.filter(Poll::is_pending).count() > 0 {
            return Poll::Pending;
        }
        let outputs = futures
            .iter_mut()
            .map(|future| Pin::new(future).take_output().expect("it is done"));
        Poll::Ready(outputs.collect())
    })
    .await
}

/// Yields to every other runnable task. Tasks that wait for a socket may not run: see [`Env::give_way`].
pub(crate) async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Sleeps that a [`StallTimer`] consists of. Guessed: at least three of four remain after a pause of this process.
const STALL_TIMER_PARTS: u32 = 4;

/// A timeout that tolerates a pause of this process. It is several sleeps in a row, so a pause uses up at most one of
/// them, and a healthy drive that was paused along with the process is not marked suspect.
pub(crate) struct StallTimer {
    part: Duration,
    /// Sleeps left after the current one.
    left: u32,
    sleep: PooledFuture<()>,
}

impl StallTimer {
    /// Starts a timer of `time` at `start`, which is the current time.
    pub(crate) fn new(env: &dyn Env, start: Timestamp, time: Duration) -> Self {
        let part = time / STALL_TIMER_PARTS;
        Self {
            part,
            left: STALL_TIMER_PARTS - 1,
            sleep: env.sleep_until(start.after(part)),
        }
    }

    /// Returns `Ready` when the timer expires. Must not be polled after that.
    pub(crate) fn poll(&mut self, env: &dyn Env, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.poll_unpin(context));
            if self.left == 0 {
                return Poll::Ready(());
            }
            self.left -= 1;
            self.sleep = env.sleep_until(env.now().after(self.part));
        }
    }
}

/// Completes when a [`StallTimer`] of `time` expires.
pub(crate) async fn stall_timeout(env: &dyn Env, time: Duration) {
    let mut timer = StallTimer::new(env, env.now(), time);
    poll_fn(|context| timer.poll(env, context)).await;
}

/// Returns the output of `future`, or drops it and returns `None` if a [`StallTimer`] of `time` expires first.
pub(crate) async fn with_stall_timeout<T>(
    env: &dyn Env,
    time: Duration,
    future: impl Future<Output = T> + Unpin,
) -> Option<T> {
    match select(future, pin!(stall_timeout(env, time))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Returns the output of `future`, or drops it and returns `None` at `deadline`.
pub(crate) async fn timeout_at<T>(
    env: &dyn Env,
    deadline: Timestamp,
    future: impl Future<Output = T> + Unpin,
) -> Option<T> {
    match select(future, env.sleep_until(deadline)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}
