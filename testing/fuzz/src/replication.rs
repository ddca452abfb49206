//! The ranges that a peer sends: a page of a volume's differences, the extents of a write to a replica, and the zeroes of a read.

use weft_proto::grpc::admin::{Extents, ListPointReply, Range, ReadReply};
use weft_proto::replication::{BATCH_BYTES, Page, WrittenBlocks, ZERO_RANGES_MAX, bytes_of};

use crate::input::Input;

/// Bounds the number of batches in a page.
const VOLUME_BYTES: u64 = 256 << 20;

/// Reads an offset or a length, which is mostly a number of blocks.
fn number(input: &mut Input<'_>) -> u64 {
    match input.u8() {
        u8::MAX => input.u64(),
        _ => u64::from(input.u16()) * 4096,
    }
}

fn ranges(input: &mut Input<'_>) -> Vec<Range> {
    let count = input.u8();
    let range = |_| Range {
        offset: number(input),
        length: number(input),
    };
    (0..count).map(range).collect()
}

/// An accepted write must match its data. The batches of an accepted page must cover the page, and their progress must never
/// pass a range that a later batch has.
pub fn run(bytes: &[u8]) {
    let input = &mut Input::new(bytes);
    let start = number(input);
    let reply = ListPointReply {
        next_offset: Some(number(input)).filter(|offset| *offset > 0),
        data: ranges(input),
        zeroes: ranges(input),
    };
    let extents = Extents {
        ranges: reply.data.clone(),
        zeroes: reply.zeroes.clone(),
        data: vec![0; number(input).min(2 * BATCH_BYTES) as usize],
    };
    if let Ok(blocks) = WrittenBlocks::of(&extents) {
        let count: u64 = blocks.data.iter().map(|range| range.count).sum();
        assert_eq!(count * 4096, extents.data.len() as u64);
        assert!(count * 4096 <= BATCH_BYTES && blocks.zeroes.len() <= ZERO_RANGES_MAX);
    }
    let read = ReadReply {
        data: vec![1; extents.data.len()],
        zeroes: extents.zeroes.clone(),
        crc32c: None,
    };
    if let Some(contents) = read.into_contents(start, BATCH_BYTES as usize) {
        assert_eq!(extents.data.len() as u64 + bytes_of(&extents.zeroes), BATCH_BYTES);
        assert_eq!(
            contents.iter().map(|byte| usize::from(*byte)).sum::<usize>(),
            extents.data.len()
        );
    }
    let Some(page) = Page::new(reply, start, VOLUME_BYTES) else {
        return;
    };
    let end = page.end();
    let mut done_offset = start;
    let mut covered = 0;
    for batch in page {
        let mut all = batch.data.iter().chain(&batch.zeroes);
        assert!(all.all(|range| range.offset >= done_offset && range.offset + range.length <= VOLUME_BYTES));
        assert!(bytes_of(&batch.data) <= BATCH_BYTES && batch.done_offset >= done_offset);
        done_offset = batch.done_offset;
        covered += bytes_of(&batch.data) + bytes_of(&batch.zeroes);
    }
    assert_eq!(Some(done_offset), end);
    assert_eq!(covered, bytes_of(&extents.ranges) + bytes_of(&extents.zeroes));
}

/// A last page with two blocks of data and a range of zeroes, which is also a valid write.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let blocks = |count: u8| [0, count, 0];
    let bounds = [blocks(0), blocks(0)].concat();
    let one_range = |start, count| [&[1][..], &blocks(start), &blocks(count)].concat();
    vec![[bounds, one_range(1, 2), one_range(8, 200), blocks(2).to_vec()].concat()]
}
