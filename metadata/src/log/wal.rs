//! The segment files of the write-ahead log. One writer appends records, and flushes once per batch.
//!
//! Once [`Wal::flush`] has returned, [`Wal::open`] finds every record that was appended before the flush, even after a crash
//! or a power loss. Records that were not flushed may be lost, but a record is never found without all earlier records.
//!
//! Each segment is preallocated and zeroed, so that a flush changes no file system metadata and `fdatasync` is enough. A
//! segment's first record repeats all state from earlier segments that is still valid, except the entries. So a segment can
//! be deleted as soon as all its entries are purged.
//!
//! Opening the log cuts off and zeroes a torn tail: records after the last flush that were only partly written. A broken
//! record that must have been flushed is reported as damage, so that an acknowledged record is not dropped silently.
//!
//! This module knows neither Raft nor CBOR, and treats record bodies as bytes. See `docs/format/raft.md`.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use super::record::{self, RecordKind};
use crate::disk::{self, DiskFile};

/// The size of a segment. Guessed: a segment holds a few thousand commands, and is zeroed in a few milliseconds.
pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;

/// The files of one log, open for appending.
#[derive(Debug)]
pub(super) struct Wal {
    directory: PathBuf,
    segment_bytes: u64,
    /// The segments, oldest first. Records are appended to the last segment.
    segments: VecDeque<Segment>,
    file: DiskFile,
    /// The offset of the next batch in the last segment.
    offset: u64,
    /// The preallocated size of the last segment.
    allocated: u64,
    sequence: u64,
    batch: u32,
    /// The batch being collected.
    pending: Vec<u8>,
    /// A write, a flush or the creation of a segment has failed. The files cannot be trusted, so every later flush fails.
    poisoned: bool,
}

#[derive(Clone, Debug)]
struct Segment {
    number: u64,
    path: PathBuf,
    /// The largest index of an entry in the segment, or 0 if the segment has no entry.
    last_index: u64,
}

impl Wal {
    /// Opens the log in `directory`, or creates a log. Calls `found` with every record, in order. `found` returns the index
    /// of an entry, and 0 for any other record.
    pub(super) fn open(
        directory: &Path,
        segment_bytes: u64,
        mut found: impl FnMut(RecordKind, &[u8]) -> io::Result<u64>,
    ) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let numbers = segment_numbers(directory)?;
        let mut replay = Replay::default();
        let mut segments = VecDeque::new();
        let mut last: Option<(Vec<u8>, usize)> = None;
        for (position, &number) in numbers.iter().enumerate() {
            let path = segment_path(directory, number);
            let bytes = std::fs::read(&path)?;
            let is_last = position + 1 == numbers.len();
            check_version(&bytes, 0)?;
            if !replay.goes_on_in(&bytes) {
                // A crash interrupted the creation of this segment, so the segment holds no flushed record.
                if is_last && later_record(&bytes, 0, replay.batch).is_none() {
                    disk::remove(&path)?;
                    // Make the removal durable before appending to the previous segment again, so that the previous segment
                    // is still the last after another crash.
                    disk::sync_directory(directory)?;
                    continue;
                }
                return Err(damaged("a segment does not begin with its first record"));
            }
            let (end, last_index) = replay.read(&bytes, &mut found)?;
            check_version(&bytes, end)?;
            if let Some(at) = later_record(&bytes, end, replay.batch) {
                return Err(damaged(&format!(
                    "segment {number} is broken at {end}, and flushed records follow at {at}"
                )));
            }
            segments.push_back(Segment {
                number,
                path,
                last_index,
            });
            last = Some((bytes, end));
        }

