//! A value that changes, and those who wait for its next version. They are woken in the order in which they began to
//! wait: tokio's `watch` wakes them at random, and a simulated run would not be replayed poll by poll.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use weft_proto::id::VolumeId;
use weft_state::ClusterMap;

/// The volume that a waiter follows, and the number of its wait.
type Place = (Option<VolumeId>, u64);

/// See the module.
pub struct Published<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    /// The last version that concerned every subscriber.
    general: Cell<u64>,
    /// The last version that concerned each volume, where that is later.
    by_volume: RefCell<BTreeMap<VolumeId, u64>>,
    waiting: RefCell<BTreeMap<Place, Waker>>,
    waits: Cell<u64>,
}

/// One who follows the value.
pub struct Subscriber<T> {
    published: Rc<Published<T>>,
    seen: Option<u64>,
    /// It is not woken for changes of other volumes.
    volume: Option<VolumeId>,
}

impl<T> Published<T> {
    /// The first version.
    #[must_use]
    pub fn new(value: T) -> Rc<Self> {
        Rc::new(Self {
            value: RefCell::new(value),
            version: Cell::new(0),
            general: Cell::new(0),
            by_volume: RefCell::default(),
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
        self.general.set(self.version.get());
        self.by_volume.take();
        for waker in self.waiting.take().into_values() {
            waker.wake();
        }
    }

    /// Returns a number that changes with every version that concerns `volume`, or anybody.
    pub(crate) fn last_version_for(&self, volume: Option<VolumeId>) -> u64 {
        volume.map_or(self.version.get(), |volume| {
            self.by_volume
                .borrow()
                .get(&volume)
                .copied()
                .unwrap_or(self.general.get())
        })
    }

    /// A follower to whom everything is new.
    #[must_use]
    pub fn subscribe(self: &Rc<Self>) -> Subscriber<T> {
        Subscriber {
            published: Rc::clone(self),
            seen: None,
            volume: None,
        }
    }
}

impl Published<Arc<ClusterMap>> {
    /// The next version of the map. If only volumes differ, it returns them, and leaves the followers of others asleep.
    pub fn replace_map(&self, map: Arc<ClusterMap>) -> Option<BTreeSet<VolumeId>> {
        let Some(volumes) = self.borrow().changed_volumes(&map) else {
            self.replace(map);
            return None;
        };
        drop(self.value.replace(map));
        self.version.update(|version| version + 1);
        self.by_volume
            .borrow_mut()
            .extend(volumes.iter().map(|volume| (*volume, self.version.get())));
        for volume in volumes.iter().copied().map(Some).chain([None]) {
            let places = (volume, 0)..=(volume, u64::MAX);
            let woken = Vec::from_iter(self.waiting.borrow_mut().extract_if(places, |_, _| true));
            woken.into_iter().for_each(|(_, waker)| waker.wake());
        }
        Some(volumes)
    }

    /// A follower of everything but other volumes.
    #[must_use]
    pub fn subscribe_to(self: &Rc<Self>, volume: VolumeId) -> Subscriber<Arc<ClusterMap>> {
        Subscriber {
            volume: Some(volume),
            ..self.subscribe()
        }
    }
}

impl<T> Subscriber<T> {
    /// The version of now, which has then been looked at.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = Some(self.published.version.get());
        self.published.borrow()
    }

    /// Waits for a version that was not looked at.
    pub async fn changed(&self) {
        let published = &*self.published;
        published.waits.update(|waits| waits + 1);
        let wait = Wait {
            waiting: &published.waiting,
            place: (self.volume, published.waits.get()),
        };
        poll_fn(|context| {
            if Some(published.last_version_for(self.volume)) > self.seen {
                return Poll::Ready(());
            }
            let waker = context.waker().clone();
            wait.waiting.borrow_mut().insert(wait.place, waker);
            Poll::Pending
        })
        .await;
    }
}

/// Removes a wait that is dropped. A loop that also waits for a timer would otherwise grow the list until the next version.
struct Wait<'a> {
    waiting: &'a RefCell<BTreeMap<Place, Waker>>,
    place: Place,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        // Dropped after the borrow has ended, since a waker may own a task.
        let _waker = self.waiting.borrow_mut().remove(&self.place);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::task::noop_waker;

    use super::*;

    #[test]
    fn who_waits_is_listed_once_however_often_it_polls() {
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
