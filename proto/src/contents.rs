//! The contents of a volume in the calls of imports, exports and backups: without zeroes, and with a checksum.
//!
//! An open cluster has no TLS, and TCP's checksum misses some damage.

use std::ops::Range;

use crate::grpc::admin::{self, ReadReply};
use crate::tcp::crc32c_scattered;
use crate::units::BLOCK_BYTES;

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes
        .chunks(BLOCK_BYTES)
        .all(|block| *block == ZEROES[..block.len()])
}

/// Returns the runs of blocks in `bytes` that are not zero. A run includes gaps that are shorter than `gap_bytes`.
#[must_use]
pub fn data_runs(bytes: &[u8], gap_bytes: usize) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    let blocks = (0..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES));
    for (start, block) in blocks.filter(|(_, block)| !is_zero(block)) {
        let joined = runs.pop_if(|last| start - last.end < gap_bytes.max(1));
        runs.push(joined.map_or(start, |last| last.start)..start + block.len());
    }
    runs
}

/// Returns the checksum of `contents` at `offset` in their volume.
#[must_use]
pub fn checksum(offset: u64, contents: &[u8]) -> u32 {
    crc32c_scattered([&offset.to_le_bytes(), contents])
}

impl admin::WriteRequest {
    /// Returns the value for its field `crc32c`.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        let numbers = self
            .scattered
            .iter()
            .flat_map(|range| [range.offset, range.length]);
        let ranges = Vec::from_iter(numbers.flat_map(u64::to_le_bytes));
        crc32c_scattered([&self.offset.to_le_bytes(), &self.data[..], &ranges])
    }
}

impl ReadReply {
    /// Packs the `contents` at `offset`.
    #[must_use]
    pub fn of(offset: u64, contents: &[u8], omits_zeroes: bool) -> Self {
        let mut reply = Self {
            crc32c: Some(checksum(offset, contents)),
            ..Self::default()
        };
        let runs = data_runs(contents, 0);
        reply.data.reserve_exact(runs.iter().map(Range::len).sum());
        let mut position = 0;
        for run in runs
            .into_iter()
            .chain(std::iter::once(contents.len()..contents.len()))
        {
            if omits_zeroes && position < run.start {
                reply.zeroes.push(admin::Range {
                    offset: offset + position as u64,
                    length: (run.start - position) as u64,
                });
                position = run.start;
            }
            reply.data.extend_from_slice(&contents[position..run.end]);
            position = run.end;
        }
        reply
    }

    /// Returns the contents of the read of `length` bytes at `offset`, or `None` if the reply is damaged.
    #[must_use]
    pub fn into_contents(self, offset: u64, length: usize) -> Option<Vec<u8>> {
        let mut contents = self.data;
        if !self.zeroes.is_empty() {
            let data = std::mem::replace(&mut contents, Vec::with_capacity(length));
            let mut rest = &data[..];
            for zeroes in self.zeroes {
                let start = usize::try_from(zeroes.offset.checked_sub(offset)?).ok()?;
                let end = start.checked_add(usize::try_from(zeroes.length).ok()?)?;
                contents.extend_from_slice(rest.split_off(..start.checked_sub(contents.len())?)?);
                contents.resize((end <= length).then_some(end)?, 0);
            }
            contents.extend_from_slice(rest);
        }
        let is_intact = self.crc32c.is_none_or(|crc| crc == checksum(offset, &contents));
        (is_intact && contents.len() == length).then_some(contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns eight blocks, of which those in `mask` end with a byte of data.
    fn blocks(mask: u8) -> Vec<u8> {
        let mut contents = vec![0; 8 * BLOCK_BYTES];
        for (index, block) in contents.chunks_mut(BLOCK_BYTES).enumerate() {
            block[BLOCK_BYTES - 1] = mask & 1 << index;
        }
        contents
    }

    #[test]
    fn a_reply_carries_only_the_blocks_with_data() {
        for mask in 0..=u8::MAX {
            let contents = blocks(mask);
            let reply = ReadReply::of(1 << 30, &contents, true);
            assert_eq!(reply.data.len(), mask.count_ones() as usize * BLOCK_BYTES);
            assert_eq!(
                reply.into_contents(1 << 30, contents.len()).as_ref(),
                Some(&contents)
            );
            assert_eq!(ReadReply::of(1 << 30, &contents, false).data, contents);
        }
    }

    #[test]
    fn a_damaged_reply_has_no_contents() {
        let damages: [fn(&mut ReadReply); 5] = [
            |reply| reply.data[7] ^= 1,
            |reply| reply.data.truncate(BLOCK_BYTES),
            |reply| reply.zeroes[0].offset += BLOCK_BYTES as u64,
            |reply| reply.zeroes[1].length = u64::MAX,
            |reply| reply.zeroes.reverse(),
        ];
        let reply = ReadReply::of(0, &blocks(0b0010_0110), true);
        for damage in damages {
            let mut damaged = reply.clone();
            damage(&mut damaged);
            assert_eq!(damaged.into_contents(0, 8 * BLOCK_BYTES), None);
        }
        let elsewhere = ReadReply::of(0, &blocks(u8::MAX), true);
        assert_eq!(elsewhere.into_contents(1 << 20, 8 * BLOCK_BYTES), None);
    }

    #[test]
    fn runs_include_only_short_gaps() {
        let runs = data_runs(&blocks(0b1001_0110), 2 * BLOCK_BYTES);
        assert_eq!(
            runs,
            [BLOCK_BYTES..5 * BLOCK_BYTES, 7 * BLOCK_BYTES..8 * BLOCK_BYTES]
        );
    }
}
