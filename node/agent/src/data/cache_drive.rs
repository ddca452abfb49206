//! Opens the drive of the read cache, and divides it among the data threads.
//!
//! Its first MiB has a signature, and its last MiB stays zero, so that neither Weft nor the cache overwrites the other, or
//! another program's data. The agent works without a drive that it cannot use.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use weft_block::drive::names::Identity;
use weft_block::drive::{Drive, DriveError, DriveOptions, Health, SharedDrive, names};
use weft_block::{Device, Durability};
use weft_buffer::{AlignedBuf, Bytes};
use weft_common::state_file;
use weft_incarnation::threads::Thread;
use weft_proto::units::{Lba, LbaRange, MIB};
use weft_state::report::LeftOutDevice;
use weft_volume::read_cache::ReadCache;
use weft_volume::seams::Env;

use crate::drives::finder::{Contents, Finder, Found};
use crate::drives::in_use::expect_no_local_user;

const SIGNATURE: &[u8] = b"Weft read cache\n";

/// The file in the data directory that has the [`Record`].
const RECORD_FILE: &str = "read-cache.json";

/// Enough for a part for each of many threads.
const BYTES_MIN: u64 = 64 * MIB;

/// The agent's start does not wait longer for the drive.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// The cache that this agent has last used.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The path in the configuration.
    path: PathBuf,
    /// The device's stable name, if udev has made one.
    link: Option<PathBuf>,
}

impl Record {
    /// Returns the record if it is about `path`.
    fn read(path: &Path, data_dir: &Path) -> Option<Self> {
        let last = state_file::read::<Self>(&data_dir.join(RECORD_FILE));
        last.ok().flatten().filter(|last| last.path == path)
    }

    /// Whether `found` may be the recorded cache. The signature names no agent.
    fn admits(&self, found: &Found) -> bool {
        match &self.link {
            Some(link) => Identity::at(link) == Some(found.identity),
            None => link_of(&found.device).is_none(),
        }
    }
}

fn link_of(device: &Path) -> Option<PathBuf> {
    Some(names::stable(device)).filter(|link| link.starts_with("/dev/disk"))
}

/// The drive that the configuration names, or why it is not used.
pub(super) struct CacheDrive {
    path: String,
    drive: Result<Drive, String>,
}

impl CacheDrive {
    pub(super) async fn open(path: &Path, data_dir: &Path, finder: &Finder) -> Self {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, find_and_claim(path, data_dir, finder)).await;
        let drive = opened
            .context("it does not reply")
            .flatten()
            .map_err(|error| format!("{error:#}"));
        let this = Self {
            path: path.display().to_string(),
            drive,
        };
        if let Some(LeftOutDevice { path, reason, .. }) = this.left_out() {
            tracing::warn!(path, reason, "the agent runs without its read cache");
        }
        this
    }

    pub(super) fn share(&self) -> Option<SharedDrive> {
        self.drive.as_ref().ok().map(Drive::share)
    }

    /// Returns the device that is in use, or the reason why there is none.
    pub(super) fn device(&self) -> Result<PathBuf, String> {
        let drive = self.drive.as_ref()?;
        match &*drive.health().borrow() {
            Health::Gone(reason) => Err(reason.to_string()),
            _ => Ok(drive.path().to_owned()),
        }
    }

    /// Returns the finding for `weft health`, if the drive is not used.
    pub(super) fn left_out(&self) -> Option<LeftOutDevice> {
        let cause = self.device().err()?;
        Some(LeftOutDevice {
            path: self.path.clone(),
            drive: None,
            reason: format!(
                "it cannot be the read cache: {cause}; only reads are slower; correct the drive or engine.read_cache, and \
                 restart the agent"
            ),
        })
    }
}

/// Returns the part of `drive` that is for `thread`, which is the calling one.
pub(super) fn cache_of(drive: SharedDrive, thread: &Thread, env: Rc<dyn Env>) -> Option<Rc<ReadCache>> {
    let device = drive.join().device();
    let part = (device.info().bytes() / MIB * MIB - 2 * MIB) / thread.all().count() as u64;
    let start = MIB + part * thread.index() as u64;
    ReadCache::new(device, start..start + part, env)
}

/// Returns the device that the read cache `path` stands for. If `path` has led to a cache before and no longer does, that is the
/// device with the signature.
///
/// # Errors
/// `path` leads to a device that must not become the cache.
async fn locate(path: &Path, data_dir: &Path, finder: &Finder) -> anyhow::Result<PathBuf> {
    let here = finder.probe(path).await.contents;
    if here == Some(Contents::ReadCache) {
        return Ok(path.to_owned());
    }
    let record = Record::read(path, data_dir);
    let mut signed = finder.search(names::is_unstable(path)).await;
    signed.retain(|found| found.contents == Contents::ReadCache);
    let is_former = |found: &&Found| record.as_ref().is_some_and(|record| record.admits(found));
    let former = Vec::from_iter(signed.iter().filter(is_former));
    match (here, &former[..]) {
        (_, [only]) => Ok(only.device.clone()),
        (Some(Contents::Drive { .. } | Contents::DamagedLabel), _) => {
            bail!(
                "it is a data drive of Weft and must stay as it is; the names of two devices may have been swapped"
            )
        }
        (Some(Contents::Unlabelled), _)
            if names::is_unstable(path) && (record.is_some() || !signed.is_empty()) =>
        {
            bail!(
                "this name may have passed to another device, since it does not lead to the former cache; name the cache by its \
             link under /dev/disk/by-id"
            )
        }
        _ => Ok(path.to_owned()),
    }
}

