//! The streams of `rbd export-diff`, which hold the changes between two snapshots of a Ceph image.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write as _};
use std::ops::Range;
use std::path::Path;

use crate::CHUNK_BYTES;
use crate::error::{Result, damaged, refused, truncated};
use crate::sparse::is_zero;
use crate::writer::Sink;

const BANNER: &[u8; 12] = b"rbd diff v1\n";
const NAME_BYTES_MAX: usize = 4096;
const BLOCK_BYTES: usize = 4096;

/// The number of chunks after which a batch ends.
const BATCH_CHUNKS: usize = 32;

/// The pieces and the bytes that a batch may hold. Only a stream that writes the same bytes again and again has more.
const BATCH_PIECES_MAX: usize = 1 << 20;
const BATCH_BYTES_MAX: u64 = 2 * BATCH_CHUNKS as u64 * CHUNK_BYTES;

/// What a stream says before its data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The snapshot to which the changes apply. Without one the stream holds a whole disk.
    pub from: Option<String>,
    /// The snapshot that the changes lead to.
    pub to: Option<String>,
    /// The disk's size afterwards.
    pub bytes: u64,
}

/// The changes of one chunk, in their order. Each has a range of the disk, and the range's data unless that is zeroes.
#[derive(Debug, Default)]
pub struct Patch(Vec<(Range<u64>, Option<Vec<u8>>)>);

impl Patch {
    /// Returns the range of whole blocks of 4096 bytes that covers the changes.
    #[must_use]
    pub fn span(&self) -> Range<u64> {
        let block = BLOCK_BYTES as u64;
        let start = self.0.iter().map(|(range, _)| range.start).min().unwrap_or(0);
        let end = self.0.iter().map(|(range, _)| range.end).max().unwrap_or(0);
        start / block * block..end.next_multiple_of(block)
    }

    /// Changes `contents`, which are those of [`Self::span`].
    pub fn apply(&self, contents: &mut [u8]) {
        let base = self.span().start;
        for (range, data) in &self.0 {
            let place = &mut contents[(range.start - base) as usize..(range.end - base) as usize];
            match data {
                Some(data) => place.copy_from_slice(data),
                None => place.fill(0),
            }
        }
    }
}

/// Reads a stream, which it treats as untrusted.
pub struct Reader {
    input: BufReader<Box<dyn Read + Send>>,
    header: Header,
    /// The tag of the current record.
    tag: u8,
    /// What is left of the current record.
    rest: Range<u64>,
    /// The end of the last chunk that was returned.
    done_bytes: u64,
}

impl Reader {
    /// Reads the header.
    ///
    /// # Errors
    /// `Refused` if the input is something else, or is damaged.
    pub fn open(input: Box<dyn Read + Send>) -> Result<Self> {
        let mut this = Self {
            input: BufReader::new(input),
            header: Header::default(),
            tag: 0,
            rest: 0..0,
            done_bytes: 0,
        };
        if this.array()? != *BANNER {
            return Err(refused(
                "is not from `rbd export-diff`, whose streams begin with `rbd diff v1`",
            ));
        }
        let mut bytes = None;
        loop {
            [this.tag] = this.array()?;
            match this.tag {
                b'f' => this.header.from = Some(this.name()?),
                b't' => this.header.to = Some(this.name()?),
                b's' => bytes = Some(u64::from_le_bytes(this.array()?)),
                _ => break,
            }
        }
        this.header.bytes = bytes
            .filter(|bytes| *bytes < 1 << 62)
            .ok_or_else(|| damaged("it states no size"))?;
        this.start_record()?;
        Ok(this)
    }

