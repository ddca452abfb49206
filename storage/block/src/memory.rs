//! A drive in memory, for tests, benchmarks and other callers that need a device without a medium.
//!
//! The drive keeps the crate's contract exactly. It allocates a chunk of `CHUNK_BYTES` when a block in that chunk is first
//! written, and keeps the chunk until the drive is dropped, so overwrites cost no allocation. Blocks that were never
//! written, or were deallocated, read as zeroes.
//!
//! A read lends the drive's own memory to the caller, without a copy. Lent memory never changes: a page that is overwritten
//! while it is lent moves to a separate buffer, until it is overwritten again. Writes are copied in, so the drive keeps no
//! receive buffer alive. Measured: zero-copy reads give a target 15 % more reads at depth 128.
//!
//! The data does not survive the process. No completed write is less durable than another, so the drive reports no volatile
//! write cache.
#![expect(
    unsafe_code,
    reason = "memory of which some pages are lent while others are written"
)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use crate::copy::{Stores, fetch_first};
use crate::huge::HugeMemory;
use crate::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};

/// Longest transfer, the same as for a drive on a file.
const TRANSFER_BYTES_MAX: u32 = 1 << 20;

/// The unit of allocation. The kernel backs the memory page by page, as it is touched.
const CHUNK_BYTES: usize = 8 << 20;

const CHUNK_PAGES: usize = CHUNK_BYTES / BLOCK_BYTES;

static ZERO_PAGE: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A block device that keeps its data in memory.
pub struct MemoryDrive {
    info: DeviceInfo,
    stores: Stores,
    /// The allocated chunks by number. Chunk n holds the bytes from n × [`CHUNK_BYTES`].
    chunks: RefCell<BTreeMap<u64, Chunk>>,
}

/// An allocated part of the drive, divided into pages of [`BLOCK_BYTES`].
struct Chunk {
    memory: Rc<Memory>,
    /// One bit for each page that holds data. Any other page reads as zeroes, whatever its memory contains.
    written: [u64; CHUNK_PAGES / 64],
    /// Pages that were overwritten while their memory was lent.
    moved: BTreeMap<usize, Bytes>,
    /// Pages with non-temporal stores pending, which need [`Stores::settle`] before any access. Page n has bit n modulo 64.
    unsettled: Cell<u64>,
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.settle(0..CHUNK_PAGES);
    }
}

/// The [`CHUNK_BYTES`] of memory of a chunk, and the number of loans of each page. A count is one byte, so that many counts
/// share a cache line: every read and write, anywhere on the drive, accesses a count.
///
/// Invariant: only the chunk's owner writes, and never to a page that is lent.
struct Memory {
    pages: HugeMemory,
    stores: Stores,
    lent: Box<[Cell<u8>]>,
}

impl Memory {
    fn new(stores: Stores) -> Self {
        Self {
            pages: HugeMemory::zeroed(CHUNK_BYTES),
            stores,
            lent: (0..CHUNK_PAGES).map(|_| Cell::new(0)).collect(),
        }
    }

    fn is_lent(&self, page: usize) -> bool {
        self.lent[page].get() > 0
    }

    /// Returns the bytes in `range`.
    ///
    /// # Safety
    /// Nothing in the range may be written while the slice lives.
    unsafe fn bytes(&self, range: Range<usize>) -> &[u8] {
        assert!(range.start <= range.end && range.end <= CHUNK_BYTES);
        // SAFETY: the range is within the allocation, which is initialised. The caller guarantees that it is not written.
        unsafe { std::slice::from_raw_parts(self.pages.start().as_ptr().add(range.start), range.len()) }
    }

    /// Prefetches the first bytes at `at` for the next copy, if `at` lies within this chunk.
    fn fetch_ahead(&self, at: usize) {
        if at < CHUNK_BYTES {
            fetch_first(self.pages.start().as_ptr().wrapping_add(at));
        }
    }

    /// Copies `data` to `at`.
    ///
    /// # Safety
    /// The caller must be the chunk's owner, and no slice of the destination may exist, so none of its pages may be lent.
    /// The destination must not be accessed before [`Stores::settle`].
    unsafe fn write(&self, at: usize, data: &[u8]) {
        assert!(at + data.len() <= CHUNK_BYTES);
        // SAFETY: the destination is within the allocation, and the caller guarantees exclusive access to it.
        unsafe {
            self.stores
                .copy(data.as_ptr(), self.pages.start().as_ptr().add(at), data.len());
        }
    }
}

