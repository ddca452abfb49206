//! Keeps the two labels of a zoned drive, which are written anywhere, as a log of their changes (`docs/format/label.md`).
//!
//! Records go to one of two sequences. When that is full, the other is reset, and starts with a record of the whole image.

use std::sync::{Mutex, PoisonError};

use crc_fast::crc32_iscsi as crc32c;
use weft_buffer::Bytes;
use weft_proto::band::ChunkSize;
use weft_proto::units::{BLOCK_BYTES, MIB};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::layout::{Chunks, LOG_SEQUENCES, Layout, Unsuitable, cut};
use super::pointers::reported_bytes;
use super::sequence::{Sequences, read_raw};
use super::{BLOCK, Condition, OpenError, Zone, ZonedDevice};
use crate::BlockError;

const MAGIC: [u8; 8] = *b"WEFTZLOG";
const VERSION: u32 = 1;

/// Both labels, one after the other.
const IMAGE_BYTES: usize = 2 * MIB as usize;
const IMAGE_BLOCKS: usize = IMAGE_BYTES / BLOCK_BYTES;

/// The part of a sequence that takes records, at most. An agent reads both when it opens the drive.
const SEQUENCE_BYTES_MAX: u64 = 32 * MIB;

/// The start of a record's first block. The stored blocks follow that block.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    /// crc32c of the rest of the block.
    header_crc: U32,
    version: U32,
    number: U64,
    chunk_mib: U32,
    chunks: U32,
    /// The blocks of the image that it changes.
    first: U32,
    count: U32,
    blocks_crc: U32,
    /// A bit for each block of the image. Those that change and are not stored become zeroes.
    stored: [u8; IMAGE_BLOCKS / 8],
}

const CHECKED_FROM: usize = std::mem::offset_of!(Header, version);

/// One change of the image.
pub struct Record<'a> {
    header: Header,
    chunks: Chunks,
    blocks: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the record at the start of `bytes`, if there is a whole one.
    pub fn decode(bytes: &'a [u8]) -> Result<Option<Self>, Unsuitable> {
        let header = bytes.get(..BLOCK_BYTES).and_then(|block| {
            let (header, _) = Header::read_from_prefix(block).ok()?;
            (header.magic == MAGIC && header.header_crc == crc32c(&block[CHECKED_FROM..])).then_some(header)
        });
        match header {
            Some(header) if header.version != VERSION => Err(Unsuitable(format!(
                "its labels are in a log of version {}; run the newer release that wrote it",
                header.version
            ))),
            header => Ok(header.and_then(|header| Self::check(header, &bytes[BLOCK_BYTES..]))),
        }
    }

    fn check(header: Header, rest: &'a [u8]) -> Option<Self> {
        let first = header.first.get() as usize;
        let changed = first..first + header.count.get() as usize;
        let stored = Vec::from_iter((0..IMAGE_BLOCKS).filter(|block| is_set(&header.stored, *block)));
        let blocks = rest.get(..stored.len() * BLOCK_BYTES)?;
        let chunks = Chunks {
            size: ChunkSize::from_mib(header.chunk_mib.get().into())?,
            count: header.chunks.get(),
        };
        let is_valid = changed.end <= IMAGE_BLOCKS
            && stored.iter().all(|block| changed.contains(block))
            && chunks.count > 0
            && header.number < u64::MAX / 2
            && header.blocks_crc == crc32c(blocks);
        is_valid.then_some(Self {
            header,
            chunks,
            blocks,
        })
    }

    /// Makes the change in `image`, which has 2 MiB.
    pub fn apply(&self, image: &mut [u8]) {
        let mut stored = self.blocks.chunks(BLOCK_BYTES);
        let blocks = image.chunks_mut(BLOCK_BYTES).enumerate();
        for (index, block) in blocks
            .skip(self.header.first.get() as usize)
            .take(self.header.count.get() as usize)
        {
            match is_set(&self.header.stored, index)
                .then(|| stored.next())
                .flatten()
            {
                Some(contents) => block.copy_from_slice(contents),
                None => block.fill(0),
            }
        }
    }

    fn is_whole_image(&self) -> bool {
        self.header.count.get() as usize == IMAGE_BLOCKS
    }
}

