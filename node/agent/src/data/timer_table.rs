//! Cheap timeouts that rarely expire, multiplexed onto one runtime timer.
//!
//! An engine sets a timeout of seconds on each drive read, and cancels it when the read completes, less than a
//! millisecond later. A tokio timer takes a lock and a slot in the timer wheel to start, and the lock again to cancel.
//! Here a timeout is a table entry. One task sleeps until the earliest known deadline, and adding a later deadline
//! wakes no task. The whole table is scanned once per sleep.
//!
//! The table is single-threaded. It spawns its task on the runtime that polls the deadlines.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A set of deadlines that share one runtime timer.
#[derive(Default)]
pub(crate) struct TimerTable(Rc<Table>);

#[derive(Default)]
struct Table {
    entries: RefCell<Vec<Entry>>,
    /// Indices of the free entries.
    free: RefCell<Vec<usize>>,
    /// The deadline and the task of the current sleep.
    sleep: RefCell<Option<(Instant, AbortHandle)>>,
    /// Number of runtime timers started so far.
    sleeps: Cell<u64>,
}

enum Entry {
    Free,
    Waiting(Instant, Waker),
    Due,
}

impl TimerTable {
    /// Returns a future that completes at `deadline`.
    pub(crate) fn at(&self, deadline: Instant) -> Deadline {
        Deadline {
            table: Rc::clone(&self.0),
            deadline,
            entry: None,
        }
    }
}

/// The future of [`TimerTable::at`]. Dropping it cancels the wakeup.
pub(crate) struct Deadline {
    table: Rc<Table>,
    deadline: Instant,
    entry: Option<usize>,
}

impl Future for Deadline {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Some(index) = self.entry else {
            self.entry = Some(self.table.add(self.deadline, context.waker()));
            return Poll::Pending;
        };
        let mut entries = self.table.entries.borrow_mut();
        let Entry::Waiting(_, waker) = &mut entries[index] else {
            return Poll::Ready(());
        };
        if !waker.will_wake(context.waker()) {
            let stale = std::mem::replace(waker, context.waker().clone());
            // Drop wakers outside the borrow, here and below: a waker may own a task that holds another deadline.
            drop(entries);
            drop(stale);
        }
        Poll::Pending
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        if let Some(index) = self.entry {
            let _entry = std::mem::replace(&mut self.table.entries.borrow_mut()[index], Entry::Free);
            self.table.free.borrow_mut().push(index);
        }
    }
}

impl Table {
    /// Adds an entry and returns its index.
    fn add(self: &Rc<Self>, deadline: Instant, waker: &Waker) -> usize {
        let entry = Entry::Waiting(deadline, waker.clone());
        let index = match self.free.borrow_mut().pop() {
            Some(index) => {
                self.entries.borrow_mut()[index] = entry;
                index
            }
            None => {
                let mut entries = self.entries.borrow_mut();
                entries.push(entry);
                entries.len() - 1
            }
        };
        let sleeps_longer = |(until, _): &(Instant, AbortHandle)| *until > deadline;
        if self.sleep.borrow().as_ref().is_none_or(sleeps_longer) {
            self.sleep_until(deadline);
        }
        index
    }

    /// Schedules the next scan for `deadline`, in place of the one that was scheduled.
    fn sleep_until(self: &Rc<Self>, deadline: Instant) {
        self.sleeps.set(self.sleeps.get() + 1);
        let table: Weak<Self> = Rc::downgrade(self);
        let task = tokio::task::spawn_local(async move {
            tokio::time::sleep_until(deadline).await;
            if let Some(table) = table.upgrade() {
                table.scan();
            }
        });
        if let Some((_, before)) = self.sleep.replace(Some((deadline, task.abort_handle()))) {
            before.abort();
        }
    }

    /// Wakes the tasks whose deadlines have passed, and schedules the next scan.
    fn scan(self: &Rc<Self>) {
        self.sleep.take();
        let now = Instant::now();
        let mut next: Option<Instant> = None;
        let mut due = Vec::new();
        for entry in self.entries.borrow_mut().iter_mut() {
            match entry {
                Entry::Waiting(deadline, _) if *deadline > now => {
                    next = Some(next.map_or(*deadline, |next| next.min(*deadline)));
                }
                Entry::Waiting(..) => {
                    if let Entry::Waiting(_, waker) = std::mem::replace(entry, Entry::Due) {
                        due.push(waker);
                    }
                }
                Entry::Free | Entry::Due => {}
            }
        }
        if let Some(next) = next {
            self.sleep_until(next);
        }
        due.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::runtime::LocalRuntime;

    use super::*;

    fn run(test: impl Future<Output = ()>) {
        let runtime = LocalRuntime::new().unwrap();
        runtime.block_on(test);
    }

    #[test]
    fn deadlines_in_any_order_never_fire_early() {
        run(async {
            let timers = TimerTable::default();
            let start = Instant::now();
            let wait = async |ms| {
                let deadline = start + Duration::from_millis(ms);
                timers.at(deadline).await;
                assert!(Instant::now() >= deadline);
            };
            tokio::join!(wait(30), wait(10), wait(20), wait(10), wait(40), wait(0));
        });
    }

    #[test]
    fn dropped_deadlines_share_one_timer_and_one_entry() {
        run(async {
            let timers = TimerTable::default();
            let far = Instant::now() + Duration::from_secs(3600);
            for later in 0..1000 {
                let deadline = timers.at(far + Duration::from_micros(later));
                assert!(deadline.now_or_never().is_none());
            }
            assert_eq!(timers.0.sleeps.get(), 1);
            assert_eq!(timers.0.entries.borrow().len(), 1);
        });
    }
}
