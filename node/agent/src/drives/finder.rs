//! Finds devices by their contents, after their names have changed. It only reads, and locks nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use tokio::sync::watch;
use tokio::time::Instant;
use weft_block::Device;
use weft_block::drive::Drive;
use weft_block::drive::names::{self, Candidate, Identity};
use weft_block::label::{self, LabelError, write_mark};
use weft_common::config::DriveConfig;
use weft_common::identify::MODEL;
use weft_proto::id::{ClusterId, DriveUuid};

use crate::data::cache_drive;

/// How long a search waits for a device. A device that replies later is found by a later search.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a search relies on what was read from a block device. A new device or medium is read at once.
const CONTENTS_LIFETIME: Duration = Duration::from_secs(60);

/// What a device holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    Drive {
        cluster: ClusterId,
        uuid: DriveUuid,
        write_mark: u64,
    },
    /// A label of which neither copy is usable.
    DamagedLabel,
    ReadCache,
    /// Nothing, or another program's data.
    Unlabelled,
}

impl Contents {
    /// Reads the device at `path`.
    async fn read(path: &Path) -> anyhow::Result<Self> {
        Self::of(&Drive::open_read_only(path).await?.device()).await
    }

    /// Does [`Self::read`] for a device that is open.
    pub(crate) async fn of(device: &Device) -> anyhow::Result<Self> {
        Ok(match label::read(device).await {
            Ok(found) => Self::Drive {
                cluster: found.label.cluster,
                uuid: found.label.drive_uuid,
                write_mark: write_mark::read(device).await.unwrap_or(0),
            },
            Err(LabelError::Absent) if cache_drive::is_signed(device).await? => Self::ReadCache,
            Err(LabelError::Absent) => Self::Unlabelled,
            Err(error @ LabelError::Io(_)) => return Err(error.into()),
            Err(_) => Self::DamagedLabel,
        })
    }

    pub(crate) fn uuid(self) -> Option<DriveUuid> {
        match self {
            Self::Drive { uuid, .. } => Some(uuid),
            _ => None,
        }
    }
}

/// What a path has led to. A field is `None` if it could not be read in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sighting {
    pub(crate) identity: Option<Identity>,
    /// The path without symbolic links.
    resolved: Option<PathBuf>,
    /// The name under `/dev` to which the path is a link. That name need not exist.
    device_link: Option<PathBuf>,
    pub(crate) contents: Option<Contents>,
    /// Whether the probe has not ended in time.
    pub(crate) hangs: bool,
}

impl Sighting {
    pub(crate) fn uuid(&self) -> Option<DriveUuid> {
        self.contents?.uuid()
    }

    /// Blocks while the path's file system hangs.
    fn resolve(path: &Path) -> Self {
        Self {
            identity: Identity::at(path),
            resolved: path.canonicalize().ok(),
            device_link: path.read_link().ok().filter(|target| is_below_dev(target)),
            contents: None,
            hangs: false,
        }
    }
}

/// One probe of a path. The channel closes when the probe has ended.
#[derive(Clone)]
struct Reading {
    started: Instant,
    sighting: watch::Receiver<Sighting>,
}

impl Reading {
    fn start(path: PathBuf) -> Self {
        let (sender, sighting) = watch::channel(Sighting::default());
        tokio::task::spawn_local(async move {
            let named = path.clone();
            sender.send_replace(
                tokio::task::spawn_blocking(move || Sighting::resolve(&named))
                    .await
                    .unwrap_or_default(),
            );
            let contents = Contents::read(&path).await.ok();
            sender.send_modify(|sighting| sighting.contents = contents);
        });
        Self {
            started: Instant::now(),
            sighting,
        }
    }

    /// Whether the path needs no new probe. A device that hangs gets no second probe.
    fn is_current(&self, lifetime: Duration) -> bool {
        self.started.elapsed() < lifetime || self.sighting.has_changed().is_ok()
    }

    async fn result(mut self) -> Sighting {
        let ended = async { while self.sighting.changed().await.is_ok() {} };
        let hangs = tokio::time::timeout_at(self.started + READ_TIMEOUT, ended)
            .await
            .is_err();
        let sighting = self.sighting.borrow().clone();
        Sighting { hangs, ..sighting }
    }
}

/// Searches this server's devices. It never blocks its thread, which also serves I/O.
#[derive(Default)]
pub(crate) struct Finder {
    /// The paths of the agent's drives and of its read cache, as they were at startup.
    named: RefCell<Vec<PathBuf>>,
    by_path: RefCell<BTreeMap<PathBuf, Reading>>,
    by_device: RefCell<BTreeMap<Candidate, Reading>>,
    /// Where each drive was opened that a search has found.
    found_at: RefCell<BTreeMap<DriveUuid, PathBuf>>,
}

