//! The commands that write rows of a band to its drives.

use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use weft_block::{BlockError, Device, Durability, Io};
use weft_buffer::{Bytes, List};
use weft_proto::band::ChunkAddress;
use weft_proto::id::DriveId;
use weft_proto::units::{BLOCK_BYTES, Lba};

use crate::band::BandState;
use crate::engine::shared::Core;

/// The column, chunk and result of one shard write.
pub(super) type ShardCompletion = (u8, ChunkAddress, Result<(), BlockError>);

/// The write of one shard.
struct ShardWrite {
    column: u8,
    chunk: ChunkAddress,
    io: Io<()>,
}

/// The outstanding writes of a stripe. They are few, so polling each is cheaper than tracking which one woke the task.
pub(super) struct ShardWrites(List<ShardWrite>);

impl ShardWrites {
    pub(super) fn with_capacity(writes: usize) -> Self {
        Self(List::with_capacity(writes))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Submits the write of `buffers` to one column of `band`, from `row` on.
    #[inline]
    pub(super) fn submit(&mut self, core: &Core, band: &BandState, column: u8, row: u32, buffers: &[Bytes]) {
        let Some(chunk) = band.chunk(column) else {
            return;
        };
        let io: Io<()> = match core.deps.drives.device(chunk.drive) {
            Some(device) => write_rows(&device, chunk, row, buffers),
            None => Io::ready(Err(BlockError::NotReady)),
        };
        band.sent.submit(column);
        self.0.push(ShardWrite { column, chunk, io });
    }

    pub(super) fn drives(&self) -> impl Iterator<Item = DriveId> {
        self.0.iter().map(|write| write.chunk.drive)
    }

    /// Polls for the next completion. Stays pending forever if there are no writes.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<ShardCompletion> {
        for (index, write) in self.0.iter_mut().enumerate() {
            if let Poll::Ready(result) = write.io.poll_unpin(context) {
                let write = self.0.remove(index);
                return Poll::Ready((write.column, write.chunk, result));
            }
        }
        Poll::Pending
    }
}

/// Writes whole rows of a chunk, durably.
pub(crate) fn write_rows(device: &Device, chunk: ChunkAddress, row: u32, data: &[Bytes]) -> Io<()> {
    let info = device.info();
    let durability = if info.volatile_write_cache {
        Durability::Durable
    } else {
        Durability::Cached
    };
    let start = Lba(chunk.row_byte_offset(row) / u64::from(info.block_bytes));
    device.write(start, data, durability)
}

/// Splits `buffers`, which are whole rows, into commands of at most `rows_max` rows. Each but the last is a multiple of
/// `unit_rows`, if that fits.
pub(crate) fn split_into_writes(buffers: Vec<Bytes>, rows_max: u32, unit_rows: u32) -> Vec<Vec<Bytes>> {
    let rows = if rows_max < unit_rows {
        rows_max.max(1)
    } else {
        rows_max - rows_max % unit_rows
    };
    let mut writes: Vec<Vec<Bytes>> = Vec::new();
    let mut room = 0;
    for mut buffer in buffers {
        while !buffer.is_empty() {
            if room == 0 {
                writes.push(Vec::new());
                room = rows as usize * BLOCK_BYTES;
            }
            let part = buffer.split_to(room.min(buffer.len()));
            room -= part.len();
            writes.last_mut().expect("a write has been started").push(part);
        }
    }
    writes
}

/// Returns the rows of `buffers`.
pub(super) fn rows_of(buffers: &[Bytes]) -> u32 {
    (buffers.iter().map(Bytes::len).sum::<usize>() / BLOCK_BYTES) as u32
}
