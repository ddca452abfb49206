//! The crew: the data threads of a process, which run each other's jobs.
//!
//! Each thread has a queue of the jobs that it has handed over. An idle thread takes the oldest job from another thread's
//! queue. The submitting thread takes the jobs back if no other thread has taken a job during a whole event-loop iteration.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use metrics::{Counter, counter};
use tokio::task::{spawn_local, yield_now};

use super::load::{self, Load};
use super::loan::{Job, free_orphans};
use super::{Kind, Policy};
use crate::metrics::JOBS;
use crate::{batch, polling};

/// Under a policy that ignores the load, a thread takes its jobs back only when no job was taken for this long.
const TAKE_BACK_DELAY: Duration = Duration::from_millis(2);

/// A thread runs the jobs of other threads for this long before it polls its own event queue again.
const HELP_SLICE: Duration = Duration::from_micros(50);

/// How long a thread that is about to exit waits for the other threads.
const LEAVE_WAIT: Duration = Duration::from_secs(1);

/// The state of a thread that the other threads access. The alignment keeps two members from sharing a cache line.
#[derive(Default)]
#[repr(align(128))]
struct Member {
    jobs: Mutex<VecDeque<(Kind, Job)>>,
    /// The length of `jobs`.
    waiting: AtomicUsize,
    /// The number of this thread's jobs that other threads have taken.
    taken: AtomicU64,
    /// The time that other threads have spent on this thread's jobs.
    helped_nanos: AtomicU64,
    /// Wakes this thread's task that runs the jobs of other threads.
    helper: AtomicWaker,
}

impl Member {
    /// Appends `job` to the queue, and returns the number of waiting jobs.
    fn push(&self, kind: Kind, job: Job) -> usize {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.push_back((kind, job));
        self.waiting.store(jobs.len(), SeqCst);
        jobs.len()
    }

    fn has_jobs(&self) -> bool {
        self.waiting.load(SeqCst) > 0
    }

    fn pop(&self) -> Option<(Kind, Job)> {
        if !self.has_jobs() {
            return None;
        }
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        let job = jobs.pop_front();
        self.waiting.store(jobs.len(), Relaxed);
        job
    }
}

/// The data threads of one process.
pub struct Crew {
    members: Box<[Member]>,
    /// One bit for each thread that would run a job if it were woken.
    sleeping: AtomicU32,
    /// One bit for each thread that is running the jobs of other threads, or polling for such jobs.
    helping: AtomicU32,
    /// The number of threads that have joined and not left.
    present: Mutex<usize>,
    has_left: Condvar,
}

impl Crew {
    /// # Panics
    /// If there are more than 32 threads.
    #[must_use]
    pub fn new(threads: usize) -> Arc<Self> {
        assert!(threads <= u32::BITS as usize, "each thread has a bit");
        Arc::new(Self {
            members: (0..threads).map(|_| Member::default()).collect(),
            sleeping: AtomicU32::new(0),
            helping: AtomicU32::new(0),
            present: Mutex::new(0),
            has_left: Condvar::new(),
        })
    }

    /// Makes the calling thread the member with this index. The thread needs a `LocalRuntime`, and calls [`Self::leave`]
    /// when that runtime has ended. In a crew of one thread, no job is handed over.
    ///
    /// # Panics
    /// If the thread has joined a crew before.
    pub fn join(self: &Arc<Self>, index: usize, policy: Policy) {
        *self.present.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        if self.members.len() == 1 {
            return;
        }
        let counters = |by| Kind::ALL.map(|kind| counter!(JOBS, "kind" => kind.label(), "thread" => by));
        let seat = Rc::new(Seat {
            crew: Arc::clone(self),
            index,
            policy: Cell::new(policy),
            load: Load::new(Instant::now(), load::cpu_time()),
            spent_on_others: Cell::default(),
            lender: Cell::default(),
            run_for_others: counters("other"),
            taken_back: counters("own"),
        });
        let is_first = SEAT.with(|own| own.set(Rc::clone(&seat)).is_ok());
        assert!(is_first, "a thread joins one crew");
        spawn_local(Rc::clone(&seat).take_back());
        spawn_local(seat.help());
    }

    /// Leaves the crew, and waits briefly for the other threads to leave too. The wait is needed because when a thread exits,
    /// the kernel cancels the I/O that the thread has submitted for other threads.
    pub fn leave(&self) {
        let mut present = self.present.lock().unwrap_or_else(PoisonError::into_inner);
        *present = present.saturating_sub(1);
        self.has_left.notify_all();
        drop(
            self.has_left
                .wait_timeout_while(present, LEAVE_WAIT, |present| *present > 0),
        );
    }

