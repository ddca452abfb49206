//! Shares the thread's time between peers.
//!
//! The runtime polls connections in turn, so a host with a thousand busy queues would get a thousand turns for each one of
//! a host with a single queue. Instead, all connections of a peer draw on one credit. When it is spent they queue up, and
//! a few of them go on after each round in which the thread's other tasks have run. No clock is read, and a peer that is
//! alone waits only for one poll of the event queue.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::Waiter;

/// Credit of a peer for one round: so many small commands, or 32 MiB. Estimated to take a few milliseconds.
const QUANTUM: u32 = 1024;

/// Data that costs as much as a command. An estimate.
const BYTES_PER_UNIT: usize = 32 << 10;

/// Connections that share a round's credit. Waking all would take longer than the work that they may do.
const WOKEN_PER_ROUND: usize = 16;

/// The credit of one host, or of one address's unauthenticated connections.
pub(super) struct Pace {
    credit: Cell<u32>,
    /// A task runs [`Pace::rounds`] exactly while this is not empty.
    waiting: RefCell<VecDeque<Rc<Waiter>>>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            credit: Cell::new(QUANTUM),
            waiting: RefCell::default(),
        }
    }
}

impl Pace {
    #[inline]
    pub(super) fn charge(&self, waiter: &Waiter, bytes: usize) {
        let account = match waiter.grant.get() {
            0 => &self.credit,
            _ => &waiter.grant,
        };
        account.set(account.get().saturating_sub(1 + (bytes / BYTES_PER_UNIT) as u32));
    }

    #[inline]
    pub(super) fn must_wait(self: &Rc<Self>, waiter: &Rc<Waiter>) -> bool {
        let is_spent = self.credit.get() == 0 && waiter.grant.get() == 0;
        if is_spent && !waiter.awaits_grant.replace(true) {
            self.enqueue(waiter);
        }
        is_spent
    }

    #[cold]
    fn enqueue(self: &Rc<Self>, waiter: &Rc<Waiter>) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            tokio::task::spawn_local(Rc::clone(self).rounds());
        }
        let urgent = match waiter.is_urgent.get() {
            true => waiting.partition_point(|other| other.is_urgent.get()),
            false => waiting.len(),
        };
        waiting.insert(urgent, Rc::clone(waiter));
    }

    async fn rounds(self: Rc<Self>) {
        while !self.waiting.borrow().is_empty() {
            tokio::task::yield_now().await;
            let mut waiting = self.waiting.borrow_mut();
            let woken = waiting.len().min(WOKEN_PER_ROUND);
            for waiter in waiting.drain(..woken) {
                // A grant of its own, or the first to run would take the credit of all.
                waiter.grant.set(QUANTUM / woken as u32);
                waiter.awaits_grant.set(false);
                waiter.wake();
            }
        }
        self.credit.set(QUANTUM);
    }
}
