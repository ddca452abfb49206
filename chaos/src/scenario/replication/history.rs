//! A host whose every write waits for the previous write, across the volumes of a group, and the check of a copy against its writes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use weft_block::{BlockDevice as _, Durability};
use weft_initiator::{Multipath, MultipathOptions};
use weft_proto::nqn::Nqn;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use crate::clients::connect_options;

pub(super) const VOLUMES: [&str; 2] = ["data", "log"];
pub(super) const VOLUME_BYTES: u64 = 8 << 20;
const BLOCKS: u64 = VOLUME_BYTES / BLOCK_BYTES as u64;

/// One command in this many is a TRIM, of `TRIM_BLOCKS`.
const TRIM_EVERY: u64 = 31;
const TRIM_BLOCKS: u64 = 16;

/// The host outwaits every fault.
const IO_TIMEOUT: Duration = Duration::from_secs(600);
const THINK: Duration = Duration::from_millis(2);

/// A command of the host. The number, which is never 0 and never repeats, decides the volume, the blocks and the data.
#[derive(Clone, Copy)]
struct Write(u64);

impl Write {
    fn volume(self) -> usize {
        self.0 as usize % VOLUMES.len()
    }

    fn is_trim(self) -> bool {
        self.0.is_multiple_of(TRIM_EVERY)
    }

    fn range(self) -> LbaRange {
        let count = if self.is_trim() { TRIM_BLOCKS } else { 1 };
        let start = (self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (BLOCKS - count);
        LbaRange {
            start: Lba(start),
            count,
        }
    }
}

fn block_of(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(BLOCK_BYTES / size_of::<u64>())
}

#[derive(Default)]
struct Writes {
    /// In order. The last write may be in flight.
    submitted: Vec<Write>,
    acknowledged: usize,
    last_number: u64,
}

/// The writes that have led to the primary's contents.
#[derive(Clone, Default)]
pub(super) struct History(Arc<Mutex<Writes>>);

impl History {
    fn writes(&self) -> MutexGuard<'_, Writes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.writes().acknowledged
    }

    /// Forgets the writes that a forced promotion has left behind. No host may run.
    pub(super) fn truncate(&self, count: usize) {
        let mut writes = self.writes();
        writes.submitted.truncate(count);
        writes.acknowledged = count;
    }

    fn submit(&self) -> Write {
        let mut writes = self.writes();
        writes.last_number += 1;
        let write = Write(writes.last_number);
        writes.submitted.push(write);
        write
    }

    /// Returns the largest number of writes after which the volumes had these `images`.
    pub(super) fn writes_in(&self, images: &[Vec<u8>]) -> anyhow::Result<usize> {
        let mut found = Vec::new();
        for block in images.iter().flat_map(|image| image.chunks(BLOCK_BYTES)) {
            let number = u64::from_le_bytes(*block.first_chunk().context("a short block")?);
            ensure!(
                block == block_of(number),
                "block {} is not what any write has written",
                found.len()
            );
            found.push(number);
        }
        let mut model = vec![0; found.len()];
        let mut differing = found.iter().filter(|number| **number != 0).count();
        let mut equal_after = (differing == 0).then_some(0);
        for (index, write) in self.writes().submitted.iter().enumerate() {
            let range = write.range();
            let first = write.volume() * BLOCKS as usize + range.start.0 as usize;
            for block in first..first + range.count as usize {
                differing -= usize::from(model[block] != found[block]);
                model[block] = if write.is_trim() { 0 } else { write.0 };
                differing += usize::from(model[block] != found[block]);
            }
            if differing == 0 {
                equal_after = Some(index + 1);
            }
        }
        equal_after.context("the primary never had these contents")
    }
}

/// The paths and the subsystem of each volume.
pub(super) struct Paths {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) subnqns: Vec<Nqn>,
}

pub(super) struct Host {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<u64>>,
}

impl Host {
    pub(super) fn start(history: &History, paths: Paths) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let is_stopped = Arc::clone(&stop);
        let history = history.clone();
        let work =
            move || tokio::runtime::LocalRuntime::new()?.block_on(write(&history, &paths, &is_stopped));
        Self {
            stop,
            thread: std::thread::spawn(work),
        }
    }

    /// Waits for the write in flight, and returns the number of commands.
    pub(super) fn stop(self) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the host has panicked"))?
    }
}

async fn write(history: &History, paths: &Paths, is_stopped: &AtomicBool) -> anyhow::Result<u64> {
    let mut devices = Vec::new();
    for subnqn in &paths.subnqns {
        let options = MultipathOptions {
            retry_timeout: IO_TIMEOUT,
            ..MultipathOptions::new(
                connect_options(0, paths.addresses[0], subnqn),
                paths.addresses.clone(),
                1,
            )
        };
        devices.push(
            Multipath::connect(options)
                .await
                .context("the host cannot connect")?,
        );
    }
    let mut commands = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        let write = history.submit();
        let device = &devices[write.volume()];
        let done = if write.is_trim() {
            device.deallocate(vec![write.range()])
        } else {
            device.write(
                write.range().start,
                &[block_of(write.0).into()],
                Durability::Durable,
            )
        };
        done.await.context("the host has got an I/O error")?;
        history.writes().acknowledged += 1;
        commands += 1;
        tokio::time::sleep(THINK).await;
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_a_later_write_but_without_an_earlier_write_is_refused() {
        let history = History::default();
        let writes = [(); 3].map(|()| history.submit());
        let images = |applied: &[Write]| {
            let mut images = vec![vec![0; VOLUME_BYTES as usize]; 2];
            for write in applied {
                let start = write.range().start.0 as usize * BLOCK_BYTES;
                images[write.volume()][start..][..BLOCK_BYTES].copy_from_slice(&block_of(write.0));
            }
            images
        };
        assert_eq!(history.writes_in(&images(&writes[..2])).unwrap(), 2);
        assert!(history.writes_in(&images(&[writes[0], writes[2]])).is_err());
    }
}
