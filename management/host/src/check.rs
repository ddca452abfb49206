//! Checks of a file system: before it is mounted or grown, and while it is mounted.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use rustix::io::Errno;

use crate::superblock::Superblock;
use crate::{filesystem, format, mounts, tools};

/// A device counts as resized if at least this much unused space follows its file system.
///
/// `mkfs` can leave less than that: both `mkfs` binaries omit a last group that is too small, which for XFS means less than
/// 16 MiB.
const GROWTH_BYTES_MIN: u64 = 32 << 20;

/// The maximum number of lines of a checker's report that an error quotes.
const REPORT_LINES_MAX: usize = 6;

fn superblock(device: &Path) -> anyhow::Result<Option<Superblock>> {
    Ok(Superblock::parse(&mounts::read_block(device, 0)?))
}

/// Whether the unmounted file system on `device` needs its journal replayed before it shows all synced files.
pub fn needs_recovery(device: &Path) -> anyhow::Result<bool> {
    let bytes = mounts::device_bytes(device)?;
    superblock(device)?.map_or(Ok(false), |found| {
        found.needs_recovery(bytes, |offset| mounts::read_block(device, offset))
    })
}

/// Replays the journal of a device that no other host uses. XFS is mounted briefly at `directory`.
///
/// # Errors
/// The file system has damage that an administrator must repair.
pub fn recover(device: &Path, directory: &Path, kind: &str, options: &[String]) -> anyhow::Result<()> {
    if kind == "xfs" {
        replay_xfs(device, directory, options, true)?;
    } else {
        e2fsck(device, "-p")?;
    }
    ensure!(
        !needs_recovery(device)?,
        "the journal of {} is not empty after its recovery; check the file system by hand",
        device.display()
    );
    Ok(())
}

/// Prepares a file system to be mounted for writing, at `directory` and with `options`.
///
/// ext4 is repaired if it has recorded an error. The kernel checks the metadata of XFS on each read. A file system of either
/// type is checked in full before it grows.
///
/// # Errors
/// The file system has damage that an administrator must repair.
pub fn before_writing(device: &Path, directory: &Path, kind: &str, options: &[String]) -> anyhow::Result<()> {
    format::finish(device)?;
    // The device is in use: either it is already mounted at another directory, or the mount will fail.
    if mounts::is_claimed(device) {
        return Ok(());
    }
    let bytes = mounts::device_bytes(device)?;
    let will_grow =
        superblock(device)?.is_some_and(|found| bytes.saturating_sub(found.bytes) >= GROWTH_BYTES_MIN);
    match kind {
        "ext4" if will_grow => e2fsck(device, "-pf"),
        "ext2" | "ext3" | "ext4" => e2fsck(device, "-p"),
        "xfs" if will_grow => {
            // xfs_repair would mistake unreplayed changes in the log for damage.
            if needs_recovery(device)? {
                replay_xfs(device, directory, options, false)?;
            }
            run_checker("xfs_repair", "-n", device, &[0]).map(drop)
        }
        _ => Ok(()),
    }
}

/// Replays the XFS log by mounting and unmounting, because only the kernel can replay the log.
///
/// If the process is killed in between, the mount that stays behind is at the directory that the caller asked for.
fn replay_xfs(device: &Path, directory: &Path, options: &[String], is_read_only: bool) -> anyhow::Result<()> {
    filesystem::mount(device, directory, "xfs", options, is_read_only)?;
    mounts::unmount(directory)
}

/// Runs `e2fsck`, which replays the journal and makes the repairs that need no decision by an administrator.
fn e2fsck(device: &Path, flags: &str) -> anyhow::Result<()> {
    // Exit codes 1 and 2 mean that e2fsck has corrected every error that it found.
    if let Some(report) = run_checker("e2fsck", flags, device, &[0, 1, 2])? {
        tracing::warn!(device = %device.display(), report, "e2fsck has repaired the file system");
    }
    Ok(())
}

/// Runs a checker, and fails unless the exit code is `accepted`. Returns the end of the report, or `None` for exit code 0.
fn run_checker(
    program: &str,
    flags: &str,
    device: &Path,
    accepted: &[i32],
) -> anyhow::Result<Option<String>> {
    let output = tools::output(program, &[&flags, &device])?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let lines = Vec::from_iter(text.lines().map(str::trim).filter(|line| !line.is_empty()));
    let report = lines[lines.len().saturating_sub(REPORT_LINES_MAX)..].join(" ");
    match output.status.code() {
        Some(code) if accepted.contains(&code) => Ok((code != 0).then_some(report)),
        _ => bail!(
            "the file system on {} has not passed its check; take a snapshot and repair it with {program}, \
             or mount it read-only. `{program} {flags}` ended with {}: {report}",
            device.display(),
            output.status
        ),
    }
}

/// Whether the file system mounted at `directory` has shut down. The check costs one system call.
#[must_use]
pub fn has_shut_down(directory: &Path) -> bool {
    // After a shutdown, stat still succeeds on ext4. Both file systems fail getxattr then, before they read anything.
    rustix::fs::getxattr(directory, "user.weft", &mut [0_u8; 1]) == Err(Errno::IO)
}

/// Returns why the file system mounted at `directory` fails I/O, or `None` if it works.
pub fn failure(directory: &Path) -> anyhow::Result<Option<String>> {
    let entry =
        mounts::entry(directory).with_context(|| format!("cannot examine {}", directory.display()))?;
    let has = |options: &str, wanted: &str| options.split(',').any(|option| option == wanted);
    let state = if has_shut_down(directory) {
        "has shut down"
    } else if has(&entry.filesystem_options, "emergency_ro")
        || has(&entry.filesystem_options, "ro") && has(&entry.mount_options, "rw")
    {
        "has become read-only"
    } else {
        return Ok(None);
    };
    Ok(Some(format!(
        "the file system {state}, and the kernel's log says why; unmount it everywhere on this host, and \
         mount it again"
    )))
}

/// Returns a message if the mounted file system of `device` has recorded errors. Only ext4 keeps running after an error.
#[must_use]
pub fn damage(device: &Path) -> Option<String> {
    let attributes = Path::new("/sys/fs/ext4").join(device.file_name()?);
    let count: u64 = tools::attribute(&attributes, "errors_count").parse().ok()?;
    (count > 0).then(|| {
        format!(
            "the file system has recorded errors ({count}); unmount it everywhere on this host, and the \
             next mount checks it"
        )
    })
}

/// Fails if a mounted file system no longer serves I/O, or is damaged and has room to grow.
pub(crate) fn before_growing(device: &Path, directory: &Path) -> anyhow::Result<()> {
    if let Some(failure) = failure(directory)? {
        bail!(failure);
    }
    if let Some(damage) = damage(device)
        && let Some(found) = superblock(device)?
    {
        ensure!(found.bytes >= mounts::device_bytes(device)?, damage);
    }
    Ok(())
}
