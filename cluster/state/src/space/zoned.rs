//! The allocator's part in [zoned pools](crate::zones): one size of chunks, and a limit on those that are open.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_proto::band::ChunkSize;
use weft_proto::media::Zones;

use super::{DriveSpace, SLAB_MIB};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Zoned {
    chunk_size: ChunkSize,
    open_max: u32,
    /// The offsets of the chunks that may still be written: from their grant until a root covers them, or they are free.
    open: BTreeSet<u32>,
}

impl DriveSpace {
    /// Does [`Self::new`] for a drive that may have `zones`.
    #[must_use]
    pub fn with_zones(start_mib: u32, end_mib: u32, zones: Option<Zones>) -> Self {
        Self {
            zoned: zones.map(|zones| Zoned {
                chunk_size: zones.chunk_size,
                open_max: zones.open_chunks_max,
                open: BTreeSet::new(),
            }),
            ..Self::new(start_mib, end_mib)
        }
    }

    /// Returns the size of all chunks, if the drive is zoned.
    pub(crate) fn zoned_size(&self) -> Option<ChunkSize> {
        self.zoned.as_ref().map(|zoned| zoned.chunk_size)
    }

    /// Returns how many more chunks may be opened now.
    pub fn openable(&self) -> u64 {
        let left = |zoned: &Zoned| u64::from(zoned.open_max).saturating_sub(zoned.open.len() as u64);
        self.zoned.as_ref().map_or(u64::MAX, left)
    }

    /// Notes that a chunk has been granted.
    pub(crate) fn open(&mut self, offset_mib: u32) {
        if let Some(zoned) = &mut self.zoned {
            zoned.open.insert(offset_mib);
        }
    }

    pub(super) fn close(&mut self, offset_mib: u32) {
        if let Some(zoned) = &mut self.zoned {
            zoned.open.remove(&offset_mib);
        }
    }

    /// Whether the open chunks are within their limit, and each is taken and uncovered.
    pub(crate) fn are_open_chunks_valid(&self) -> bool {
        self.zoned.as_ref().is_none_or(|zoned| {
            zoned.open.len() <= zoned.open_max as usize
                && zoned
                    .open
                    .iter()
                    .all(|offset| self.is_uncovered(*offset, zoned.chunk_size))
        })
    }

    pub(super) fn slab_mib(&self) -> u32 {
        self.zoned_size().map_or(0, ChunkSize::mib).max(SLAB_MIB)
    }

    /// Returns how many chunks of `size` the drive can have in `mib`.
    pub(super) fn chunks_in(&self, mib: u32, size: ChunkSize) -> u32 {
        if self.zoned_size().is_none_or(|own| own == size) {
            mib / size.mib()
        } else {
            0
        }
    }
}
