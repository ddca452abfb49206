//! The allocator's part in [deallocation](crate::deallocation): the space that has been freed, and is still mapped.

use serde::{Deserialize, Serialize};
use weft_proto::band::ChunkSize;

use super::scanning::Area;
use super::{DriveSpace, SLAB_MIB};
use crate::defaults::is_default;

/// Chunks that one deallocation takes, at most. A Dataset Management command has as many ranges.
const CHUNKS_MAX: usize = 256;

/// Slabs that one step of a sweep adds to the record. The limit keeps the record of a large drive small.
const SWEEP_SLABS: u32 = 4096;

/// Freed space. Some of it may have been taken again since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Freed {
    /// Since the last call of [`DriveSpace::age_freed`].
    recent: Area,
    /// Before it.
    aged: Area,
    /// The record is complete for the slabs below this index. The others may have been freed before the record began. Level 8.
    #[serde(default, skip_serializing_if = "is_default")]
    swept: u32,
}

impl Freed {
    /// The value of `swept` for a record that is complete, however the drive grows.
    const ALL_SWEPT: u32 = u32::MAX;

    pub(super) fn add(&mut self, index: u32, bits: u64) {
        *self.recent.entry(index).or_default() |= bits;
    }
}

/// Clears `bits` of slab `index`.
fn clear(area: &mut Area, index: u32, bits: u64) {
    match area.get(&index).map_or(0, |own| own & !bits) {
        0 => area.remove(&index),
        left => area.insert(index, left),
    };
}

impl DriveSpace {
    /// Whether [`Self::take_freed`] or [`Self::age_freed`] could change anything.
    pub(crate) fn may_have_freed(&self) -> bool {
        self.freed
            .as_ref()
            .is_none_or(|freed| !freed.recent.is_empty() || !freed.aged.is_empty())
    }

    /// Starts the record of a drive on which the cluster has never stored anything.
    pub(crate) fn start_freed_record(&mut self) {
        self.freed = Some(Freed {
            swept: Freed::ALL_SWEPT,
            ..Freed::default()
        });
    }

    /// Whether the record may lack space that was freed before the record began.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.freed
            .as_ref()
            .is_none_or(|freed| freed.swept != Freed::ALL_SWEPT)
    }

    /// Counts the next slabs that the record may lack as freed.
    pub(crate) fn sweep(&mut self) {
        let count = self.slab_count();
        let freed = self.freed.get_or_insert_default();
        let end = freed.swept.saturating_add(SWEEP_SLABS).min(count);
        for index in freed.swept..end {
            freed.add(index, u64::MAX);
        }
        freed.swept = if end == count { Freed::ALL_SWEPT } else { end };
    }

    /// Lets [`Self::take_freed`] take what has been freed so far. Below level 8, the first call starts the record, with all
    /// space up to the last slab in use.
    pub(crate) fn age_freed(&mut self) {
        let end = self.slabs.last_key_value().map_or(0, |(last, _)| last + 1);
        let freed = self.freed.get_or_insert_with(|| Freed {
            recent: (0..end).map(|index| (index, u64::MAX)).collect(),
            ..Freed::default()
        });
        for (index, bits) in std::mem::take(&mut freed.recent) {
            *freed.aged.entry(index).or_default() |= bits;
        }
    }

    /// Takes up to `left_mib` of the chunks that have been free since [`Self::age_freed`], and returns their offsets. It starts at
    /// the drive's end, which is reused last.
    pub(crate) fn take_freed(&mut self, mut left_mib: u64) -> Vec<(u32, ChunkSize)> {
        let mut chunks = Vec::new();
        let Some(mut freed) = self.freed.take() else {
            return chunks;
        };
        'slabs: while let Some((&index, &aged)) = freed.aged.last_key_value() {
            let recent = freed.recent.get(&index).copied().unwrap_or(0);
            // A free slab is carved only if no deallocation could take it whole.
            let is_whole = recent == 0
                && self.slots(index, ChunkSize::Mib64) > 0
                && (left_mib >= u64::from(SLAB_MIB) || !chunks.is_empty());
            let unused = if is_whole {
                ChunkSize::Mib64
            } else {
                ChunkSize::Mib1
            };
            let unused = self.zoned_size().unwrap_or(unused);
            let size = self.slabs.get(&index).map_or(unused, |slab| slab.size);
            for slot in self.free_slots(index, !recent, size) {
                let bits = self.mask(size, slot);
                if bits & aged == 0 {
                    continue;
                }
                if left_mib < u64::from(size.mib()) || chunks.len() == CHUNKS_MAX {
                    break 'slabs;
                }
                let offset_mib = self.slab_start(index) + slot * size.mib();
                assert!(self.take(offset_mib, size), "a free slot can be taken");
                clear(&mut freed.aged, index, bits);
                left_mib -= u64::from(size.mib());
                chunks.push((offset_mib, size));
            }
            freed.aged.remove(&index);
        }
        self.freed = Some(freed);
        chunks
    }

    /// Notes that a chunk, which has just been released, holds nothing.
    pub(crate) fn note_deallocated(&mut self, offset_mib: u32, size: ChunkSize) {
        let place = self
            .locate(offset_mib, size)
            .map(|(index, slot)| (index, self.mask(size, slot)));
        if let Some(((index, bits), freed)) = place.zip(self.freed.as_mut()) {
            clear(&mut freed.recent, index, bits);
        }
    }
}
