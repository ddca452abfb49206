//! One io_uring per thread, shared by the thread's drives and driven inside its tokio runtime.
//!
//! Starting an operation puts an entry into the submission queue, without a system call. The driver, a local task, then
//! submits all entries of an event-loop iteration with one system call. The driver sleeps in the runtime like any other
//! task: the ring's file descriptor is readable when there are completions.
//!
//! A saturated thread hands that system call to [another thread](crate::jobs), but keeps the operations until they complete.
//!
//! The ring keeps each operation, with its buffers and its file, until the operation's completion has been reaped. When the
//! runtime ends, the ring waits for the operations in flight. If the process ends instead, the kernel waits for them.
//!
//! The ring uses `COOP_TASKRUN` and polls its own descriptor. `DEFER_TASKRUN` measured the same, and needs an eventfd,
//! because the ring's descriptor never becomes readable in that mode.
#![expect(
    unsafe_code,
    reason = "entries of the submission queue point to memory, and the ring's descriptor is watched"
)]

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use io_uring::IoUring;
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::operation::{IoVec, Operation};
use super::port::Ticket;
use super::registered::Registered;
use crate::jobs::{self, Job, Kind, Loan};
use crate::polling::note_reply;

/// The size of the submission queue, and so the most operations that one system call submits. Further operations take
/// further calls.
const SUBMISSION_ENTRIES: u32 = 256;

/// The size of the completion queue. The kernel keeps completions that do not fit, so an overflow costs only time.
const COMPLETION_ENTRIES: u32 = 4096;

/// From this many entries on, submitting takes much longer than handing the submission to another thread. Guessed.
const LARGE_ENTRIES: usize = 4;

/// The limit on a thread's kernel workers. Practically unlimited, since each drive's queue depth bounds its operations.
///
/// The default is four for each CPU. A drive in a reset holds a worker for each of its operations, and the flushes and split
/// transfers of healthy drives would wait for those workers.
const KERNEL_WORKERS_MAX: u32 = 1 << 16;

/// A thread's io_uring, with the operations that are in flight.
pub(super) struct Ring {
    ring: RefCell<IoUring>,
    pub(super) buffers: Rc<Registered>,
    slots: RefCell<Slots>,
    /// Slots whose entry did not fit into the submission queue yet.
    backlog: RefCell<VecDeque<usize>>,
    driver: RefCell<Option<Waker>>,
    /// The runtime is ending, so the ring accepts no new operations.
    closed: Cell<bool>,
}

/// The operations that have been started and not yet reaped, indexed by the `user_data` of their entries.
#[derive(Default)]
struct Slots {
    slots: Vec<Slot>,
    free: Vec<usize>,
}

#[derive(Default)]
struct Slot {
    work: Option<(Ticket, Operation)>,
    /// The I/O vectors of the operation. They stay with the slot, so that the next operation reuses their memory.
    vectors: Vec<IoVec>,
}

impl Slots {
    fn insert(&mut self, work: (Ticket, Operation)) -> usize {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        self.slots[index].work = Some(work);
        index
    }

    fn take(&mut self, index: usize) -> Option<(Ticket, Operation)> {
        let work = self.slots.get_mut(index)?.work.take()?;
        self.free.push(index);
        Some(work)
    }