impl Finder {
    /// Sets the paths that every search covers.
    pub(crate) fn set_named(&self, entries: &[DriveConfig], read_cache: Option<PathBuf>) {
        self.named.replace(
            entries
                .iter()
                .map(|entry| entry.path.clone())
                .chain(read_cache)
                .collect(),
        );
    }

    /// Returns what `path` leads to now.
    pub(crate) async fn probe(&self, path: &Path) -> Sighting {
        let reading = {
            let mut readings = self.by_path.borrow_mut();
            readings.retain(|_, reading| reading.is_current(Duration::ZERO));
            readings
                .entry(path.to_owned())
                .or_insert_with(|| Reading::start(path.to_owned()))
                .clone()
        };
        reading.result().await
    }

    /// Returns the devices at the agent's own paths, and with `everywhere` all block devices.
    pub(crate) async fn search(&self, everywhere: bool) -> Vec<Found> {
        self.search_with(None, everywhere).await
    }

    async fn search_with(&self, former: Option<&Path>, everywhere: bool) -> Vec<Found> {
        let named = self.named.borrow().clone();
        let mut sightings = join_all(named.iter().map(|path| self.probe(path))).await;
        if everywhere {
            let former_sighting = OptionFuture::from(former.map(|path| self.probe(path))).await;
            let own = sightings.iter().chain(&former_sighting);
            let nodes = own.flat_map(|sighting| sighting.resolved.iter().chain(&sighting.device_link));
            let nodes = Vec::from_iter(nodes.cloned().chain(named).chain(former.map(Path::to_owned)));
            sightings.extend(self.probe_block_devices(&nodes).await);
        }
        let mut found: Vec<Found> = Vec::new();
        for sighting in sightings {
            if let Sighting {
                identity: Some(identity),
                resolved: Some(device),
                contents: Some(contents),
                ..
            } = sighting
                && found.iter().all(|known| known.identity != identity)
            {
                found.push(Found {
                    device,
                    identity,
                    contents,
                });
            }
        }
        found
    }

    /// Returns the devices that have the label of the drive `uuid`, which used to be at `former`. Only those with the highest write
    /// mark count, apart from the devices `refused`.
    pub(crate) async fn newest_copies(
        &self,
        uuid: DriveUuid,
        former: &Path,
        refused: &BTreeSet<PathBuf>,
    ) -> Vec<Found> {
        let mut found = self
            .search_with(Some(former), self.names_device(former).await)
            .await;
        found.retain(|found| found.contents.uuid() == Some(uuid) && !refused.contains(&found.device));
        let mark_of = |found: &Found| match found.contents {
            Contents::Drive { write_mark, .. } => write_mark,
            _ => 0,
        };
        let newest = found.iter().map(mark_of).max();
        found.retain(|found| Some(mark_of(found)) == newest);
        found
    }

    /// Whether `path` is meant for a block device, which need not exist.
    pub(crate) async fn names_device(&self, path: &Path) -> bool {
        is_below_dev(path) || self.probe(path).await.device_link.is_some()
    }

    async fn probe_block_devices(&self, own: &[PathBuf]) -> Vec<Sighting> {
        // A read of one of Weft's own volumes could wait for the very drive that is missing.
        let mut listed = tokio::task::spawn_blocking(|| names::candidates(MODEL))
            .await
            .unwrap_or_default();
        listed.retain(|device| device.may_open_beside(own));
        let readings = {
            let mut readings = self.by_device.borrow_mut();
            readings
                .retain(|device, reading| listed.contains(device) && reading.is_current(CONTENTS_LIFETIME));
            for device in listed {
                readings
                    .entry(device)
                    .or_insert_with_key(|device| Reading::start(device.path.clone()));
            }
            readings.clone()
        };
        join_all(readings.into_values().map(Reading::result)).await
    }

    pub(super) fn note_found(&self, uuid: DriveUuid, device: PathBuf) {
        self.found_at.borrow_mut().insert(uuid, device);
    }

    /// Returns where the drive `uuid` was opened, if that was not at its own path.
    pub(super) fn found_at(&self, uuid: DriveUuid) -> Option<PathBuf> {
        self.found_at.borrow().get(&uuid).cloned()
    }
}

/// A device that a search has read.
pub(crate) struct Found {
    pub(crate) device: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) contents: Contents,
}

fn is_below_dev(path: &Path) -> bool {
    path.starts_with("/dev") && !path.starts_with("/dev/shm")
}
