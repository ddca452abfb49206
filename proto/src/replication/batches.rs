//! Cuts the pages of a volume's differences into batches.

use std::collections::VecDeque;

use super::{BATCH_BYTES, ZERO_RANGES_MAX};
use crate::grpc::admin::{ListPointReply, Range};

/// The work of one call to each site.
#[derive(Debug, Default, PartialEq)]
pub struct Batch {
    /// The ranges to read at the source.
    pub data: Vec<Range>,
    /// The ranges to zero at the replica.
    pub zeroes: Vec<Range>,
    /// The replica equals the target below this offset, once this batch and all earlier batches are written.
    pub done_offset: u64,
}

/// Returns the sum of the lengths, or `u64::MAX` if the sum is larger.
#[must_use]
pub fn bytes_of(ranges: &[Range]) -> u64 {
    ranges
        .iter()
        .fold(0, |sum, range| sum.saturating_add(range.length))
}

/// What is left of one page.
#[derive(Debug, Default)]
pub struct Page {
    data: VecDeque<Range>,
    zeroes: Vec<Range>,
    start: u64,
    /// `None` once the last batch has been returned.
    end: Option<u64>,
}

impl Page {
    /// Takes the source's page for the offset `start` of a replica of `size_bytes`. Returns `None` if the page does not
    /// advance, or if its ranges are out of order or out of bounds.
    #[must_use]
    pub fn new(reply: ListPointReply, start: u64, size_bytes: u64) -> Option<Self> {
        let end = reply.next_offset.unwrap_or(size_bytes);
        let is_ascending = |ranges: &[Range]| {
            let step = |from: u64, range: &Range| {
                range
                    .offset
                    .checked_add(range.length)
                    .filter(|to| from <= range.offset && range.offset < *to && *to <= end)
            };
            ranges.iter().try_fold(start, step).is_some()
        };
        if end <= start || end > size_bytes || !is_ascending(&reply.data) || !is_ascending(&reply.zeroes) {
            return None;
        }
        Some(Self {
            data: reply.data.into(),
            zeroes: reply.zeroes,
            start,
            end: Some(end),
        })
    }

    /// Adds a range of zeroes beyond the end of the source.
    pub fn add_zeroes(&mut self, range: Range) {
        self.zeroes.push(range);
    }

    /// Returns where the next page starts. Call this before the first batch.
    #[must_use]
    pub fn end(&self) -> Option<u64> {
        self.end
    }
}

impl Iterator for Page {
    type Item = Batch;

    /// The zeroes go first, so that each batch of data completes the page up to its own end.
    fn next(&mut self) -> Option<Batch> {
        let end = self.end?;
        let mut batch = Batch {
            zeroes: self
                .zeroes
                .split_off(self.zeroes.len().saturating_sub(ZERO_RANGES_MAX)),
            done_offset: self.start,
            ..Batch::default()
        };
        let mut room = if batch.zeroes.is_empty() { BATCH_BYTES } else { 0 };
        while let Some(range) = self.data.front_mut().filter(|_| room > 0) {
            let length = range.length.min(room);
            batch.data.push(Range {
                offset: range.offset,
                length,
            });
            range.offset += length;
            range.length -= length;
            room -= length;
            batch.done_offset = range.offset;
            if range.length == 0 {
                self.data.pop_front();
            }
        }
        if self.data.is_empty() && self.zeroes.is_empty() {
            batch.done_offset = end;
            self.end = None;
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kib(offset: u64, length: u64) -> Range {
        Range {
            offset: offset << 10,
            length: length << 10,
        }
    }

    fn page(data: &[Range], zeroes: &[Range], next_offset: Option<u64>) -> Option<Page> {
        let reply = ListPointReply {
            data: data.to_vec(),
            zeroes: zeroes.to_vec(),
            next_offset,
        };
        Page::new(reply, 4096, 8 << 20)
    }

    #[test]
    fn progress_passes_an_offset_only_when_all_ranges_below_it_are_in_earlier_batches() {
        let batches = page(&[kib(8, 4), kib(1024, 1536)], &[kib(4, 4), kib(4096, 1024)], None).unwrap();
        let batch = |data: &[Range], zeroes: &[Range], done_kib: u64| Batch {
            data: data.to_vec(),
            zeroes: zeroes.to_vec(),
            done_offset: done_kib << 10,
        };
        assert_eq!(
            Vec::from_iter(batches),
            [
                batch(&[], &[kib(4, 4), kib(4096, 1024)], 4),
                batch(&[kib(8, 4), kib(1024, 1020)], &[], 2044),
                batch(&[kib(2044, 516)], &[], 8192),
            ]
        );
        assert_eq!(
            Vec::from_iter(page(&[], &[], Some(1 << 20)).unwrap()),
            [batch(&[], &[], 1024)]
        );
    }

    #[test]
    fn a_page_that_does_not_advance_or_leaves_its_bounds_is_refused() {
        let huge = Range {
            offset: 8192,
            length: u64::MAX,
        };
        assert!(page(&[], &[], Some(4096)).is_none());
        assert!(page(&[], &[], Some(9 << 20)).is_none());
        assert!(page(&[huge], &[], None).is_none());
        assert!(page(&[], &[kib(0, 8)], None).is_none());
        assert!(page(&[kib(16, 8), kib(20, 4)], &[], None).is_none());
    }
}
