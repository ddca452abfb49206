//! The volume as a block device of 4 KiB blocks, without a volatile write cache.
//!
//! Every completed write is durable (invariant 1), so `flush` only waits for the lease, and the caller's [`Durability`]
//! makes no difference.

use std::rc::Rc;

use weft_block::{BlockDevice, BlockError, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, BytesMut, List};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::read::BlockRead;
use super::write::Part;
use super::{Engine, lease, read, write};
use crate::seams::Timestamp;
use crate::sync::started;

/// Largest read or write. A stripe header lists 128 blocks, so larger commands span several stripes.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;

impl Engine {
    /// Checks a host's read, and returns when it arrived. `None` if the range is empty.
    #[inline]
    fn admit_read(&self, range: LbaRange) -> Result<Option<Timestamp>, BlockError> {
        if self.info().check_read(range)? == 0 {
            return Ok(None);
        }
        if !self.0.takes_commands() {
            return Err(BlockError::NotReady);
        }
        self.0.write.note_host_read();
        let arrived = self.0.deps.env.recent();
        self.0
            .scheduler
            .note_arrival(arrived, range.count * BLOCK_BYTES as u64);
        Ok(Some(arrived))
    }
}

impl BlockDevice for Engine {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: BLOCK_BYTES as u32,
            blocks: self.0.size_blocks(),
            transfer_bytes_max: TRANSFER_BYTES_MAX,
            volatile_write_cache: false,
            deallocated_reads_zero: true,
        }
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let core = Rc::clone(&self.0);
        let arrived = match self.admit_read(range) {
            Ok(Some(arrived)) => arrived,
            Ok(None) => return Io::ready(Ok(Bytes::new())),
            Err(error) => return Io::ready(Err(error)),
        };
        if range.count == 1
            && core.scheduler.current().is_none()
            && let Some(io) = BlockRead::start(&core, range.start, arrived)
        {
            return io;
        }
        started(async move {
            let result = read::read_range(&core, range).await;
            read::complete_host_read(&core, range, result, arrived).await
        })
    }

    fn read_segments(&self, range: LbaRange) -> Io<List<Bytes>> {
        let core = Rc::clone(&self.0);
        let arrived = match self.admit_read(range) {
            Ok(Some(arrived)) => arrived,
            Ok(None) => return Io::ready(Ok(List::new())),
            Err(error) => return Io::ready(Err(error)),
        };
        started(async move {
            let result = read::read_segments(&core, range).await;
            read::complete_host_read(&core, range, result, arrived).await
        })
    }

    fn write(&self, start: Lba, data: &[Bytes], _durability: Durability) -> Io<()> {
        let core = &self.0;
        let range = match self.info().check_write(start, data) {
            Ok(range) => range,
            Err(error) => return Io::ready(Err(error)),
        };
        if range.count == 0 {
            return Io::ready(Ok(()));
        }
        let bytes = range.count * BLOCK_BYTES as u64;
        if range.count == 1
            && let [block] = data
        {
            return write::submit(core, bytes, [Part::of(start, block.clone())]);
        }
        let mut parts = List::with_capacity(range.count as usize);
        for (lba, block) in (start.0..).zip(split_into_blocks(data)) {
            match (Part::of(Lba(lba), block), parts.last_mut()) {
                (Part::Zeroes(_), Some(Part::Zeroes(range))) => range.count += 1,
                (part, _) => parts.push(part),
            }
        }
        write::submit(core, bytes, parts)
    }

    fn write_zeroes(&self, range: LbaRange, _deallocate: bool, _durability: Durability) -> Io<()> {
        self.deallocate(vec![range])
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        let core = &self.0;
        let mut parts = Vec::with_capacity(ranges.len());
        for range in ranges {
            if let Err(error) = self.info().check_range(range) {
                return Io::ready(Err(error));
            }
            if range.count > 0 {
                parts.push(Part::Zeroes(range));
            }
        }
        write::submit(core, 0, parts)
    }

    fn flush(&self) -> Io<()> {
        let core = Rc::clone(&self.0);
        Io::running(async move {
            lease::wait_until_valid(&core)
                .await
                .map_err(|error| error.to_block(Lba(0)))
        })
    }
}

/// Splits scattered buffers into blocks. Only a block that spans buffers is copied.
fn split_into_blocks(data: &[Bytes]) -> impl Iterator<Item = Bytes> {
    let mut rest = data.iter().filter(|buffer| !buffer.is_empty()).cloned();
    let mut current = Bytes::new();
    std::iter::from_fn(move || {
        if current.is_empty() {
            current = rest.next()?;
        }
        if current.len() >= BLOCK_BYTES {
            return Some(current.split_to(BLOCK_BYTES));
        }
        let mut block = BytesMut::with_capacity(BLOCK_BYTES);
        loop {
            let missing = BLOCK_BYTES - block.len();
            block.extend_from_slice(&current.split_to(missing.min(current.len())));
            if block.len() == BLOCK_BYTES {
                return Some(block.freeze());
            }
            current = rest.next()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_bytes_become_whole_blocks() {
        let bytes: Vec<u8> = (0..3 * BLOCK_BYTES).map(|at| (at / 100) as u8).collect();
        let whole = Bytes::from(bytes.clone());
        let data = vec![
            whole.slice(..10),
            Bytes::new(),
            whole.slice(10..5000),
            whole.slice(5000..),
        ];
        let cut: Vec<Bytes> = split_into_blocks(&data).collect();
        assert_eq!(cut.len(), 3);
        assert_eq!(cut.concat(), bytes);
    }
}
