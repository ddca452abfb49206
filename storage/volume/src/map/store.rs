//! The interface through which the page map appends its blocks to the engine's bands, and reads them back.

use futures_util::future::LocalBoxFuture;
use weft_block::BlockError;
use weft_buffer::{Bytes, PooledFuture};
use weft_proto::units::Lba;

use crate::entry::MapEntry;

use super::address::PageId;
use super::block::FormatError;

/// A block of the page map that is to be written to a band.
#[derive(Clone, Debug)]
pub struct MapBlock {
    /// The LBA that the block is written under, at or above [`super::MAP_LBA_START`].
    pub lba: Lba,
    /// 4096 bytes.
    pub data: Bytes,
}

/// The storage for map blocks. The engine implements this trait with ordinary stripes.
pub trait PageStore {
    /// Writes `blocks` and assigns each a sequence. Returns their locations, in order, once all blocks are durable.
    fn append(&self, blocks: Vec<MapBlock>) -> LocalBoxFuture<'static, Result<Vec<MapEntry>, BlockError>>;

    /// Reads the block `lba` at `place`, verifies its checksum, and reconstructs the block if necessary.
    fn read(&self, lba: Lba, place: MapEntry) -> LocalBoxFuture<'static, Result<Bytes, BlockError>>;

    /// Reads the `blocks` that are cheap to read in a few commands, and verifies their checksums. Returns `None` for each
    /// other block, which the map then gets from [`Self::read`].
    fn read_many(&self, blocks: Vec<(Lba, MapEntry)>) -> LocalBoxFuture<'static, Vec<Option<Bytes>>> {
        Box::pin(std::future::ready(vec![None; blocks.len()]))
    }

    /// Yields to the thread's other tasks, if a yield is due. The map calls this about once for each leaf.
    fn give_way(&self) -> PooledFuture<()> {
        PooledFuture::new(async {})
    }
}

/// Why an operation of the page map failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// A map block passed the store's checksum, but its contents are invalid.
    #[error("invalid page-map block at {lba}: {reason}")]
    Damaged {
        /// The block.
        lba: Lba,
        /// What is wrong with the block.
        reason: FormatError,
    },
    /// The layer has used every run number, or a run would need more blocks than it can address.
    #[error("the page map is out of block addresses")]
    Exhausted,
    /// A root, or the table that the root has spilled, is invalid.
    #[error("page-map root: {0}")]
    Root(FormatError),
    /// A root's tables need more pointers than its head has room for.
    #[error("page-map root of {bytes} bytes is too large")]
    RootTooLarge {
        /// The encoded size of the root.
        bytes: usize,
    },
    /// The store could not append or read.
    #[error(transparent)]
    Store(#[from] BlockError),
}

impl MapError {
    /// Whether a retry can succeed once offline drives have returned.
    pub(crate) fn waits_for_drives(&self) -> bool {
        matches!(self, Self::Store(BlockError::NotReady | BlockError::Unknown))
    }

    /// Returns the error for invalid contents of the block `id`.
    pub(super) fn damaged(id: PageId, reason: FormatError) -> Self {
        Self::Damaged {
            lba: id.lba(),
            reason,
        }
    }
}
