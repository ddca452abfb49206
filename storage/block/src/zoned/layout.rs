//! Divides the zones of a drive into *sequences*: consecutive zones that are written in order. The first two hold the log, and
//! each further one a chunk.

use std::ops::Range;

use weft_proto::band::ChunkSize;
use weft_proto::media::Zones;
use weft_proto::units::{LbaRange, MIB, format_bytes};

use super::{BLOCK, Condition, Zone};

/// The sequences of the log.
pub(super) const LOG_SEQUENCES: usize = 2;

/// The least size of each: a few records of both labels. It is part of the format.
const LOG_BYTES_MIN: u64 = 8 * MIB;

/// A chunk spans zones if the drive then still has so many. Drives of real sizes so all get the largest.
const CHUNKS_WANTED: u64 = 256;

/// The log keeps one zone open.
const OPEN_MIN: u32 = 1 + Zones::OPEN_PER_VOLUME + Zones::OPEN_SHARED;

/// The limit of a drive that states none.
const OPEN_UNLIMITED: u32 = 1024;

/// Why Weft cannot use the zones of a drive.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unsuitable(pub(crate) String);

/// The size and the number of a drive's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunks {
    pub(super) size: ChunkSize,
    pub(super) count: u32,
}

/// Where blocks of the device lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// In the image of both labels.
    Labels,
    /// In this sequence.
    Chunk(usize),
}

/// Bytes of the device that lie in one place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) place: Place,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// Bytes of a sequence that lie in one zone.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) zone: usize,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

pub(super) struct Layout {
    /// The sequential zones of full length, as they were when the drive was opened.
    pub(super) zones: Vec<Zone>,
    /// The capacity of each.
    pub(super) zone_bytes: u64,
    pub(super) chunks: Chunks,
    /// Most zones that may be partly written.
    pub(super) open_max: u32,
}

impl Layout {
    /// Returns the layout of a drive that has no log.
    pub(super) fn choose(reported: &[Zone], open_max: Option<u32>) -> Result<Self, Unsuitable> {
        let length = reported.first().map_or(0, |zone| zone.length);
        let is_usable = |zone: &&Zone| zone.condition != Condition::Conventional && zone.length == length;
        let zones = Vec::from_iter(reported.iter().filter(is_usable).copied());
        let mut capacities = zones
            .iter()
            .filter(|zone| zone.condition != Condition::Failed)
            .map(|zone| zone.capacity);
        let zone_bytes = capacities.next().unwrap_or(0);
        if zone_bytes < MIB
            || !zone_bytes.is_multiple_of(BLOCK)
            || capacities.any(|other| other != zone_bytes)
        {
            return Err(Unsuitable(format!(
                "its first sequential zone holds {zone_bytes} bytes; all need the same capacity, of at least 1 MiB and in blocks \
                 of 4 KiB"
            )));
        }
        let open_max = open_max.unwrap_or(OPEN_UNLIMITED);
        if open_max < OPEN_MIN {
            return Err(Unsuitable(format!(
                "it allows {open_max} open zones, and at least {OPEN_MIN} are needed"
            )));
        }
        let mut layout = Self {
            zones,
            zone_bytes,
            chunks: Chunks {
                size: ChunkSize::Mib1,
                count: 0,
            },
            open_max,
        };
        let is_suitable = |size: &ChunkSize| {
            size.bytes() <= zone_bytes || u64::from(layout.count_of(*size)) >= CHUNKS_WANTED
        };
        let size = ChunkSize::ALL
            .into_iter()
            .rfind(is_suitable)
            .unwrap_or(ChunkSize::Mib1);
        layout.chunks = Chunks {
            size,
            count: layout.count_of(size),
        };
        if layout.chunks.count == 0 {
            return Err(Unsuitable(format!(
                "its {} sequential zones leave none beside the labels",
                layout.zones.len()
            )));
        }
        Ok(layout)
    }

    /// Takes the division that the drive's log records.
    pub(super) fn adopt(&mut self, chunks: Chunks) -> Result<(), Unsuitable> {
        if chunks.count > self.count_of(chunks.size) {
            return Err(Unsuitable(format!(
                "it had {} chunks of {}, and has shrunk to {}",
                chunks.count,
                format_bytes(chunks.size.bytes()),
                self.count_of(chunks.size)
            )));
        }
        self.chunks = chunks;
        Ok(())
    }

