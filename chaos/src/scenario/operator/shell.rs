//! Runs an operator's commands, in the directory of the cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{BACKUP_KEY, REPOSITORY};
use crate::scenario::cluster::{Cluster, WAIT_LIMIT};

/// The codes of errors whose cause passes.
const TRANSIENT_CODES: [&str; 4] = ["repository_locked", "in_progress", "timed_out", "busy"];

/// Returns what a command with `--json` has printed.
fn printed(output: &Output) -> impl Iterator<Item = Value> {
    serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter()
        .map_while(Result::ok)
}

/// Returns whether a command with `--json` has failed with the error `code`.
fn has_code(output: &Output, code: &str) -> bool {
    printed(output).any(|value| value["code"] == code)
}

/// Returns whether `value` lists a scrub that missing drives have left incomplete.
fn has_partial_scrub(value: &Value) -> bool {
    value
        .as_array()
        .is_some_and(|scrubs| scrubs.iter().any(|scrub| !scrub["partial"].is_null()))
}

#[derive(Clone)]
pub(super) struct Shell {
    program: PathBuf,
    /// Has the options and the environment that reach the cluster.
    template: Arc<Command>,
    pub(super) directory: PathBuf,
    pub(super) paths: Vec<SocketAddr>,
    began: Instant,
    is_stopped: Arc<AtomicBool>,
}

impl Shell {
    pub(super) fn new(cluster: &Cluster, directory: &Path) -> anyhow::Result<Self> {
        let template = cluster.agents.command(&[]);
        Ok(Self {
            program: std::path::absolute(template.get_program())?,
            template: Arc::new(template),
            directory: directory.to_owned(),
            paths: cluster.load.watch.paths(),
            began: cluster.load.watch.began,
            is_stopped: Arc::default(),
        })
    }

    /// While it is stopped, every command fails.
    pub(super) fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Ordering::Relaxed);
    }

    /// Runs `line` once, and perhaps sends it a signal after some time.
    pub(super) fn attempt(
        &self,
        line: &str,
        interruption: Option<(Signal, Duration)>,
    ) -> anyhow::Result<Output> {
        ensure!(!self.is_stopped.load(Ordering::Relaxed), "the run was stopped");
        let mut command = Command::new(&self.program);
        command
            .args(self.template.get_args())
            .args(line.split_whitespace());
        for (name, value) in self.template.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        if line.starts_with("backup") && !line.starts_with("backup schedule") {
            command.args(["-r", REPOSITORY, "--key-file", BACKUP_KEY]);
        }
        let child = command
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some((signal, delay)) = interruption {
            std::thread::sleep(delay);
            kill_process(Pid::from_child(&child), signal)?;
        }
        let output = child.wait_with_output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        crate::scenario::say(
            self.began,
            &format!("$ weft {line}: {} {}", output.status, said.trim()),
        );
        ensure!(!said.contains("panicked"), "`weft {line}` has panicked: {said}");
        Ok(output)
    }

    /// Repeats `line` with `--json` while it fails for a reason that passes, and returns its last outcome.
    fn conclude(&self, line: &str) -> anyhow::Result<Output> {
        let started = Instant::now();
        loop {
            let output = self.attempt(&format!("{line} --json"), None)?;
            let is_transient = output.status.code() == Some(5)
                || TRANSIENT_CODES.iter().any(|code| has_code(&output, code))
                || printed(&output).any(|value| has_partial_scrub(&value));
            if output.status.success() || !is_transient || started.elapsed() > WAIT_LIMIT {
                return Ok(output);
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Runs a command that has to succeed, or to fail with the code `if_done` because an earlier attempt has taken effect.
    pub(super) fn insist(&self, line: &str, if_done: Option<&str>) -> anyhow::Result<Vec<u8>> {
        let output = self.conclude(line)?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() || if_done.is_some_and(|code| has_code(&output, code)),
            "`weft {line}` has failed: {said}"
        );
        Ok(output.stdout)
    }

    /// Runs a command that has to exit with `code`.
    pub(super) fn expect(&self, line: &str, code: i32) -> anyhow::Result<()> {
        let status = self.conclude(line)?.status;
        ensure!(
            status.code() == Some(code),
            "`weft {line}` ended with {status} instead of {code}"
        );
        Ok(())
    }
}
