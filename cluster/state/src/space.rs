//! The chunk allocator of one drive.
//!
//! The chunk area is cut into slabs of 64 MiB. A slab is free, or one 64 MiB chunk, or carved into chunks of one
//! smaller size. Allocation is first fit, so it is deterministic and keeps the end of the drive whole for as long as
//! possible. A last slab shorter than 64 MiB only takes small chunks. A zoned drive has chunks of one size, and its slabs
//! are as large as those if that is more.
//!
//! Offsets are in MiB from the start of the drive's namespace, as in [`ChunkAddress`].
//!
//! [`ChunkAddress`]: weft_proto::band::ChunkAddress

mod freed;
mod scanning;
mod zoned;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::band::ChunkSize;

use crate::defaults::is_default;
use freed::Freed;
use zoned::Zoned;

pub(crate) use scanning::Area;

/// MiB of a slab: the largest chunk of a drive without zones.
pub const SLAB_MIB: u32 = 64;

/// Which chunks of a drive are taken. Chunks in quarantine are taken too; who waits for what is kept elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored")]
pub struct DriveSpace {
    start_mib: u32,
    end_mib: u32,
    /// By slab index; an absent slab is free.
    slabs: BTreeMap<u32, Slab>,
    /// Sum of the chunks taken.
    allocated_mib: u64,
    /// What is left to deallocate, once an agent has begun to. Level 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    freed: Option<Freed>,
    /// Level 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    zoned: Option<Zoned>,
    // What follows says where there is room, as the slabs do: each request for bands asks every drive, and a drive of
    // 15 TB has a quarter of a million slabs.
    /// In slabs carved for each size.
    #[serde(skip_serializing)]
    carved: [Room; ChunkSize::ALL.len()],
    /// The first free slab, or how many there are if none is free.
    #[serde(skip_serializing)]
    first_free: u32,
    /// The slabs with a chunk that no root covers.
    #[serde(skip_serializing)]
    uncovered: BTreeSet<u32>,
}

/// What is stored of a [`DriveSpace`].
#[derive(Deserialize)]
struct Stored {
    start_mib: u32,
    end_mib: u32,
    slabs: BTreeMap<u32, Slab>,
    allocated_mib: u64,
    #[serde(default)]
    freed: Option<Freed>,
    #[serde(default)]
    zoned: Option<Zoned>,
}

impl From<Stored> for DriveSpace {
    fn from(stored: Stored) -> Self {
        let mut space = Self::new(stored.start_mib, stored.end_mib);
        space.allocated_mib = stored.allocated_mib;
        space.freed = stored.freed;
        space.zoned = stored.zoned;
        for (index, slab) in stored.slabs {
            space.replace(index, Some(slab));
        }
        space
    }
}

/// Slabs in use with room for another chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Room {
    slabs: BTreeSet<u32>,
    /// So many chunks fit in all of them.
    chunks: u64,
}

/// A slab in use. Bit i of `taken` is its i-th chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Slab {
    size: ChunkSize,
    taken: u64,
    /// The taken chunks that a root [covers](crate::scan_sets). Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    covered: u64,
}

impl DriveSpace {
    /// An empty chunk area `start_mib..end_mib`.
    #[must_use]
    pub fn new(start_mib: u32, end_mib: u32) -> Self {
        Self {
            start_mib,
            end_mib: end_mib.max(start_mib),
            slabs: BTreeMap::new(),
            allocated_mib: 0,
            freed: None,
            zoned: None,
            carved: Default::default(),
            first_free: 0,
            uncovered: BTreeSet::new(),
        }
    }

    /// Moves the end of the chunk area up to `end_mib`. A short last slab gains room, and keeps its chunks.
    pub(super) fn grow(&mut self, end_mib: u32) {
        let last = self.slab_count().saturating_sub(1);
        let slab = self.slabs.get(&last).copied();
        // The room of a slab is counted by its length.
        self.replace(last, None);
        self.end_mib = self.end_mib.max(end_mib);
        self.replace(last, slab);
    }

    /// Size of the chunk area.
    #[must_use]
    pub fn capacity_mib(&self) -> u64 {
        u64::from(self.end_mib - self.start_mib)
    }

    /// Taken chunks, quarantined ones included.
    #[must_use]
    pub fn allocated_mib(&self) -> u64 {
        self.allocated_mib
    }

    /// What is not taken. Not all of it fits every size.
    #[must_use]
    pub fn free_mib(&self) -> u64 {
        self.capacity_mib() - self.allocated_mib
    }

