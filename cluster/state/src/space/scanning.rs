//! The allocator's part in [scan sets](crate::scan_sets): covered chunks, and allocation within an area.

use std::collections::BTreeMap;
use std::ops::Range;

use weft_proto::band::ChunkSize;
use weft_proto::scan_set::MibRanges;

use super::{DriveSpace, SLAB_MIB};

/// Parts of a drive, by slab. Bit i stands for the slab's i-th sixty-fourth, which is usually a MiB.
pub(crate) type Area = BTreeMap<u32, u64>;

/// Slabs that an area offers to each chunk size, unless a grant needs more. It bounds the work of an allocation.
const SLABS_MAX: u64 = 256;

/// Free chunks that the area of a zoned drive has at least, since they are far larger than what agents ask for.
const ZONED_CHUNKS_MIN: u64 = 8;

/// Returns the bits of the chunk in `slot`, for chunks of `width` bits.
fn mask(width: u32, slot: u32) -> u64 {
    (u64::MAX >> (u64::BITS - width)) << (slot * width)
}

impl DriveSpace {
    /// Returns the MiB for which one bit of an [`Area`] stands.
    fn bit_mib(&self) -> u32 {
        self.slab_mib() / u64::BITS
    }

    /// Returns the bits of the chunk in `slot`.
    pub(super) fn mask(&self, size: ChunkSize, slot: u32) -> u64 {
        mask(size.mib() / self.bit_mib(), slot)
    }

    /// Returns the size of `area`.
    pub(crate) fn mib_of(&self, area: &Area) -> u64 {
        area.values()
            .map(|bits| u64::from(bits.count_ones() * self.bit_mib()))
            .sum()
    }

    /// Returns the free space that an area gets if an agent asks for `mib`.
    pub(crate) fn spare_mib(&self, mib: u64) -> u64 {
        mib.max(
            self.zoned_size()
                .map_or(0, |size| ZONED_CHUNKS_MIN * u64::from(size.mib())),
        )
    }

    /// Whether the chunk at `offset_mib` is taken, and no root covers it.
    #[must_use]
    pub fn is_uncovered(&self, offset_mib: u32, size: ChunkSize) -> bool {
        self.locate(offset_mib, size).is_some_and(|(index, slot)| {
            let slab = self.slabs.get(&index);
            slab.is_some_and(|slab| slab.size == size && (slab.taken & !slab.covered) & (1 << slot) != 0)
        })
    }

    /// Notes that a root covers a chunk, which is taken.
    pub(crate) fn cover(&mut self, offset_mib: u32, size: ChunkSize) {
        if let Some((index, slot)) = self.locate(offset_mib, size)
            && let Some(mut slab) = self.slabs.get(&index).copied()
        {
            slab.covered |= slab.taken & (1 << slot);
            self.replace(index, Some(slab));
            self.close(offset_mib);
        }
    }

    /// Returns the chunks that are taken and that no root covers.
    pub fn uncovered_chunks(&self) -> impl Iterator<Item = Range<u32>> {
        self.uncovered.iter().flat_map(move |index| {
            let slab = self.slabs[index];
            self.parts_of(*index, slab.size.mib(), slab.taken & !slab.covered)
        })
    }

    /// Returns the uncovered chunks and `area`.
    pub(crate) fn scanned_with(&self, area: &Area) -> MibRanges {
        let free = area
            .iter()
            .flat_map(|(index, bits)| self.parts_of(*index, self.bit_mib(), *bits));
        self.uncovered_chunks().chain(free).collect()
    }

    /// Cuts a slab into parts of `mib`, and returns those in `slots`.
    fn parts_of(&self, index: u32, mib: u32, slots: u64) -> impl Iterator<Item = Range<u32>> + use<> {
        let start = self.slab_start(index);
        let slots = (0..self.slab_length(index) / mib).filter(move |slot| slots & (1 << slot) != 0);
        slots.map(move |slot| start + slot * mib..start + (slot + 1) * mib)
    }

