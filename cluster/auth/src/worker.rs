//! One thread for the modular powers of a process. A power takes milliseconds, which a data thread cannot spare.
//!
//! A single thread also bounds the CPU time that unauthenticated peers can use. A job whose caller has gone is skipped.

use std::sync::{LazyLock, mpsc};

use rustix::process::getpid;
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tokio::sync::oneshot;

use crate::Group;

type Job = Box<dyn FnOnce() + Send>;

static JOBS: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
    let (sender, jobs) = mpsc::channel::<Job>();
    let work = move || {
        // A new thread inherits the affinity of a pinned data thread, and would compete with it for its CPU.
        let _ = sched_getaffinity(Some(getpid())).and_then(|cpus| sched_setaffinity(None, &cpus));
        jobs.into_iter().for_each(|job| job());
    };
    // Without the thread the receiver is dropped, and callers do the work themselves.
    let _ = std::thread::Builder::new().name("weft-dh".into()).spawn(work);
    sender
});

/// Runs a `step` of an exchange in `group`: in place for the null group, and otherwise on the worker thread.
pub async fn run<T: Send + 'static>(group: Group, step: impl FnOnce() -> T + Send + 'static) -> T {
    if group == Group::Null {
        return step();
    }
    let (sender, result) = oneshot::channel();
    let job = Box::new(move || {
        if !sender.is_closed() {
            let _ = sender.send(step());
        }
    });
    if let Err(mpsc::SendError(job)) = JOBS.send(job) {
        job();
    }
    result.await.expect("a step of an exchange does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_steps_with_powers_leave_the_thread() {
        let thread = || std::thread::current().id();
        assert_eq!(run(Group::Null, thread).await, thread());
        assert_ne!(run(Group::Ffdhe2048, thread).await, thread());
    }
}
