//! Lends memory whose owner cannot leave its thread, such as [`weft_buffer::Bytes`], to a job on another thread.
#![expect(unsafe_code, reason = "a borrow that ends when another thread says so")]

use std::cell::RefCell;
use std::pin::Pin;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

/// The closure that a job runs on the borrowed memory.
pub type Work<'a> = Box<dyn FnOnce() + Send + 'a>;

enum State {
    Waiting(Work<'static>),
    Running,
    /// The work has returned, or was cancelled.
    Done,
    Panicked,
}

struct Progress {
    state: State,
    waker: Option<Waker>,
}

#[derive(Clone)]
struct SharedProgress(Arc<Mutex<Progress>>);

impl SharedProgress {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// If the work has not started, replaces the state with `next` and returns the work.
    fn take_work(&self, next: State) -> Option<Work<'static>> {
        let state = &mut self.lock().state;
        match std::mem::replace(state, next) {
            State::Waiting(work) => Some(work),
            started => {
                *state = started;
                None
            }
        }
    }

    /// Whether the work is running. If so, `waker` is woken when the work ends.
    fn is_running(&self, waker: Option<&Waker>) -> bool {
        let mut progress = self.lock();
        progress.waker = waker.cloned();
        matches!(progress.state, State::Running)
    }
}

/// Work that any thread can run. The job's [`Loan`] completes only after a thread has run the job.
pub struct Job(SharedProgress);

impl Job {
    /// Runs the work, unless the loan has been dropped.
    pub fn run(self) {
        struct End(SharedProgress, State);
        impl Drop for End {
            fn drop(&mut self) {
                let mut progress = self.0.lock();
                std::mem::swap(&mut progress.state, &mut self.1);
                let waker = progress.waker.take();
                drop(progress);
                waker.into_iter().for_each(Waker::wake);
            }
        }
        if let Some(work) = self.0.take_work(State::Running) {
            let mut end = End(self.0, State::Panicked);
            work();
            end.1 = State::Done;
        }
    }
}

/// A future that owns the value which a job borrows, and returns the value when the job has run.
///
/// Dropping the loan cancels a job that has not started. If the job is running, the value is freed after the job ends.
#[must_use = "dropping a loan cancels its job"]
pub struct Loan<K: 'static> {
    progress: SharedProgress,
    /// The lent value, from `Box::leak`. `None` once the value has been returned.
    kept: Option<NonNull<K>>,
}

impl<K> Unpin for Loan<K> {}

/// Creates a job from the work that `borrow` returns. The work may use the parts of `kept` that can cross threads, and stores
/// the results in `kept`.
pub fn lend<K>(kept: K, borrow: impl for<'a> FnOnce(&'a mut K) -> Work<'a>) -> (Job, Loan<K>) {
    let mut kept = NonNull::from(Box::leak(Box::new(kept)));
    // SAFETY: this is the only reference to the value. The loan neither uses nor frees the value while the work is waiting or
    // running.
    let work = borrow(unsafe { kept.as_mut() });
    let progress = SharedProgress(Arc::new(Mutex::new(Progress {
        state: State::Waiting(work),
        waker: None,
    })));
    let loan = Loan {
        progress: progress.clone(),
        kept: Some(kept),
    };
    (Job(progress), loan)
}

