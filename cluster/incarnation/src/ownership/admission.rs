//! Limits how many volumes an incarnation opens at once. Hundreds of scans at a time would keep the data thread and the
//! drives from the volumes that are being served, and each would end only when nearly all have.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use weft_volume::seams::{Env, Timestamp};

use crate::time::within;

/// How long an opening counts. One that waits for drives or for space must not keep the others waiting.
const PERMIT_TIME: Duration = Duration::from_secs(2);

/// The order in which volumes are opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// A host is connected here, or the volume is in a planned move.
    Awaited,
    /// A host may be connected to another node.
    Attached,
    Unused,
}

#[derive(Default)]
pub(super) struct Admission {
    /// When each permit ends, by its number.
    permits: RefCell<BTreeMap<u64, Timestamp>>,
    queue: RefCell<BTreeMap<(Urgency, u64), Rc<Notify>>>,
    next_number: Cell<u64>,
}

/// A place in the queue, and then the right to open a volume. It ends when dropped.
pub(super) struct Permit<'a> {
    admission: &'a Admission,
    place: (Urgency, u64),
}

impl Admission {
    /// Waits until fewer than `limit` permits are in force, and no more urgent or earlier caller waits.
    pub(super) async fn admit(&self, env: &dyn Env, limit: usize, urgency: Urgency) -> Permit<'_> {
        let (place, turn) = (
            (urgency, self.next_number.replace(self.next_number.get() + 1)),
            Rc::new(Notify::new()),
        );
        self.queue.borrow_mut().insert(place, Rc::clone(&turn));
        let permit = Permit {
            admission: self,
            place,
        };
        // So that the volumes of one map are all in the queue before the first is chosen.
        env.give_way().await;
        loop {
            if self.queue.borrow().keys().next() != Some(&place) {
                turn.notified().await;
                continue;
            }
            let now = env.now();
            self.permits.borrow_mut().retain(|_, until| *until > now);
            let first_end = self.permits.borrow().values().min().copied();
            let is_full = self.permits.borrow().len() >= limit;
            match first_end.filter(|_| is_full) {
                Some(until) => _ = within(env, until.since(now), turn.notified()).await,
                None => {
                    self.permits.borrow_mut().insert(place.1, now.after(PERMIT_TIME));
                    self.leave_queue(place);
                    return permit;
                }
            }
        }
    }

    fn leave_queue(&self, place: (Urgency, u64)) {
        self.queue.borrow_mut().remove(&place);
        let first = self.queue.borrow().values().next().cloned();
        first.iter().for_each(|first| first.notify_one());
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.admission.permits.borrow_mut().remove(&self.place.1);
        self.admission.leave_queue(self.place);
    }
}

#[cfg(test)]
mod tests {
    use weft_volume::testing::World;

    use super::*;
    use crate::time::sleep;

    /// Opens volumes of these urgencies and durations in milliseconds, two at a time. Returns when each began.
    fn starts(volumes: &[(Urgency, u64)]) -> Vec<u128> {
        let world = World::new(1);
        let life = world.incarnation();
        let (env, volumes) = (world.env(life), volumes.to_vec());
        let all = async move {
            let (admission, began) = (Admission::default(), env.now());
            let open = async |(urgency, millis): &(Urgency, u64)| {
                let _permit = admission.admit(&*env, 2, *urgency).await;
                let started = env.now().since(began).as_millis();
                sleep(&*env, Duration::from_millis(*millis)).await;
                started
            };
            futures_util::future::join_all(volumes.iter().map(open)).await
        };
        world.block_on(life, all).unwrap()
    }

    #[test]
    fn volumes_with_hosts_are_opened_first() {
        let urgencies = [
            Urgency::Unused,
            Urgency::Attached,
            Urgency::Unused,
            Urgency::Awaited,
            Urgency::Awaited,
        ];
        assert_eq!(
            starts(&urgencies.map(|urgency| (urgency, 100))),
            [100, 100, 200, 0, 0]
        );
    }

    #[test]
    fn openings_that_hang_hold_up_the_others_only_briefly() {
        let volumes = [60_000, 60_000, 100].map(|millis| (Urgency::Unused, millis));
        assert_eq!(starts(&volumes), [0, 0, PERMIT_TIME.as_millis()]);
    }
}
