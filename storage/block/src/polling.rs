//! Adaptive polling: a data thread that was just busy looks for more work before it goes to sleep.
//!
//! What decides the latency of a lone command is not the work but the wake-up: tens of microseconds from a processor's
//! idle state, on both ends. So for a moment after something arrived the thread asks its event queue again and again
//! instead of waiting for it. A thread on which nothing arrives sleeps, and costs nothing; and what arrives alone, as a
//! keep-alive or a lease check does, is answered and slept after: only what came soon after something else is a sign of
//! more.
//!
//! Polling is for a processor that nobody else wants. A thread that gives way after some looks in vain and does not get
//! the processor back at once, twice within a moment, has company, and sleeps as usual for a while: waiting for one's
//! turn is worse than being woken, and worst for those one waits for.
//!
//! Whoever receives something on a data thread calls [`note_activity`] or [`note_answer`]; whoever owns the thread runs
//! [`keep_awake`] on it. Without the latter the former does nothing. Where everything comes from one [`Source`], that is
//! told so, and can be asked itself: the event queue knows of an arrival later.

mod socket;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

pub(crate) use socket::receive_into;
pub use socket::{look, receive};

/// How long a data thread stays awake after the last activity, unless it is told otherwise. Some tens of microseconds:
/// as long as the wake-up that it saves, which is what the best fixed time is at (competitive) worst twice the optimum.
pub const SPAN_DEFAULT: Duration = Duration::from_micros(50);

/// An arrival after a longer silence is alone: the thread sleeps after it as if nothing had come. A guess: a host that
/// waits for each answer is back long before, and what an idle agent does for its leases and associations comes tens of
/// milliseconds apart.
const SILENCE: Duration = Duration::from_millis(1);

/// A turn that takes longer to come back was somebody else's, or an interrupt's. A guess: far above a system call,
/// below a time slice.
const TURN: Duration = Duration::from_micros(10);

/// Two turns of others within this time are company. On some virtual machines the timer's interrupt takes longer than a
/// turn, and comes a thousand times a second; with one turn to go by, a thread there rested most of the time (measured:
/// 1,700 such turns in two seconds on an idle processor). Whoever works on the same processor comes after each command.
const COMPANY: Duration = Duration::from_micros(500);

/// Looks in vain after which others are given way to. Measured: giving way takes as long as a look, and there is no
/// need to after one that found something.
const LOOKS: u32 = 4;

/// Arrivals in a row after which a source is alone. A guess: one of many hosts that wait for each answer seldom comes as
/// often without another one in between.
const ALONE: u32 = 4;

/// How long a thread that has company does not poll.
const REST: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Activity {
    fresh: Cell<bool>,
    polling: Cell<bool>,
    /// The last source, and how often it was the last one before.
    last: Cell<(u64, u32)>,
    sources: Cell<u64>,
    arrivals: Cell<u64>,
    time_in_vain: Cell<Duration>,
    sleeper: RefCell<Option<Waker>>,
}

thread_local! {
    static ACTIVITY: Activity = Activity::default();
}

/// Something arrived on this thread that it did not ask for.
pub fn note_activity() {
    note_source(0);
    note_answer();
}

fn note_source(source: u64) {
    ACTIVITY.with(|activity| {
        let (last, in_a_row) = activity.last.get();
        let in_a_row = if last == source {
            in_a_row.saturating_add(1)
        } else {
            0
        };
        activity.last.set((source, in_a_row));
    });
}

/// An answer that this thread waited for arrived. That is no sign of another source.
pub fn note_answer() {
    ACTIVITY.with(|activity| {
        activity.arrivals.update(|count| count.wrapping_add(1));
        if !activity.fresh.replace(true)
            && let Some(waker) = activity.sleeper.take()
        {
            waker.wake();
        }
    });
}

/// Returns a number that changes with each arrival on this thread.
pub(crate) fn arrivals() -> u64 {
    ACTIVITY.with(|activity| activity.arrivals.get())
}