impl<K> Future for Loan<K> {
    type Output = K;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<K> {
        let mut progress = self.progress.lock();
        match progress.state {
            State::Waiting(_) | State::Running => {
                progress.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            State::Done => drop(progress),
            State::Panicked => panic!("a job has panicked on another thread"),
        }
        let kept = self.kept.take().expect("a loan is returned once");
        // SAFETY: the pointer is from `Box::leak`, and the work that borrowed the value has been consumed.
        Poll::Ready(*unsafe { Box::from_raw(kept.as_ptr()) })
    }
}

impl<K> Drop for Loan<K> {
    fn drop(&mut self) {
        let Some(kept) = self.kept.take() else { return };
        drop(self.progress.take_work(State::Done));
        // SAFETY: the pointer is from `Box::leak`, and `free` is called only when the work is neither waiting nor running.
        let free = move || drop(unsafe { Box::from_raw(kept.as_ptr()) });
        let waker = ORPHANS.try_with(|orphans| orphans.borrow().waker.clone());
        if self.progress.is_running(waker.ok().flatten().as_ref()) {
            let orphan = (self.progress.clone(), Box::new(free) as Box<dyn FnOnce()>);
            // A thread that ends leaks its orphans.
            let _ = ORPHANS.try_with(|orphans| orphans.borrow_mut().loans.push(orphan));
        } else {
            free();
        }
    }
}

/// The loans of this thread that were dropped while their jobs ran, each with the closure that frees the lent value.
#[derive(Default)]
struct Orphans {
    loans: Vec<(SharedProgress, Box<dyn FnOnce()>)>,
    waker: Option<Waker>,
}

thread_local! {
    static ORPHANS: RefCell<Orphans> = RefCell::default();
}

/// Frees the orphans whose jobs have ended. `waker` is woken when the job of any remaining or future orphan ends.
pub(super) fn free_orphans(waker: &Waker) {
    let ended: Vec<_> = ORPHANS.with_borrow_mut(|orphans| {
        orphans.waker = Some(waker.clone());
        let has_ended = |(progress, _): &mut (SharedProgress, _)| !progress.is_running(Some(waker));
        orphans.loans.extract_if(.., has_ended).collect()
    });
    ended.into_iter().for_each(|(_, free)| free());
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Barrier;

    use futures_util::FutureExt as _;
    use weft_buffer::Bytes;

    use super::*;

    /// Returns a job that waits twice at `barrier`, and then adds up `memory`.
    fn sum(memory: &Rc<[u8]>, barrier: &Arc<Barrier>) -> (Job, Loan<(Bytes, u8)>) {
        let barrier = Arc::clone(barrier);
        lend((Bytes::from_owner(Rc::clone(memory)), 0), |(bytes, sum)| {
            let bytes = &bytes[..];
            Box::new(move || {
                barrier.wait();
                barrier.wait();
                *sum = bytes.iter().sum();
            })
        })
    }

    #[test]
    fn a_loan_returns_the_results_of_another_thread() {
        let (job, mut loan) = sum(&Rc::from([1, 2, 3]), &Arc::new(Barrier::new(1)));
        assert!((&mut loan).now_or_never().is_none());
        std::thread::spawn(|| job.run()).join().unwrap();
        assert_eq!(loan.now_or_never().unwrap().1, 6);
    }

    #[test]
    fn a_dropped_loan_cancels_a_job_that_has_not_started() {
        let memory = Rc::from([1]);
        // The work would wait for ever.
        let (job, loan) = sum(&memory, &Arc::new(Barrier::new(2)));
        drop(loan);
        assert_eq!(Rc::strong_count(&memory), 1);
        job.run();
    }

    #[test]
    fn a_dropped_loan_keeps_its_memory_until_its_job_has_ended() {
        let memory = Rc::from([1]);
        let barrier = Arc::new(Barrier::new(2));
        let (job, loan) = sum(&memory, &barrier);
        let borrower = std::thread::spawn(|| job.run());
        barrier.wait();
        drop(loan);
        free_orphans(Waker::noop());
        assert_eq!(Rc::strong_count(&memory), 2);
        barrier.wait();
        borrower.join().unwrap();
        free_orphans(Waker::noop());
        assert_eq!(Rc::strong_count(&memory), 1);
    }

    #[test]
    #[should_panic(expected = "a job has panicked")]
    fn the_results_of_a_job_that_has_panicked_are_not_used() {
        let (job, loan) = lend((), |()| Box::new(|| panic!("in the job")));
        assert!(std::thread::spawn(|| job.run()).join().is_err());
        loan.now_or_never();
    }
}
