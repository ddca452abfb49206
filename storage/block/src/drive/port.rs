//! The queue in front of one drive: bounds what is in flight, knows the drive's health, counts.
//!
//! ```text
//!  BlockDevice call ── Operation ──▶ Port: waiting ──▶ in flight (≤ depth) ──▶ ring or worker threads
//!        ▲                                                        │
//!        └──────────────── reply ◀── finish ◀─────────────────────┘
//! ```
//!
//! Whatever happens to the caller's future, an operation that was started is finished here: only then does its
//! place in the queue free up, and only here is the drive's health decided.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;
use weft_buffer::{AlignedBuf, Bytes};

use super::error::{Asked, GoneReason, interpret, interpret_for_lun};
use super::operation::{Operation, Step};
use super::registered::ReadBuffer;
use super::ring::Ring;
use super::shared::Shared;
use super::threads::Threads;
use crate::BlockError;
use crate::batch::recent;
use crate::metrics::{DriveMetrics, Op};
use crate::reply::{self, Receiver, Reply};

/// How an operation ends: with the bytes of a read, and none of anything else.
pub(super) type Outcome = Result<Bytes, BlockError>;

/// Who waits for an operation, and what it was, while the operation itself is with the kernel.
pub(super) struct Ticket {
    port: Rc<Port>,
    reply: Reply<Outcome>,
    asked: Asked,
    op: Op,
    bytes: u64,
    started: Instant,
}

impl Ticket {
    /// Takes the kernel's result in, and starts the rest of the operation or the next one.
    pub(super) fn finish(self, operation: Operation, result: Result<usize, rustix::io::Errno>) {
        let port = self.port.clone();
        port.finish(self, operation, result);
    }
}

/// See the module.
pub(super) struct Port {
    /// Does the work, where there is one.
    ring: Option<Rc<Ring>>,
    /// Do the rest. Started when they are first needed.
    threads: OnceCell<Threads>,
    /// Operations in flight at most.
    depth: usize,
    /// Alignment of direct I/O on this drive.
    align: usize,
    in_flight: Cell<usize>,
    waiting: RefCell<VecDeque<(Ticket, Operation)>>,
    shared: Arc<Shared>,
    /// Told when nothing is in flight any more.
    idle: Notify,
    metrics: DriveMetrics,
}

impl Port {
    pub(super) fn new(
        ring: Option<Rc<Ring>>,
        shared: Arc<Shared>,
        align: usize,
        metrics: DriveMetrics,
    ) -> Rc<Self> {
        Rc::new(Self {
            ring,
            threads: OnceCell::new(),
            depth: shared.options.queue_depth.max(1),
            align,
            in_flight: Cell::new(0),
            waiting: RefCell::default(),
            shared,
            idle: Notify::new(),
            metrics,
        })
    }

    pub(super) fn check(&self) -> Result<(), BlockError> {
        if self.shared.is_gone() {
            Err(BlockError::Gone)
        } else {
            Ok(())
        }
    }

    /// Starts an operation, or queues it behind those in flight.
    pub(super) fn start(
        self: &Rc<Self>,
        operation: Operation,
        asked: Asked,
        op: Op,
        bytes: u64,
    ) -> Receiver<Outcome> {
        let (reply, receiver) = reply::channel(Err(BlockError::Unknown));
        let ticket = Ticket {
            port: self.clone(),
            reply,
            asked,
            op,
            bytes,
            started: recent(),
        };
        self.waiting.borrow_mut().push_back((ticket, operation));
        self.pump();
        receiver
    }

    /// Waits until nothing is in flight or waiting.
    pub(super) async fn drained(&self) {
        loop {
            let idle = self.idle.notified();
            if self.in_flight.get() == 0 && self.waiting.borrow().is_empty() {
                return;
            }
            idle.await;
        }
    }

    /// Returns memory for a read of `len` bytes.
    pub(super) fn read_buffer(&self, len: usize) -> ReadBuffer {
        let registered = self.ring.as_ref().and_then(|ring| ring.buffers.take(len));
        registered.unwrap_or_else(|| ReadBuffer::Ordinary(AlignedBuf::new(len)))
    }

    pub(super) fn uses_threads(&self) -> bool {
        self.ring.is_none()
    }

    /// Which ring it uses, if it uses one.
    #[cfg(test)]
    pub(super) fn ring_address(&self) -> Option<*const Ring> {
        self.ring.as_ref().map(Rc::as_ptr)
    }

    fn pump(self: &Rc<Self>) {
        while self.in_flight.get() < self.depth {
            let Some((ticket, operation)) = self.waiting.borrow_mut().pop_front() else {
                break;
            };
            // A drive that went while this one waited gets no more work.
            if let Err(gone) = self.check() {
                self.complete(ticket, Err(gone));
                continue;
            }
            match self.submit(ticket, operation) {
                Ok(()) => self.in_flight.set(self.in_flight.get() + 1),
                // The runtime of this thread is ending. Nothing was done.
                Err(ticket) => self.complete(*ticket, Err(BlockError::NotReady)),
            }
        }
        self.metrics.in_flight(self.in_flight.get());
        if self.in_flight.get() == 0 {
            self.idle.notify_waiters();
        }
    }

    fn submit(&self, ticket: Ticket, operation: Operation) -> Result<(), Box<Ticket>> {
        match &self.ring {
            Some(ring) if !operation.needs_thread() => ring.start(ticket, operation),
            _ => self.threads.get_or_init(Threads::new).start(ticket, operation),
        }
    }

    fn finish(
        self: &Rc<Self>,
        ticket: Ticket,
        mut operation: Operation,
        result: Result<usize, rustix::io::Errno>,
    ) {
        let (ticket, outcome) = match operation.advance(result, self.align) {
            Step::Done => (ticket, Ok(operation.into_bytes())),
            // Keeps its place in the queue.
            Step::Again => match self.submit(ticket, operation) {
                Ok(()) => return,
                // The runtime is ending, and part of it may have been done.
                Err(ticket) => (*ticket, Err(BlockError::Unknown)),
            },
            Step::Failed(errno) => {
                let interpret = if self.shared.lun.is_some() {
                    interpret_for_lun
                } else {
                    interpret
                };
                let (error, gone) = interpret(errno, ticket.asked);
                if let Some(reason) = gone {
                    self.shared.condemn(reason);
                }
                (ticket, Err(error))
            }
            // Ranges were checked against the size at opening, so the file has shrunk. The health check
            // finds it too; this is sooner.
            Step::Ended => {
                let (bytes, expected) = operation.reached();
                self.shared.condemn(GoneReason::Shrunk { expected, bytes });
                (ticket, Err(BlockError::Gone))
            }
        };
        self.in_flight.set(self.in_flight.get() - 1);
        self.complete(ticket, outcome);
        self.pump();
    }

    fn complete(&self, ticket: Ticket, outcome: Outcome) {
        let elapsed = ticket.started.elapsed();
        self.metrics
            .record(ticket.op, ticket.bytes, elapsed, outcome.is_ok());
        ticket.reply.complete(outcome);
    }
}
