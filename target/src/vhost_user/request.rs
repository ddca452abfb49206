//! The virtio block device: its features, its configuration space, and the execution of one request.

use std::cell::RefCell;
use std::time::Instant;

use weft_block::{BlockError, Device, DeviceInfo, Durability};
use weft_buffer::AlignedBuf;
use weft_proto::units::{Lba, LbaRange};

use super::chain::Chain;
use super::memory::Memory;
use crate::guest::memory::Fault;
use crate::metrics::{self, Op};

/// SEG_MAX, BLK_SIZE, TOPOLOGY, MQ, DISCARD and WRITE_ZEROES. Without FLUSH a guest knows that every write is durable.
pub(super) const FEATURES: u64 = 1 << 2 | 1 << 6 | 1 << 10 | 1 << 12 | 1 << 13 | 1 << 14;

/// Most queues of a device.
pub(super) const QUEUES_MAX: u16 = 256;

/// The data that a request holds at a time. Longer ones are executed in steps.
pub(super) const STEP_BYTES: u64 = 512 << 10;

/// Requests count in these, whatever the block size is.
const SECTOR_BYTES: u64 = 512;
const HEADER_BYTES: u64 = 16;
const SERIAL_BYTES: usize = 20;

/// Limits of a discard or a Write Zeroes: ranges, and sectors of each.
const RANGES_MAX: u32 = 256;
const RANGE_SECTORS_MAX: u32 = 1 << 21;

/// What the requests of one connection share.
pub(super) struct Disk {
    pub(super) memory: RefCell<Memory>,
    /// Gone when the connection has ended.
    pub(super) device: RefCell<Option<Device>>,
    pub(super) serial: String,
}

/// The status of a request that has failed.
#[derive(Clone, Copy)]
enum Failure {
    Io = 1,
    Unsupported = 2,
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        tracing::debug!(%fault, "a request's buffer is outside guest memory; failing it");
        Self::Io
    }
}

impl From<BlockError> for Failure {
    fn from(error: BlockError) -> Self {
        tracing::debug!(%error, "the device has failed a request");
        Self::Io
    }
}

/// Returns the configuration space.
pub(super) fn config(info: &DeviceInfo) -> [u8; 60] {
    let mut config = [0; 60];
    let mut put = |at: usize, bytes: &[u8]| config[at..at + bytes.len()].copy_from_slice(bytes);
    let blocks_per_page = (4096 / info.block_bytes).max(1);
    put(0, &(info.bytes() / SECTOR_BYTES).to_le_bytes());
    // With its header and its status, a request fits QEMU's default queue.
    put(12, &126u32.to_le_bytes());
    put(20, &info.block_bytes.to_le_bytes());
    put(24, &[blocks_per_page.ilog2() as u8]);
    put(26, &(blocks_per_page as u16).to_le_bytes());
    put(34, &QUEUES_MAX.to_le_bytes());
    put(
        36,
        [RANGE_SECTORS_MAX, RANGES_MAX, 8, RANGE_SECTORS_MAX, 1]
            .map(u32::to_le_bytes)
            .as_flattened(),
    );
    put(56, &[1]);
    config
}

impl Disk {
    /// Executes a request, and writes its status. Returns the bytes that were written into the guest's buffers.
    pub(super) async fn execute(&self, chain: Chain) -> u32 {
        let began = Instant::now();
        metrics::command_started();
        let (mut header, room) = ([0; HEADER_BYTES as usize], chain.writable.bytes.saturating_sub(1));
        let is_whole =
            chain.writable.bytes > 0 && chain.readable.read(&self.memory.borrow(), 0, &mut header).is_ok();
        let header = u128::from_le_bytes(header);
        let (sector, sent) = (
            (header >> 64) as u64,
            chain.readable.bytes.saturating_sub(HEADER_BYTES),
        );
        let (op, outcome) = match header as u32 {
            _ if !is_whole => (Op::Other, Err(Failure::Io)),
            0 => (Op::Read, self.read(&chain, sector, room).await.map(|()| room)),
            1 => (Op::Write, self.write(&chain, sector, sent).await.map(|()| 0)),
            4 => (Op::Flush, Ok(0)),
            8 => (Op::Admin, self.identify(&chain, room)),
            11 => (Op::Deallocate, self.clear(&chain, sent, false).await.map(|()| 0)),
            13 => (Op::WriteZeroes, self.clear(&chain, sent, true).await.map(|()| 0)),
            _ => (Op::Other, Err(Failure::Unsupported)),
        };
        let (status, written) = outcome.map_or_else(|failure| (failure as u8, 0), |written| (0, written));
        metrics::command_completed(op, status == 0, sent + written, began.elapsed());
        let told = chain.writable.write(&self.memory.borrow(), room, &[status]);
        u32::try_from(written + u64::from(told.is_ok())).unwrap_or(u32::MAX)
    }

