//! Streams of changes that Ceph's tool would not write. The agents' tests read its own.

use std::io::Cursor;

use weft_image::Error;
use weft_image::diff::Reader;

/// Returns a stream for a disk of 64 MiB that zeroes these ranges.
fn zeroing(ranges: &[(u64, u64)]) -> Vec<u8> {
    let record =
        |(offset, length): &(u64, u64)| [&b"z"[..], &offset.to_le_bytes(), &length.to_le_bytes()].concat();
    let records = Vec::from_iter(ranges.iter().flat_map(record));
    [
        &b"rbd diff v1\ns"[..],
        &(64_u64 << 20).to_le_bytes(),
        &records,
        b"e",
    ]
    .concat()
}

fn chunks_in(stream: Vec<u8>) -> Result<usize, Error> {
    let mut reader = Reader::open(Box::new(Cursor::new(stream)))?;
    let mut count = 0;
    loop {
        match reader.next_batch()?.len() {
            0 => return Ok(count),
            more => count += more,
        }
    }
}

#[test]
fn a_stream_is_refused_unless_it_is_whole_and_ascends() {
    let whole = zeroing(&[(9, 0), (5000, 1), (1, 40 << 20)]);
    assert_eq!(chunks_in(whole.clone()).unwrap(), 41);
    for end in 0..whole.len() {
        weft_message::assert_says!(chunks_in(whole[..end].to_vec()).unwrap_err(), "^is truncated");
    }
    for (stream, problem) in [
        (whole.repeat(2), "after its end"),
        (zeroing(&[(0, 40 << 20), (0, 1)]), "goes back to byte 0"),
        (zeroing(&[(1, u64::MAX)]), "beyond the disk"),
        (vec![0; 99], "is not from"),
    ] {
        weft_message::assert_says!(chunks_in(stream).unwrap_err(), problem);
    }
}