/// A range of a chunk that is lent to a reader.
struct Lent {
    memory: Rc<Memory>,
    span: Span,
}

/// A range of a chunk's bytes, packed into one word, so that a `Lent` has two words and is moved in registers.
#[derive(Clone, Copy)]
struct Span(u64);

impl Span {
    fn new(range: &Range<usize>) -> Self {
        Self((range.start as u64) << 32 | range.end as u64)
    }

    fn range(self) -> Range<usize> {
        (self.0 >> 32) as usize..self.0 as u32 as usize
    }
}

const _: () = assert!(CHUNK_BYTES <= u32::MAX as usize);

impl Lent {
    /// Lends `range`. Returns `None` if the loan count of one of its pages is at its maximum.
    fn new(memory: &Rc<Memory>, range: &Range<usize>) -> Option<Self> {
        let counts = &memory.lent[pages(range)];
        if counts.iter().any(|lent| lent.get() == u8::MAX) {
            return None;
        }
        for lent in counts {
            lent.update(|lent| lent + 1);
        }
        Some(Self {
            memory: Rc::clone(memory),
            span: Span::new(range),
        })
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the pages count as lent as long as `self` lives, so they are not written.
        unsafe { self.memory.bytes(self.span.range()) }
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        for lent in &self.memory.lent[pages(&self.span.range())] {
            lent.update(|lent| lent - 1);
        }
    }
}

/// Returns the pages that a range of bytes touches.
fn pages(range: &Range<usize>) -> Range<usize> {
    range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)
}

impl Chunk {
    fn new(stores: Stores) -> Self {
        Self {
            memory: Rc::new(Memory::new(stores)),
            written: [0; CHUNK_PAGES / 64],
            moved: BTreeMap::new(),
            unsettled: Cell::new(0),
        }
    }

    /// Waits for any pending non-temporal stores to `pages`. Call it before every access to them.
    fn settle(&self, mut pages: Range<usize>) {
        let unsettled = self.unsettled.get();
        if unsettled != 0 && pages.any(|page| unsettled >> (page % 64) & 1 == 1) {
            self.memory.stores.settle();
            self.unsettled.set(0);
        }
    }

    /// Returns a chunk in which every page has been touched, so that its memory is resident.
    fn resident(stores: Stores) -> Self {
        let chunk = Self::new(stores);
        for page in 0..CHUNK_PAGES {
            // SAFETY: the chunk is new, so no page is lent.
            unsafe { chunk.memory.write(page * BLOCK_BYTES, &[0xff]) };
        }
        stores.settle();
        chunk
    }

    fn is_written(&self, page: usize) -> bool {
        self.written[page / 64] >> (page % 64) & 1 == 1
    }

    /// Returns the range without a copy. Returns `None` if its data is not contiguous in memory, or has too many loans.
    fn lend(&self, range: Range<usize>) -> Option<Bytes> {
        let mut touched = pages(&range);
        let first = touched.start;
        if touched.len() == 1 {
            let within = range.start % BLOCK_BYTES..range.start % BLOCK_BYTES + range.len();
            if !self.is_written(first) {
                return Some(Bytes::from_static(&ZERO_PAGE[within]));
            }
            if let Some(page) = self.moved.get(&first) {
                return Some(page.slice(within));
            }
        }
        let in_place = touched.clone().all(|page| self.is_written(page))
            && (self.moved.is_empty() || !touched.any(|page| self.moved.contains_key(&page)));
        if !in_place {
            return None;
        }
        self.settle(pages(&range));
        // The data will be copied soon, and a copy prefetches all but its first bytes.
        self.memory.fetch_ahead(range.start);
        Lent::new(&self.memory, &range).map(Bytes::from_owner)
    }

    /// Copies the bytes from `at` into `out`.
    fn read(&self, at: usize, out: &mut [u8]) {
        let mut done = 0;
        while done < out.len() {
            let (page, within) = ((at + done) / BLOCK_BYTES, (at + done) % BLOCK_BYTES);
            let len = (BLOCK_BYTES - within).min(out.len() - done);
            let piece = &mut out[done..done + len];
            if !self.is_written(page) {
                piece.fill(0);
            } else if let Some(moved) = self.moved.get(&page) {
                piece.copy_from_slice(&moved[within..within + len]);
            } else {
                self.settle(page..page + 1);
                // SAFETY: only this thread writes to the chunk, and it does not write until the copy is made.
                piece.copy_from_slice(unsafe { self.memory.bytes(at + done..at + done + len) });
            }
            done += len;
        }
    }