    /// How many chunks of `size` can still be allocated.
    #[must_use]
    pub fn available(&self, size: ChunkSize) -> u64 {
        let free = u64::from(self.slab_count()).saturating_sub(self.slabs.len() as u64);
        let each = self.chunks_in(self.slab_mib(), size);
        // The last slab may be short.
        let last = self.slab_count().saturating_sub(1);
        let missing = match self.slabs.contains_key(&last) {
            true => 0,
            false => each - self.slots(last, size),
        };
        let in_free = (free * u64::from(each)).saturating_sub(missing.into());
        self.carved[size as usize].chunks + in_free
    }

    /// Does [`Self::available`], but leaves room for `kept` chunks of 1 MiB. A slab that is carved for larger chunks has
    /// no room for those.
    pub fn available_beside(&self, size: ChunkSize, kept: u64) -> u64 {
        let spare = self.available(ChunkSize::Mib1).saturating_sub(kept);
        match size {
            _ if kept == 0 || self.zoned.is_some() => self.available(size),
            ChunkSize::Mib1 => spare,
            _ => {
                let in_new_slabs = spare / u64::from(SLAB_MIB) * u64::from(SLAB_MIB / size.mib());
                self.available(size)
                    .min(self.carved[size as usize].chunks + in_new_slabs)
            }
        }
    }

    /// Takes the first chunk of `size`; returns its offset, or `None` if none is left.
    pub fn allocate(&mut self, size: ChunkSize) -> Option<u32> {
        let carved = self.carved[size as usize].slabs.first().copied();
        let free = || Some(self.first_free).filter(|&index| self.slots(index, size) > 0);
        let index = carved.or_else(free)?;
        let mut slab = self.slabs.get(&index).copied().unwrap_or(Slab {
            size,
            taken: 0,
            covered: 0,
        });
        let slot = slab.taken.trailing_ones();
        slab.taken |= 1 << slot;
        self.replace(index, Some(slab));
        self.allocated_mib += u64::from(size.mib());
        Some(self.slab_start(index) + slot * size.mib())
    }

    /// Takes the chunk at `offset_mib`. `false` if it is not a free chunk of this size, and nothing is changed.
    pub fn take(&mut self, offset_mib: u32, size: ChunkSize) -> bool {
        let Some((index, slot)) = self.locate(offset_mib, size) else {
            return false;
        };
        let mut slab = self.slabs.get(&index).copied().unwrap_or(Slab {
            size,
            taken: 0,
            covered: 0,
        });
        if slab.size != size || slab.taken & (1 << slot) != 0 {
            return false;
        }
        slab.taken |= 1 << slot;
        self.replace(index, Some(slab));
        self.allocated_mib += u64::from(size.mib());
        true
    }

    /// Whether the chunk at `offset_mib` is taken, with this size.
    #[must_use]
    pub fn is_allocated(&self, offset_mib: u32, size: ChunkSize) -> bool {
        self.locate(offset_mib, size).is_some_and(|(index, slot)| {
            self.slabs
                .get(&index)
                .is_some_and(|slab| slab.size == size && slab.taken & (1 << slot) != 0)
        })
    }

    /// Gives a chunk back. `false` if it was not taken: a violation by the caller, and nothing is changed.
    pub fn release(&mut self, offset_mib: u32, size: ChunkSize) -> bool {
        if !self.is_allocated(offset_mib, size) {
            return false;
        }
        let Some((index, slot)) = self.locate(offset_mib, size) else {
            return false;
        };
        let slab = self.slabs.get(&index).map(|slab| Slab {
            taken: slab.taken & !(1 << slot),
            covered: slab.covered & !(1 << slot),
            ..*slab
        });
        self.replace(index, slab.filter(|slab| slab.taken != 0));
        self.allocated_mib -= u64::from(size.mib());
        let bits = self.mask(size, slot);
        if let Some(freed) = &mut self.freed {
            freed.add(index, bits);
        }
        self.close(offset_mib);
        true
    }

    /// What `allocated_mib` should be; for the invariant.
    #[must_use]
    pub(super) fn counted_mib(&self) -> u64 {
        self.slabs
            .values()
            .map(|slab| u64::from(slab.taken.count_ones()) * u64::from(slab.size.mib()))
            .sum()
    }

