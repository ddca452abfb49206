//! Checks the ranges in the calls that carry a replication's data. The other site has chosen those ranges.

mod batches;

pub use batches::{Batch, Page, bytes_of};

use crate::grpc::admin::{Extents, Range};
use crate::units::{BLOCK_BYTES, Lba, LbaRange, MIB};

/// The most data in one read of a point, and in one write to a replica.
pub const BATCH_BYTES: u64 = MIB;

/// The most ranges of zeroes in one write to a replica.
pub const ZERO_RANGES_MAX: usize = 4096;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn blocks(ranges: &[Range]) -> Option<Vec<LbaRange>> {
    let convert = |range: &Range| {
        (range.offset | range.length)
            .is_multiple_of(BLOCK)
            .then_some(LbaRange {
                start: Lba(range.offset / BLOCK),
                count: range.length / BLOCK,
            })
    };
    ranges.iter().map(convert).collect()
}

/// Converts ranges that hold data to blocks.
///
/// # Errors
/// A message, if a range is empty or not aligned, or if the ranges exceed [`BATCH_BYTES`] together.
pub fn data_ranges(ranges: &[Range]) -> Result<Vec<LbaRange>, String> {
    let bytes = bytes_of(ranges);
    let is_batch = bytes <= BATCH_BYTES && ranges.iter().all(|range| range.length > 0);
    is_batch.then(|| blocks(ranges)).flatten().ok_or_else(|| {
        format!(
            "{bytes} bytes in {} ranges: use at most 1 MiB, in multiples of 4096, and no empty range",
            ranges.len()
        )
    })
}

/// The blocks of a write to a replica.
#[derive(Debug, PartialEq, Eq)]
pub struct WrittenBlocks {
    /// The ranges that the write's data fills, in the order of the data.
    pub data: Vec<LbaRange>,
    /// The ranges to deallocate.
    pub zeroes: Vec<LbaRange>,
}

impl WrittenBlocks {
    /// Converts the ranges of `extents`.
    ///
    /// # Errors
    /// A message, if a range is malformed, a limit is exceeded, or the data has another length than its ranges.
    pub fn of(extents: &Extents) -> Result<Self, String> {
        let data = data_ranges(&extents.ranges)?;
        if bytes_of(&extents.ranges) != extents.data.len() as u64 {
            return Err("the ranges do not match the length of the data".to_owned());
        }
        let count = extents.zeroes.len();
        let zeroes = (count <= ZERO_RANGES_MAX).then(|| blocks(&extents.zeroes));
        let zeroes = zeroes.flatten().ok_or_else(|| {
            format!("{count} ranges of zeroes: use at most {ZERO_RANGES_MAX}, in multiples of 4096")
        })?;
        Ok(Self { data, zeroes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_refused_unless_its_ranges_are_aligned_bounded_and_match_its_data() {
        let range = |offset, length| Range { offset, length };
        let check = |ranges: &[Range], bytes: usize, zeroes: &[Range]| {
            WrittenBlocks::of(&Extents {
                ranges: ranges.to_vec(),
                data: vec![1; bytes],
                zeroes: zeroes.to_vec(),
            })
        };
        let blocks = |start, count| {
            vec![LbaRange {
                start: Lba(start),
                count,
            }]
        };
        let expected = WrittenBlocks {
            data: blocks(1, 2),
            zeroes: blocks(4, 1 << 30),
        };
        assert_eq!(
            check(&[range(4096, 8192)], 8192, &[range(16384, 1 << 42)]),
            Ok(expected)
        );
        assert!(check(&[range(4096, 8192)], 4096, &[]).is_err());
        assert!(check(&[range(512, 4096)], 4096, &[]).is_err());
        assert!(check(&[range(0, 0)], 0, &[]).is_err());
        assert!(check(&[range(0, 1 << 63), range(0, 1 << 63)], 0, &[]).is_err());
        assert!(check(&[], 0, &[range(0, 512)]).is_err());
        assert!(check(&[], 0, &vec![range(0, 4096); ZERO_RANGES_MAX + 1]).is_err());
    }
}
