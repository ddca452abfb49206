//! Checks the drives of a server. Only a blank drive is written, and only with the zeroes that it holds already.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::{OptionFuture, join_all};
use weft_block::drive::{Drive, DriveOptions, names};
use weft_block::{BlockError, Durability, label};
use weft_buffer::AlignedBuf;
use weft_client::{Finding, Verdict};
use weft_common::config::Config;
use weft_proto::id::DriveUuid;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::map::DriveState;

use super::{CHECK_TIMEOUT, Timings, in_time};
use crate::data::{DataThreadState, cache_drive};
use crate::drives::check::{Outcome, Report};
use crate::drives::finder::{Contents, Finder};
use crate::drives::in_use::expect_no_local_user;
use crate::drives::local::LocalDrive;
use crate::drives::locations::Locations;
use crate::drives::persisted_drives;

/// A sync that takes longer limits every volume with a shard on the drive. Guessed, for an SSD and for an HDD.
const SYNC_WARNING: Duration = Duration::from_millis(10);
const ROTATING_SYNC_WARNING: Duration = Duration::from_millis(100);

/// Where the drive of an entry is.
enum Place {
    /// The agent has the drive open.
    Open(Rc<LocalDrive>),
    At(PathBuf),
    /// The entry's path leads to another device than its drive, or to none.
    Missing,
    /// The device at the entry's path does not reply, and no other device has the drive's label.
    Hanging,
    /// The entry's drive has been removed from the cluster.
    Removed,
    /// The entry's own drive is gone for good, and its path leads to the drive of another entry.
    Redundant,
}

/// One server's drives, with or without its agent.
struct Server<'a> {
    config: &'a Config,
    agent: Option<&'a DataThreadState>,
    finder: Finder,
    locations: Locations,
}

pub(super) async fn check_all(config: &Config, agent: Option<&DataThreadState>) -> Vec<Finding> {
    let entries = persisted_drives::with_configured(config).unwrap_or_else(|_| config.drives.clone());
    let server = Server {
        config,
        agent,
        finder: Finder::default(),
        locations: Locations::load(&config.data_dir).await,
    };
    server
        .finder
        .set_named(&entries, config.engine.read_cache.clone());
    let (drives, cache) = tokio::join!(
        join_all(entries.iter().map(|entry| server.check_entry(&entry.path))),
        OptionFuture::from(
            config
                .engine
                .read_cache
                .as_deref()
                .map(|path| server.check_cache(path))
        ),
    );
    drives.into_iter().chain(cache).flatten().collect()
}