    /// Puts `slab` at `index`, `None` for a free one, and notes where there is room now.
    fn replace(&mut self, index: u32, slab: Option<Slab>) {
        let before = match slab {
            Some(slab) => self.slabs.insert(index, slab),
            None => self.slabs.remove(&index),
        };
        match slab.is_some_and(|slab| slab.taken != slab.covered) {
            true => self.uncovered.insert(index),
            false => self.uncovered.remove(&index),
        };
        if let Some(before) = before {
            let left = self.left(index, before);
            let room = &mut self.carved[before.size as usize];
            room.slabs.remove(&index);
            room.chunks -= left;
        }
        if let Some(slab) = slab {
            let left = self.left(index, slab);
            if left > 0 {
                let room = &mut self.carved[slab.size as usize];
                room.slabs.insert(index);
                room.chunks += left;
            }
            if index == self.first_free {
                let taken = self.slabs.range(index..).zip(index..);
                let in_a_row = taken.take_while(|((taken, _), expected)| *taken == expected);
                self.first_free += in_a_row.count() as u32;
            }
        } else {
            self.first_free = self.first_free.min(index);
        }
    }

    /// How many chunks there is room for in a slab in use.
    fn left(&self, index: u32, slab: Slab) -> u64 {
        self.slots(index, slab.size)
            .saturating_sub(slab.taken.count_ones())
            .into()
    }

    fn locate(&self, offset_mib: u32, size: ChunkSize) -> Option<(u32, u32)> {
        let relative = offset_mib.checked_sub(self.start_mib)?;
        let (index, within) = (relative / self.slab_mib(), relative % self.slab_mib());
        (within % size.mib() == 0 && within / size.mib() < self.slots(index, size))
            .then(|| (index, within / size.mib()))
    }

    fn slab_count(&self) -> u32 {
        (self.end_mib - self.start_mib).div_ceil(self.slab_mib())
    }

    fn slab_start(&self, index: u32) -> u32 {
        self.start_mib + index * self.slab_mib()
    }

    /// Returns the MiB of slab `index`, which is 0 beyond the last.
    fn slab_length(&self, index: u32) -> u32 {
        let begin = index.saturating_mul(self.slab_mib());
        (self.end_mib - self.start_mib)
            .saturating_sub(begin)
            .min(self.slab_mib())
    }

