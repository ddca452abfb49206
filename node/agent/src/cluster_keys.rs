//! The cluster keys of this agent, from a file, a command or both. They are kept in memory only.
//!
//! A key that was loaded once stays until the agent exits, so a key service that is down stops no failover.

use std::io::{Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, getegid, kill_process_group};
use weft_common::config::EncryptionConfig;
use weft_encryption::{ClusterKey, KEY_TEXT_BYTES_MAX};

/// Time after which the command is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Pause between two loads that look for a missing key.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Pause between two runs of the command that only check whether the keys are still there. A key service logs each.
const COMMAND_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The IDs of the keys that a load has found, or why it failed.
type Loaded = Result<Vec<String>, String>;

/// Shared by the control runtime and the data thread.
pub(crate) struct ClusterKeys {
    config: EncryptionConfig,
    known: Mutex<Known>,
    /// Held during a load, so that only one command runs. It has the start and the result of the last load.
    loading: Mutex<Option<(Instant, Loaded)>>,
    /// Held by the one call that may wait for `loading`.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Known {
    keys: Vec<Arc<ClusterKey>>,
    /// The IDs that the last load has found, which a restart would find too.
    stored: Option<Vec<String>>,
    /// When the last load in the background has ended.
    reloaded_at: Option<Instant>,
    is_reloading: bool,
    /// The error that was logged last.
    error: Option<String>,
}

impl ClusterKeys {
    /// Starts to load the keys in the background.
    pub(crate) fn start(config: EncryptionConfig) -> Arc<Self> {
        let keys = Arc::new(Self {
            config,
            known: Mutex::default(),
            loading: Mutex::default(),
            turn: Arc::default(),
        });
        keys.reload_after(RELOAD_INTERVAL);
        keys
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a key without waiting. If it is missing, the source is asked again in the background.
    pub(crate) fn get(self: &Arc<Self>, id: &str) -> Option<Arc<ClusterKey>> {
        let found = self.known().keys.iter().find(|key| key.id() == id).cloned();
        if found.is_none() {
            self.reload_after(RELOAD_INTERVAL);
        }
        found
    }

    /// Whether the source has lost a key. It does not wait, and has the source checked again from time to time.
    pub(crate) fn is_unstored(self: &Arc<Self>, id: &str) -> bool {
        self.reload_after(if self.config.key_command.is_empty() {
            RELOAD_INTERVAL
        } else {
            COMMAND_CHECK_INTERVAL
        });
        self.known()
            .stored
            .as_ref()
            .is_some_and(|stored| stored.iter().all(|other| other != id))
    }

    /// Fails if other users can read the file of keys. The agent's own group may. It blocks.
    pub(crate) fn check_private(&self) -> anyhow::Result<()> {
        let Some(file) = &self.config.key_file else {
            return Ok(());
        };
        // A file that is gone shows nobody anything, and its keys are still in memory.
        if let Ok(found) = file.metadata() {
            let others = if found.gid() == getegid().as_raw() {
                0o004
            } else {
                0o044
            };
            ensure!(
                found.mode() & others == 0,
                "other users can read encryption.key_file, whose mode is {:04o}; run `chmod 600 {}` on that server",
                found.mode() & 0o777,
                weft_message::shell_word(&file.to_string_lossy())
            );
        }
        Ok(())
    }

    fn reload_after(self: &Arc<Self>, pause: Duration) {
        let mut known = self.known();
        let is_recent = known.reloaded_at.is_some_and(|at| at.elapsed() < pause);
        if known.is_reloading || is_recent || self.config == EncryptionConfig::default() {
            return;
        }
        let keys = Arc::clone(self);
        let reload = move || {
            let error = keys.load().err().map(|error| format!("{error:#}"));
            let mut known = keys.known();
            if let Some(error) = error.as_ref().filter(|_| known.error != error) {
                tracing::error!("cannot load the cluster keys: {error}");
            }
            (known.error, known.is_reloading, known.reloaded_at) = (error, false, Some(Instant::now()));
        };
        known.is_reloading = std::thread::Builder::new()
            .name("weft-keys".to_owned())
            .spawn(reload)
            .is_ok();
    }

    /// Reads the source, and returns the IDs of its keys in their order. It blocks.
    ///
    /// # Errors
    /// There is no source, or it cannot be read. The keys of a file count even if the command fails.
    pub(crate) fn load(&self) -> anyhow::Result<Vec<String>> {
        self.load_after(Instant::now())
    }

    /// As [`Self::load`], for a call. Calls that wait take no thread, so any number of them leaves room for other calls.
    pub(crate) async fn load_in_turn(self: &Arc<Self>) -> anyhow::Result<Vec<String>> {
        let (keys, asked_at) = (Arc::clone(self), Instant::now());
        let turn = Arc::clone(&self.turn).lock_owned().await;
        tokio::task::spawn_blocking(move || (keys.load_after(asked_at), turn).0).await?
    }

    fn load_after(&self, asked_at: Instant) -> anyhow::Result<Vec<String>> {
        let mut last = self.loading.lock().unwrap_or_else(PoisonError::into_inner);
        // All callers that have waited for one load share the next, so a queue of them delays none.
        let (_, loaded) = match last.take().filter(|(started_at, _)| *started_at > asked_at) {
            Some(shared) => last.insert(shared),
            None => last.insert((
                Instant::now(),
                self.read_sources().map_err(|error| format!("{error:#}")),
            )),
        };
        loaded.clone().map_err(anyhow::Error::msg)
    }

    fn read_sources(&self) -> anyhow::Result<Vec<String>> {
        let EncryptionConfig {
            key_file,
            key_command,
        } = &self.config;
        let from_command = key_command.split_first().map(|(program, arguments)| {
            let keys = run(program, arguments).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
            keys.with_context(|| format!("encryption.key_command `{program}`"))
        });
        let from_file = key_file.as_deref().map(|file| {
            let keys = read(file).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
            keys.with_context(|| format!("encryption.key_file {}", file.display()))
        });
        let (mut ids, mut failure) = (Vec::new(), None);
        for keys in from_command.into_iter().chain(from_file) {
            for key in keys.map_err(|error| failure = Some(error)).into_iter().flatten() {
                ids.push(key.id().to_owned());
                let known = &mut self.known().keys;
                if known.iter().all(|other| other.id() != key.id()) {
                    known.push(Arc::new(key));
                }
            }
        }
        self.known().stored = Some(ids.clone());
        match failure {
            Some(error) => Err(error),
            None if ids.is_empty() => {
                bail!("no key is configured; set encryption.key_file or encryption.key_command")
            }
            None => Ok(ids),
        }
    }
}

fn read_limited(source: impl std::io::Read) -> anyhow::Result<Vec<u8>> {
    let mut text = Vec::new();
    source
        .take(KEY_TEXT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut text)?;
    Ok(text)
}

/// Reads a file of cluster keys.
pub fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    read_limited(std::fs::File::open(file)?)
}