impl Server<'_> {
    async fn locate(&self, path: &Path) -> Place {
        if let Some(open) = self.agent.and_then(|agent| agent.drive(path).ok()) {
            return Place::Open(open);
        }
        let here = self.finder.probe(path).await;
        let Some(uuid) = self.locations.drive_at(path) else {
            let is_taken = self.agent.is_some_and(|agent| agent.drive_on(&here).is_some());
            return if is_taken {
                Place::Redundant
            } else {
                Place::At(path.to_owned())
            };
        };
        let map = self
            .agent
            .and_then(DataThreadState::running)
            .map(|data_plane| data_plane.map());
        let latest = map
            .as_ref()
            .and_then(|map| map.drives.values().rfind(|drive| drive.uuid == uuid));
        if latest.is_some_and(|drive| drive.state == DriveState::Removed) {
            return Place::Removed;
        }
        match &self.finder.newest_copies(uuid, path, &BTreeSet::new()).await[..] {
            copies if copies.iter().any(|copy| Some(copy.identity) == here.identity) => {
                Place::At(path.to_owned())
            }
            [only] => Place::At(only.device.clone()),
            _ if here.hangs => Place::Hanging,
            _ => Place::Missing,
        }
    }

    async fn check_entry(&self, path: &Path) -> Vec<Finding> {
        let shown = path.display();
        let warning = |message: String, action: &str| {
            vec![Finding::ok("drive", message).judged(Verdict::Warning, action)]
        };
        let place = self.locate(path).await;
        let device = match &place {
            Place::Open(open) => open.drive.path().to_owned(),
            Place::At(device) => device.clone(),
            Place::Missing => {
                let action = "connect the drive; if it is gone for good, remove it from the cluster and its path from the configuration";
                return warning(
                    format!("the drive that was at {shown} is not on this server"),
                    action,
                );
            }
            Place::Hanging => {
                let finding = Finding::ok("drive", format!("{shown} does not reply"));
                return vec![finding.judged(Verdict::Error, "look for the drive's errors in `dmesg`")];
            }
            Place::Removed => {
                return warning(
                    format!("the drive that was at {shown} has been removed from the cluster"),
                    "remove this path from the configuration, or add a drive there with `weft drive add`",
                );
            }
            Place::Redundant => {
                return warning(
                    format!("{shown} leads to a drive that has another name too"),
                    "remove this path from the configuration",
                );
            }
        };
        // The operator has nothing to correct in the agent's own list.
        let is_configured = self.config.drives.iter().any(|drive| drive.path == path);
        let mut findings = Vec::from_iter(is_configured.then(|| check_name("drive", path, &device)));
        let known = self.locations.drive_at(path);
        let has_agent = self.agent.is_some();
        let check = async move {
            match place {
                // `weft init` must not label the drive between the test for blankness and the writes.
                Place::Open(open) => open.with_label_locked(check_open(&open.drive, known, true)).await,
                _ => check_closed(&device, known, has_agent).await,
            }
        };
        findings.extend(
            in_time(
                "drive",
                &format!("the check of {shown}"),
                tokio::task::spawn_local(check),
            )
            .await,
        );
        findings
    }

    async fn check_cache(&self, path: &Path) -> Vec<Finding> {
        let usable = async {
            match self.agent.and_then(|agent| agent.running()?.read_cache()) {
                Some(actual) => actual.map_err(anyhow::Error::msg),
                None => cache_drive::examine(path, &self.config.data_dir, &self.finder).await,
            }
        };
        let usable = tokio::time::timeout(CHECK_TIMEOUT, usable)
            .await
            .context("it does not reply");
        vec![match usable.flatten() {
            Ok(device) => check_name("engine.read_cache", path, &device),
            Err(error) => Finding::ok(
                "drive",
                format!("{} cannot be the read cache: {error:#}", path.display()),
            )
            .judged(
                Verdict::Warning,
                "set engine.read_cache to the stable name of an empty and unused drive, and restart the agent; if this server's agent \
                 has the drive, use `weft doctor` without --config",
            ),
        }]
    }
}

/// Checks a path of the configuration, which stands for the device at `device`.
fn check_name(key: &str, path: &Path, device: &Path) -> Finding {
    let finding = |remark: String| Finding::ok("drive_name", format!("{key} {} {remark}", path.display()));
    let stable = names::stable(device);
    let action = if names::is_unstable(&stable) {
        format!(
            "give {} a link under /dev/disk/by-id, and put that in the configuration; a virtual disk needs a serial number",
            device.display()
        )
    } else {
        format!("put {} in its place in the configuration", stable.display())
    };
    if device != path {
        return finding(format!(
            "no longer leads to its drive, which is at {}",
            device.display()
        ))
        .judged(Verdict::Warning, action);
    }
    if names::is_unstable(path) {
        return finding("can lead to another device, or to none, after each boot".to_owned())
            .judged(Verdict::Warning, action);
    }
    finding("is a stable name".to_owned())
}

/// Checks a drive that no agent of this process has open. Outside an agent, a blank drive is locked for the test of its writes.
async fn check_closed(path: &Path, known: Option<DriveUuid>, has_agent: bool) -> Vec<Finding> {
    let opened = match Drive::open_read_only(path).await {
        Ok(drive) => drive,
        Err(error) => {
            let finding = Finding::ok("drive", format!("{:#}", anyhow::Error::from(error)));
            return vec![finding.judged(
                Verdict::Error,
                "connect the drive, or correct its path; `lsblk` lists the devices",
            )];
        }
    };
    if has_agent {
        let finding = Finding::ok("drive", format!("the agent does not use {}", path.display()));
        let action = "see `weft health` and the agent's log for the reason; add the drive with `weft drive add`, or remove its path";
        return vec![finding.judged(Verdict::Warning, action)];
    }
    if label::expect_empty(&opened.device()).await.is_err() {
        return check_open(&opened, known, false).await;
    }
    drop(opened);
    let options = DriveOptions {
        lock_wait: Duration::ZERO,
        ..DriveOptions::default()
    };
    match Drive::open(path, options).await {
        Ok(locked) => check_open(&locked, known, true).await,
        Err(error) => {
            let action = "if this server's agent runs, use `weft doctor` without --config; otherwise end that use, or choose another drive";
            vec![
                Finding::ok("drive", format!("{:#}", anyhow::Error::from(error)))
                    .judged(Verdict::Warning, action),
            ]
        }
    }
}