    fn in_use(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

thread_local! {
    static CURRENT: RefCell<Weak<Ring>> = const { RefCell::new(Weak::new()) };
}

impl Ring {
    /// Returns the thread's ring, and creates the ring on first use. Must be called on the thread's `LocalRuntime`.
    pub(super) fn current() -> io::Result<Rc<Self>> {
        if let Some(ring) = CURRENT
            .with_borrow(Weak::upgrade)
            .filter(|ring| !ring.closed.get())
        {
            return Ok(ring);
        }
        let ring = build()?;
        // The second limit is for sockets, and 0 leaves it unchanged. Linux has this call from 5.15 on.
        if let Err(error) = ring
            .submitter()
            .register_iowq_max_workers(&mut [KERNEL_WORKERS_MAX, 0])
        {
            tracing::warn!(%error, "cannot raise io_uring's limit of workers; a drive that hangs may stall the others");
        }
        let ring = Rc::new(Self {
            buffers: Registered::with(&ring),
            ring: RefCell::new(ring),
            slots: RefCell::default(),
            backlog: RefCell::default(),
            driver: RefCell::default(),
            closed: Cell::new(false),
        });
        let fd = RingFd(ring.ring.borrow().as_raw_fd());
        // SAFETY: the descriptor belongs to the ring, and stays open as long as the ring exists. The driver holds a handle
        // to the ring, and drops that handle after `events`.
        let events = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        tokio::task::spawn_local(Driver {
            events,
            ring: ring.clone(),
            submission: None,
        });
        CURRENT.set(Rc::downgrade(&ring));
        Ok(ring)
    }

    /// Returns the kernel's limit on this thread's workers.
    #[cfg(test)]
    pub(super) fn kernel_workers_max(&self) -> u32 {
        let mut limits = [0; 2];
        self.ring
            .borrow()
            .submitter()
            .register_iowq_max_workers(&mut limits)
            .unwrap();
        limits[0]
    }

    /// Queues an operation for submission. Returns the ticket as an error if the runtime is ending.
    pub(super) fn start(&self, ticket: Ticket, operation: Operation) -> Result<(), Box<Ticket>> {
        if self.closed.get() {
            return Err(Box::new(ticket));
        }
        let index = self.slots.borrow_mut().insert((ticket, operation));
        // Operations in the backlog go first.
        if !self.backlog.borrow().is_empty() || !self.push(index) {
            self.backlog.borrow_mut().push_back(index);
        }
        if let Some(driver) = self.driver.borrow_mut().take() {
            driver.wake();
        }
        Ok(())
    }

    /// Puts a slot's entry into the submission queue. Returns `false` if the queue is full.
    fn push(&self, index: usize) -> bool {
        let mut ring = self.ring.borrow_mut();
        let mut slots = self.slots.borrow_mut();
        let Slot { work, vectors } = &mut slots.slots[index];
        let Some((_, operation)) = work else {
            return true;
        };
        let entry = operation.entry(vectors).user_data(index as u64);
        // SAFETY: the entry points into buffers that `operation` owns and into `vectors`. Both stay in this
        // slot, unchanged, until `reap` has seen the completion: moving the slot moves none of their memory.
        unsafe { ring.submission().push(&entry) }.is_ok()
    }

    /// Submits the queued entries and the backlog. Returns `false` if the kernel refused, so that the caller has to retry.
    fn submit(&self) -> bool {
        loop {
            let next = self.backlog.borrow_mut().pop_front();
            if let Some(index) = next
                && self.push(index)
            {
                continue;
            }
            let submitted = if self.has_work_for_kernel() {
                self.ring.borrow().submit()
            } else {
                Ok(0)
            };
            if let Some(index) = next {
                self.backlog.borrow_mut().push_front(index);
            }
            match submitted {
                Ok(_) if next.is_none() => return true,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The kernel is out of memory for requests, or completions have to be reaped first.
                Err(_) => return false,
            }
        }
    }

    /// Returns a job that submits the queued entries, or `None` if this thread should submit them itself. The job's result
    /// is whether the kernel accepted any entry.
    fn lend_submission(self: &Rc<Self>) -> Option<(Job, Submission)> {
        let entries = self.ring.borrow_mut().submission().len();
        let is_wanted = entries > 0 && jobs::hands_over(Kind::Initiator, entries >= LARGE_ENTRIES);
        (is_wanted && self.backlog.borrow().is_empty()).then(|| {
            jobs::lend((Rc::clone(self), false), |(ring, is_done)| {
                let ring = ring.ring.borrow().as_raw_fd();
                Box::new(move || {
                    // SAFETY: the loan keeps the descriptor open, and the kernel reads only entries that were pushed. The
                    // kernel serialises the threads that submit.
                    let taken = unsafe {
                        libc::syscall(
                            libc::SYS_io_uring_enter,
                            ring,
                            SUBMISSION_ENTRIES,
                            0,
                            0,
                            0usize,
                            0usize,
                        )
                    };
                    *is_done = taken > 0;
                })
            })
        })
    }

    /// Whether there are entries to submit, or completions that overflowed the completion queue. The kernel delivers such
    /// completions only in a call of `io_uring_enter`.
    fn has_work_for_kernel(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        let submission = ring.submission();
        !submission.is_empty() || submission.cq_overflow()
    }

    /// Takes the available completions, and finishes their operations.
    fn reap(&self) {
        loop {
            // Take one completion at a time: finishing an operation may start another operation, which borrows the ring.
            let completion = {
                let mut ring = self.ring.borrow_mut();
                ring.completion().next()
            };
            let Some(completion) = completion else {
                return;
            };
            let work = usize::try_from(completion.user_data())
                .ok()
                .and_then(|index| self.slots.borrow_mut().take(index));
            if let Some((ticket, operation)) = work {
                let result = match completion.result() {
                    negative @ ..0 => Err(Errno::from_raw_os_error(-negative)),
                    count => Ok(count as usize),
                };
                ticket.finish(operation, result);
            }
        }
    }

    /// Refuses new operations, and waits for the operations in flight.
    fn close(&self) {
        self.closed.set(true);
        // Operations that were started but not yet submitted are submitted too.
        while self.slots.borrow().in_use() > 0 {
            let submitted = self.submit();
            if submitted {
                let waited = self.ring.borrow().submit_and_wait(1);
                if let Err(error) = waited
                    && !matches!(
                        error.kind(),
                        io::ErrorKind::Interrupted | io::ErrorKind::ResourceBusy
                    )
                {
                    // A working ring does not fail here. Leak the buffers, because the kernel may still use them.
                    tracing::error!(
                        %error,
                        "cannot wait for io_uring completions; leaking the buffers of in-flight drive I/O"
                    );
                    std::mem::forget(std::mem::take(&mut *self.slots.borrow_mut()));
                    return;
                }
            }
            self.reap();
        }
    }
}

fn build() -> io::Result<IoUring> {
    let cooperative = IoUring::builder()
        .setup_coop_taskrun()
        .setup_cqsize(COMPLETION_ENTRIES)
        .dontfork()
        .build(SUBMISSION_ENTRIES);
    match cooperative {
        // Before Linux 5.19.
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => IoUring::builder()
            .setup_cqsize(COMPLETION_ENTRIES)
            .dontfork()
            .build(SUBMISSION_ENTRIES),
        built => built,
    }
}

/// The ring's descriptor, which the [`Ring`] owns.
struct RingFd(RawFd);

impl AsRawFd for RingFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

/// The loan of [`Ring::lend_submission`].
type Submission = Loan<(Rc<Ring>, bool)>;

/// The task that submits entries and reaps completions. The task lives as long as the thread's runtime.
struct Driver {
    /// Declared before `ring`, so that the descriptor is deregistered before it is closed.
    events: AsyncFd<RingFd>,
    ring: Rc<Ring>,
    submission: Option<Submission>,
}

impl Driver {
    /// Submits the operations that have been started, or hands the submission to another thread.
    fn submit(&mut self, context: &mut Context<'_>) {
        let mut may_lend = true;
        if let Some(submission) = &mut self.submission {
            let Poll::Ready((_, is_done)) = submission.poll_unpin(context) else {
                return;
            };
            may_lend = is_done;
            self.submission = None;
        }
        if may_lend && let Some((job, mut submission)) = self.ring.lend_submission() {
            assert!(submission.poll_unpin(context).is_pending(), "the job has not run");
            self.submission = Some(submission);
            jobs::hand_over(Kind::Initiator, job);
        } else if !self.ring.submit() {
            // Retry in the next event-loop iteration, after reaping has made room.
            context.waker().wake_by_ref();
        }
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            self.submit(context);
            let ring = &self.ring;
            // Some operations complete during their submission.
            ring.reap();
            match self.events.poll_read_ready(context) {
                Poll::Pending => break,
                Poll::Ready(Ok(mut ready)) => {
                    // Clear the readiness before reaping, so that a completion that arrives meanwhile makes the descriptor
                    // readable again.
                    ready.clear_ready();
                    note_reply();
                    ring.reap();
                }
                // The runtime is shutting down, and drops this task next.
                Poll::Ready(Err(_)) => return Poll::Pending,
            }
        }
        // Finishing operations may have started others.
        self.submit(context);
        // Store the waker only now. An operation that was started earlier in this poll needs no wake-up, because this poll
        // submits it.
        *self.ring.driver.borrow_mut() = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.ring.close();
    }
}
