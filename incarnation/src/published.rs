//! A value that changes, and those who wait for its next version. They are woken in the order in which they began to
//! wait: tokio's `watch` wakes them at random, and a simulated run would not be replayed poll by poll.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// See the module.
pub struct Published<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    /// By the number of the wait.
    waiting: RefCell<BTreeMap<u64, Waker>>,
    waits: Cell<u64>,
}

/// One who follows the value.
pub struct Subscriber<T> {
    published: Rc<Published<T>>,
    seen: u64,
}

impl<T> Published<T> {
    /// The first version.
    #[must_use]
    pub fn new(value: T) -> Rc<Self> {
        Rc::new(Self {
            value: RefCell::new(value),
            version: Cell::new(0),
            waiting: RefCell::default(),
            waits: Cell::new(0),
        })
    }

    /// The version of now.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    /// The next version.
    pub fn replace(&self, value: T) {
        drop(self.value.replace(value));
        self.version.set(self.version.get() + 1);
        for waker in self.waiting.take().into_values() {
            waker.wake();
        }
    }

    /// A follower to whom everything is new.
    #[must_use]
    pub fn subscribe(self: &Rc<Self>) -> Subscriber<T> {
        Subscriber {
            published: Rc::clone(self),
            seen: u64::MAX,
        }
    }
}

impl<T> Subscriber<T> {
    /// The version of now, which has then been looked at.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.published.version.get();
        self.published.borrow()
    }

    /// Waits for a version that was not looked at.
    pub async fn changed(&self) {
        let published = &*self.published;
        published.waits.update(|waits| waits + 1);
        let wait = Wait {
            waiting: &published.waiting,
            number: published.waits.get(),
        };
        poll_fn(|context| {
            if published.version.get() != self.seen {
                return Poll::Ready(());
            }
            let waker = context.waker().clone();
            wait.waiting.borrow_mut().insert(wait.number, waker);
            Poll::Pending
        })
        .await;
    }
}

/// Removes a wait that is dropped. A loop that also waits for a timer would otherwise grow the list until the next version.
struct Wait<'a> {
    waiting: &'a RefCell<BTreeMap<u64, Waker>>,
    number: u64,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        // Dropped after the borrow has ended, since a waker may own a task.
        let _waker = self.waiting.borrow_mut().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::task::noop_waker;

    use super::*;

    #[test]
    fn who_waits_is_listed_once_however_often_he_looks() {
        let published = Published::new(1);
        let mut subscriber = published.subscribe();
        subscriber.borrow_and_update();
        let (waker, mut waits) = (noop_waker(), pin!(subscriber.changed()));
        let mut context = std::task::Context::from_waker(&waker);
        for _ in 0..100 {
            assert!(waits.as_mut().poll(&mut context).is_pending());
        }
        assert!(pin!(subscriber.changed()).poll(&mut context).is_pending());
        assert_eq!(
            published.waiting.borrow().len(),
            1,
            "a dropped wait is not listed"
        );
        published.replace(2);
        assert!(waits.as_mut().poll(&mut context).is_ready());
    }
}
