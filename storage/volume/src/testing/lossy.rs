//! [`weft_block::reply`] with the behaviour of a lossy network: a reply that is dropped never arrives.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::Fuse;
use weft_block::reply::{self, Reply};

/// Yields `None` if the reply was lost, and stays pending after that.
type Receiver<T> = Rc<RefCell<Fuse<reply::Receiver<Option<T>>>>>;

/// The sending end. If it is dropped without a value, the receiving task is not woken and waits for ever.
pub struct Giver<T: 'static> {
    reply: Option<Reply<Option<T>>>,
    receiver: Receiver<T>,
}

/// The receiving end. Dropping it discards the value and cancels nothing.
pub struct LossyReceiver<T: 'static>(Receiver<T>);

/// Returns both ends of a new channel.
#[must_use]
pub fn lossy_channel<T>() -> (Giver<T>, LossyReceiver<T>) {
    let (reply, receiver) = reply::channel(None);
    let receiver = Rc::new(RefCell::new(receiver.fuse()));
    let lossy = LossyReceiver(Rc::clone(&receiver));
    let reply = Some(reply);
    (Giver { reply, receiver }, lossy)
}

impl<T> Giver<T> {
    /// Sends `value` and wakes the receiving task.
    pub fn give(mut self, value: T) {
        let reply = self.reply.take().expect("only `give` takes the reply");
        reply.complete(Some(value));
    }
}

impl<T> Drop for Giver<T> {
    fn drop(&mut self) {
        if self.reply.is_some() {
            // Dropping the reply wakes the last waker, so replace that by one that does nothing. Otherwise every lost
            // message and cancelled timer would poll its task, which could hide a missing wake-up in the product.
            (&mut *self.receiver.borrow_mut()).now_or_never();
        }
    }
}

impl<T> Future for LossyReceiver<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match self.0.borrow_mut().poll_unpin(context) {
            Poll::Ready(Some(value)) => Poll::Ready(value),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_value_wakes_the_receiver_and_a_lost_reply_does_not() {
        for value in [Some(7), None] {
            let woken = Arc::new(Woken::default());
            let waker = Waker::from(Arc::clone(&woken));
            let (giver, mut lossy) = lossy_channel();
            assert!(lossy.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
            match value {
                Some(value) => giver.give(value),
                None => drop(giver),
            }
            assert_eq!(woken.0.load(Ordering::Relaxed), value.is_some());
            assert_eq!((&mut lossy).now_or_never(), value);
            assert_eq!(lossy.now_or_never(), None);
        }
    }
}
