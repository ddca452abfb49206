//! `weft mount-helper`: what runs for a mount or a mapping after its command has ended.
//!
//! None of it takes the lock of the host, so that a volume which hangs at boot does not hold up the others.

use std::fs::{File, TryLockError};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Subcommand;
use weft_client::poll_interval;
use weft_host::links::{self, Link};
use weft_host::{Host, Method, Repairer, Target, filesystem, trim};

use super::identity::check_hardware;
use super::map::{self, SavedMapping};
use super::persistent::{self, Saved};
use super::{ConnectionArgs, connect, grow, mount_if_needed, unmount_if_mounted, warn_of_missing_paths};

/// Time between two attempts to connect, and between two checks whether a volume's paths still need repairs.
const RETRY: Duration = Duration::from_secs(2);

/// How long a stop waits for the users of a file system, or for systemd's own unmount of it. systemd waits for 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// `weft mount-helper …`
#[derive(Debug, Subcommand)]
pub(crate) enum MountHelperCommand {
    /// Connect and mount a persistent mount. Waits for the cluster.
    Start {
        /// Volume name.
        name: String,
    },
    /// Unmount and disconnect a persistent mount. The volume stays attached.
    Stop {
        /// Volume name.
        name: String,
    },
    /// Connect a persistent mapping, and create its link. Waits for the cluster.
    StartMap {
        /// The link's name.
        name: String,
    },
    /// Remove the link of a persistent mapping, and disconnect it. The volume stays attached.
    StopMap {
        /// The link's name.
        name: String,
    },
    /// Repair a volume's paths, and trim a mount's file system, until the file on standard input is removed.
    RepairPaths {
        /// Volume name.
        name: String,
        /// The directory for the records of connected volumes.
        state_dir: PathBuf,
    },
}

impl MountHelperCommand {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Start { name } => start(&name),
            Self::Stop { name } => stop(&name),
            Self::StartMap { name } => start_map(&Link::new(&name)?),
            Self::StopMap { name } => stop_map(&Link::new(&name)?),
            Self::RepairPaths { name, state_dir } => {
                tokio::task::spawn_blocking(move || repair_paths(&name, state_dir)).await?
            }
        }
    }
}

fn kernel(state_dir: PathBuf) -> ConnectionArgs {
    ConnectionArgs {
        attach: Method::Kernel,
        state_dir,
    }
}

fn load(name: &str) -> anyhow::Result<(Saved, ConnectionArgs)> {
    let saved = persistent::load(name)?.with_context(|| {
        format!("volume {name} has no persistent mount; make one with `weft volume mount --persistent`")
    })?;
    let connection = kernel(saved.state_dir.clone());
    Ok((saved, connection))
}

/// Waits for as long as the connection takes, and starts the repair of its paths.
fn connect_at_boot(
    name: &str,
    connection: &ConnectionArgs,
    target: &Target,
    tls_key: Option<&str>,
) -> anyhow::Result<(Host, PathBuf)> {
    let host = connection.host()?;
    let mut logged = String::new();
    let device = loop {
        let error = match connect(&host, name, target, tls_key) {
            Ok(device) => break device,
            Err(error) => format!("{error:#}"),
        };
        if error != logged {
            tracing::warn!(volume = name, error, "cannot connect the volume; retrying");
            logged = error;
        }
        std::thread::sleep(RETRY);
    };
    warn_of_missing_paths(&host, name);
    // The owner may be behind a path that is missing.
    spawn_repairer(&host, name, connection, true)?;
    Ok((host, device))
}

fn retry_stop(stop: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let stopped = stop();
        if stopped.is_ok() || started.elapsed() > STOP_TIMEOUT {
            return stopped;
        }
        std::thread::sleep(poll_interval(started.elapsed()));
    }
}

fn start(name: &str) -> anyhow::Result<()> {
    let (saved, connection) = load(name)?;
    persistent::seal(&saved.directory);
    check_hardware(saved.hardware.as_deref(), "mount")?;
    let (host, device) = connect_at_boot(name, &connection, &saved.target, saved.tls_key.as_deref())?;
    let kind = filesystem::probe(&device)?;
    let kind = kind.with_context(|| format!("volume {name} has no known file system"))?;
    mount_if_needed(&host, name, &device, &kind, &saved.directory, &saved.options)?;
    grow(&host, name, &device, &kind, &saved.directory, 0)
}

fn stop(name: &str) -> anyhow::Result<()> {
    let (saved, connection) = load(name)?;
    let host = connection.host()?;
    retry_stop(|| {
        unmount_if_mounted(&host, name, &saved.directory)?;
        persistent::seal(&saved.directory);
        host.disconnect(name)
    })
}

fn load_mapping(link: &Link) -> anyhow::Result<SavedMapping> {
    SavedMapping::load(link)?.with_context(|| {
        format!(
            "{} is no persistent mapping; make one with `weft volume map --persistent`",
            link.key()
        )
    })
}

fn start_map(link: &Link) -> anyhow::Result<()> {
    let saved = load_mapping(link)?;
    check_hardware(saved.hardware.as_deref(), "map")?;
    let connection = kernel(saved.state_dir);
    let (_, device) = connect_at_boot(link.key(), &connection, &saved.target, saved.tls_key.as_deref())?;
    link.set(&device)
}

fn stop_map(link: &Link) -> anyhow::Result<()> {
    let host = kernel(load_mapping(link)?.state_dir).host()?;
    retry_stop(|| map::disconnect(&host, link))
}

/// Starts the process that repairs a volume's paths, unless one runs. It holds the lock of the volume's log file, and
/// writes to that file unless it `shares_stderr`.
pub(super) fn spawn_repairer(
    host: &Host,
    name: &str,
    connection: &ConnectionArgs,
    shares_stderr: bool,
) -> anyhow::Result<()> {
    let Some(path) = host.repair_log(name) else {
        return Ok(());
    };
    let spawn = || {
        let log = File::options().create(true).append(true).open(&path)?;
        match log.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(()),
            locked => locked?,
        }
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("weft")
            .args(["mount-helper", "repair-paths", "--", name]);
        command.arg(std::path::absolute(&connection.state_dir)?);
        command
            .env("WEFT_LOG", "weft_host=info")
            .env_remove("WEFT_CREDENTIAL");
        if !shares_stderr {
            command.stderr(log.try_clone()?);
        }
        command.stdin(log).stdout(Stdio::null());
        command.current_dir("/").process_group(0).spawn().map(drop)
    };
    spawn().context("cannot start the process that repairs the volume's paths")
}

fn repair_paths(name: &str, state_dir: PathBuf) -> anyhow::Result<()> {
    let host = kernel(state_dir).host()?;
    let log = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let mut repairer = Repairer::default();
    let mut due = Instant::now();
    let mut trim_due = Instant::now() + trim::CHECK_INTERVAL;
    // A disconnect removes the file.
    while log.metadata()?.nlink() > 0 {
        if Instant::now() >= due {
            links::remove_outdated();
            let interval = repairer.run(&host, Some(name));
            due = Instant::now() + interval;
        }
        // The file system on a mapping belongs to its user.
        if Instant::now() >= trim_due && Link::of_key(name).is_none() {
            trim::start_due(&host, Some(name));
            trim_due = Instant::now() + trim::CHECK_INTERVAL;
        }
        std::thread::sleep(RETRY);
    }
    Ok(())
}
