//! The tests of a drive's reads and writes.
//!
//! They leave the first and the last MiB alone, so a drive that was empty is added without `--force` even after an
//! interrupted check.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use weft_block::{Device, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};

/// Operations in flight.
const DEPTH: usize = 32;

/// The places of a test are this many, evenly spread, and one at each power of two.
const SPREAD_PLACES: u64 = 61;

/// How long one operation may take.
const TIMEOUT: Duration = Duration::from_secs(30);

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Returns offsets of whole MiB. A device that is smaller than it says maps those at powers of two onto each other.
fn places(device: &Device) -> Vec<u64> {
    let inner_mib = device.info().bytes() / MIB - 2;
    let spread = (0..=SPREAD_PLACES).map(|index| index * (inner_mib - 1) / SPREAD_PLACES);
    let powers = (0..u64::BITS)
        .map(|bit| 1 << bit)
        .take_while(|mib| *mib < inner_mib);
    BTreeSet::from_iter(spread.chain(powers))
        .into_iter()
        .map(|mib| (1 + mib) * MIB)
        .collect()
}

fn range(device: &Device, offset: u64, bytes: u64) -> LbaRange {
    let block_bytes = u64::from(device.info().block_bytes);
    LbaRange {
        start: Lba(offset / block_bytes),
        count: bytes / block_bytes,
    }
}

/// Returns the length of the largest transfer that the tests make.
fn largest(device: &Device) -> u64 {
    u64::from(device.info().transfer_bytes_max).min(MIB) / BLOCK * BLOCK
}

fn pattern(seed: u64, offset: u64, bytes: u64) -> Bytes {
    let mut data = vec![0; bytes as usize];
    SmallRng::seed_from_u64(seed ^ offset).fill_bytes(&mut data);
    data.into()
}

async fn finish<T>(what: &str, offset: u64, io: Io<T>) -> anyhow::Result<T> {
    let result = tokio::time::timeout(TIMEOUT, io).await;
    let result = result.map_err(|_| {
        anyhow!(
            "the {what} at byte {offset} has not ended after {} s",
            TIMEOUT.as_secs()
        )
    })?;
    result.with_context(|| format!("the {what} at byte {offset} has failed"))
}

async fn write(device: &Device, offset: u64, data: Bytes, durability: Durability) -> anyhow::Result<()> {
    finish(
        "write",
        offset,
        device.write(range(device, offset, 0).start, &[data], durability),
    )
    .await
}

async fn expect(device: &Device, offset: u64, expected: &[u8], what: &str) -> anyhow::Result<()> {
    let found = finish(
        "read",
        offset,
        device.read(range(device, offset, expected.len() as u64)),
    )
    .await?;
    ensure!(*found == *expected, "the data at byte {offset} is not {what}");
    Ok(())
}

async fn at_all_places(device: &Device, work: impl AsyncFn(u64) -> anyhow::Result<()>) -> anyhow::Result<()> {
    stream::iter(places(device))
        .map(|offset| work(offset))
        .buffer_unordered(DEPTH)
        .try_collect()
        .await
}

/// Runs `work` at each place in turn, and describes the times that it took.
async fn timed(device: &Device, work: impl AsyncFn(u64) -> anyhow::Result<()>) -> anyhow::Result<String> {
    let mut times = Vec::new();
    for offset in places(device) {
        let started = Instant::now();
        work(offset).await?;
        times.push(started.elapsed().as_micros());
    }
    times.sort_unstable();
    let count = times.len();
    Ok(format!(
        "{count} of 4 KiB: median {} µs, slowest {} µs",
        times[count / 2],
        times[count - 1]
    ))
}

pub(super) async fn test_reads(device: &Device) -> anyhow::Result<String> {
    let read = async |offset, bytes| {
        finish("read", offset, device.read(range(device, offset, bytes)))
            .await
            .map(drop)
    };
    let times = timed(device, async |offset| read(offset, BLOCK).await).await?;
    at_all_places(device, async |offset| read(offset, largest(device)).await).await?;
    Ok(times)
}

/// Writes all places before it reads any, and then overwrites one block within each.
pub(super) async fn test_writes(device: &Device) -> anyhow::Result<String> {
    let seed: u64 = rand::random();
    let bytes = largest(device);
    at_all_places(device, async |offset| {
        write(device, offset, pattern(seed, offset, bytes), Durability::Cached).await
    })
    .await?;
    finish("flush", 0, device.flush()).await?;
    let middle = bytes / 2 / BLOCK * BLOCK;
    at_all_places(device, async |offset| {
        let mut expected = pattern(seed, offset, bytes).to_vec();
        expect(
            device,
            offset,
            &expected,
            "what was written; the device loses writes, or is smaller than it says",
        )
        .await?;
        let block = pattern(!seed, offset, BLOCK);
        expected[middle as usize..][..BLOCK_BYTES].copy_from_slice(&block);
        write(device, offset + middle, block, Durability::Cached).await?;
        expect(
            device,
            offset,
            &expected,
            "what was written, after an overwrite of 4 KiB",
        )
        .await
    })
    .await?;
    Ok(format!(
        "{} places, {DEPTH} at a time, read back as written",
        places(device).len()
    ))
}