    /// Copies `data` to `at`. `more` says that the bytes after it are written next.
    fn write(&mut self, at: usize, mut data: &[u8], more: bool) {
        let mut to = at;
        while !data.is_empty() {
            let within = to % BLOCK_BYTES;
            let (part, rest) = data.split_at((BLOCK_BYTES - within).min(data.len()));
            if (more || !rest.is_empty()) && self.memory.stores == Stores::Cached {
                self.memory.fetch_ahead(to + part.len());
            }
            self.write_page(to / BLOCK_BYTES, within, part);
            to += part.len();
            data = rest;
        }
    }

    fn write_page(&mut self, page: usize, within: usize, part: &[u8]) {
        if part.len() == BLOCK_BYTES {
            self.put(page, part);
            return;
        }
        // A partial page, which occurs only with 512-byte blocks.
        let mut whole = [0; BLOCK_BYTES];
        self.read(page * BLOCK_BYTES, &mut whole);
        whole[within..within + part.len()].copy_from_slice(part);
        self.put(page, &whole);
    }

    /// Overwrites a whole page with `bytes`.
    fn put(&mut self, page: usize, bytes: &[u8]) {
        self.written[page / 64] |= 1 << (page % 64);
        if self.memory.is_lent(page) {
            let mut copy = AlignedBuf::new(BLOCK_BYTES);
            copy.copy_from_slice(bytes);
            self.moved.insert(page, copy.freeze());
        } else {
            self.settle(page..page + 1);
            // SAFETY: the page is not lent, and only this thread could lend it.
            unsafe { self.memory.write(page * BLOCK_BYTES, bytes) };
            if self.memory.stores == Stores::Streamed {
                self.unsettled.set(self.unsettled.get() | 1 << (page % 64));
            }
            if !self.moved.is_empty() {
                self.moved.remove(&page);
            }
        }
    }

    /// Makes the bytes from `at` to `end` read as zeroes.
    fn zero(&mut self, at: usize, end: usize) {
        for page in pages(&(at..end)) {
            let start = page * BLOCK_BYTES;
            let (from, to) = (at.max(start), end.min(start + BLOCK_BYTES));
            if to - from == BLOCK_BYTES {
                self.written[page / 64] &= !(1 << (page % 64));
                self.moved.remove(&page);
            } else if self.is_written(page) {
                self.write_page(page, from - start, &ZERO_PAGE[..to - from]);
            }
        }
    }
}

impl MemoryDrive {
    /// Returns a drive of `blocks` blocks of `block_bytes` (512 or 4096) bytes, which read as zeroes.
    ///
    /// # Panics
    /// If `block_bytes` is neither 512 nor 4096.
    #[must_use]
    pub fn new(block_bytes: u32, blocks: u64) -> Rc<Self> {
        // The part of the drive that gets written may be small enough for the CPU's caches.
        Self::with_stores(block_bytes, blocks, Stores::Cached)
    }

    fn with_stores(block_bytes: u32, blocks: u64, stores: Stores) -> Rc<Self> {
        assert!(
            matches!(block_bytes, 512 | 4096),
            "a logical block has 512 or 4096 bytes"
        );
        Rc::new(Self {
            info: DeviceInfo {
                block_bytes,
                blocks,
                transfer_bytes_max: TRANSFER_BYTES_MAX,
                volatile_write_cache: false,
                deallocated_reads_zero: true,
            },
            stores,
            chunks: RefCell::default(),
        })
    }

    /// Returns a drive of `bytes` bytes with 4096-byte blocks, as a [`Device`].
    #[must_use]
    pub fn device(bytes: u64) -> Device {
        Self::new(4096, bytes / BLOCK_BYTES as u64)
    }

    /// Like `device`, but allocates and touches all memory at once. This is for benchmarks, in which the first write of a
    /// block should cost the same as any later write.
    #[must_use]
    pub fn preallocated(bytes: u64) -> Device {
        let stores = Stores::into_memory_of(bytes);
        let drive = Self::with_stores(4096, bytes / BLOCK_BYTES as u64, stores);
        let chunks = bytes.div_ceil(CHUNK_BYTES as u64);
        drive
            .chunks
            .borrow_mut()
            .extend((0..chunks).map(|number| (number, Chunk::resident(stores))));
        drive
    }