    /// Begins an operation. No future keeps the device, so that it ends with the connection.
    fn with_device<T>(&self, start: impl FnOnce(&Device) -> T) -> Result<T, Failure> {
        self.device.borrow().as_ref().map(start).ok_or(Failure::Io)
    }

    /// Returns the blocks of `bytes` bytes from `sector`.
    fn range(&self, sector: u64, bytes: u64) -> Result<LbaRange, Failure> {
        let info = self.with_device(|device| device.info())?;
        let (offset, block) = (
            sector.checked_mul(SECTOR_BYTES).ok_or(Failure::Io)?,
            u64::from(info.block_bytes),
        );
        let range = LbaRange {
            start: Lba(offset / block),
            count: bytes / block,
        };
        info.check_range(range)?;
        (offset.is_multiple_of(block) && bytes.is_multiple_of(block))
            .then_some(range)
            .ok_or(Failure::Io)
    }

    async fn read(&self, chain: &Chain, sector: u64, bytes: u64) -> Result<(), Failure> {
        self.range(sector, bytes)?;
        for at in (0..bytes).step_by(STEP_BYTES as usize) {
            let range = self.range(sector + at / SECTOR_BYTES, STEP_BYTES.min(bytes - at))?;
            let data = self.with_device(|device| device.read(range))?.await?;
            chain.writable.write(&self.memory.borrow(), at, &data)?;
        }
        Ok(())
    }

    async fn write(&self, chain: &Chain, sector: u64, bytes: u64) -> Result<(), Failure> {
        let start = self.range(sector, bytes)?.start;
        let block = u64::from(self.with_device(|device| device.info())?.block_bytes);
        let mut at = 0;
        while at < bytes {
            // Steps end at multiples of 4 KiB, whose writes are atomic.
            let length = (STEP_BYTES - (sector * SECTOR_BYTES + at) % 4096).min(bytes - at);
            let mut data = AlignedBuf::new(length as usize);
            chain
                .readable
                .read(&self.memory.borrow(), HEADER_BYTES + at, &mut data)?;
            self.with_device(|device| {
                device.write(Lba(start.0 + at / block), &[data.freeze()], Durability::Durable)
            })?
            .await?;
            at += length;
        }
        Ok(())
    }

    fn identify(&self, chain: &Chain, room: u64) -> Result<u64, Failure> {
        let mut serial = self.serial.as_bytes().to_vec();
        serial.resize(SERIAL_BYTES.min(room as usize), 0);
        chain.writable.write(&self.memory.borrow(), 0, &serial)?;
        Ok(serial.len() as u64)
    }

    /// Executes a discard or a Write Zeroes, whose data is `bytes` bytes of ranges.
    async fn clear(&self, chain: &Chain, bytes: u64, zeroes: bool) -> Result<(), Failure> {
        const UNMAP: u32 = 1;
        if !bytes.is_multiple_of(16) || bytes / 16 > RANGES_MAX.into() {
            return Err(Failure::Io);
        }
        let mut list = vec![0; bytes as usize];
        chain
            .readable
            .read(&self.memory.borrow(), HEADER_BYTES, &mut list)?;
        let mut ranges = Vec::new();
        for entry in list
            .as_chunks::<16>()
            .0
            .iter()
            .map(|entry| u128::from_le_bytes(*entry))
        {
            let (sector, sectors, flags) = (entry as u64, (entry >> 64) as u32, (entry >> 96) as u32);
            if flags > if zeroes { UNMAP } else { 0 } {
                return Err(Failure::Unsupported);
            }
            ranges.push(self.range(sector, u64::from(sectors) * SECTOR_BYTES)?);
        }
        if !zeroes {
            return Ok(self.with_device(|device| device.deallocate(ranges))?.await?);
        }
        for range in ranges {
            self.with_device(|device| device.write_zeroes(range, true, Durability::Durable))?
                .await?;
        }
        Ok(())
    }
}