/// Zeroes and deallocates a block between two that must stay.
pub(super) async fn test_zeroes(device: &Device) -> anyhow::Result<String> {
    let seed: u64 = rand::random();
    at_all_places(device, async |offset| {
        let data = pattern(seed, offset, BLOCK);
        let middle = range(device, offset + BLOCK, BLOCK);
        for is_deallocation in [false, true] {
            for block in 0..3 {
                write(device, offset + block * BLOCK, data.clone(), Durability::Cached).await?;
            }
            if is_deallocation {
                finish("deallocation", offset, device.deallocate(vec![middle])).await?;
            } else {
                finish(
                    "zeroing",
                    offset,
                    device.write_zeroes(middle, false, Durability::Cached),
                )
                .await?;
            }
            if !is_deallocation || device.info().deallocated_reads_zero {
                expect(
                    device,
                    offset + BLOCK,
                    &[0; BLOCK_BYTES],
                    "zeroes, although it was zeroed",
                )
                .await?;
            }
            for neighbour in [offset, offset + 2 * BLOCK] {
                expect(
                    device,
                    neighbour,
                    &data,
                    "what was written, after its neighbour was zeroed",
                )
                .await?;
            }
        }
        Ok(())
    })
    .await?;
    Ok("zeroing and deallocation change only their own blocks".to_owned())
}

pub(super) async fn test_durable_writes(device: &Device) -> anyhow::Result<String> {
    let seed: u64 = rand::random();
    let times = timed(device, async |offset| {
        write(device, offset, pattern(seed, offset, BLOCK), Durability::Durable).await
    })
    .await?;
    at_all_places(device, async |offset| {
        expect(device, offset, &pattern(seed, offset, BLOCK), "what was written").await
    })
    .await?;
    let cache = if device.info().volatile_write_cache {
        "may have a"
    } else {
        "says that it has no"
    };
    Ok(format!("{times}; it {cache} volatile cache"))
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use weft_block::memory::MemoryDrive;
    use weft_block::{BlockDevice, DeviceInfo};

    use super::*;

    /// Says that it has 1 GiB, and wraps around at 64 MiB. Its zeroing takes one block too many.
    struct Counterfeit(Device);

    impl Counterfeit {
        fn wrap(&self, range: LbaRange) -> LbaRange {
            let start = Lba(range.start.0 % self.0.info().blocks);
            LbaRange { start, ..range }
        }
    }

    impl BlockDevice for Counterfeit {
        fn info(&self) -> DeviceInfo {
            let info = self.0.info();
            DeviceInfo {
                blocks: info.blocks * 16,
                ..info
            }
        }

        fn read(&self, range: LbaRange) -> Io<Bytes> {
            self.0.read(self.wrap(range))
        }

        fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
            self.0
                .write(self.wrap(LbaRange { start, count: 0 }).start, data, durability)
        }

        fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
            let count = range.count + 1;
            self.0
                .write_zeroes(self.wrap(LbaRange { count, ..range }), deallocate, durability)
        }

        fn deallocate(&self, _: Vec<LbaRange>) -> Io<()> {
            Io::ready(Ok(()))
        }

        fn flush(&self) -> Io<()> {
            self.0.flush()
        }
    }

    #[tokio::test]
    async fn a_sound_device_passes_and_keeps_its_ends_empty() {
        let device = MemoryDrive::device(66 << 20);
        test_reads(&device).await.unwrap();
        test_writes(&device).await.unwrap();
        test_zeroes(&device).await.unwrap();
        test_durable_writes(&device).await.unwrap();
        weft_block::label::expect_empty(&device).await.unwrap();
    }

    #[tokio::test]
    async fn a_device_that_lies_fails() {
        let device: Device = Rc::new(Counterfeit(MemoryDrive::device(64 << 20)));
        let error = test_writes(&device).await.unwrap_err().to_string();
        weft_message::assert_says!(error, "smaller than it says");
        let error = test_zeroes(&device).await.unwrap_err().to_string();
        weft_message::assert_says!(error, "its neighbour was zeroed");
    }
}
