//! Adaptive polling: a data thread that was just busy polls for more work before it sleeps.
//!
//! The latency of a single command is dominated by wake-ups: leaving a processor's idle state takes tens of microseconds, on
//! both ends of the connection. So for a short time after an arrival, the thread polls its event queue instead of blocking.
//! An idle thread sleeps and uses no processor time. An isolated arrival, such as a keep-alive or a lease check, is handled
//! without polling afterwards: only an arrival that closely follows another predicts more work.
//!
//! Polling pays only on a processor that no other thread needs. After a few empty polls the thread yields the processor. If
//! two yields in quick succession return late, the processor is contended, and the thread stops polling for a while. Waiting
//! for a time slice takes longer than a wake-up, and polling also delays the threads whose replies this thread waits for.
//!
//! Code that receives something on a data thread calls [`note_activity`] or [`note_reply`]. These calls start polling only
//! if the thread's owner runs [`keep_awake`] on the thread. If all arrivals come from one [`Source`], that source can detect
//! this and poll its socket directly, which finds an arrival sooner than the event queue does.

mod socket;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

pub(crate) use socket::receive_into;
pub use socket::{poll_socket, receive};

/// How long a data thread polls after the last activity, by default.
///
/// This is about as long as the wake-up that polling saves. That is the best fixed time in a competitive analysis: it costs
/// at most twice the optimum.
pub const SPAN_DEFAULT: Duration = Duration::from_micros(50);

/// An arrival after a longer silence than this is isolated, and does not start polling.
///
/// Guessed: a host at queue depth 1 sends its next command much sooner, and an idle agent's traffic for leases and
/// associations comes tens of milliseconds apart.
const SILENCE: Duration = Duration::from_millis(1);

/// If a yield takes longer than this, another thread or an interrupt had the processor. Guessed: far above a system call, and
/// below a time slice.
const TURN: Duration = Duration::from_micros(10);

/// Two slow yields within this time mean that the processor is contended.
///
/// One slow yield is not enough. On some virtual machines the timer interrupt takes longer than `TURN` and fires a thousand
/// times a second, so a thread there would hardly ever poll (measured: 1,700 slow yields in two seconds on an idle
/// processor). A thread that really shares the processor runs after each command.
const COMPANY: Duration = Duration::from_micros(500);

/// The number of empty polls between two yields of the processor. Measured: a yield takes as long as a poll, and is not
/// needed after a poll that found work.
const POLLS: u32 = 4;

/// A source counts as the thread's only source after this many further arrivals in a row.
///
/// Guessed: among many hosts at queue depth 1, a host seldom sends so many commands without another host's command in
/// between.
const ALONE: u32 = 4;

/// How long a thread stops polling after it has found its processor contended.
const REST: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Activity {
    fresh: Cell<bool>,
    polling: Cell<bool>,
    /// The source of the last arrival (0 if unnamed), and the number of arrivals in a row from that source before the last.
    last: Cell<(u64, u32)>,
    sources: Cell<u64>,
    arrivals: Cell<u64>,
    time_in_vain: Cell<Duration>,
    sleeper: RefCell<Option<Waker>>,
}

thread_local! {
    static ACTIVITY: Activity = Activity::default();
}

/// Records an unsolicited arrival on this thread, such as a command, without naming a source.
pub fn note_activity() {
    note_source(0);
    note_reply();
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

/// Records the arrival of a reply that this thread was waiting for. A reply does not count as another source.
pub fn note_reply() {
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

/// Whether this thread is polling now.
///
/// A task with its own location to poll, such as memory that another process writes, polls only while this returns `true`,
/// and yields between polls.
#[must_use]
pub fn is_polling() -> bool {
    ACTIVITY.with(|activity| activity.polling.get())
}

/// Whether this thread is polling, and all its recent requests came from one [`Source`].
#[must_use]
pub fn serves_one() -> bool {
    ACTIVITY.with(|activity| {
        let (last, in_a_row) = activity.last.get();
        activity.polling.get() && last != 0 && in_a_row >= ALONE
    })
}

/// An origin of arrivals on a thread, such as a socket.
#[derive(Debug)]
pub struct Source(u64);

impl Source {
    /// Creates a source with a number that is unique on this thread.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "no two are the same")]
    pub fn new() -> Self {
        ACTIVITY.with(|activity| {
            let number = activity.sources.get() + 1;
            activity.sources.set(number);
            Self(number)
        })
    }

    /// Records an arrival from this source.
    pub fn note_activity(&self) {
        note_source(self.0);
        note_reply();
    }

    /// Whether this thread is polling, and all its recent requests came from this source.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        serves_one() && ACTIVITY.with(|activity| activity.last.get().0 == self.0)
    }
}

/// Keeps this thread's runtime polling for `span` after each activity, and never returns.
///
/// Run one such task on each thread's `LocalRuntime`. A `span` of zero disables polling.
pub async fn keep_awake(span: Duration) {
    if span.is_zero() {
        return std::future::pending().await;
    }
    let mut until = Instant::now();
    let mut arrived: Option<Instant> = None;
    let mut in_vain = 0;
    let mut others = Others::default();
    let mut polled_at: Option<Instant> = None;
    loop {
        let now = Instant::now();
        let fresh = ACTIVITY.with(|activity| activity.fresh.take());
        // An iteration that took longer than `TURN` has run background work, and does not count as an empty poll.
        if let Some(took) = polled_at.take().map(|at| now - at)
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
        // The runtime polls its event queue, without blocking, before it resumes this task.
        tokio::task::yield_now().await;
        if fresh {
            // The work for the arrival ran during the yield and may have used up the span, so the span starts again.
            until = Instant::now() + span;
            continue;
        }
        in_vain += 1;
        polled_at = Some(now);
        if in_vain % POLLS == 0 {
            let before = Instant::now();
            std::thread::yield_now();
            let after = Instant::now();
            if others.are_here(before, after) {
                // Arrivals do not wake this task during the rest, because the thread is already short of processor time.
                ACTIVITY.with(|activity| activity.polling.set(false));
                tokio::time::sleep(REST).await;
            }
        }
    }
}

/// Detects other threads that compete for this thread's processor.
#[derive(Debug, Default)]
struct Others {
    /// When the last slow yield ended.
    turn: Option<Instant>,
}

impl Others {
    /// Records a yield that lasted from `given` to `back`, and returns whether the processor is contended.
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

    /// Returns how often [`keep_awake`] asks to be polled after `activities` arrivals in a row. Counts up to `most`.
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
    fn after_activities_in_a_row_it_polls_again_and_again() {
        // The task rests if the processor is contended, and on a slow machine more than `SILENCE` may pass between two
        // activities. In both cases the task sleeps at once, so one success in many attempts is enough.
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
        note_reply();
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