/// Makes the checks of an agent's start, without a lock or a write. Returns the device that the read cache `path` stands for.
///
/// # Errors
/// An agent would run without its cache.
pub(crate) async fn examine(path: &Path, data_dir: &Path, finder: &Finder) -> anyhow::Result<PathBuf> {
    let device = locate(path, data_dir, finder).await?;
    let drive = Drive::open_read_only(&device).await?;
    expect_available(&drive).await?;
    expect_free(&drive.device()).await?;
    Ok(device)
}

async fn find_and_claim(path: &Path, data_dir: &Path, finder: &Finder) -> anyhow::Result<Drive> {
    let device = locate(path, data_dir, finder).await?;
    if device != path {
        tracing::warn!(path = %path.display(), device = %device.display(), "the read cache has changed its name");
    }
    let drive = claim(&device).await?;
    let record = Record {
        path: path.to_owned(),
        link: link_of(&device),
    };
    if Record::read(path, data_dir).as_ref() != Some(&record) {
        let file = data_dir.join(RECORD_FILE);
        let text = serde_json::to_vec(&record)?;
        // The cache works without the record.
        tokio::task::spawn_blocking(move || state_file::write(&file, &text));
    }
    Ok(drive)
}

/// Whether `device` has the signature of a read cache.
pub(crate) async fn is_signed(device: &Device) -> anyhow::Result<bool> {
    Ok(device
        .read(LbaRange {
            start: Lba(0),
            count: 1,
        })
        .await?
        .starts_with(SIGNATURE))
}

async fn claim(path: &Path) -> anyhow::Result<Drive> {
    let options = DriveOptions {
        name: Some("read-cache".to_owned()),
        ..DriveOptions::default()
    };
    let drive = Drive::open(path, options).await?;
    expect_available(&drive).await?;
    sign(&drive.device()).await?;
    Ok(drive)
}

/// Refuses a zoned drive, and a drive that has another user.
async fn expect_available(drive: &Drive) -> anyhow::Result<()> {
    if drive.zones().is_some() {
        let path = drive.path().to_owned();
        return Err(DriveError::Zoned { path }.into());
    }
    expect_no_local_user(drive, !is_signed(&drive.device()).await?).await
}

/// Refuses a drive that is too small, or has anything but the signature at either end.
async fn expect_free(device: &Device) -> anyhow::Result<()> {
    let bytes = device.info().bytes();
    ensure!(
        bytes >= BYTES_MIN,
        "it has {bytes} bytes, and needs at least 64 MiB"
    );
    let first = read_mib(device, 0).await?;
    let last = read_mib(device, bytes - MIB).await?;
    let rest = first.strip_prefix(SIGNATURE).unwrap_or(&first);
    ensure!(
        rest.iter().chain(&last[..]).all(|byte| *byte == 0),
        "it holds other data; if the name leads to the right device and that data may be lost, write zeroes to its first and \
         last MiB"
    );
    Ok(())
}

/// Writes the signature to an empty drive.
async fn sign(device: &Device) -> anyhow::Result<()> {
    expect_free(device).await?;
    if !is_signed(device).await? {
        let mut block = AlignedBuf::zeroed(device.info().block_bytes as usize);
        block[..SIGNATURE.len()].copy_from_slice(SIGNATURE);
        device
            .write(Lba(0), &[block.freeze()], Durability::Durable)
            .await?;
    }
    Ok(())
}

async fn read_mib(device: &Device, offset: u64) -> anyhow::Result<Bytes> {
    let block_bytes = u64::from(device.info().block_bytes);
    let range = LbaRange {
        start: Lba(offset / block_bytes),
        count: MIB / block_bytes,
    };
    Ok(device.read(range).await?)
}

#[cfg(test)]
mod tests {
    use weft_block::memory::MemoryDrive;

    use super::*;

    #[tokio::test]
    async fn only_an_empty_drive_or_a_former_cache_is_taken() {
        for lba in [0, 1, 16_383] {
            let device = MemoryDrive::device(BYTES_MIN);
            sign(&device).await.unwrap();
            sign(&device).await.unwrap();
            assert!(weft_block::label::expect_empty(&device).await.is_err());
            let foreign = Bytes::from(vec![7; 4096]);
            device
                .write(Lba(lba), std::slice::from_ref(&foreign), Durability::Cached)
                .await
                .unwrap();
            weft_message::assert_says!(sign(&device).await.unwrap_err(), "holds other data");
            let range = LbaRange {
                start: Lba(lba),
                count: 1,
            };
            assert_eq!(device.read(range).await.unwrap(), foreign);
        }
    }
}
