//! Reads many ranges of one device with few operations.

use std::ops::Range;

use weft_buffer::{Bytes, List};
pub use weft_proto::nvme::gather::Gaps;
use weft_proto::units::LbaRange;

use crate::{BlockDevice, BlockError, Io};

/// The largest gap between two ranges that one plain read spans. Reading such a gap costs less than another operation.
const GAP_BYTES_MAX: u64 = 24 << 10;

/// The gaps of one call add up to at most this multiple of the requested bytes, which bounds the memory of the call.
const GAPS_FACTOR_MAX: u64 = 3;

/// The limits of [`Spans`], in blocks.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The largest gap between two ranges of a span.
    pub gap: u64,
    /// The largest sum of all gaps.
    pub gaps: u64,
    /// A span grows to at most this length. A longer range is a span by itself.
    pub length: u64,
}

/// Ranges, merged with their neighbours into longer ranges: the *spans*.
#[derive(Debug)]
pub struct Spans {
    /// The spans, in the order of their ranges.
    pub spans: List<LbaRange>,
    /// For each range, the index of its span and its blocks within that span.
    parts: List<(usize, Range<usize>)>,
}

impl Spans {
    /// Merges each of `ranges` with the previous span, if the range starts within that span or shortly after its end. The
    /// ranges must lie on a device, so that their ends do not overflow.
    #[must_use]
    pub fn merge(ranges: impl IntoIterator<Item = LbaRange>, mut limits: Limits) -> Self {
        let mut spans: List<LbaRange> = List::new();
        let mut parts = List::new();
        for range in ranges {
            let merged = spans.last_mut().and_then(|span| {
                let offset = range.start.0.checked_sub(span.start.0)?;
                let gap = offset.saturating_sub(span.count);
                let length = span.count.max(offset + range.count);
                (gap <= limits.gap.min(limits.gaps) && length <= limits.length).then(|| {
                    limits.gaps -= gap;
                    span.count = length;
                    offset as usize
                })
            });
            if merged.is_none() {
                spans.push(range);
            }
            let offset = merged.unwrap_or(0);
            parts.push((spans.len() - 1, offset..offset + range.count as usize));
        }
        Self { spans, parts }
    }

    /// Returns, for each range, the index of its span and the range's bytes within the data of that span.
    pub fn parts(&self, block_bytes: u32) -> impl Iterator<Item = (usize, Range<usize>)> {
        let to_bytes = move |blocks: usize| blocks * block_bytes as usize;
        let parts = self.parts.iter();
        parts.map(move |(span, blocks)| (*span, to_bytes(blocks.start)..to_bytes(blocks.end)))
    }
}

/// Implements [`BlockDevice::read_gathered`] with plain reads, which are all submitted before this function returns.
pub fn read_plainly(
    device: &(impl BlockDevice + ?Sized),
    ranges: &[LbaRange],
    gaps: Gaps,
) -> Io<List<Bytes>> {
    let info = device.info();
    if let Some(error) = ranges.iter().find_map(|range| info.check_read(*range).err()) {
        return Io::ready(Err(error));
    }
    let gap_bytes = match gaps {
        Gaps::Skipped => 0,
        Gaps::MayBeRead => GAP_BYTES_MAX,
    };
    let limits = Limits {
        gap: gap_bytes / u64::from(info.block_bytes),
        gaps: GAPS_FACTOR_MAX * ranges.iter().map(|range| range.count).sum::<u64>(),
        length: (info.transfer_bytes_max / info.block_bytes).into(),
    };
    let merged = Spans::merge(ranges.iter().copied(), limits);
    let reads: List<Io<Bytes>> = merged.spans.iter().map(|span| device.read(*span)).collect();
    Io::running(async move {
        // Every read is awaited even after an error, because the operation lasts as long as any of its reads.
        let mut outcomes = List::with_capacity(reads.len());
        for read in reads {
            outcomes.push(read.await);
        }
        let data = outcomes
            .into_iter()
            .collect::<Result<List<Bytes>, BlockError>>()?;
        let parts = merged.parts(info.block_bytes);
        Ok(parts.map(|(span, bytes)| data[span].slice(bytes)).collect())
    })
}

#[cfg(test)]
mod tests {
    use weft_proto::units::Lba;

    use super::*;

    fn merge(ranges: &[(u64, u64)], gap: u64, gaps: u64, length: u64) -> Spans {
        let ranges = ranges.iter().map(|&(start, count)| LbaRange {
            start: Lba(start),
            count,
        });
        Spans::merge(ranges, Limits { gap, gaps, length })
    }

    fn spans(merged: &Spans) -> Vec<(u64, u64)> {
        merged
            .spans
            .iter()
            .map(|span| (span.start.0, span.count))
            .collect()
    }

    #[test]
    fn overlapping_adjacent_and_near_ranges_share_a_span() {
        let merged = merge(&[(1, 2), (2, 1), (3, 1), (6, 1), (10, 1), (9, 1)], 2, 99, 99);
        assert_eq!(spans(&merged), [(1, 6), (10, 1), (9, 1)]);
        assert_eq!(
            Vec::from_iter(merged.parts(10)),
            [
                (0, 0..20),
                (0, 10..20),
                (0, 20..30),
                (0, 50..60),
                (1, 0..10),
                (2, 0..10)
            ]
        );
    }

    #[test]
    fn spans_keep_to_their_length_and_to_the_sum_of_gaps() {
        let ranges = [(0, 1), (2, 1), (4, 1), (6, 1), (7, 9)];
        assert_eq!(spans(&merge(&ranges, 1, 99, 4)), [(0, 3), (4, 3), (7, 9)]);
        assert_eq!(spans(&merge(&ranges, 1, 1, 99)), [(0, 3), (4, 1), (6, 10)]);
    }
}
