//! The checks of `weft doctor` that run on one server. The agent runs the checks, since an operator's shell has other limits
//! and no sandbox.

mod drives;
pub(crate) mod links;
mod system;

use std::path::{Path, PathBuf};
use std::time::Duration;

use weft_client::{Finding, Verdict};
use weft_common::config::{Config, preflight};

use crate::data::DataThreadState;

/// The time for one check. A disk that hangs must not keep the other findings from the operator.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of times that a sync or a round trip is timed.
const SAMPLES: usize = 9;

/// Examines this machine by the configuration in `file`. Must run on a `LocalRuntime`.
pub async fn examine_without_agent(file: &Path) -> Vec<Finding> {
    let config = match Config::load(file) {
        Ok(config) => config,
        Err(error) => return vec![invalid_configuration(&error).on(&file.display().to_string())],
    };
    // As an agent does at its start.
    weft_common::process::raise_file_limit();
    let findings = examine_server(&config, file.to_owned(), None).await;
    findings
        .into_iter()
        .map(|finding| finding.on(&config.name))
        .collect()
}

/// Examines the server of an agent that has read `config` from `file`. `agent` is `None` outside an agent.
pub(crate) async fn examine_server(
    config: &Config,
    file: PathBuf,
    agent: Option<&DataThreadState>,
) -> Vec<Finding> {
    let data_dir = config.data_dir.clone();
    let (configuration, system, sync, drives) = tokio::join!(
        off_thread("configuration", move || check_configuration(&file)),
        off_thread("kernel", system::check_kernel_and_limits),
        off_thread("data_dir", move || vec![system::check_data_dir(&data_dir)]),
        drives::check_all(config, agent),
    );
    [
        configuration,
        system,
        vec![system::check_io_uring()],
        sync,
        drives,
    ]
    .concat()
}

/// Runs checks that may block.
async fn off_thread(check: &str, run: impl FnOnce() -> Vec<Finding> + Send + 'static) -> Vec<Finding> {
    in_time(check, "the check", tokio::task::spawn_blocking(run)).await
}

/// Waits for the findings of `task` about `subject`. The task goes on after a timeout, so that no I/O is cancelled.
async fn in_time(check: &str, subject: &str, task: tokio::task::JoinHandle<Vec<Finding>>) -> Vec<Finding> {
    let found = tokio::time::timeout(CHECK_TIMEOUT, task).await;
    found.ok().and_then(Result::ok).unwrap_or_else(|| {
        let message = format!(
            "{subject} has not ended within {} s, so a disk may hang",
            CHECK_TIMEOUT.as_secs()
        );
        vec![Finding::ok(check, message).judged(Verdict::Error, "look for the disk's errors in `dmesg`")]
    })
}

fn invalid_configuration(error: &anyhow::Error) -> Finding {
    let finding = Finding::ok("configuration", format!("the agent cannot start: {error:#}"));
    finding.judged(
        Verdict::Error,
        "correct the file; `weft config check FILE` tests it",
    )
}

fn check_configuration(file: &Path) -> Vec<Finding> {
    let checked = preflight::check(file).and_then(|checked| checked.config.check_rdma().map(|()| checked));
    let (mut warnings, of_drives) = match checked {
        Ok(checked) => (checked.warnings, checked.drive_warnings),
        Err(error) => return vec![invalid_configuration(&error)],
    };
    // Each drive has findings of its own.
    warnings.drain(of_drives);
    if warnings.is_empty() {
        return vec![Finding::ok(
            "configuration",
            format!("{} is valid", file.display()),
        )];
    }
    let action = format!("correct {} or the machine, and restart the agent", file.display());
    let finding = |warning| Finding::ok("configuration", warning).judged(Verdict::Warning, &action);
    warnings.into_iter().map(finding).collect()
}

/// The times that an operation has taken.
#[derive(Default)]
struct Timings(Vec<Duration>);

impl Timings {
    /// Whether more samples are wanted. A slow device gets fewer.
    fn wants_more(&self) -> bool {
        self.0.len() < SAMPLES && self.0.iter().sum::<Duration>() < CHECK_TIMEOUT / 5
    }

    fn median(&self) -> Duration {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }
}

impl std::fmt::Display for Timings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let longest = self.0.iter().max().copied().unwrap_or_default();
        write!(
            f,
            "{:.2} ms (the longest of {}: {:.2} ms)",
            ms(self.median()),
            self.0.len(),
            ms(longest)
        )
    }
}