    /// Returns the bytes that hold data, counted in whole pages.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        let chunks = self.chunks.borrow();
        let pages: u32 = chunks
            .values()
            .flat_map(|chunk| chunk.written.iter().map(|word| word.count_ones()))
            .sum();
        u64::from(pages) * BLOCK_BYTES as u64
    }

    fn byte_range(&self, range: LbaRange) -> (u64, u64) {
        let block_bytes = u64::from(self.info.block_bytes);
        let start = range.start.0 * block_bytes;
        (start, start + range.count * block_bytes)
    }

    fn read_now(&self, range: LbaRange) -> Result<Bytes, BlockError> {
        let len = self.info.check_read(range)?;
        let (start, _) = self.byte_range(range);
        let chunks = self.chunks.borrow();
        let (number, at) = place(start);
        if let Some(lent) = chunks
            .get(&number)
            .filter(|_| at + len <= CHUNK_BYTES && len > 0)
            .and_then(|chunk| chunk.lend(at..at + len))
        {
            return Ok(lent);
        }
        let mut out = AlignedBuf::new(len);
        let mut done = 0;
        while done < len {
            let (number, at) = place(start + done as u64);
            let part = (CHUNK_BYTES - at).min(len - done);
            let piece = &mut out[done..done + part];
            match chunks.get(&number) {
                Some(chunk) => chunk.read(at, piece),
                None => piece.fill(0),
            }
            done += part;
        }
        Ok(out.freeze())
    }

    fn write_now(&self, start: Lba, data: &[Bytes]) -> Result<(), BlockError> {
        let range = self.info.check_write(start, data)?;
        let (mut to, _) = self.byte_range(range);
        let mut chunks = self.chunks.borrow_mut();
        let end = to + data.iter().map(|segment| segment.len() as u64).sum::<u64>();
        for segment in data {
            let mut rest = &segment[..];
            while !rest.is_empty() {
                let (number, at) = place(to);
                let (part, next) = rest.split_at(rest.len().min(CHUNK_BYTES - at));
                let more = to + (part.len() as u64) < end;
                chunks
                    .entry(number)
                    .or_insert_with(|| Chunk::new(self.stores))
                    .write(at, part, more);
                to += part.len() as u64;
                rest = next;
            }
        }
        Ok(())
    }

    fn zero_now(&self, range: LbaRange) -> Result<(), BlockError> {
        self.info.check_range(range)?;
        if range.count == 0 {
            return Ok(());
        }
        let (start, end) = self.byte_range(range);
        let (first, last) = (place(start).0, place(end - 1).0);
        // Only chunks that exist are visited: the range may be as long as the drive.
        for (number, chunk) in self.chunks.borrow_mut().range_mut(first..=last) {
            let base = number * CHUNK_BYTES as u64;
            let from = start.saturating_sub(base) as usize;
            let to = (end - base).min(CHUNK_BYTES as u64) as usize;
            chunk.zero(from, to);
        }
        Ok(())
    }
}

/// Returns the number of the chunk that holds a byte of the drive, and the byte's offset in that chunk.
fn place(byte: u64) -> (u64, usize) {
    let chunk = CHUNK_BYTES as u64;
    (byte / chunk, (byte % chunk) as usize)
}

impl BlockDevice for MemoryDrive {
    fn info(&self) -> DeviceInfo {
        self.info
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        Io::ready(self.read_now(range))
    }

    fn write(&self, start: Lba, data: &[Bytes], _: Durability) -> Io<()> {
        Io::ready(self.write_now(start, data))
    }

