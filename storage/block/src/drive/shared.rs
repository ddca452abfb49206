//! What the threads that use one drive share: its size, its health and its lock. Each has its own ring and queue.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use metrics::Gauge;
use tokio::sync::{Notify, watch};

use super::error::{GoneReason, Health};
use super::probe::{Access, DriveKind, Probed};
use super::{Drive, DriveOptions, Inner, TRANSFER_BYTES_MAX};
use crate::DeviceInfo;

/// An open drive, for [`SharedDrive::join`] on another thread. The drive stays locked while this exists.
#[derive(Clone)]
pub struct SharedDrive(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) path: PathBuf,
    /// In metrics and logs.
    pub(super) name: String,
    pub(super) options: DriveOptions,
    pub(super) file: Arc<OwnedFd>,
    pub(super) kind: DriveKind,
    pub(super) direct: bool,
    pub(super) identity: super::names::Identity,
    pub(super) access: Access,
    pub(super) command_bytes_max: u32,
    pub(super) block_bytes: u32,
    pub(super) blocks: AtomicU64,
    pub(super) volatile_write_cache: bool,
    pub(super) stated: super::Stated,
    pub(super) lun: Option<super::lun::Lun>,
    pub(super) disks: std::collections::BTreeSet<String>,
    /// Set while a zoned drive is opened.
    pub(super) zoned: OnceLock<Arc<crate::zoned::ZonedState>>,
    pub(super) hosts: Arc<crate::priority::Presence>,
    pub(super) writes: Arc<WriteSignal>,
    pub(super) written_bytes: AtomicU64,
    pub(super) health: watch::Sender<Health>,
    /// What `health` says, without its lock.
    is_gone: AtomicBool,
    gone_metric: Gauge,
}

impl SharedDrive {
    /// Returns the drive for the calling thread, which must be in a `LocalRuntime`.
    #[must_use]
    pub fn join(self) -> Drive {
        Drive(Inner::start(self.0))
    }
}

impl Shared {
    pub(super) fn new(path: PathBuf, probed: Probed, options: DriveOptions) -> Arc<Self> {
        let name = options.name.clone().unwrap_or_else(|| path.display().to_string());
        Arc::new(Self {
            gone_metric: probed.access.register(|| crate::metrics::opened(&name)),
            path,
            name,
            options,
            file: Arc::new(probed.file),
            kind: probed.kind,
            direct: probed.direct,
            identity: probed.identity,
            access: probed.access,
            command_bytes_max: probed.command_bytes_max,
            block_bytes: probed.block_bytes,
            blocks: AtomicU64::new(probed.blocks),
            volatile_write_cache: probed.volatile_write_cache,
            stated: probed.stated,
            lun: probed.lun,
            disks: probed.disks,
            zoned: OnceLock::new(),
            hosts: Arc::default(),
            writes: Arc::default(),
            written_bytes: AtomicU64::new(0),
            health: watch::Sender::new(Health::Good),
            is_gone: AtomicBool::new(false),
        })
    }

    pub(super) fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: self.block_bytes,
            blocks: self.blocks.load(Relaxed),
            transfer_bytes_max: TRANSFER_BYTES_MAX,
            volatile_write_cache: self.volatile_write_cache,
            deallocated_reads_zero: self.kind == DriveKind::File,
        }
    }

    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Acquire)
    }

    /// From now on the drive is gone, on all threads. The first reason stays.
    pub(super) fn condemn(&self, reason: GoneReason) {
        if !self.is_gone.swap(true, Release) {
            self.health.send_replace(Health::Gone(reason));
            self.gone_metric.set(1);
            tracing::error!(
                drive = self.name, %reason,
                "drive is gone; all I/O to it fails until it is reopened"
            );
        }
    }
}

/// Tells when a drive has been written beyond its first MiB, which holds no data. It does not keep the drive open.
#[derive(Default)]
pub struct WriteSignal {
    is_set: AtomicBool,
    notify: Notify,
}

impl WriteSignal {
    /// Waits until a write has been submitted since the previous call returned.
    pub async fn written(&self) {
        while !self.is_set.swap(false, Relaxed) {
            self.notify.notified().await;
        }
    }

    pub(super) fn set(&self) {
        // Nearly always set already, and then no cache line is written.
        if !self.is_set.load(Relaxed) && !self.is_set.swap(true, Relaxed) {
            self.notify.notify_one();
        }
    }
}
