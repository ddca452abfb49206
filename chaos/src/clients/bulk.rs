//! The bulk data of a scenario: written once behind the blocks of the checked load, and then only read. Hosts never
//! overwrite it, so only the cluster can restore its redundancy. Every byte that is read is compared.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use futures_util::{TryStreamExt as _, stream};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_block::{BlockDevice as _, Durability};
use weft_proto::units::{Lba, LbaRange};

use super::host::Host;
use super::{STUCK, VOLUME_BYTES, Volume, Watch, hosts, on_this_thread};
use crate::history::{BLOCK_BYTES, Block, Value, observe, stamp_into};

/// Blocks of a sequential command: 128 KiB.
const COMMAND_BLOCKS: u32 = 32;
/// Sequential commands in flight to each volume.
const QUEUE_DEPTH: usize = 32;
/// Writes of one block whose latencies are measured.
const TIMED_WRITES: usize = 500;
/// The writer in the header of every block.
const CLIENT: u16 = u16::MAX;
const VERSION: u32 = 1;

/// The bulk data of a run.
#[derive(Clone, Debug)]
pub(crate) struct Bulk {
    volumes: Vec<Volume>,
    /// The same in each volume.
    blocks: Range<u32>,
}

impl Bulk {
    /// Describes `volume_mib` of data in each of `volumes`.
    pub(crate) fn new(volumes: &[Volume], volume_mib: u32) -> Self {
        let first = (VOLUME_BYTES / BLOCK_BYTES as u64) as u32;
        Self {
            volumes: volumes.to_vec(),
            blocks: first..first + volume_mib * ((1 << 20) / BLOCK_BYTES as u32),
        }
    }

    /// Returns its size over all volumes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.volumes.len() * self.blocks.len() * BLOCK_BYTES) as u64
    }

    /// Writes it sequentially, to all volumes at once. Returns how long that took, without connecting.
    pub(crate) fn write(
        &self,
        paths: &[SocketAddr],
        is_interrupted: impl Fn() -> bool,
    ) -> anyhow::Result<Duration> {
        self.for_each_command(paths, async |host, volume, start| {
            ensure!(!is_interrupted(), "interrupted");
            write(host, volume, start, COMMAND_BLOCKS).await
        })
    }

    /// Writes the first blocks of one volume again, one at a time, and returns the latencies.
    pub(crate) fn time_small_writes(&self, paths: &[SocketAddr]) -> anyhow::Result<Vec<Duration>> {
        on_this_thread(async {
            let hosts = self.connect(paths).await?;
            let mut latencies = Vec::new();
            for lba in self.blocks.clone().take(TIMED_WRITES) {
                let started = Instant::now();
                write(&hosts[0], &self.volumes[0], lba, 1).await?;
                latencies.push(started.elapsed());
            }
            Ok(latencies)
        })
    }

    /// Reads and compares all of it.
    pub(crate) fn verify(&self, paths: &[SocketAddr]) -> anyhow::Result<()> {
        let verify =
            async |host: &Host, volume: &Volume, start| read(host, volume, start, COMMAND_BLOCKS).await;
        self.for_each_command(paths, verify).map(drop)
    }

    /// Reads and compares random blocks until the run stops, with one command in flight to each volume.
    pub(crate) fn read_at_random(&self, seed: u64, think_max: Duration, watch: &Watch) -> anyhow::Result<()> {
        on_this_thread(async {
            let hosts = self.connect(&watch.paths()).await?;
            let readers = hosts.iter().zip(&self.volumes).map(async |(host, volume)| {
                let mut random = SmallRng::seed_from_u64(seed ^ u64::from(volume.index));
                while watch.may_submit().await {
                    host.follow(watch).await;
                    let count = [1, 1, 4, COMMAND_BLOCKS][random.random_range(0..4)];
                    let start = random.random_range(self.blocks.start..=self.blocks.end - count);
                    let ticket = watch.timeline.submit(volume.index, false);
                    let outcome = read(host, volume, start, count).await;
                    watch.timeline.complete(ticket, outcome.is_ok());
                    outcome?;
                    tokio::time::sleep(random.random_range(Duration::ZERO..=think_max)).await;
                }
                anyhow::Ok(())
            });
            futures_util::future::join_all(readers)
                .await
                .into_iter()
                .collect()
        })
    }

    async fn connect(&self, paths: &[SocketAddr]) -> anyhow::Result<Vec<Host>> {
        let connect = async |volume: &Volume| {
            let number = hosts(volume.index).last().expect("a volume has hosts");
            Host::connect(number, volume, paths).await
        };
        try_join_all(self.volumes.iter().map(connect)).await
    }

    /// Runs `command` for the first block of each sequential command, and returns how long all of them took.
    fn for_each_command(
        &self,
        paths: &[SocketAddr],
        command: impl AsyncFn(&Host, &Volume, u32) -> anyhow::Result<()>,
    ) -> anyhow::Result<Duration> {
        on_this_thread(async {
            let hosts = self.connect(paths).await?;
            let command = &command;
            let started = Instant::now();
            let passes = hosts.iter().zip(&self.volumes).map(|(host, volume)| {
                let starts = self.blocks.clone().step_by(COMMAND_BLOCKS as usize).map(Ok);
                stream::iter(starts)
                    .try_for_each_concurrent(QUEUE_DEPTH, move |start| command(host, volume, start))
            });
            try_join_all(passes).await?;
            Ok(started.elapsed())
        })
    }
}

fn block(volume: &Volume, lba: u32) -> Block {
    let volume = volume.index;
    Block { volume, lba }
}

async fn write(host: &Host, volume: &Volume, start: u32, count: u32) -> anyhow::Result<()> {
    let mut data = vec![0; count as usize * BLOCK_BYTES];
    for (lba, bytes) in (start..).zip(data.chunks_mut(BLOCK_BYTES)) {
        stamp_into(bytes, block(volume, lba), CLIENT, VERSION);
    }
    let written = host
        .device()
        .write(Lba(start.into()), &[data.into()], Durability::Cached);
    let written = async { anyhow::Ok(tokio::time::timeout(STUCK, written).await??) }.await;
    written.with_context(|| format!("write blocks {start}+{count} of volume {}", volume.name))
}

async fn read(host: &Host, volume: &Volume, start: u32, count: u32) -> anyhow::Result<()> {
    let data = host.device().read(LbaRange {
        start: Lba(start.into()),
        count: count.into(),
    });
    let data = async { anyhow::Ok(tokio::time::timeout(STUCK, data).await??) }.await;
    let data = data.with_context(|| format!("read blocks {start}+{count} of volume {}", volume.name))?;
    for (index, lba) in (start..start + count).enumerate() {
        let bytes = data.get(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES);
        let found = observe(block(volume, lba), bytes.unwrap_or_default());
        let expected = Value::Written {
            client: CLIENT,
            version: VERSION,
        };
        ensure!(
            found == expected,
            "block {lba} of volume {} holds {found:?}, not the data that was written",
            volume.name
        );
    }
    Ok(())
}