        let (file, offset, allocated) = match (last, segments.back()) {
            (Some((bytes, end)), Some(segment)) => {
                let file = DiskFile::open(&segment.path)?;
                make_durable(&file, &bytes, end)?;
                (file, end as u64, bytes.len() as u64)
            }
            _ => {
                let number = numbers.last().map_or(1, |number| number + 1);
                let path = segment_path(directory, number);
                let file = create(&path, segment_bytes)?;
                segments.push_back(Segment {
                    number,
                    path,
                    last_index: 0,
                });
                (file, 0, segment_bytes)
            }
        };
        Ok(Self {
            directory: directory.to_owned(),
            segment_bytes,
            segments,
            file,
            offset,
            allocated,
            sequence: replay.expected.unwrap_or(1),
            batch: replay.batch.wrapping_add(1),
            pending: Vec::new(),
            poisoned: false,
        })
    }

    /// Whether the last segment still lacks its first record.
    pub(super) fn is_empty(&self) -> bool {
        self.offset == 0 && self.pending.is_empty()
    }

    /// Writes and flushes the first record of a new log.
    pub(super) fn begin(&mut self, first: &[u8]) -> io::Result<()> {
        self.append(RecordKind::SEGMENT, first, 0);
        self.flush()
    }

    /// Adds a record to the batch. `index` is the index of an entry, and 0 for any other record.
    pub(super) fn append(&mut self, kind: RecordKind, body: &[u8], index: u64) {
        record::write(&mut self.pending, kind, self.sequence, self.batch, body);
        self.sequence = self.sequence.wrapping_add(1);
        if let Some(segment) = self.segments.back_mut() {
            segment.last_index = segment.last_index.max(index);
        }
    }

    /// Whether the batch and another record with a body of `body_bytes` would exceed the segment's preallocated space.
    pub(super) fn is_full(&self, body_bytes: usize) -> bool {
        self.offset + (self.pending.len() + record::size(body_bytes)) as u64 > self.allocated
    }

    /// Writes the batch and makes it durable. After an error, every later flush fails.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.poisoned {
            return Err(io::Error::other("the log has failed to flush before"));
        }
        if self.pending.is_empty() {
            return Ok(());
        }
        let written = self
            .file
            .write_all_at(&self.pending, self.offset)
            .and_then(|()| self.file.sync_data());
        if written.is_err() {
            self.poisoned = true;
        }
        written?;
        self.offset += self.pending.len() as u64;
        self.pending.clear();
        self.batch = self.batch.wrapping_add(1);
        Ok(())
    }

    /// Starts a new segment, with `first` as its first record. The batch must be empty.
    pub(super) fn roll(&mut self, first: &[u8]) -> io::Result<()> {
        debug_assert!(self.pending.is_empty(), "a batch lies within one segment");
        let number = self.segments.back().map_or(1, |segment| segment.number + 1);
        let path = segment_path(&self.directory, number);
        let created = create(&path, self.segment_bytes.max(record::size(first.len()) as u64));
        if created.is_err() {
            self.poisoned = true;
        }
        self.file = created?;
        self.allocated = self.file.bytes()?;
        self.offset = 0;
        self.segments.push_back(Segment {
            number,
            path,
            last_index: 0,
        });
        self.append(RecordKind::SEGMENT, first, 0);
        self.flush()
    }

    /// Deletes the oldest segments whose entries are all purged.
    pub(super) fn purge(&mut self, index: u64) -> io::Result<()> {
        while self.segments.len() > 1 && self.segments[0].last_index <= index {
            if let Some(segment) = self.segments.pop_front() {
                disk::remove(&segment.path)?;
                // Sync after each removal: if a crash reordered the removals, the gap between the remaining segments would
                // count as damage.
                disk::sync_directory(&self.directory)?;
            }
        }
        Ok(())
    }

    /// Returns the total size of the segment files.
    pub(super) fn disk_bytes(&self) -> u64 {
        (self.segments.len() as u64 - 1) * self.segment_bytes + self.allocated
    }
}

/// The position of the replay that opens the log.
#[derive(Default)]
struct Replay {
    /// The sequence that the next record must have. `None` before the first record.
    expected: Option<u64>,
    /// The batch number of the last record that was read.
    batch: u32,
}