    /// Returns the free slots for `size` among the `bits` of a slab.
    pub(super) fn free_slots(
        &self,
        index: u32,
        bits: u64,
        size: ChunkSize,
    ) -> impl Iterator<Item = u32> + use<> {
        let (slots, taken) = match self.slabs.get(&index) {
            Some(slab) if slab.size != size => (0, 0),
            slab => (self.slots(index, size), slab.map_or(0, |slab| slab.taken)),
        };
        let width = size.mib() / self.bit_mib();
        (0..slots).filter(move |slot| taken & (1 << slot) == 0 && mask(width, *slot) & !bits == 0)
    }

    /// Whether a free slab may be used for chunks of `size` now.
    fn may_carve(&self, size: ChunkSize) -> bool {
        // The last free slabs are the room of takeovers, which `available_beside` keeps by assuming first fit.
        let free_slabs = self.slab_count().saturating_sub(self.slabs.len() as u32);
        self.zoned.is_some()
            || self.carved[size as usize].chunks == 0
            || free_slabs > 4 + self.slab_count() / 16
    }

    /// Returns how many chunks [`Self::free_within`] would find in the whole drive.
    pub(crate) fn free_anywhere(&self, size: ChunkSize) -> u64 {
        if self.may_carve(size) {
            self.available(size)
        } else {
            self.carved[size as usize].chunks
        }
    }

    /// Returns the free chunks of `size` in `area`, in the order of their use.
    pub(crate) fn free_within(&self, area: &Area, size: ChunkSize) -> impl Iterator<Item = u32> {
        let is_carved = |(index, _): &(&u32, &u64)| self.slabs.contains_key(index);
        let may_carve = self.may_carve(size);
        let whole = area.iter().filter(move |slab| may_carve && !is_carved(slab));
        area.iter()
            .filter(is_carved)
            .chain(whole)
            .flat_map(move |(index, bits)| {
                let start = self.slab_start(*index);
                self.free_slots(*index, *bits, size)
                    .map(move |slot| start + slot * size.mib())
            })
    }

    /// Returns free space of `mib` for each chunk size, or all there is, as first fit would take it. It also has a part of
    /// what is left of the `current` area, so that grants go on while the new one is being written.
    pub(crate) fn choose_area(&self, mib: u64, current: &Area) -> Area {
        let mut area = Area::new();
        for size in [ChunkSize::Mib1, ChunkSize::Mib8] {
            let carved = &self.carved[size as usize].slabs;
            self.add_chunks(
                &mut area,
                carved.iter().map(|index| (*index, u64::MAX)),
                size,
                mib,
            );
            let left = current.iter().filter(|(index, _)| carved.contains(index));
            self.add_chunks(
                &mut area,
                left.map(|(index, bits)| (*index, *bits)),
                size,
                mib / 2,
            );
        }
        let is_free = |index: &u32| !self.slabs.contains_key(index);
        let slabs = mib.div_ceil(self.slab_mib().into()) as usize;
        let first = (self.first_free..self.slab_count()).filter(is_free).take(slabs);
        let left = current.keys().copied().filter(is_free).take(slabs / 2);
        area.extend(first.chain(left).map(|index| self.whole_slab(index)));
        area
    }

    /// Returns the whole drive as an area, with the chunks that are taken.
    pub(crate) fn whole_area(&self) -> Area {
        (0..self.slab_count())
            .map(|index| self.whole_slab(index))
            .collect()
    }

    fn whole_slab(&self, index: u32) -> (u32, u64) {
        (index, mask(self.slab_length(index).div_ceil(self.bit_mib()), 0))
    }

    fn add_chunks(
        &self,
        area: &mut Area,
        slabs: impl Iterator<Item = (u32, u64)>,
        size: ChunkSize,
        mib: u64,
    ) {
        let slabs = slabs.take(SLABS_MAX.max(mib / u64::from(SLAB_MIB)) as usize);
        let chunks =
            slabs.flat_map(|(index, bits)| self.free_slots(index, bits, size).map(move |slot| (index, slot)));
        for (index, slot) in chunks.take(mib.div_ceil(size.mib().into()) as usize) {
            *area.entry(index).or_default() |= self.mask(size, slot);
        }
    }
}
