//! Notices that a vital task has failed, so that the process restarts and does not run on without it
//! (`docs/design/supervision.md`).
//!
//! Tokio drops a task that panics and continues. The panic hook here sees every panic, whichever crate has spawned the
//! task. A panic is a failure of the process if it happens in a task started by this module, or on a vital thread.

#[cfg(debug_assertions)]
mod injection;

use std::fmt::Display;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::metrics::TASK_FAILURES;

/// Passes the number of recent failures on to the process that replaces this one.
const FAILURES_VARIABLE: &str = "WEFT_TASK_FAILURES";

/// Set if the process that this one replaces has failed, and not for the first time.
const PAUSE_VARIABLE: &str = "WEFT_TASK_FAILED_AGAIN";

/// The uptime before a restart for a task without a name, by the number of earlier failures; a guess. The cause of its
/// panic may move with a volume or a host, and would otherwise restart one agent after another in a tight loop.
const MIN_UPTIME_SECONDS: [u64; 5] = [0, 15, 60, 240, 600];

/// The pause before a process starts after repeated failures. It equals `RestartSec` of the agent's unit.
const START_PAUSE: Duration = Duration::from_secs(5);

/// The uptime after which earlier failures no longer count.
const FORGET_AFTER: Duration = Duration::from_secs(3600);

/// The longest description of a failure, in characters. It goes into every report to the leader.
const DESCRIPTION_MAX: usize = 300;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first failure. Later ones are usually its consequences.
static FAILURE: SetOnce<String> = SetOnce::const_new();

/// Set when a named task has failed. The process must not serve without it: it might ignore a detach, for example.
static URGENT: SetOnce<()> = SetOnce::const_new();

/// Set when the process has begun to end its tasks, which then miss each other.
static STOPPED: SetOnce<()> = SetOnce::const_new();

tokio::task_local! {
    static TASK: &'static str;
}

/// Installs the panic hook. Any panic on a thread whose name `is_vital_thread` accepts is a failure.
///
/// Call it before anything is served: after repeated failures it pauses, which bounds the rate of restarts.
pub fn install(is_vital_thread: fn(&str) -> bool) {
    if std::env::var_os(PAUSE_VARIABLE).is_some() {
        tracing::warn!(pause = ?START_PAUSE, "tasks have failed repeatedly; pausing before the start");
        std::thread::sleep(START_PAUSE);
    }
    LazyLock::force(&STARTED);
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        // Without the panic's message, which may quote data that readers of the cluster's health must not see.
        let reason = panic
            .location()
            .map_or("panic".to_owned(), |location| format!("panic in {location}"));
        if let Ok(task) = TASK.try_with(|name| *name) {
            fail(task, reason);
        } else if let Some(thread) = std::thread::current().name().filter(|name| is_vital_thread(name)) {
            record(thread, reason);
        }
    }));
}

/// Runs `task` so that its panic is a failure under `name`. It may return.
pub fn supervised<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    #[cfg(debug_assertions)]
    let task = injection::panic_on_request(name, Box::pin(task));
    TASK.scope(name, task)
}

/// Spawns a [`supervised`] task. The task is boxed, because tokio compiles a hundred functions for each type of task.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(name: &'static str, task: F) -> JoinHandle<F::Output> {
    tokio::spawn(supervised(name, task.boxed()))
}

/// Spawns a [`supervised`] task on this thread.
pub fn spawn_local<F: Future + 'static>(name: &'static str, task: F) -> JoinHandle<F::Output> {
    tokio::task::spawn_local(supervised(name, task.boxed_local()))
}

/// Reports that the vital task `name` cannot go on.
pub fn fail(name: &str, reason: impl Display) {
    let _ = URGENT.set(());
    record(name, reason);
}

/// Ends the supervision. Call it when the process is about to exit or restart, before it drops its tasks.
pub fn stop() {
    let _ = STOPPED.set(());
}

fn record(name: &str, reason: impl Display) {
    if STOPPED.initialized() {
        return;
    }
    let _ = FAILURE.set(
        format!("{name}: {reason}")
            .chars()
            .take(DESCRIPTION_MAX)
            .collect(),
    );
}

/// Returns the task that has failed in this process and the reason, if one has.
#[must_use]
pub fn failure() -> Option<&'static str> {
    FAILURE.get().map(String::as_str)
}

/// Completes with the [`failure`] as soon as there is one.
pub async fn failed() -> &'static str {
    FAILURE.wait().await
}

/// Completes with the [`failure`] when the process should restart: at once, unless only tasks without a name have failed,
/// and its predecessor has failed too.
pub async fn restart_due() -> &'static str {
    let publish = || metrics::gauge!(TASK_FAILURES).set(recent_failures());
    publish();
    let _ = timeout(FORGET_AFTER, FAILURE.wait()).await;
    publish();
    let failure = FAILURE.wait().await;
    publish();
    let delay = if URGENT.initialized() {
        Duration::ZERO
    } else {
        restart_delay(inherited_failures(), STARTED.elapsed())
    };
    tracing::error!(
        failure,
        ?delay,
        "a vital task has failed; restarting after the delay"
    );
    let _ = timeout(delay, URGENT.wait()).await;
    failure
}

/// Tells the process that will replace this one how many failures it follows.
pub fn pass_on_failures(successor: &mut Command) -> &mut Command {
    if FAILURE.initialized() && recent_failures() > 1 {
        successor.env(PAUSE_VARIABLE, "1");
    } else {
        successor.env_remove(PAUSE_VARIABLE);
    }
    successor.env(FAILURES_VARIABLE, recent_failures().to_string())
}

fn inherited_failures() -> u32 {
    let inherited = std::env::var(FAILURES_VARIABLE)
        .ok()
        .and_then(|text| text.parse().ok());
    inherited
        .filter(|_| STARTED.elapsed() < FORGET_AFTER)
        .unwrap_or(0)
}

fn recent_failures() -> u32 {
    inherited_failures().saturating_add(FAILURE.initialized().into())
}

fn restart_delay(earlier_failures: u32, uptime: Duration) -> Duration {
    let step = (earlier_failures as usize).min(MIN_UPTIME_SECONDS.len() - 1);
    Duration::from_secs(MIN_UPTIME_SECONDS[step]).saturating_sub(uptime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_failures_delay_a_restart() {
        let delay = |failures, uptime| restart_delay(failures, Duration::from_secs(uptime)).as_secs();
        assert_eq!(
            [delay(0, 0), delay(1, 5), delay(1, 20), delay(u32::MAX, 100)],
            [0, 10, 0, 500]
        );
    }

    #[test]
    fn a_bare_task_fails_the_process_only_on_a_vital_thread() {
        install(|thread| thread == "vital");
        let panic_on = |name: &str| {
            let thread = std::thread::Builder::new().name(name.to_owned()).spawn(|| {
                let runtime = tokio::runtime::LocalRuntime::new().unwrap();
                runtime
                    .block_on(runtime.spawn_local(async { panic!("a secret") }))
                    .unwrap_err();
            });
            thread.unwrap().join().unwrap();
        };
        panic_on("requests");
        assert_eq!(failure(), None);
        panic_on("vital");
        let failure = failure().unwrap();
        assert!(
            failure.starts_with(concat!("vital: panic in ", file!())),
            "{failure}"
        );
        assert!(!failure.contains("secret"));
    }
}
