//! The completion of one operation.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use weft_buffer::PooledFuture;

use crate::BlockError;

/// The future of one operation; see the contract of the crate, point 3.
///
/// What is done when it is asked for is a completion without a future, and whoever passes it on can see that with
/// [`Io::take_ready`] and need not wait for it: on a device in memory that is every operation.
#[must_use = "an operation happens without it, but its answer is lost"]
pub struct Io<T>(State<T>);

enum State<T> {
    Ready(Option<Result<T, BlockError>>),
    Running(PooledFuture<Result<T, BlockError>>),
}

// No future is pinned inside: a running one has a box of its own.
impl<T> Unpin for Io<T> {}

impl<T> Io<T> {
    /// An operation that is over.
    pub fn ready(result: Result<T, BlockError>) -> Self {
        Self(State::Ready(Some(result)))
    }

    /// An operation whose completion `future` brings. It has been started: polling only waits for it.
    pub fn running(future: impl Future<Output = Result<T, BlockError>> + 'static) -> Self {
        Self(State::Running(PooledFuture::new(future)))
    }

    /// Whether the operation was over when it was asked for, and its completion was not taken.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.0, State::Ready(Some(_)))
    }

    /// The completion, if the operation was over when it was asked for.
    pub fn take_ready(self) -> Result<Result<T, BlockError>, Self> {
        match self.0 {
            State::Ready(Some(result)) => Ok(result),
            state => Err(Self(state)),
        }
    }
}

impl<T> From<PooledFuture<Result<T, BlockError>>> for Io<T> {
    fn from(future: PooledFuture<Result<T, BlockError>>) -> Self {
        Self(State::Running(future))
    }
}

impl<T> Future for Io<T> {
    type Output = Result<T, BlockError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Ready(result) => Poll::Ready(result.take().expect("not polled after it was ready")),
            State::Running(future) => Pin::new(future).poll(context),
        }
    }
}
