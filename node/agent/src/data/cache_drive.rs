//! Opens the drive of the read cache, and divides it among the data threads.
//!
//! Its first MiB has a signature, and its last MiB stays zero, so that neither Weft nor the cache overwrites the other, or
//! another program's data. The agent works without a drive that it cannot use.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_block::drive::{Drive, DriveError, DriveOptions, Health, SharedDrive};
use weft_block::{Device, Durability};
use weft_buffer::{AlignedBuf, Bytes};
use weft_incarnation::threads::Thread;
use weft_proto::units::{Lba, LbaRange, MIB};
use weft_state::report::LeftOutDevice;
use weft_volume::read_cache::ReadCache;
use weft_volume::seams::Env;

const SIGNATURE: &[u8] = b"Weft read cache\n";

/// Enough for a part for each of many threads.
const BYTES_MIN: u64 = 64 * MIB;

/// The agent's start does not wait longer for the drive.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The drive that the configuration names, or why it is not used.
pub(super) struct CacheDrive {
    path: String,
    drive: Result<Drive, String>,
}

impl CacheDrive {
    pub(super) async fn open(path: &Path) -> Self {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, claim(path)).await;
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

    /// Returns the finding for `weft health`, if the drive is not used.
    pub(super) fn left_out(&self) -> Option<LeftOutDevice> {
        let cause = match &self.drive {
            Ok(drive) => match &*drive.health().borrow() {
                Health::Gone(reason) => reason.to_string(),
                _ => return None,
            },
            Err(cause) => cause.clone(),
        };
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

async fn claim(path: &Path) -> anyhow::Result<Drive> {
    let options = DriveOptions {
        name: Some("read-cache".to_owned()),
        ..DriveOptions::default()
    };
    let drive = Drive::open(path, options).await?;
    if drive.zones().is_some() {
        return Err(DriveError::Zoned {
            path: path.to_owned(),
        }
        .into());
    }
    sign(&drive.device()).await?;
    Ok(drive)
}

/// Writes the signature to an empty drive, and refuses any drive that has anything else at either end.
async fn sign(device: &Device) -> anyhow::Result<()> {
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
        "it holds other data; if that may be lost, write zeroes to its first and last MiB"
    );
    if !first.starts_with(SIGNATURE) {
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
            assert!(
                sign(&device)
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("holds other data")
            );
            let range = LbaRange {
                start: Lba(lba),
                count: 1,
            };
            assert_eq!(device.read(range).await.unwrap(), foreign);
        }
    }
}