impl Replay {
    /// Whether the segment in `bytes` starts with a valid first record that continues the sequence read so far.
    fn goes_on_in(&self, bytes: &[u8]) -> bool {
        let follows = |sequence| self.expected.is_none_or(|expected| sequence == expected);
        record::read(bytes).is_some_and(|first| first.kind == RecordKind::SEGMENT && follows(first.sequence))
    }

    /// Passes the records of a segment to `found`. Returns the offset at which they end, and the largest index of an entry.
    fn read(
        &mut self,
        bytes: &[u8],
        found: &mut impl FnMut(RecordKind, &[u8]) -> io::Result<u64>,
    ) -> io::Result<(usize, u64)> {
        let (mut end, mut last_index) = (0, 0);
        while let Some(record) = bytes.get(end..).and_then(record::read) {
            if self.expected.is_some_and(|expected| record.sequence != expected) {
                break;
            }
            self.expected = Some(record.sequence.wrapping_add(1));
            self.batch = record.batch;
            last_index = last_index.max(found(record.kind, record.body)?);
            end += record.bytes;
        }
        Ok((end, last_index))
    }
}

/// Returns the numbers of the segments in `directory`, in order. Fails if the numbers have a gap.
fn segment_numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_suffix(".wal"));
        numbers.extend(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()));
    }
    numbers.sort_unstable();
    if numbers.windows(2).any(|pair| pair[1] != pair[0] + 1) {
        return Err(damaged("a segment between others is missing"));
    }
    Ok(numbers)
}

/// Rewrites the last segment up to `end`, zeroes the rest, and syncs the file.
///
/// The caller of `Wal::open` treats the replayed records as durable, but they may exist only in the page cache. The process
/// may have ended before its flush. Or the flush failed, and the kernel then marked the unwritten pages as clean.
fn make_durable(file: &DiskFile, bytes: &[u8], end: usize) -> io::Result<()> {
    let end = end.min(bytes.len());
    file.write_all_at(&bytes[..end], 0)?;
    if bytes[end..].iter().any(|&byte| byte != 0) {
        zero(file, end as u64, bytes.len() as u64)?;
    }
    file.sync_data()
}

fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:016x}.wal"))
}

/// Creates a zeroed file of `bytes` bytes, and makes the file and its directory entry durable.
fn create(path: &Path, bytes: u64) -> io::Result<DiskFile> {
    let file = DiskFile::create(path)?;
    // Write zeroes instead of only reserving the space, so that a later flush need not change file system metadata.
    zero(&file, 0, bytes)?;
    file.sync_all()?;
    if let Some(directory) = path.parent() {
        disk::sync_directory(directory)?;
    }
    Ok(file)
}

fn zero(file: &DiskFile, from: u64, to: u64) -> io::Result<()> {
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
    let mut at = from;
    while at < to {
        let count = (to - at).min(ZEROES.len() as u64);
        file.write_all_at(&ZEROES[..count as usize], at)?;
        at += count;
    }
    Ok(())
}

/// Returns the offset of the first record header, from `offset` on, that is two or more batches ahead of `batch`. Such a
/// header proves that the record at `offset` had been flushed.
fn later_record(bytes: &[u8], offset: usize, batch: u32) -> Option<usize> {
    (offset..bytes.len()).step_by(record::ALIGN).find(|&at| {
        record::read_header(&bytes[at..])
            .is_some_and(|(_, found)| found.wrapping_sub(batch).wrapping_sub(2) < u32::MAX / 2)
    })
}

/// Fails if the record at `offset` comes from a later release. That record would otherwise be mistaken for a torn tail, and
/// erased with all that follows.
fn check_version(bytes: &[u8], offset: usize) -> io::Result<()> {
    match bytes.get(offset..).and_then(record::unknown_version) {
        Some(version) => Err(super::from_later_release(&format!(
            "a record of version {version}"
        ))),
        None => Ok(()),
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the Raft log is damaged: {what}"),
    )
}