    fn count_of(&self, size: ChunkSize) -> u32 {
        let zones = self
            .zones
            .len()
            .saturating_sub(LOG_SEQUENCES * self.zones_for(LOG_BYTES_MIN));
        // Offsets are counted in MiB, in 32 bits.
        (zones / self.zones_for(size.bytes())).min(((u32::MAX - 2) / size.mib()) as usize) as u32
    }

    fn zones_for(&self, bytes: u64) -> usize {
        bytes.div_ceil(self.zone_bytes) as usize
    }

    pub(super) fn chunk_bytes(&self) -> u64 {
        self.chunks.size.bytes()
    }

    pub(super) fn device_bytes(&self) -> u64 {
        2 * MIB + u64::from(self.chunks.count) * self.chunk_bytes()
    }

    pub(super) fn data_start(&self) -> u64 {
        self.zones[self.zones_of(LOG_SEQUENCES).start].start
    }

    pub(super) fn describe(&self) -> Zones {
        Zones {
            chunk_size: self.chunks.size,
            open_chunks_max: self.open_max - 1,
            zone_bytes: self.zone_bytes,
            unused_bytes: self.zones.len() as u64 * self.zone_bytes
                - u64::from(self.chunks.count) * self.chunk_bytes(),
        }
    }

    /// Returns the number of sequences. The last has the zones that are left over, if any, and is never written.
    pub(super) fn sequences(&self) -> usize {
        LOG_SEQUENCES + self.chunks.count as usize + 1
    }

    /// Returns the zones of `sequence`.
    pub(super) fn zones_of(&self, sequence: usize) -> Range<usize> {
        let start = |sequence: usize| {
            let of_log = sequence.min(LOG_SEQUENCES);
            of_log * self.zones_for(LOG_BYTES_MIN) + (sequence - of_log) * self.zones_for(self.chunk_bytes())
        };
        let is_last = sequence + 1 == self.sequences();
        start(sequence)..if is_last {
            self.zones.len()
        } else {
            start(sequence + 1)
        }
    }

    /// Returns the bytes that `sequence` can hold.
    pub(super) fn capacity_of(&self, sequence: usize) -> u64 {
        self.zones_of(sequence).len() as u64 * self.zone_bytes
    }

    /// Cuts `bytes` from `offset` of a sequence at its zones.
    pub(super) fn extents(&self, sequence: usize, offset: u64, bytes: u64) -> impl Iterator<Item = Extent> {
        let first = self.zones_of(sequence).start;
        let pieces = cut(offset..offset + bytes, |at| {
            self.zone_bytes - at % self.zone_bytes
        });
        pieces.map(move |(at, bytes)| Extent {
            zone: first + (at / self.zone_bytes) as usize,
            offset: at % self.zone_bytes,
            bytes,
        })
    }

    /// Cuts a range of the device at its labels and chunks.
    pub(super) fn parts(&self, range: LbaRange) -> impl Iterator<Item = Part> {
        let last_label = self.device_bytes() - MIB;
        let locate = move |at: u64| match at.checked_sub(MIB) {
            None => (Place::Labels, at, MIB - at),
            Some(_) if at >= last_label => (Place::Labels, MIB + at - last_label, last_label + MIB - at),
            Some(relative) => {
                let offset = relative % self.chunk_bytes();
                let sequence = LOG_SEQUENCES + (relative / self.chunk_bytes()) as usize;
                (Place::Chunk(sequence), offset, self.chunk_bytes() - offset)
            }
        };
        let start = range.start.0 * BLOCK;
        cut(start..start + range.count * BLOCK, move |at| locate(at).2).map(move |(at, bytes)| {
            let (place, offset, _) = locate(at);
            Part { place, offset, bytes }
        })
    }
}

/// Returns the starts and lengths of the pieces of `range`, each of which is at most as long as the `room` at its start.
pub(super) fn cut(mut range: Range<u64>, room: impl Fn(u64) -> u64) -> impl Iterator<Item = (u64, u64)> {
    std::iter::from_fn(move || {
        let start = (!range.is_empty()).then_some(range.start)?;
        range.start = range.end.min(start + room(start));
        Some((start, range.start - start))
    })
}
