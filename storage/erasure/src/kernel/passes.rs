//! Sums of many shards, a few of them at a time.
//!
//! A first-level cache has few places, eight in most, for what lies at the same distance from the beginning of a page,
//! and shards tend to begin at the same one. A kernel that goes through more of them side by side loses lines before
//! it has read them to the end. So the sources take turns in groups, and each group is added to what those before it
//! left in the outputs: block by block, which keeps the outputs in the second-level cache meanwhile.
//!
//! On a Zen 3, with shards of 4 KiB that are in the cache: 8+2 27 → 37 GB/s, 8+3 17 → 23; with cold shards of 64 KiB
//! 12+3 0.9 → 1.3 of what memory can do and 16+4 0.8 → 1.05.

use super::{Terms, parts};
use crate::coefficients::{DATA_SHARDS_MAX, PARITY_SHARDS_MAX, Row};

/// Bytes of each shard at a time. With 4 KiB a cold shard of 64 KiB took up to a seventh longer, since memory is read
/// ahead by a processor only while somebody goes on reading; with 64 KiB nothing was gained.
const BLOCK: usize = 32 << 10;

/// Has `kernel` sum the terms with at most `streams` sources and outputs side by side. It is told whether its sums are
/// added to what the outputs hold or take its place, and returns how many leading bytes it did, as this does.
pub(super) fn run(
    terms: &Terms<'_>,
    outputs: &mut [&mut [u8]],
    streams: usize,
    kernel: impl Fn(&Terms<'_>, &mut [&mut [u8]], bool) -> usize,
) -> usize {
    let count = outputs.len();
    if terms.sources.len() + count <= streams {
        return kernel(terms, outputs, false);
    }
    let passes = terms.sources.len().div_ceil(streams - count);
    let width = terms.sources.len().div_ceil(passes);
    let mut done = 0;
    for at in (0..terms.bytes).step_by(BLOCK) {
        let bytes = BLOCK.min(terms.bytes - at);
        let mut outputs = parts(outputs, at, bytes);
        let mut done_here = 0;
        for first in (0..terms.sources.len()).step_by(width) {
            let group = &terms.sources[first..terms.sources.len().min(first + width)];
            let mut sources: [&[u8]; DATA_SHARDS_MAX] = [&[]; DATA_SHARDS_MAX];
            for (source, shard) in sources.iter_mut().zip(group) {
                *source = &shard[at..at + bytes];
            }
            let mut rows: [Row; PARITY_SHARDS_MAX] = [[0; DATA_SHARDS_MAX]; PARITY_SHARDS_MAX];
            for (row, all) in rows.iter_mut().zip(terms.rows) {
                row[..group.len()].copy_from_slice(&all[first..first + group.len()]);
            }
            let group = Terms {
                rows: &rows[..count],
                sources: &sources[..group.len()],
                bytes,
            };
            done_here = kernel(&group, &mut outputs[..count], first > 0);
        }
        done += done_here;
    }
    done
}