/// `known` is the drive that was last in service under the entry.
async fn check_open(drive: &Drive, known: Option<DriveUuid>, is_locked: bool) -> Vec<Finding> {
    let path = drive.path().display();
    let device = drive.device();
    let mut findings = Vec::new();
    if !drive.is_direct() {
        let finding = Finding::ok(
            "drive",
            format!("{path} uses the page cache, since its file system has no direct I/O"),
        );
        findings.push(finding.judged(Verdict::Warning, "use a block device, or a file on ext4 or XFS"));
    }
    let contents = Contents::of(&device).await.ok();
    let has_label = contents.and_then(Contents::uuid).is_some();
    if let Some(Contents::Drive { cluster, .. }) = contents.filter(|_| known.is_none()) {
        let finding = Finding::ok(
            "drive",
            format!("{path} is a drive of cluster {cluster}, and has not served under this name"),
        );
        let action = "if this server belongs to that cluster, start or join it, or run `weft recover`; for another cluster, `weft init` and \
                      `weft join` need --force, which destroys the data";
        findings.push(finding.judged(Verdict::Warning, action));
    }
    if !has_label {
        for test in Report::of_reads(&device).await.tests {
            let finding = Finding::ok("drive", format!("{path}: {}: {}", test.name, test.detail));
            findings.push(match test.outcome {
                Outcome::Passed | Outcome::Skipped => finding,
                Outcome::Warning => finding.judged(
                    Verdict::Warning,
                    "check that this is the right device; `weft init` and `weft join` take it only with --force, which destroys its data",
                ),
                Outcome::Failed => finding.judged(Verdict::Error, "use another drive"),
            });
        }
    }
    let is_blank = !has_label && drive.zones().is_none() && label::expect_empty(&device).await.is_ok();
    let unused = OptionFuture::from((!has_label).then(|| expect_no_local_user(drive, true))).await;
    if let Some(Err(error)) = &unused {
        let finding = Finding::ok("drive", format!("{path}: {error:#}"));
        findings.push(finding.judged(
            Verdict::Error,
            "end that use or choose another drive; not even --force takes this one",
        ));
    }
    let writes = is_locked && is_blank && matches!(unused, Some(Ok(())));
    findings.push(match time_syncs(drive, writes).await {
        Ok(timings) => judge_syncs(drive, &timings, writes),
        Err(error) => Finding::ok("drive_sync", format!("{path} fails: {error}")).judged(
            Verdict::Error,
            "look for the drive's errors in `dmesg`, and replace it",
        ),
    });
    findings
}

/// Times durable writes of zeroes to the first block if it `writes`, and otherwise a flush with a read.
async fn time_syncs(drive: &Drive, writes: bool) -> Result<Timings, BlockError> {
    let device = drive.device();
    let zeroes = [AlignedBuf::zeroed(BLOCK_BYTES).freeze()];
    let mut timings = Timings::default();
    while timings.wants_more() {
        let started = Instant::now();
        if writes {
            device.write(Lba(0), &zeroes, Durability::Durable).await?;
        } else {
            device.flush().await?;
            device
                .read(LbaRange {
                    start: Lba(0),
                    count: 1,
                })
                .await?;
        }
        timings.0.push(started.elapsed());
    }
    Ok(timings)
}

fn judge_syncs(drive: &Drive, timings: &Timings, has_written: bool) -> Finding {
    let operation = if has_written {
        "a durable write"
    } else {
        "a flush with a read"
    };
    let limit = if drive.stated().is_rotational {
        ROTATING_SYNC_WARNING
    } else {
        SYNC_WARNING
    };
    let message = format!("{operation} on {} takes {timings}", drive.path().display());
    Finding::ok("drive_sync", message).warning_if(
        timings.median() > limit,
        "use a drive with power-loss protection, or find what else keeps this drive busy; hosts' writes wait for it",
    )
}
