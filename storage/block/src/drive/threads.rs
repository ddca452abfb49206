//! Worker threads: for what io_uring cannot do, and for where it is not permitted (containers often forbid it).
//!
//! The same promise as the ring's: an operation is held until the system call has returned, and what is in
//! flight is waited for when the runtime ends.
//!
//! Each drive has workers of its own: one that hangs keeps as many as it is given, and others would wait for them.
#![expect(
    unsafe_code,
    reason = "another thread reads bytes that only this one may count"
)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use rustix::io::Errno;

use super::operation::Operation;
use super::port::Ticket;

/// Worker threads of a drive. A guess: enough to keep it busy, few enough to forget about.
pub(super) const WORKERS: usize = 8;

type Job = (u64, Away);
type Done = (u64, Away, Result<usize, Errno>);

/// An operation on its way to a worker and back. One that never comes back is leaked.
struct Away(ManuallyDrop<Operation>);

// SAFETY: what ties an operation to its thread are the counts of holders of its bytes and its file. A worker only calls
// `Operation::run`, which clones, cuts and drops none of them.
unsafe impl Send for Away {}

impl Away {
    /// On the thread that it came from.
    fn back(self) -> Operation {
        ManuallyDrop::into_inner(self.0)
    }
}

/// The workers of one drive. They end when this is dropped. See the module.
pub(super) struct Threads(Rc<Shared>);

struct Shared {
    jobs: RefCell<Option<mpsc::Sender<Job>>>,
    done: mpsc::Receiver<Done>,
    tickets: RefCell<BTreeMap<u64, Ticket>>,
    next: Cell<u64>,
    wake: Arc<AtomicWaker>,
}

impl Threads {
    /// Starts them. Must be called on the thread's `LocalRuntime`.
    pub(super) fn new() -> Self {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (done_sender, done) = mpsc::channel();
        let queue = Arc::new(Mutex::new(queue));
        let wake = Arc::new(AtomicWaker::new());
        for index in 0..WORKERS {
            let (queue, done, wake) = (queue.clone(), done_sender.clone(), wake.clone());
            let name = format!("drive-io-{index}");
            let spawned = std::thread::Builder::new().name(name).spawn(move || {
                work(&queue, &done, &wake);
                // The last one to go tells the driver.
                drop(done);
                wake.wake();
            });
            if let Err(error) = spawned {
                // Fewer will do; with none, operations are given back.
                tracing::error!(
                    %error,
                    "cannot start a drive I/O worker thread; continuing with fewer threads"
                );
            }
        }
        let shared = Rc::new(Shared {
            jobs: RefCell::new(Some(jobs)),
            done,
            tickets: RefCell::default(),
            next: Cell::new(0),
            wake,
        });
        tokio::task::spawn_local(Driver(shared.clone()));
        Self(shared)
    }

    /// Takes an operation; gives the ticket back if the runtime is ending.
    pub(super) fn start(&self, ticket: Ticket, operation: Operation) -> Result<(), Box<Ticket>> {
        let jobs = self.0.jobs.borrow();
        let Some(jobs) = &*jobs else {
            return Err(Box::new(ticket));
        };
        let id = self.0.next.get();
        self.0.next.set(id + 1);
        if let Err(mpsc::SendError((_, away))) = jobs.send((id, Away(ManuallyDrop::new(operation)))) {
            drop(away.back());
            return Err(Box::new(ticket));
        }
        self.0.tickets.borrow_mut().insert(id, ticket);
        Ok(())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Nothing is in flight, as that would hold the drive.
        *self.0.jobs.borrow_mut() = None;
    }
}

impl Shared {
    fn finish(&self, (id, away, result): Done) {
        let operation = away.back();
        let ticket = self.tickets.borrow_mut().remove(&id);
        if let Some(ticket) = ticket {
            ticket.finish(operation, result);
        }
    }

    /// Starts nothing any more, and waits for what is in flight.
    fn close(&self) {
        *self.jobs.borrow_mut() = None;
        // The workers end when their queue is empty, and the channel with the last of them.
        while !self.tickets.borrow().is_empty() {
            match self.done.recv() {
                Ok(done) => self.finish(done),
                Err(mpsc::RecvError) => return,
            }
        }
    }
}

fn work(queue: &Mutex<mpsc::Receiver<Job>>, done: &mpsc::Sender<Done>, wake: &AtomicWaker) {
    loop {
        let job = queue.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok((id, mut away)) = job else {
            return;
        };
        let result = away.0.run();
        if done.send((id, away, result)).is_err() {
            return;
        }
        wake.wake();
    }
}

/// The task that takes results. Lives as long as the drive, or the thread's runtime.
struct Driver(Rc<Shared>);

impl Future for Driver {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // Registered before polling, so that a result in between wakes the task.
        self.0.wake.register(context.waker());
        loop {
            match self.0.done.try_recv() {
                Ok(done) => self.0.finish(done),
                Err(mpsc::TryRecvError::Empty) => return Poll::Pending,
                Err(mpsc::TryRecvError::Disconnected) => return Poll::Ready(()),
            }
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.close();
    }
}