fn is_set(bits: &[u8], index: usize) -> bool {
    bits[index / 8] & (1 << (index % 8)) != 0
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns record `number`, which puts `data` at byte `offset` of the image.
pub(super) fn encode(number: u64, chunks: Chunks, offset: usize, data: &[u8]) -> Vec<u8> {
    let first = offset / BLOCK_BYTES;
    let mut record = vec![0; BLOCK_BYTES];
    let mut stored = [0; IMAGE_BLOCKS / 8];
    for (index, block) in (first..)
        .zip(data.chunks(BLOCK_BYTES))
        .filter(|(_, block)| !is_zero(block))
    {
        stored[index / 8] |= 1 << (index % 8);
        record.extend_from_slice(block);
    }
    let header = Header {
        magic: MAGIC,
        header_crc: 0.into(),
        version: VERSION.into(),
        number: number.into(),
        chunk_mib: chunks.size.mib().into(),
        chunks: chunks.count.into(),
        first: (first as u32).into(),
        count: ((data.len() / BLOCK_BYTES) as u32).into(),
        blocks_crc: crc32c(&record[BLOCK_BYTES..]).into(),
        stored,
    };
    record[..size_of::<Header>()].copy_from_slice(header.as_bytes());
    let crc = crc32c(&record[CHECKED_FROM..BLOCK_BYTES]);
    record[MAGIC.len()..CHECKED_FROM].copy_from_slice(&crc.to_le_bytes());
    record
}

/// Where the next record goes.
#[derive(Default)]
struct Tail {
    /// The sequence with the latest record of the whole image.
    current: Option<usize>,
    /// That sequence may take more. Not after a start or a failure, so that a torn record is the last of its sequence.
    is_appendable: bool,
    last_number: u64,
}

pub(super) struct Log {
    image: Mutex<Vec<u8>>,
    /// Held while a record is written.
    tail: tokio::sync::Mutex<Tail>,
}

impl Log {
    /// Replays the log. Also returns the division into chunks that it records, unless it is empty.
    pub(super) async fn read(
        raw: &dyn ZonedDevice,
        layout: &Layout,
        reported: &[Zone],
    ) -> Result<(Self, Option<Chunks>), OpenError> {
        let mut contents = Vec::new();
        for sequence in 0..LOG_SEQUENCES {
            contents.push(read_sequence(raw, layout, sequence).await?);
        }
        let mut records = Vec::new();
        for (sequence, bytes) in contents.iter().enumerate() {
            let mut at = 0;
            // A damaged record is passed over, like a lost write.
            while at < bytes.len() {
                let record = Record::decode(&bytes[at..])?;
                at += BLOCK_BYTES + record.as_ref().map_or(0, |record| record.blocks.len());
                records.extend(record.map(|record| (sequence, record)));
            }
        }
        records.sort_by_key(|(_, record)| record.header.number);
        let mut image = vec![0; IMAGE_BYTES];
        let mut tail = Tail::default();
        for (sequence, record) in &records {
            record.apply(&mut image);
            tail.current = record.is_whole_image().then_some(*sequence).or(tail.current);
            tail.last_number = record.header.number.get();
        }
        if records.is_empty() && has_other_data(raw, layout, reported, &contents).await? {
            image[..BLOCK_BYTES].fill(0xff);
        }
        let log = Self {
            image: Mutex::new(image),
            tail: tokio::sync::Mutex::new(tail),
        };
        Ok((log, records.last().map(|(_, record)| record.chunks)))
    }

    /// Returns a part of the image.
    pub(super) fn image(&self, offset: u64, bytes: u64) -> Bytes {
        let image = self.image.lock().unwrap_or_else(PoisonError::into_inner);
        Bytes::copy_from_slice(&image[offset as usize..][..bytes as usize])
    }

    /// Puts `data` at `offset` of the image, durably.
    pub(super) async fn write(
        &self,
        sequences: Sequences<'_>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), BlockError> {
        let mut tail = self.tail.lock().await;
        let offset = offset as usize;
        let chunks = sequences.layout.chunks;
        tail.last_number += 1;
        let record = encode(tail.last_number, chunks, offset, data);
        let has_room = |sequence: &usize| {
            let end = sequences.pointers.lock().next[*sequence].saturating_add(record.len() as u64);
            end <= sequences.layout.capacity_of(*sequence).min(SEQUENCE_BYTES_MAX)
        };
        let mut image = self.image.lock().unwrap_or_else(PoisonError::into_inner).clone();
        image[offset..][..data.len()].copy_from_slice(data);
        // An erasure must leave no former label in the log.
        let may_append = std::mem::take(&mut tail.is_appendable) && !is_zero(&image);
        if let Some(current) = tail.current.filter(|current| may_append && has_room(current)) {
            append(sequences, current, record).await?;
            tail.is_appendable = true;
        } else {
            tail.switch(sequences, &image).await?;
        }
        *self.image.lock().unwrap_or_else(PoisonError::into_inner) = image;
        Ok(())
    }
}

impl Tail {
    /// Starts the other sequence with `image`. If that is all zeroes, it leaves the log empty.
    async fn switch(&mut self, sequences: Sequences<'_>, image: &[u8]) -> Result<(), BlockError> {
        let turn = async |sequence| sequences.pointers.enqueue_action(sequence).turn().await;
        let old = self.current.unwrap_or(1);
        let new = 1 - old;
        sequences.reset(&turn(new).await).await?;
        if is_zero(image) {
            sequences.reset(&turn(old).await).await?;
            self.current = None;
            return Ok(());
        }
        sequences.finish(&turn(old).await).await?;
        append(
            sequences,
            new,
            encode(self.last_number, sequences.layout.chunks, 0, image),
        )
        .await?;
        (self.current, self.is_appendable) = (Some(new), true);
        Ok(())
    }
}

async fn append(sequences: Sequences<'_>, sequence: usize, record: Vec<u8>) -> Result<(), BlockError> {
    let offset = sequences.pointers.lock().next[sequence];
    let turn = sequences.pointers.enqueue(sequence, offset).turn().await;
    sequences.write(&turn, offset, vec![record.into()]).await
}

/// Returns what has been written to a sequence of the log. Blocks that the medium has lost are zeroes.
async fn read_sequence(
    raw: &dyn ZonedDevice,
    layout: &Layout,
    sequence: usize,
) -> Result<Vec<u8>, BlockError> {
    let mut contents = Vec::new();
    for extent in layout.extents(sequence, 0, layout.capacity_of(sequence).min(SEQUENCE_BYTES_MAX)) {
        let start = layout.zones[extent.zone].start;
        let end = start + reported_bytes(layout, extent.zone).min(extent.bytes) / BLOCK * BLOCK;
        for (at, bytes) in cut(start..end, |_| raw.info().transfer_bytes_max.into()) {
            match read_raw(raw, at, bytes).await {
                Err(BlockError::Unrecovered { .. }) => {
                    for block in (at..at + bytes).step_by(BLOCK_BYTES) {
                        match read_raw(raw, block, BLOCK).await {
                            Err(BlockError::Unrecovered { .. }) => contents.extend([0; BLOCK_BYTES]),
                            read => contents.extend_from_slice(&read?),
                        }
                    }
                }
                read => contents.extend_from_slice(&read?),
            }
        }
    }
    Ok(contents)
}

/// Whether a drive without a record has been written by another program. `log` has the contents of the log's sequences.
async fn has_other_data(
    raw: &dyn ZonedDevice,
    layout: &Layout,
    reported: &[Zone],
    log: &[Vec<u8>],
) -> Result<bool, BlockError> {
    // The first record may have been torn.
    let is_own = |contents: &Vec<u8>| is_zero(contents) || contents.starts_with(&MAGIC);
    let mut others = layout.zones.iter().skip(layout.zones_of(LOG_SEQUENCES).start);
    if !log.iter().all(is_own)
        || others.any(|zone| matches!(zone.condition, Condition::Written(1..) | Condition::Full))
    {
        return Ok(true);
    }
    let conventional = reported
        .first()
        .filter(|zone| zone.condition == Condition::Conventional);
    let bytes = conventional.map_or(0, |zone| zone.capacity.min(raw.info().transfer_bytes_max.into()));
    Ok(!is_zero(&read_raw(raw, 0, bytes).await?))
}
