//! Detects the failure of a vital task, so that the process restarts instead of running on without the task
//! (`docs/design/supervision.md`).
//!
//! Tokio drops a task that panics, and continues. This module's panic hook sees every panic, whichever crate spawned the
//! task. A panic is a failure of the process if it happens in a named task (a task started by this module), or on a vital
//! thread.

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

/// The environment variable that passes the number of recent failures to the successor process.
const FAILURES_VARIABLE: &str = "WEFT_TASK_FAILURES";

/// The environment variable that is set if the predecessor process failed, and not for the first time.
const PAUSE_VARIABLE: &str = "WEFT_TASK_FAILED_AGAIN";

/// The minimum uptime before a restart for the panic of an unnamed task, indexed by the number of earlier failures.
/// Guessed. The panic's cause may move with a volume or a host, and would otherwise restart one agent after another in a
/// tight loop.
const MIN_UPTIME_SECONDS: [u64; 5] = [0, 15, 60, 240, 600];

/// The pause before a process starts after repeated failures. Equals `RestartSec` of the agent's systemd unit.
const START_PAUSE: Duration = Duration::from_secs(5);

/// The uptime after which earlier failures no longer count.
const FORGET_AFTER: Duration = Duration::from_secs(3600);

/// The maximum length of a failure's description, in characters. The description goes into every report to the leader.
const DESCRIPTION_MAX: usize = 300;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first failure. Later failures are usually its consequences.
static FAILURE: SetOnce<String> = SetOnce::const_new();

/// Set when a named task has failed. The process must not serve without that task: it might ignore a detach, for example.
static URGENT: SetOnce<()> = SetOnce::const_new();

/// Set when the process has begun to end its tasks. A task may then fail merely because another task is gone.
static STOPPED: SetOnce<()> = SetOnce::const_new();

tokio::task_local! {
    static TASK: &'static str;
}

/// Installs the panic hook. Any panic on a thread whose name `is_vital_thread` accepts is a failure.
///
/// Call this before serving anything: after repeated failures the function sleeps, which bounds the rate of restarts.
pub fn install(is_vital_thread: fn(&str) -> bool) {
    if std::env::var_os(PAUSE_VARIABLE).is_some() {
        tracing::warn!(pause = ?START_PAUSE, "tasks have failed repeatedly; pausing before the start");
        std::thread::sleep(START_PAUSE);
    }
    LazyLock::force(&STARTED);
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        // Omit the panic's message, which may quote data that readers of the cluster's health must not see.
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

/// Wraps `task` so that a panic in it is a failure under `name`. A normal return is not a failure.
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

/// Reports that the vital task `name` cannot continue.
pub fn fail(name: &str, reason: impl Display) {
    let _ = URGENT.set(());
    record(name, reason);
}

/// Ends the supervision. Call this when the process is about to exit or restart, before it drops its tasks.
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

/// Returns the name of the first task that has failed in this process, with the reason; `None` if no task has failed.
#[must_use]
pub fn failure() -> Option<&'static str> {
    FAILURE.get().map(String::as_str)
}

/// Completes with the [`failure`] as soon as there is one.
pub async fn failed() -> &'static str {
    FAILURE.wait().await
}

/// Completes with the [`failure`] when the process should restart. The restart is due at once, unless only unnamed tasks
/// have failed and the predecessor process failed too.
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

/// Passes the number of recent failures to `successor`, the process that will replace this process.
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