/// Returns what the program prints. That goes to a file in memory: a child that keeps a pipe open could block a reader.
fn run(program: &str, arguments: &[String]) -> anyhow::Result<Vec<u8>> {
    let mut output = std::fs::File::from(memfd_create("weft-keys", MemfdFlags::CLOEXEC)?);
    let mut command = Command::new(program);
    command
        .args(arguments)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?);
    let (mut child, started) = (command.spawn().context("cannot start it")?, Instant::now());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > COMMAND_TIMEOUT || output.metadata()?.len() > KEY_TEXT_BYTES_MAX as u64 {
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            child.kill()?;
            child.wait()?;
            bail!(
                "it ran for more than {} s, or printed more than 64 KiB",
                COMMAND_TIMEOUT.as_secs()
            );
        }
        std::thread::sleep(COMMAND_POLL_INTERVAL);
    };
    ensure!(
        status.success(),
        "it failed ({status}); its messages are in the agent's log"
    );
    output.rewind()?;
    read_limited(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_command(script: &str) -> Arc<ClusterKeys> {
        ClusterKeys::start(EncryptionConfig {
            key_file: None,
            key_command: ["sh", "-c", script].map(str::to_owned).into(),
        })
    }

    #[tokio::test]
    async fn calls_that_wait_share_one_run_of_the_command() {
        let folder = tempfile::tempdir().unwrap();
        let runs = folder.path().join("runs");
        let keys = of_command(&format!("echo >> {}; echo {}", runs.display(), "ab".repeat(32)));
        let loads = futures_util::future::join_all((0..60).map(|_| keys.load_in_turn())).await;
        assert!(loads.iter().all(|ids| ids.as_ref().unwrap().len() == 1));
        // One run is that of the start, and the first call may begin one before the others arrive.
        assert!(std::fs::read(runs).unwrap().len() <= 3);
    }

    #[test]
    fn a_key_stays_when_its_source_fails_and_errors_show_none_of_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        std::fs::write(&file, "ab".repeat(32)).unwrap();
        let keys = of_command(&format!("cat {}", file.display()));
        let ids = keys.load().unwrap();
        assert!(!keys.is_unstored(&ids[0]));
        std::fs::write(&file, "ab".repeat(31)).unwrap();
        let error = format!("{:#}", keys.load().unwrap_err());
        weft_message::assert_says!(error, "line 1 is not a key", "!abab");
        assert!(keys.is_unstored(&ids[0]));
        assert!(keys.get(&ids[0]).is_some() && keys.get("0").is_none());
        weft_message::assert_says!(
            format!("{:#}", of_command("exit 3").load().unwrap_err()),
            "exit status: 3"
        );
    }
}