/// Returns the time that this thread has spent on polls that found nothing.
pub(crate) fn time_in_vain() -> Duration {
    ACTIVITY.with(|activity| activity.time_in_vain.get())
}

/// Whether this thread looks again and again at the moment. Whoever has a place of its own to look at, such as memory
/// that another process writes, looks there as long as this says so, yielding in between, and no longer.
#[must_use]
pub fn is_polling() -> bool {
    ACTIVITY.with(|activity| activity.polling.get())
}

/// Whether this thread polls, and lately all that it was asked came from one [`Source`].
#[must_use]
pub fn serves_one() -> bool {
    ACTIVITY.with(|activity| {
        let (last, in_a_row) = activity.last.get();
        activity.polling.get() && last != 0 && in_a_row >= ALONE
    })
}

/// Where things arrive on a thread, such as a socket.
#[derive(Debug)]
pub struct Source(u64);

impl Source {
    /// One of this thread.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "no two are the same")]
    pub fn new() -> Self {
        ACTIVITY.with(|activity| {
            let number = activity.sources.get() + 1;
            activity.sources.set(number);
            Self(number)
        })
    }

    /// Something arrived here.
    pub fn note_activity(&self) {
        note_source(self.0);
        note_answer();
    }

    /// Whether this thread polls, and lately nothing came from anywhere else.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        serves_one() && ACTIVITY.with(|activity| activity.last.get().0 == self.0)
    }
}

/// Keeps this thread's runtime awake for `span` after each activity, for ever. A task of a `LocalRuntime`;
/// one a thread. With a `span` of zero it never polls.
pub async fn keep_awake(span: Duration) {
    if span.is_zero() {
        return std::future::pending().await;
    }
    let mut until = Instant::now();
    let mut arrived: Option<Instant> = None;
    let mut in_vain = 0;
    let mut others = Others::default();
    let mut looked_at: Option<Instant> = None;
    loop {
        let now = Instant::now();
        let fresh = ACTIVITY.with(|activity| activity.fresh.take());
        // A longer one has run background work.
        if let Some(took) = looked_at.take().map(|at| now - at)
            && !fresh
            && took <= TURN
        {
            ACTIVITY.with(|activity| activity.time_in_vain.update(|time| time + took));
        }
        if fresh {
            let before = arrived.replace(now);
            if before.is_some_and(|before| now - before <= SILENCE) {
                until = now + span;
            }
            in_vain = 0;
        }
        let polling = now < until;
        ACTIVITY.with(|activity| activity.polling.set(polling));
        if !polling {
            activity().await;
            continue;
        }
        // The runtime looks at its event queue, without waiting, before it comes back here.
        tokio::task::yield_now().await;
        if fresh {
            // What the arrival brought about is done only now, and may have taken all of the span.
            until = Instant::now() + span;
            continue;
        }
        in_vain += 1;
        looked_at = Some(now);
        if in_vain % LOOKS == 0 {
            let before = Instant::now();
            std::thread::yield_now();
            let after = Instant::now();
            if others.are_here(before, after) {
                // No arrival wakes this task meanwhile: the thread has little enough of its processor.
                ACTIVITY.with(|activity| activity.polling.set(false));
                tokio::time::sleep(REST).await;
            }
        }
    }
}

/// Who else wants this thread's processor.
#[derive(Debug, Default)]
struct Others {
    /// When the last turn that was not this thread's ended.
    turn: Option<Instant>,
}

impl Others {
    /// Takes note of when the processor was given away and when it came back.
    fn are_here(&mut self, given: Instant, back: Instant) -> bool {
        back - given > TURN
            && self
                .turn
                .replace(back)
                .is_some_and(|former| given - former < COMPANY)
    }
}

