//! A future of any type in the [`Pool`].

use std::pin::Pin;
use std::task::{Context, Poll};

use allocator_api2::boxed::Box;
use allocator_api2::unsize_box;

use crate::Pool;

/// As `LocalBoxFuture<'static, T>`.
#[must_use = "a future does nothing unless it is polled"]
pub struct PooledFuture<T>(Pin<Box<dyn Future<Output = T>, Pool>>);

impl<T> PooledFuture<T> {
    /// Moves `future` there.
    #[inline]
    pub fn new(future: impl Future<Output = T> + 'static) -> Self {
        let future: Box<dyn Future<Output = T>, Pool> = unsize_box!(Box::new_in(future, Pool));
        Self(Box::into_pin(future))
    }
}

impl<T> Future for PooledFuture<T> {
    type Output = T;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::rc::Rc;
    use std::task::Waker;

    use super::*;

    #[test]
    fn it_returns_what_its_future_does_and_drops_what_that_holds() {
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(
            Pin::new(&mut PooledFuture::new(ready(7))).poll(context),
            Poll::Ready(7)
        );
        let held = Rc::new(());
        let watched = Rc::downgrade(&held);
        let mut waiting = PooledFuture::new(async move { (pending::<()>().await, held) });
        assert!(Pin::new(&mut waiting).poll(context).is_pending());
        drop(waiting);
        assert_eq!(watched.strong_count(), 0);
        drop(PooledFuture::new(pending::<()>()));
    }
}
