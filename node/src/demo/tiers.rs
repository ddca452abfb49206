//! The demo's tiered volume: a mirror on drives of the class `scm`, before 4+2 on QLC with an indirection unit of 64 KiB.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use weft_block::{Device, Durability};
use weft_buffer::Bytes;
use weft_client::{DriveSource, DriveSpec, PoolTiers, VolumeSpec};
use weft_proto::media::Media;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};

use super::{Demo, STEP_TIMEOUT};

const VOLUME: &str = "demo-tiered";
const DRIVE_BYTES: u64 = 256 * MIB;

/// The volume is written in so many commands of 1 MiB. Then one block in eight is overwritten.
const LARGE_WRITES: u64 = 16;
const MIB_BLOCKS: u64 = MIB / BLOCK_BYTES as u64;
const BLOCKS: u64 = LARGE_WRITES * MIB_BLOCKS;

impl Demo<'_> {
    /// Adds the drives and the pools, writes and checks a volume there, and removes it all again.
    pub(super) async fn write_through_tiers(&mut self) -> anyhow::Result<()> {
        self.insist(&["pool", "set", "default", "--class", "tlc"]).await?;
        let mut drives = self.add_drives(6, Media::LARGE_QLC).await?;
        drives.extend(self.add_drives(3, Media::SCM).await?);
        self.insist(&["pool", "create", "fast", "--class", "scm", "--ec", "1+2"])
            .await?;
        self.insist(&[
            "pool",
            "create",
            "bulk",
            "--class",
            "qlc",
            "--ec",
            "4+2",
            "--fast-pool",
            "fast",
        ])
        .await?;
        let client = self.client.clone().with_timeout(STEP_TIMEOUT);
        let mut spec = VolumeSpec::new(VOLUME, BLOCKS * BLOCK_BYTES as u64);
        spec.options.pool = Some("bulk".to_owned());
        client
            .create_volume(&spec)
            .await
            .context("create the tiered volume")?;

        let host = self.connect_host(VOLUME).await?;
        let written_bytes = write_and_compare(&host.device()).await?;
        self.report.tiers = Some(self.tiers_after(written_bytes).await?);
        drop(host);

        client
            .delete_volume(VOLUME, true)
            .await
            .context("delete the tiered volume")?;
        for pool in ["bulk", "fast"] {
            self.insist(&["pool", "delete", pool]).await?;
        }
        for drive in drives {
            self.insist(&["drive", "remove", &drive]).await?;
        }
        Ok(())
    }

    /// Gives each of the first `count` nodes a drive, and returns their names.
    async fn add_drives(&self, count: usize, media: Media) -> anyhow::Result<Vec<String>> {
        let client = self.client.clone().with_timeout(STEP_TIMEOUT);
        let mut names = Vec::new();
        for agent in &self.agents.list[..count] {
            let path = agent
                .config
                .data_dir
                .with_file_name(format!("{}.img", media.class));
            weft_block::drive::create_file(&path, DRIVE_BYTES)?;
            let mut spec = DriveSpec::new(DriveSource::Local {
                agent: agent.config.control_listen.to_string(),
                path,
            });
            spec.class = media.class;
            spec.indirection_unit = Some(media.unit);
            names.push(client.add_drive(&spec).await.context("add a drive")?.name);
        }
        Ok(names)
    }

    /// Returns the counts of the tiers, once the volume's owner has reported `written_bytes`.
    async fn tiers_after(&self, written_bytes: u64) -> anyhow::Result<PoolTiers> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let status = self.client.status().await.context("read the status")?;
            let tiers = status.pools.into_iter().find_map(|pool| pool.tiers);
            if let Some(tiers) =
                tiers.filter(|tiers| tiers.host_written_bytes >= written_bytes || Instant::now() >= deadline)
            {
                return Ok(tiers);
            }
            ensure!(Instant::now() < deadline, "the status shows no tiers");
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }
}

/// Returns the contents of `count` blocks from `start` on, before or after the overwrites.
fn contents(start: u64, count: u64, is_overwritten: bool) -> Bytes {
    let word = |lba: u64| (lba + 1) << 1 | u64::from(is_overwritten && lba.is_multiple_of(8));
    Vec::from_iter((start..start + count).flat_map(|lba| word(lba).to_le_bytes().repeat(BLOCK_BYTES / 8)))
        .into()
}

/// Returns the bytes that it has written.
async fn write_and_compare(device: &Device) -> anyhow::Result<u64> {
    let starts = || (0..LARGE_WRITES).map(|number| number * MIB_BLOCKS);
    let write = |start, count| {
        device.write(
            Lba(start),
            &[contents(start, count, count == 1)],
            Durability::Cached,
        )
    };
    stream::iter(starts())
        .map(|start| write(start, MIB_BLOCKS))
        .buffer_unordered(4)
        .try_collect::<()>()
        .await?;
    // An odd stride reaches each of them once.
    let scattered = (0..BLOCKS / 8).map(|number| number * 167 * 8 % BLOCKS);
    stream::iter(scattered)
        .map(|lba| write(lba, 1))
        .buffer_unordered(16)
        .try_collect::<()>()
        .await?;
    for start in starts() {
        let read = device
            .read(LbaRange {
                start: Lba(start),
                count: MIB_BLOCKS,
            })
            .await?;
        ensure!(
            read == contents(start, MIB_BLOCKS, true),
            "the tiered volume differs from the data written"
        );
    }
    Ok((BLOCKS + BLOCKS / 8) * BLOCK_BYTES as u64)
}