    /// Takes the oldest job of thread `index`, so that a test can run the job as another thread would.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn take_job(&self, index: usize) -> Option<Job> {
        let member = &self.members[index];
        member.taken.fetch_add(1, Relaxed);
        member.pop().map(|(_, job)| job)
    }
}

/// The thread-local state of a member of a crew.
struct Seat {
    crew: Arc<Crew>,
    index: usize,
    policy: Cell<Policy>,
    load: Load,
    spent_on_others: Cell<Duration>,
    /// Wakes the task that takes jobs back.
    lender: Cell<Option<Waker>>,
    /// Counters of jobs, indexed by [`Kind`].
    run_for_others: [Counter; 3],
    taken_back: [Counter; 3],
}

thread_local! {
    static SEAT: OnceCell<Rc<Seat>> = const { OnceCell::new() };
}

/// Whether this thread should hand over a job. `is_large` says that running the job takes much longer than handing it over.
#[inline]
#[must_use]
pub fn hands_over(kind: Kind, is_large: bool) -> bool {
    SEAT.with(|seat| {
        seat.get().is_some_and(|seat| match seat.policy.get() {
            Policy::Never => false,
            Policy::Saturated => is_large && seat.is_saturated(),
            Policy::Large(kinds) => is_large && kinds.contains(&kind),
            Policy::Always => true,
        })
    })
}

/// Queues `job` for the first thread that has time, which may be this thread. Without a crew, the job runs at once.
pub fn hand_over(kind: Kind, job: Job) {
    SEAT.with(|seat| match seat.get() {
        Some(seat) => seat.hand_over(kind, job),
        None => job.run(),
    });
}

/// Changes the policy of this thread, if it is in a crew.
pub fn set_policy(policy: Policy) {
    SEAT.with(|seat| seat.get().into_iter().for_each(|seat| seat.policy.set(policy)));
}

impl Seat {
    fn own(&self) -> &Member {
        &self.crew.members[self.index]
    }

    fn bit(&self) -> u32 {
        1 << self.index
    }

    /// Whether the policy hands jobs over regardless of the load.
    fn ignores_load(&self) -> bool {
        matches!(self.policy.get(), Policy::Large(_) | Policy::Always)
    }

    /// Whether this thread is saturated.
    ///
    /// Time that other threads spend on this thread's jobs counts as this thread's load. Otherwise, handing jobs over would
    /// end the saturation that is the reason for handing them over.
    fn is_saturated(&self) -> bool {
        self.load.is_saturated(batch::recent(), || {
            let helped = Duration::from_nanos(self.own().helped_nanos.load(Relaxed));
            (load::cpu_time() + helped).saturating_sub(polling::time_in_vain() + self.spent_on_others.get())
        })
    }

    fn hand_over(&self, kind: Kind, job: Job) {
        let waiting = self.own().push(kind, job);
        self.lender.take().into_iter().for_each(Waker::wake);
        let crew = &self.crew;
        let sleeping = crew.sleeping.load(SeqCst) & !self.bit();
        let helping = crew.helping.load(Relaxed) & !self.bit();
        if sleeping != 0 && waiting > helping.count_ones() as usize {
            let index = sleeping.trailing_zeros();
            crew.sleeping.fetch_and(!(1 << index), SeqCst);
            crew.helping.fetch_or(1 << index, Relaxed);
            crew.members[index as usize].helper.wake();
        }
    }

    /// Runs this thread's own jobs while no other thread takes them, for up to half of this thread's time.
    async fn take_back(self: Rc<Self>) {
        loop {
            poll_fn(|cx| {
                free_orphans(cx.waker());
                if self.own().has_jobs() {
                    return Poll::Ready(());
                }
                self.lender.set(Some(cx.waker().clone()));
                Poll::Pending
            })
            .await;
            let taken = self.own().taken.load(Relaxed);
            let started = Instant::now();
            if self.ignores_load() {
                tokio::time::sleep(TAKE_BACK_DELAY).await;
            } else {
                yield_now().await;
            }
            let until = Instant::now() + started.elapsed();
            while self.own().taken.load(Relaxed) == taken
                && let Some((kind, job)) = self.own().pop()
            {
                job.run();
                self.taken_back[kind as usize].increment(1);
                if Instant::now() >= until {
                    break;
                }
            }
        }
    }

    /// Returns the indices of the other threads, starting after `last`.
    fn others(&self, last: usize) -> impl Iterator<Item = usize> {
        let count = self.crew.members.len();
        let all = (1..=count).map(move |step| (last + step) % count);
        all.filter(|index| *index != self.index)
    }

