//! A oneshot channel within one thread, for the outcome of an operation.
//!
//! [`channel`] returns the two ends. [`Oneshot`] is the state between them, for a caller that embeds it in a struct of
//! its own or has several possible senders.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use weft_buffer::Shared;

/// Holds one outcome for one waiter. Any holder may complete it, and the first outcome wins. If none does, the waiter
/// waits forever.
pub struct Oneshot<T> {
    /// The outcome, until the waiter takes it.
    outcome: Cell<Option<T>>,
    is_final: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

impl<T> Default for Oneshot<T> {
    fn default() -> Self {
        Self::with(None)
    }
}

impl<T> Oneshot<T> {
    #[inline]
    fn with(outcome: Option<T>) -> Self {
        Self {
            outcome: Cell::new(outcome),
            is_final: Cell::new(false),
            waker: Cell::new(None),
        }
    }

    /// Stores the outcome and wakes the waiter. Does nothing if it has been completed before.
    #[inline]
    pub fn complete(&self, outcome: T) {
        if !self.is_final.get() {
            self.outcome.set(Some(outcome));
            self.finalize();
        }
    }

    #[inline]
    fn finalize(&self) {
        self.is_final.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Takes the outcome, or registers the task to be woken when there is one.
    ///
    /// # Panics
    /// If it has returned the outcome before.
    #[inline]
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<T> {
        if self.is_final.get() {
            return Poll::Ready(self.outcome.take().expect("not polled after it was ready"));
        }
        let known = self.waker.take().filter(|known| known.will_wake(context.waker()));
        self.waker.set(known.or_else(|| Some(context.waker().clone())));
        Poll::Pending
    }

    /// Returns a future that calls [`Self::poll`].
    pub fn wait(&self) -> impl Future<Output = T> {
        poll_fn(|context| self.poll(context))
    }
}

/// The sending end, which the device holds.
pub struct Reply<T: 'static>(Shared<Oneshot<T>>);

/// The receiving end. Dropping it discards the outcome, and does not cancel the operation.
pub struct Receiver<T: 'static>(Shared<Oneshot<T>>);

/// Returns both ends. `if_dropped` is the outcome if the [`Reply`] is dropped, as it is with its runtime.
#[inline]
pub fn channel<T>(if_dropped: T) -> (Reply<T>, Receiver<T>) {
    let state = Shared::new(Oneshot::with(Some(if_dropped)));
    (Reply(state.clone()), Receiver(state))
}

impl<T> Reply<T> {
    /// Stores the outcome and wakes the receiver.
    #[inline]
    pub fn complete(self, outcome: T) {
        self.0.outcome.set(Some(outcome));
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        self.0.finalize();
    }
}

impl<T> Future for Receiver<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.poll(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(flavor = "local")]
    async fn the_last_who_waited_is_woken_with_the_outcome_or_with_its_absence() {
        for outcome in [Some(7), None] {
            let (reply, mut receiver) = channel(0);
            assert_eq!((&mut receiver).now_or_never(), None);
            tokio::task::spawn_local(async move { outcome.map(|outcome| reply.complete(outcome)) });
            assert_eq!(receiver.await, outcome.unwrap_or(0));
        }
    }

    #[tokio::test(flavor = "local")]
    async fn the_first_of_several_senders_wins_and_wakes_the_waiter() {
        let oneshot = Shared::new(Oneshot::default());
        assert_eq!(oneshot.wait().now_or_never(), None);
        let sender = oneshot.clone();
        tokio::task::spawn_local(async move {
            sender.complete(1);
            sender.complete(2);
        });
        assert_eq!(oneshot.wait().await, 1);
    }
}