    /// Chunks of `size` that slab `index` holds when it is carved for them.
    fn slots(&self, index: u32, size: ChunkSize) -> u32 {
        self.chunks_in(self.slab_length(index), size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_come_first_fit_and_never_cover_the_label() {
        let mut space = DriveSpace::new(4, 4 + 128);
        assert_eq!(space.allocate(ChunkSize::Mib1), Some(4));
        assert_eq!(space.allocate(ChunkSize::Mib1), Some(5));
        assert_eq!(
            space.allocate(ChunkSize::Mib64),
            Some(68),
            "the first slab is carved"
        );
        assert_eq!(
            space.allocate(ChunkSize::Mib8),
            None,
            "one slab is carved, one taken"
        );
        assert!(space.release(4, ChunkSize::Mib1));
        assert!(!space.release(4, ChunkSize::Mib1), "a chunk is given back once");
        assert_eq!(space.allocate(ChunkSize::Mib1), Some(4));
    }

    #[test]
    fn an_emptied_slab_is_whole_again() {
        let mut space = DriveSpace::new(1, 65);
        let taken: Vec<u32> = (0..8).map(|_| space.allocate(ChunkSize::Mib8).unwrap()).collect();
        assert_eq!(space.free_mib(), 0);
        for offset in taken {
            assert!(space.release(offset, ChunkSize::Mib8));
        }
        assert_eq!(space.allocate(ChunkSize::Mib64), Some(1));
    }

    #[test]
    fn a_short_last_slab_takes_small_chunks_only() {
        let mut space = DriveSpace::new(1, 1 + 20);
        assert_eq!(space.available(ChunkSize::Mib64), 0);
        assert_eq!(space.available(ChunkSize::Mib8), 2);
        assert_eq!(space.allocate(ChunkSize::Mib64), None);
        assert_eq!(space.allocate(ChunkSize::Mib8), Some(1));
        assert_eq!(space.allocate(ChunkSize::Mib8), Some(9));
        assert_eq!(space.allocate(ChunkSize::Mib8), None);
        assert!(!space.release(17, ChunkSize::Mib8), "past the end");
        assert!(!space.release(2, ChunkSize::Mib8), "not on its boundary");
    }

    #[test]
    fn a_full_short_slab_takes_more_chunks_after_growth() {
        let mut space = DriveSpace::new(1, 1 + 20);
        assert_eq!(
            [(); 3].map(|()| space.allocate(ChunkSize::Mib8)),
            [Some(1), Some(9), None]
        );
        space.grow(1 + 128);
        assert_eq!(space.available(ChunkSize::Mib8), 6 + 8);
        assert_eq!(space.allocate(ChunkSize::Mib8), Some(17));
        assert_eq!(space.allocate(ChunkSize::Mib64), Some(65));
    }

    #[test]
    fn counting_agrees_with_the_slabs() {
        let mut space = DriveSpace::new(1, 300);
        for size in [
            ChunkSize::Mib1,
            ChunkSize::Mib8,
            ChunkSize::Mib64,
            ChunkSize::Mib1,
        ] {
            space.allocate(size).unwrap();
        }
        assert_eq!(space.allocated_mib(), 74);
        assert_eq!(space.counted_mib(), 74);
    }

    /// By a look at every slab.
    fn plainly_available(space: &DriveSpace, size: ChunkSize) -> u64 {
        (0..space.slab_count())
            .map(|index| match space.slabs.get(&index) {
                Some(slab) if slab.size != size => 0,
                Some(slab) => space.slots(index, size) - slab.taken.count_ones(),
                None => space.slots(index, size),
            })
            .map(u64::from)
            .sum()
    }

    /// The first chunk that is left in slabs of its size, and else in those that are free.
    fn plainly_first(space: &DriveSpace, size: ChunkSize) -> Option<u32> {
        let chunks = || {
            (0..space.slab_count())
                .flat_map(|index| (0..space.slots(index, size)).map(move |slot| (index, slot)))
        };
        let in_carved = chunks().find(|(index, slot)| {
            let slab = space.slabs.get(index);
            slab.is_some_and(|slab| slab.size == size && slab.taken & (1 << slot) == 0)
        });
        let in_free = || chunks().find(|(index, _)| !space.slabs.contains_key(index));
        let (index, slot) = in_carved.or_else(in_free)?;
        Some(space.start_mib + index * SLAB_MIB + slot * size.mib())
    }

    #[test]
    fn every_allocation_is_the_one_found_by_looking_at_every_slab() {
        const SIZES: [ChunkSize; 3] = [ChunkSize::Mib1, ChunkSize::Mib8, ChunkSize::Mib64];
        for (seed, length) in [(1, 640), (2, 659), (3, 63), (4, 64), (5, 0), (6, 1000)] {
            let mut space = DriveSpace::new(1, 1 + length);
            let mut taken: Vec<(u32, ChunkSize)> = Vec::new();
            let mut drawn: u64 = seed;
            let mut draw = |below: usize| {
                drawn = drawn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (drawn >> 33) as usize % below
            };
            for step in 0..3000 {
                if step % 700 == 400 {
                    space.grow(space.end_mib + draw(100) as u32);
                }
                // Filled and emptied in turns.
                let fills = step / 500 % 2 == 0;
                if taken.is_empty() || (draw(4) > 0) == fills {
                    let size = SIZES[draw(3)];
                    let expected = plainly_first(&space, size);
                    assert_eq!(space.allocate(size), expected, "seed {seed}, step {step}");
                    taken.extend(expected.map(|offset| (offset, size)));
                } else {
                    let (offset, size) = taken.swap_remove(draw(taken.len()));
                    assert!(space.release(offset, size));
                }
                for size in SIZES {
                    assert_eq!(space.available(size), plainly_available(&space, size));
                }
                if step % 100 == 0 {
                    let mut stored = Vec::new();
                    ciborium::into_writer(&space, &mut stored).unwrap();
                    assert_eq!(ciborium::from_reader::<DriveSpace, _>(&*stored).unwrap(), space);
                }
            }
        }
    }

    /// Which takes for ever if each chunk is looked for among all that are taken.
    #[test]
    fn a_drive_of_15_tb_is_filled_to_its_end() {
        let mut space = DriveSpace::new(1, 1 + 14_648_000);
        let mut chunks = 0;
        while let Some(offset) = space.allocate(ChunkSize::Mib64) {
            assert_eq!(offset, 1 + chunks * 64);
            chunks += 1;
            assert_eq!(space.available(ChunkSize::Mib64), u64::from(228_875 - chunks));
        }
        assert_eq!((chunks, space.free_mib()), (228_875, 0));
    }
}