    fn write_zeroes(&self, range: LbaRange, _: bool, _: Durability) -> Io<()> {
        Io::ready(self.zero_now(range))
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        // All ranges are checked before any takes effect.
        let checked = ranges.iter().try_for_each(|range| self.info.check_range(*range));
        Io::ready(checked.and_then(|()| ranges.into_iter().try_for_each(|range| self.zero_now(range))))
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn range(start: u64, count: u64) -> LbaRange {
        LbaRange {
            start: Lba(start),
            count,
        }
    }

    #[tokio::test]
    async fn memory_keeps_the_contract() {
        for (block_bytes, stores) in [
            (512, Stores::Cached),
            (4096, Stores::Cached),
            (4096, Stores::Streamed),
        ] {
            testing::conformance(async || {
                let blocks = (16 << 20) / u64::from(block_bytes);
                let drive: Device = MemoryDrive::with_stores(block_bytes, blocks, stores);
                drive
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_read_is_lent_and_not_changed_by_later_writes() {
        let drive = MemoryDrive::new(4096, 64);
        let write = |byte: u8| {
            let data = vec![Bytes::from(vec![byte; 8 * 4096])];
            drive.write(Lba(8), &data, Durability::Durable)
        };
        write(1).await.unwrap();
        let lent = drive.read(range(9, 4)).await.unwrap();
        let again = drive.read(range(9, 4)).await.unwrap();
        assert_eq!(lent.as_ptr(), again.as_ptr(), "the same memory, twice");
        let whole = |byte: u8| {
            let read = drive.read(range(8, 8));
            async move { read.await.unwrap().iter().all(|found| *found == byte) }
        };
        for byte in [2, 3] {
            write(byte).await.unwrap();
            assert!(lent.iter().all(|found| *found == 1));
            assert!(whole(byte).await);
            // A read of a single page is lent from the page's present location.
            let page = drive.read(range(10, 1)).await.unwrap();
            assert!(page.iter().all(|found| *found == byte));
        }
        let at = lent.as_ptr();
        drop((lent, again));
        write(4).await.unwrap();
        assert!(whole(4).await);
        let read = drive.read(range(9, 4)).await.unwrap();
        assert_eq!(read.as_ptr(), at, "back where it was");
    }

    #[tokio::test]
    async fn what_is_lent_more_often_than_can_be_counted_is_copied() {
        let drive = MemoryDrive::new(4096, 64);
        let write = |byte: u8| drive.write(Lba(0), &[Bytes::from(vec![byte; 4096])], Durability::Durable);
        write(1).await.unwrap();
        let mut lent = Vec::new();
        for _ in 0..2 * usize::from(u8::MAX) {
            lent.push(drive.read(range(0, 1)).await.unwrap());
        }
        let place = lent[0].as_ptr();
        let in_place = lent.iter().filter(|page| page.as_ptr() == place).count();
        assert_eq!(in_place, usize::from(u8::MAX));
        write(2).await.unwrap();
        assert!(lent.concat().iter().all(|&byte| byte == 1));
        drop(lent);
        write(3).await.unwrap();
        let page = drive.read(range(0, 1)).await.unwrap();
        assert!(page.as_ptr() == place && page.iter().all(|&byte| byte == 3));
    }

    #[tokio::test]
    async fn deallocated_pages_hold_nothing_and_read_as_zeroes_again() {
        let drive = MemoryDrive::new(4096, 1 << 40);
        let data = vec![Bytes::from(vec![7; 3 * 4096])];
        drive
            .write(Lba(1 << 39), &data, Durability::Cached)
            .await
            .unwrap();
        assert_eq!(drive.written_bytes(), 3 * 4096);
        drive.deallocate(vec![range(0, 1 << 40)]).await.unwrap();
        assert_eq!(drive.written_bytes(), 0);
        let read = drive.read(range(1 << 39, 3)).await.unwrap();
        assert!(read.iter().all(|byte| *byte == 0));
    }

    #[tokio::test]
    async fn a_page_written_in_part_shows_nothing_of_its_former_life() {
        let drive = MemoryDrive::new(512, 1024);
        let data = |byte: u8, blocks: usize| vec![Bytes::from(vec![byte; blocks * 512])];
        drive
            .write(Lba(8), &data(7, 8), Durability::Cached)
            .await
            .unwrap();
        drive.deallocate(vec![range(8, 8)]).await.unwrap();
        drive
            .write(Lba(10), &data(9, 2), Durability::Cached)
            .await
            .unwrap();
        let read = drive.read(range(8, 8)).await.unwrap();
        let expected: Vec<u8> = (0..8)
            .flat_map(|block| [if block / 2 == 1 { 9 } else { 0 }; 512])
            .collect();
        assert!(read == expected);
    }

    #[tokio::test]
    async fn an_operation_may_lie_across_two_pieces_of_memory() {
        let drive = MemoryDrive::new(4096, 1 << 20);
        let start = (CHUNK_BYTES / 4096) as u64 - 2;
        let bytes: Vec<u8> = (0..5 * 4096).map(|at| (at / 77) as u8).collect();
        drive
            .write(Lba(start), &[Bytes::from(bytes.clone())], Durability::Cached)
            .await
            .unwrap();
        assert!(drive.read(range(start, 5)).await.unwrap() == bytes);
        drive.deallocate(vec![range(start + 1, 2)]).await.unwrap();
        let read = drive.read(range(start, 5)).await.unwrap();
        assert!(read[..4096] == bytes[..4096] && read[3 * 4096..] == bytes[3 * 4096..]);
        assert!(read[4096..3 * 4096].iter().all(|byte| *byte == 0));
    }
}
