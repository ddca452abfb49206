//! Where the outcome of one operation is left for whoever waits for it: a one-shot channel within a thread.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use weft_buffer::Shared;

struct State<T> {
    /// Until it is taken.
    outcome: Cell<Option<T>>,
    is_final: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

/// The device's end.
pub struct Reply<T: 'static>(Shared<State<T>>);

/// The waiting end. Dropping it abandons the answer, never the operation.
pub struct Answer<T: 'static>(Shared<State<T>>);

/// Both ends. `unanswered` is the outcome if the reply is dropped, as it is with its runtime.
#[inline]
pub fn channel<T>(unanswered: T) -> (Reply<T>, Answer<T>) {
    let state = Shared::new(State {
        outcome: Cell::new(Some(unanswered)),
        is_final: Cell::new(false),
        waker: Cell::new(None),
    });
    (Reply(state.clone()), Answer(state))
}

impl<T> Reply<T> {
    /// Leaves the outcome and wakes whoever waits.
    #[inline]
    pub fn complete(self, outcome: T) {
        self.0.outcome.set(Some(outcome));
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        self.0.is_final.set(true);
        if let Some(waker) = self.0.waker.take() {
            waker.wake();
        }
    }
}

impl<T> Future for Answer<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let state = &self.0;
        if state.is_final.get() {
            return Poll::Ready(state.outcome.take().expect("not polled after it was ready"));
        }
        let known = state
            .waker
            .take()
            .filter(|known| known.will_wake(context.waker()));
        state.waker.set(known.or_else(|| Some(context.waker().clone())));
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(flavor = "local")]
    async fn the_last_who_waited_is_woken_with_the_outcome_or_with_its_absence() {
        for outcome in [Some(7), None] {
            let (reply, mut answer) = channel(0);
            assert_eq!((&mut answer).now_or_never(), None);
            tokio::task::spawn_local(async move { outcome.map(|outcome| reply.complete(outcome)) });
            assert_eq!(answer.await, outcome.unwrap_or(0));
        }
    }
}
