//! The commands that read, write, finish and reset one sequence of zones.

use std::collections::VecDeque;
use std::sync::Arc;

use weft_buffer::Bytes;
use weft_proto::units::{Lba, LbaRange};

use super::layout::{Extent, LOG_SEQUENCES, Layout, cut};
use super::pointers::{CLOSED, Opening, Pointers, Turn};
use super::{BLOCK, ZoneAction, ZonedDevice, zeroes};
use crate::{BlockError, Durability, Io};

/// The sequences of a drive, as one thread reaches them.
#[derive(Clone, Copy)]
pub(super) struct Sequences<'a> {
    pub(super) raw: &'a dyn ZonedDevice,
    pub(super) layout: &'a Layout,
    pub(super) pointers: &'a Arc<Pointers>,
}

/// Takes the first `bytes` of `data`.
pub(super) fn split_off(data: &mut VecDeque<Bytes>, mut bytes: u64) -> Vec<Bytes> {
    let mut taken = Vec::new();
    while let Some(first) = data.front_mut().filter(|_| bytes > 0) {
        let piece = first.split_to(first.len().min(bytes as usize));
        if first.is_empty() {
            data.pop_front();
        }
        bytes -= piece.len() as u64;
        taken.push(piece);
    }
    taken
}

/// Reads `bytes` at byte `offset` of the drive.
pub(super) fn read_raw(raw: &dyn ZonedDevice, offset: u64, bytes: u64) -> Io<Bytes> {
    let block_bytes = u64::from(raw.info().block_bytes);
    raw.read(LbaRange {
        start: Lba(offset / block_bytes),
        count: bytes / block_bytes,
    })
}

impl Sequences<'_> {
    fn written_of(self, extent: Extent) -> u64 {
        self.pointers.lock().filled[extent.zone]
            .saturating_sub(extent.offset)
            .min(extent.bytes)
    }

    pub(super) fn is_unwritten(self, sequence: usize, offset: u64, bytes: u64) -> bool {
        self.layout
            .extents(sequence, offset, bytes)
            .all(|extent| self.written_of(extent) == 0)
    }

    /// Reads a block of the log, or nothing if that is empty.
    pub(super) fn probe(self) -> Io<Bytes> {
        let mut first_zones = (0..LOG_SEQUENCES).map(|sequence| self.layout.zones_of(sequence).start);
        match first_zones.find(|zone| self.pointers.lock().filled[*zone] >= BLOCK) {
            Some(zone) => read_raw(self.raw, self.layout.zones[zone].start, BLOCK),
            None => read_raw(self.raw, 0, 0),
        }
    }

    /// Starts the reads of a range, in its order. Some drives refuse to read beyond a write pointer.
    pub(super) fn read(self, sequence: usize, offset: u64, bytes: u64) -> Vec<Io<Bytes>> {
        let mut reads = Vec::new();
        for extent in self.layout.extents(sequence, offset, bytes) {
            let written = self.written_of(extent);
            if written > 0 {
                reads.push(read_raw(
                    self.raw,
                    self.layout.zones[extent.zone].start + extent.offset,
                    written,
                ));
            }
            if written < extent.bytes {
                reads.push(Io::running(async move {
                    // A scan would otherwise hold the thread for all of an empty gibibyte.
                    tokio::task::yield_now().await;
                    Ok(zeroes(extent.bytes - written))
                }));
            }
        }
        reads
    }

    /// Writes `data` at `offset`, and zeroes before it if the write pointer is lower.
    pub(super) async fn write(self, turn: &Turn, offset: u64, data: Vec<Bytes>) -> Result<(), BlockError> {
        let pointer = self.pointers.lock().next[turn.sequence];
        if offset < pointer {
            return Err(BlockError::CapacityExceeded);
        }
        // If a command fails or is dropped, the drive's own pointer is unknown.
        self.pointers.lock().next[turn.sequence] = CLOSED;
        let transfer = u64::from(self.raw.info().transfer_bytes_max);
        for (at, bytes) in cut(pointer..offset, |_| transfer) {
            self.append(turn, at, vec![zeroes(bytes)]).await?;
        }
        let end = self.append(turn, offset, data).await?;
        self.pointers.lock().next[turn.sequence] = end;
        Ok(())
    }

    /// Writes `data` at the write pointer, which is at `offset`. Returns where it is afterwards.
    async fn append(self, turn: &Turn, offset: u64, data: Vec<Bytes>) -> Result<u64, BlockError> {
        let info = self.raw.info();
        let total = data.iter().map(|piece| piece.len() as u64).sum();
        let mut data = VecDeque::from(data);
        for extent in self.layout.extents(turn.sequence, offset, total) {
            self.open(turn, extent.zone).await?;
            for (at, bytes) in cut(extent.offset..extent.offset + extent.bytes, |_| {
                self.raw.command_bytes_max().into()
            }) {
                let start = Lba((self.layout.zones[extent.zone].start + at) / u64::from(info.block_bytes));
                self.raw
                    .write(start, &split_off(&mut data, bytes), Durability::Durable)
                    .await?;
                self.pointers.lock().filled[extent.zone] = at + bytes;
            }
            if extent.offset + extent.bytes == self.layout.zone_bytes {
                self.pointers.note_closed(extent.zone);
            }
        }
        Ok(offset + total)
    }

    /// Makes room for `zone` among the open ones.
    async fn open(self, turn: &Turn, zone: usize) -> Result<(), BlockError> {
        while let Opening::Evict(victim) = self.pointers.open(turn, zone, self.layout.open_max).await {
            tracing::info!(
                drive = self.pointers.name,
                "too many zones are open; finishing the one that was written longest ago"
            );
            self.finish(&victim).await?;
        }
        Ok(())
    }

    /// Ends the writes to a sequence that has had any.
    pub(super) async fn finish(self, turn: &Turn) -> Result<(), BlockError> {
        let open = {
            let mut state = self.pointers.lock();
            if state.next[turn.sequence] > 0 {
                state.next[turn.sequence] = CLOSED;
            }
            Vec::from_iter(
                state
                    .open
                    .range(self.layout.zones_of(turn.sequence))
                    .map(|(zone, _)| *zone),
            )
        };
        for zone in open {
            self.manage(ZoneAction::Finish, zone).await?;
        }
        Ok(())
    }

    /// Empties a sequence.
    pub(super) async fn reset(self, turn: &Turn) -> Result<(), BlockError> {
        let was_closed = std::mem::replace(&mut self.pointers.lock().next[turn.sequence], CLOSED) == CLOSED;
        for zone in self.layout.zones_of(turn.sequence) {
            // After a failed write, a zone may hold more than is known.
            if was_closed || self.pointers.lock().filled[zone] > 0 {
                self.manage(ZoneAction::Reset, zone).await?;
                self.pointers.lock().filled[zone] = 0;
            }
        }
        self.pointers.lock().next[turn.sequence] = 0;
        Ok(())
    }

    async fn manage(self, action: ZoneAction, zone: usize) -> Result<(), BlockError> {
        let reported = self.layout.zones[zone];
        let result = self.raw.manage(action, reported.start, reported.length).await;
        // A zone that refuses has failed, and then it is not open either.
        self.pointers.note_closed(zone);
        result
    }
}
