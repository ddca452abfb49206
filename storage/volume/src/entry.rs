//! The location of one block: the value type of the page map.
//!
//! Each row of a stripe is one code word, with a block from every shard. Shard indices follow the columns from `start` in
//! cyclic order. So (band, row, start, w, skipped) is all that a degraded read needs, and a map entry does not have to store
//! the stripe's first row or depth.

use weft_buffer::Bytes;
use weft_proto::band::Geometry;
use weft_proto::id::{BandId, Sequence};
use weft_proto::units::BLOCK_BYTES;

use crate::format::packing::Packing;

/// A set of columns of one band, bit c for column c.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ColumnSet(pub u32);

impl ColumnSet {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Whether `column` is in the set.
    #[must_use]
    pub fn contains(self, column: u8) -> bool {
        self.0 >> column & 1 == 1
    }

    /// Returns the set with `column` added.
    #[must_use]
    pub fn with(self, column: u8) -> Self {
        Self(self.0 | 1 << column)
    }

    /// Returns the number of columns in the set.
    #[must_use]
    pub fn count(self) -> u8 {
        self.0.count_ones() as u8
    }
}

/// The columns that a stripe occupies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Shape {
    /// Column of shard 0.
    pub start: u8,
    /// Data shards, 1 …= k.
    pub w: u8,
    /// Columns that were skipped because their drives were not in service when the stripe was written. The set fits in 24
    /// bits, because a band has at most 20 columns.
    pub skipped: ColumnSet,
}

impl Shape {
    /// Whether a stripe of this shape fits a band of `geometry`. Check every shape that is read from a drive with this method
    /// before using the other methods.
    #[must_use]
    pub fn fits(self, geometry: Geometry) -> bool {
        let n = geometry.n();
        self.start < n
            && self.w >= 1
            && self.w <= geometry.k
            && u32::from(n) <= 32
            && self.skipped.0 >> n == 0
            && !self.skipped.contains(self.start)
            && self.w + geometry.m <= n - self.skipped.count()
    }

    /// Returns the columns of shards 0 … w+m−1, in that order.
    pub fn columns(self, geometry: Geometry) -> impl Iterator<Item = u8> {
        let n = geometry.n();
        (0..n)
            .map(move |step| (self.start + step) % n)
            .filter(move |column| !self.skipped.contains(*column))
            .take(usize::from(self.w + geometry.m))
    }

    /// Returns the index of the shard on `column`, or `None` if the stripe has no shard there.
    #[must_use]
    pub fn shard_index(self, geometry: Geometry, column: u8) -> Option<u8> {
        self.columns(geometry)
            .position(|candidate| candidate == column)
            .map(|index| index as u8)
    }
}

/// The page map's entry for a 4 KiB block that has data: the block's location, version and checksum.
///
/// A block without data (never written, all zeroes, or trimmed) has no entry, or a tombstone that carries only a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapEntry {
    /// The band.
    pub band: BandId,
    /// The block's own row, counted from the start of the chunk.
    pub row: u32,
    /// The block's column, 0 … n−1.
    pub column: u8,
    /// Column of shard 0 of the block's stripe.
    pub start: u8,
    /// Data shards of the block's stripe, 1 …= k.
    pub w: u8,
    /// Columns that the block's stripe skipped.
    pub skipped: ColumnSet,
    /// The block's version: assigned by the host's write, and kept by every copy. The highest sequence wins.
    pub sequence: Sequence,
    /// The [`crate::format::checksum::block_crc`] of the block's stored bytes.
    pub crc: u32,
    /// The block's position within its row, if the block is compressed.
    pub packing: Packing,
}

impl MapEntry {
    /// Whether both entries point to the same location, regardless of their versions.
    #[must_use]
    pub fn same_place(&self, other: &Self) -> bool {
        (self.band, self.row, self.column, self.packing.offset)
            == (other.band, other.row, other.column, other.packing.offset)
    }

    /// Returns the block's stored bytes from `rows`: rows of the block's column that start at row `first` and include the
    /// block.
    pub(crate) fn stored_in(&self, rows: &Bytes, first: u32) -> Bytes {
        let (row, bytes) = ((self.row - first) as usize * BLOCK_BYTES, self.packing.bytes());
        rows.slice(row + bytes.start..row + bytes.end)
    }

    /// Returns the shape of the block's stripe.
    #[must_use]
    pub fn shape(&self) -> Shape {
        Shape {
            start: self.start,
            w: self.w,
            skipped: self.skipped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn geometry() -> Geometry {
        Geometry::new(4, 2).expect("valid")
    }

    #[test]
    fn shards_follow_the_columns_cyclically_and_pass_over_the_skipped() {
        let shape = Shape {
            start: 4,
            w: 2,
            skipped: ColumnSet::NONE.with(5).with(1),
        };
        assert!(shape.fits(geometry()));
        assert_eq!(shape.columns(geometry()).collect::<Vec<_>>(), [4, 0, 2, 3]);
        assert_eq!(shape.shard_index(geometry(), 2), Some(2));
        assert_eq!(shape.shard_index(geometry(), 5), None);
    }

    #[test]
    fn a_shape_from_a_drive_is_checked_against_its_band() {
        let good = Shape {
            start: 0,
            w: 4,
            skipped: ColumnSet::NONE,
        };
        assert!(good.fits(geometry()));
        for bad in [
            Shape { start: 6, ..good },
            Shape { w: 0, ..good },
            Shape { w: 5, ..good },
            Shape {
                skipped: ColumnSet::NONE.with(3),
                ..good
            },
            Shape {
                w: 1,
                skipped: ColumnSet::NONE.with(0),
                ..good
            },
            Shape {
                w: 1,
                skipped: ColumnSet(1 << 6),
                ..good
            },
        ] {
            assert!(!bad.fits(geometry()), "{bad:?}");
        }
    }
}
