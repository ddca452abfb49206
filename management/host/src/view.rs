//! A read-only mount of a disk that cannot be written, such as a backup or a snapshot.
//!
//! ```text
//! file system ─► loop device over one partition ─► FUSE file ─► overlay in memory ─► the caller's reads
//! ```
//!
//! A snapshot of a mounted file system is whole only after its journal has been replayed, and the overlay takes those writes.
//! Each layer is kept only by the one above it, so unmounting the file system removes them all.

mod file;
mod overlay;
mod partitions;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::pin;

use anyhow::{Context as _, ensure};
use rustix::mount::UnmountFlags;

use self::overlay::Overlay;
use crate::{filesystem, fuse, loop_device, mounts, tools};

/// What a view shows.
#[derive(Clone, Debug)]
pub struct Request {
    /// The disk's size, a multiple of 4096.
    pub bytes: u64,
    /// The logical block size that the disk's hosts saw.
    pub block_bytes: u32,
    /// The partition's number. Default: the disk's only file system.
    pub partition: Option<u32>,
    /// The mount point, which is created.
    pub directory: PathBuf,
    /// Further options for mount(8).
    pub options: Vec<String>,
}

/// A view that is mounted.
#[derive(Clone, Debug)]
pub struct Mounted {
    /// The type of the file system.
    pub kind: String,
    /// The number of its partition, if the disk has a table.
    pub partition: Option<u32>,
}

/// Checks that this process can mount a view at `directory`.
pub fn check_ready(directory: &Path) -> anyhow::Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "mounts need root; run this with sudo"
    );
    ensure!(
        !mounts::is_mount_point(directory)?,
        "{} has another mount; choose another directory",
        directory.display()
    );
    fuse::check_ready()
}

/// Whether a view is mounted at `directory`.
#[must_use]
pub fn is_at(directory: &Path) -> bool {
    let number = |path: &Path| mounts::device_number(path).ok();
    let devices = loop_device::over_any(|backing| backing.ends_with(file::NAME));
    mounts::is_mount_point(directory).is_ok_and(|is| is)
        && devices.iter().any(|device| number(device) == number(directory))
}

/// Mounts the file system in `file`, and returns its device's number too.
fn mount(file: &Path, request: &Request) -> anyhow::Result<(Mounted, u64)> {
    let part = partitions::choose(file, request)?;
    let place = [
        format!("--offset={}", part.bytes.start),
        format!("--sizelimit={}", part.bytes.end - part.bytes.start),
        format!("--sector-size={}", request.block_bytes),
    ];
    let device = tools::run(
        "losetup",
        &[&"--find", &"--show", &place[0], &place[1], &place[2], &file],
    )?;
    let device = Path::new(&device);
    let number = mounts::device_number(device);
    // The files may be a guest's, whose programs and device nodes must get no rights here.
    let options = [&request.options[..], &["nosuid,nodev".to_owned()]].concat();
    let mounted = filesystem::mount(device, &request.directory, &part.kind, &options, true);
    // The device goes when the file system closes it.
    tools::run("losetup", &[&"--detach", &device])?;
    mounted?;
    Ok((
        Mounted {
            kind: part.kind,
            partition: part.number,
        },
        number?,
    ))
}

/// Mounts a view, calls `on_mount`, and serves the view until it is unmounted. When `stop` completes, it unmounts the view
/// itself. `read` is given at most a MiB, with ends that are multiples of 4096.
///
/// # Errors
/// The disk has no such partition or file system, or cannot be read.
pub async fn serve(
    request: Request,
    read: impl AsyncFnMut(Range<u64>) -> anyhow::Result<Vec<u8>>,
    on_mount: impl FnOnce(&Mounted) -> anyhow::Result<()>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let directory = request.directory.clone();
    let mut overlay = Overlay::new(request.bytes, read);
    let (root, mut operations) = file::mount(request.bytes, request.block_bytes)?;
    let is_mounted = std::cell::Cell::new(false);
    let control = async {
        let mounting = tokio::task::spawn_blocking(move || {
            let mounted = mount(&root.join(file::NAME), &request);
            rustix::mount::unmount(&root, UnmountFlags::DETACH).context("cannot detach the FUSE file")?;
            mounts::remove(&root).and(mounted)
        });
        let (mounted, device) = mounting.await??;
        is_mounted.set(true);
        let reported = on_mount(&mounted);
        if reported.is_ok() {
            stop.await;
        }
        let unmount = move || match mounts::device_number(&directory) {
            Ok(number) if number == device => rustix::mount::unmount(&directory, UnmountFlags::DETACH),
            _ => Ok(()),
        };
        tokio::task::spawn_blocking(unmount)
            .await?
            .context("cannot unmount the file system")?;
        reported
    };
    let result = {
        let mut control = pin!(control);
        let served = async {
            while let Some(operation) = operations.recv().await {
                file::execute(&mut overlay, operation).await;
            }
        };
        tokio::select! {
            result = &mut control => result,
            () = served => if is_mounted.get() { Ok(()) } else { control.await },
        }
    };
    // The first failed read is the cause of whatever the tools have said.
    result.map_err(|error| overlay.into_failure().unwrap_or(error))
}