    /// Returns the header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.input.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => truncated("it has no end record"),
            _ => error.into(),
        })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut array = [0; N];
        self.fill(&mut array).map(|()| array)
    }

    fn name(&mut self) -> Result<String> {
        let length = u32::from_le_bytes(self.array()?) as usize;
        if length > NAME_BYTES_MAX {
            return Err(damaged(format!("a snapshot's name has {length} bytes")));
        }
        let mut name = vec![0; length];
        self.fill(&mut name)?;
        Ok(String::from_utf8_lossy(&name).into_owned())
    }

    /// Reads what follows the tag.
    fn start_record(&mut self) -> Result<()> {
        match self.tag {
            b'e' if self.input.read(&mut [0])? == 0 => Ok(()),
            b'e' => Err(refused("has data after its end; import one stream at a time")),
            b'w' | b'z' => {
                let offset = u64::from_le_bytes(self.array()?);
                self.rest = offset..offset.saturating_add(u64::from_le_bytes(self.array()?));
                if self.rest.end > self.header.bytes {
                    return Err(damaged(format!(
                        "its change at byte {offset} ends beyond the disk"
                    )));
                }
                Ok(())
            }
            tag => Err(damaged(format!("it has a record of the unknown type {tag:#04x}"))),
        }
    }

    /// Returns the changes of the next chunks in ascending order, and none at the end. No chunk is returned twice.
    ///
    /// # Errors
    /// `Refused` if the stream is damaged, truncated or out of order.
    pub fn next_batch(&mut self) -> Result<Vec<Patch>> {
        let mut batch = BTreeMap::<u64, Patch>::new();
        let (mut pieces, mut bytes) = (0, 0);
        while self.tag != b'e' {
            if self.rest.is_empty() {
                [self.tag] = self.array()?;
                self.start_record()?;
                continue;
            }
            let start = self.rest.start;
            let chunk = start / CHUNK_BYTES;
            if batch.len() >= BATCH_CHUNKS && !batch.contains_key(&chunk) {
                break;
            }
            if start < self.done_bytes || pieces >= BATCH_PIECES_MAX || bytes >= BATCH_BYTES_MAX {
                return Err(refused(format!(
                    "goes back to byte {start}, as the stream of a striped image may; import the output of `rbd export` instead"
                )));
            }
            let end = self.rest.end.min((chunk + 1) * CHUNK_BYTES);
            let mut data = (self.tag == b'w').then(|| vec![0; (end - start) as usize]);
            if let Some(data) = &mut data {
                self.fill(data)?;
                bytes += end - start;
            }
            batch.entry(chunk).or_default().0.push((start..end, data));
            pieces += 1;
            self.rest.start = end;
        }
        if let Some((last, _)) = batch.last_key_value() {
            self.done_bytes = (last + 1) * CHUNK_BYTES;
        }
        Ok(batch.into_values().collect())
    }
}

/// Writes a stream. A regular file appears only in [`Writer::finish`].
pub struct Writer {
    sink: Sink,
    overwrite: bool,
    /// The stream holds a whole disk, so it needs no records of zeroes.
    is_whole: bool,
}

impl Writer {
    /// Opens the destination, and writes the header. The path `-` is standard output.
    ///
    /// # Errors
    /// As [`crate::Writer::create`].
    pub fn create(path: &Path, header: &Header, overwrite: bool) -> io::Result<Self> {
        let mut bytes = BANNER.to_vec();
        for (tag, name) in [(b'f', &header.from), (b't', &header.to)] {
            if let Some(name) = name {
                bytes.extend([&[tag][..], &(name.len() as u32).to_le_bytes(), name.as_bytes()].concat());
            }
        }
        bytes.push(b's');
        bytes.extend(header.bytes.to_le_bytes());
        let sink = Sink::open(path, 0, overwrite)?;
        sink.file().write_all(&bytes)?;
        let is_whole = header.from.is_none();
        Ok(Self {
            sink,
            overwrite,
            is_whole,
        })
    }

    /// Adds the new contents of a range.
    ///
    /// # Errors
    /// If the destination fails.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let zeroes = Vec::from_iter(data.chunks(BLOCK_BYTES).map(is_zero));
        let mut records = Vec::new();
        let mut start = 0;
        for run in zeroes.chunk_by(|one, next| one == next) {
            let end = data.len().min(start + run.len() * BLOCK_BYTES);
            if !(run[0] && self.is_whole) {
                records.push(if run[0] { b'z' } else { b'w' });
                records.extend((offset + start as u64).to_le_bytes());
                records.extend(((end - start) as u64).to_le_bytes());
            }
            if !run[0] {
                records.extend(&data[start..end]);
            }
            start = end;
        }
        self.sink.file().write_all(&records)
    }

    /// Ends the stream, and makes it durable.
    ///
    /// # Errors
    /// As [`crate::Writer::finish`].
    pub fn finish(self) -> io::Result<()> {
        self.sink.file().write_all(b"e")?;
        self.sink.finish(self.overwrite)
    }
}
