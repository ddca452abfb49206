//! Bounds the data that a group of connections has in flight.
//!
//! - Below half of the limit, only each connection's own limits apply.
//! - From there on, a connection takes a PDU only while it has no data in execution or waiting to be sent. So the queues
//!   of a volume that waits for space leave room for the host's other volumes.
//! - At the limit, connections queue up. One at a time gets an overdraft and finishes what it is receiving, since
//!   incomplete writes alone could hold all the memory. Urgent connections go on while they hold next to nothing.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::Waiter;
use crate::metrics;

/// An urgent connection may always hold this much: a few admin commands or handshake messages.
const URGENT_BYTES: usize = 32 << 10;

/// The data that one connection holds, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// Of commands in execution and of replies. It is freed without reading the socket.
    pub(crate) active: usize,
    /// Of commands that wait for the rest of their data.
    pub(crate) incomplete: usize,
    /// Received and not yet parsed.
    pub(crate) unparsed: usize,
}

impl Usage {
    fn total(self) -> usize {
        self.active + self.incomplete + self.unparsed
    }
}

/// The data of one host, or of all unauthenticated connections.
#[derive(Default)]
pub(super) struct Memory {
    used: Cell<usize>,
    is_overdrawn: Cell<bool>,
    waiting: RefCell<VecDeque<Rc<Waiter>>>,
}

/// One connection's part of a [`Memory`].
pub(super) struct MemoryShare {
    memory: Rc<Memory>,
    limit: usize,
    waiter: Rc<Waiter>,
    /// What `memory` has counted for this connection.
    counted: usize,
    /// The connection has started a command with its overdraft.
    has_used_overdraft: bool,
    is_throttled: bool,
}

impl MemoryShare {
    pub(super) fn new(memory: &Rc<Memory>, limit: usize, waiter: &Rc<Waiter>) -> Self {
        Self {
            memory: Rc::clone(memory),
            limit,
            waiter: Rc::clone(waiter),
            counted: 0,
            has_used_overdraft: false,
            is_throttled: false,
        }
    }

    #[inline]
    pub(super) fn must_wait(&mut self, usage: Usage) -> bool {
        if self.count(usage.total()) < self.limit / 2 {
            self.is_throttled = false;
            return false;
        }
        let must_wait = self.must_wait_when_short(usage);
        if must_wait && !std::mem::replace(&mut self.is_throttled, true) {
            metrics::connection_throttled();
        }
        must_wait
    }

    #[cold]
    fn must_wait_when_short(&mut self, usage: Usage) -> bool {
        if self.waiter.is_urgent.get() && usage.total() <= URGENT_BYTES {
            return false;
        }
        if usage.active > 0 {
            self.has_used_overdraft = self.waiter.has_overdraft.get();
            return true;
        }
        if self.has_used_overdraft && usage.incomplete == 0 {
            self.return_overdraft();
        }
        if self.waiter.has_overdraft.get() || self.memory.used.get() < self.limit {
            return false;
        }
        if !self.waiter.awaits_memory.replace(true) {
            self.memory
                .waiting
                .borrow_mut()
                .push_back(Rc::clone(&self.waiter));
        }
        true
    }

    pub(super) fn settle(&mut self, usage: Usage) {
        if self.count(usage.total()) < self.limit || usage.total() == 0 {
            self.return_overdraft();
        }
        self.wake_next();
    }

    /// The connection takes no more PDUs, and keeps `bytes`.
    pub(super) fn close(&mut self, bytes: usize) {
        self.count(bytes);
        if self.waiter.awaits_memory.take() {
            let mut waiting = self.memory.waiting.borrow_mut();
            waiting.retain(|waiter| !Rc::ptr_eq(waiter, &self.waiter));
        }
        // With writes in a device it keeps an overdraft, or each reconnect would add to them.
        if bytes == 0 {
            self.return_overdraft();
        }
        self.wake_next();
    }

    /// Returns what all connections use.
    #[inline]
    fn count(&mut self, bytes: usize) -> usize {
        let used = self.memory.used.get() - std::mem::replace(&mut self.counted, bytes) + bytes;
        self.memory.used.set(used);
        used
    }

    fn return_overdraft(&mut self) {
        if self.waiter.has_overdraft.take() {
            self.has_used_overdraft = false;
            self.memory.is_overdrawn.set(false);
        }
    }

    /// Wakes one connection, which wakes the next when it settles.
    fn wake_next(&self) {
        let memory = &self.memory;
        if memory.is_overdrawn.get() && memory.used.get() >= self.limit {
            return;
        }
        if let Some(next) = memory.waiting.borrow_mut().pop_front() {
            if !memory.is_overdrawn.replace(true) {
                next.has_overdraft.set(true);
            }
            next.awaits_memory.set(false);
            next.wake();
        }
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.close(0);
    }
}