/// Waits until something arrives.
async fn activity() {
    poll_fn(|context| {
        ACTIVITY.with(|activity| {
            if activity.fresh.get() {
                return Poll::Ready(());
            }
            *activity.sleeper.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::runtime::LocalRuntime;

    use super::*;

    /// How often [`keep_awake`] wants to be polled, at most `most` times, when `activities` have arrived one by one.
    fn polls(runtime: &LocalRuntime, activities: u32, most: u32) -> u32 {
        runtime.block_on(async move {
            let mut future = std::pin::pin!(keep_awake(Duration::from_secs(3600)));
            let mut count = 0;
            for activity in 0..=activities {
                if activity > 0 {
                    note_activity();
                }
                let last = activity == activities;
                poll_fn(|context| {
                    assert!(future.as_mut().poll(context).is_pending());
                    count += u32::from(last);
                    if last && count < most && ACTIVITY.with(|activity| activity.sleeper.borrow().is_none()) {
                        return Poll::Pending;
                    }
                    Poll::Ready(())
                })
                .await;
            }
            count
        })
    }

    fn runtime() -> LocalRuntime {
        LocalRuntime::new().unwrap()
    }

    #[test]
    fn a_thread_on_which_nothing_arrives_sleeps() {
        assert_eq!(polls(&runtime(), 0, 10), 1);
    }

    #[test]
    fn after_a_lone_activity_it_sleeps() {
        assert_eq!(polls(&runtime(), 1, 10), 1);
    }

    #[test]
    fn after_activities_in_a_row_it_looks_again_and_again() {
        // It may rest when it has company, and a slow machine may let more than the silence pass between two
        // activities: it sleeps at once then, and one of many attempts is enough.
        assert!((0..1000).any(|_| polls(&runtime(), 2, 10) > 1));
    }

    #[test]
    fn one_turn_of_somebody_else_is_an_interrupt_and_two_in_a_row_are_company() {
        let start = Instant::now();
        let at = |us| start + Duration::from_micros(us);
        let mut others = Others::default();
        assert!(!others.are_here(at(0), at(15)), "the first one");
        assert!(!others.are_here(at(1000), at(1020)), "a millisecond later");
        assert!(!others.are_here(at(1030), at(1031)), "nobody wanted it");
        assert!(others.are_here(at(1050), at(1070)), "soon after the last one");
    }

    #[test]
    fn a_source_is_alone_until_something_comes_from_elsewhere() {
        let (one, other) = (Source::new(), Source::new());
        ACTIVITY.with(|activity| activity.polling.set(true));
        let comes = || {
            for _ in 0..=ALONE {
                assert!(!one.is_alone());
                one.note_activity();
            }
            assert!(serves_one() && one.is_alone() && !other.is_alone());
        };
        comes();
        other.note_activity();
        comes();
        (0..=ALONE).for_each(|_| note_activity());
        assert!(!serves_one(), "these may be anybody's");
        comes();
        note_answer();
        assert!(one.is_alone());
        ACTIVITY.with(|activity| activity.polling.set(false));
        assert!(!one.is_alone(), "this thread sleeps");
    }

    #[test]
    fn an_activity_wakes_a_sleeper_once() {
        let runtime = runtime();
        runtime.block_on(async {
            let mut future = std::pin::pin!(keep_awake(Duration::from_nanos(1)));
            let (waker, count) = futures_test_waker();
            let mut context = std::task::Context::from_waker(&waker);
            assert!(future.as_mut().poll(&mut context).is_pending());
            note_activity();
            note_activity();
            assert_eq!(count.load(std::sync::atomic::Ordering::Relaxed), 1);
        });
    }

    fn futures_test_waker() -> (Waker, std::sync::Arc<std::sync::atomic::AtomicU32>) {
        struct Count(std::sync::Arc<std::sync::atomic::AtomicU32>);
        impl std::task::Wake for Count {
            fn wake(self: std::sync::Arc<Self>) {
                self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
        }
        let count = std::sync::Arc::<std::sync::atomic::AtomicU32>::default();
        (std::sync::Arc::new(Count(count.clone())).into(), count)
    }
}