    /// Runs the jobs of other threads, after iterations of the event loop in which nothing has arrived.
    async fn help(self: Rc<Self>) {
        let crew = &self.crew;
        let mut last = self.index;
        let mut polls_until = Instant::now();
        loop {
            if Instant::now() >= polls_until || !polling::is_polling() {
                self.wait_for_jobs().await;
            }
            if !self.ignores_load() && self.is_saturated() {
                crew.helping.fetch_and(!self.bit(), Relaxed);
                tokio::time::sleep(load::WINDOW).await;
                continue;
            }
            let arrivals = polling::arrivals();
            yield_now().await;
            if polling::arrivals() == arrivals && self.run_jobs_of_others(&mut last) {
                polling::note_reply();
                polls_until = Instant::now() + polling::SPAN_DEFAULT;
                // The polling task starts in this iteration.
                yield_now().await;
            }
        }
    }

    async fn wait_for_jobs(&self) {
        let crew = &self.crew;
        let has_jobs = || self.others(0).any(|index| crew.members[index].has_jobs());
        poll_fn(|cx| {
            if !has_jobs() {
                self.own().helper.register(cx.waker());
                crew.helping.fetch_and(!self.bit(), Relaxed);
                crew.sleeping.fetch_or(self.bit(), SeqCst);
                // Check again: a thread that has added a job meanwhile may not have seen the bit in `sleeping`.
                if !has_jobs() {
                    return Poll::Pending;
                }
            }
            crew.sleeping.fetch_and(!self.bit(), SeqCst);
            crew.helping.fetch_or(self.bit(), Relaxed);
            Poll::Ready(())
        })
        .await;
    }

    /// Runs jobs of the other threads, round robin, for one `HELP_SLICE`. Returns whether it ran any job.
    fn run_jobs_of_others(&self, last: &mut usize) -> bool {
        let members = &self.crew.members;
        let started = Instant::now();
        let mut spent = Duration::ZERO;
        let mut has_run = false;
        while spent < HELP_SLICE {
            let next = self
                .others(*last)
                .find_map(|index| Some((index, members[index].pop()?)));
            let Some((index, (kind, job))) = next else { break };
            members[index].taken.fetch_add(1, Relaxed);
            job.run();
            self.run_for_others[kind as usize].increment(1);
            let took = started.elapsed() - spent;
            members[index]
                .helped_nanos
                .fetch_add(took.as_nanos() as u64, Relaxed);
            spent += took;
            *last = index;
            has_run = true;
        }
        self.spent_on_others.update(|all| all + spent);
        has_run
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use tokio::runtime::LocalRuntime;

    use super::*;
    use crate::jobs::lend;

    /// Hands a job over, and returns the thread that ran the job.
    async fn runner() -> ThreadId {
        let (job, loan) = lend(None, |runner| Box::new(|| *runner = Some(thread::current().id())));
        hand_over(Kind::Data, job);
        loan.await.unwrap()
    }

    /// Runs `test` as the first member of a crew of two, on a new thread.
    fn as_first(policy: Policy, test: impl AsyncFnOnce(Arc<Crew>) + Send) {
        let run = || {
            LocalRuntime::new().unwrap().block_on(async {
                let crew = Crew::new(2);
                crew.join(0, policy);
                test(crew).await;
            });
        };
        thread::scope(|scope| scope.spawn(run).join().unwrap());
    }

    #[test]
    fn a_job_that_no_other_thread_takes_is_taken_back() {
        for policy in [Policy::Saturated, Policy::Always] {
            as_first(policy, async |_| {
                assert_eq!(runner().await, thread::current().id());
            });
        }
    }

    #[test]
    fn a_sleeping_thread_is_woken_for_a_job() {
        as_first(Policy::Always, async |crew| {
            let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
            let other = thread::spawn(move || {
                LocalRuntime::new().unwrap().block_on(async {
                    crew.join(1, Policy::Saturated);
                    stopped.await.unwrap_err();
                });
            });
            // On a busy machine, some jobs are taken back.
            for _ in 0..3 {
                while runner().await != other.thread().id() {}
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            drop(stop);
            other.join().unwrap();
        });
    }

    #[test]
    fn an_idle_thread_hands_nothing_over_and_none_hands_over_small_jobs() {
        assert!(!hands_over(Kind::Data, true), "without a crew");
        as_first(Policy::Saturated, async |_| {
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(!hands_over(Kind::Data, true));
            // Work by another thread counts as load. Faking that work keeps the test independent of the machine's load.
            let seat = SEAT.with(|seat| Rc::clone(seat.get().unwrap()));
            seat.own().helped_nanos.store(u64::MAX / 2, Relaxed);
            thread::sleep(load::WINDOW);
            assert!(hands_over(Kind::Data, true) && !hands_over(Kind::Data, false));
            set_policy(Policy::Large(&[Kind::Target]));
            assert!(hands_over(Kind::Target, true) && !hands_over(Kind::Data, true));
        });
    }
}
