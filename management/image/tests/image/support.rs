//! Fixtures, and a complete import into memory.

use std::fs;
use std::io::{Cursor, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use weft_image::{CHUNK_BYTES, Error, Input, Options, Reader, Summary};

pub(crate) const MIB: usize = 1 << 20;

pub(crate) const PACKED: [&str; 3] = ["small.raw.gz", "small.raw.xz", "small.raw.zst"];
pub(crate) const CONTAINERS: [&str; 8] = [
    "small.qcow2",
    "deflate.qcow2",
    "zstd.qcow2",
    "subclusters.qcow2",
    "zeroed.qcow2",
    "sparse.vmdk",
    "stream.vmdk",
    "footer.vmdk",
];

/// Returns an image of `tests/images`, and unpacks it if only `NAME.zst` exists.
pub(crate) fn fixture(name: &str) -> Vec<u8> {
    if name == "footer.vmdk" {
        return with_footer(fixture("stream.vmdk"));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/images")
        .join(name);
    fs::read(&path).unwrap_or_else(|_| {
        zstd::decode_all(fs::File::open(path.with_added_extension("zst")).unwrap()).unwrap()
    })
}

/// Moves the grain directory's offset into a footer, where VMware writes it.
fn with_footer(mut image: Vec<u8>) -> Vec<u8> {
    let mut tail = vec![0; 1536];
    tail[0] = 1;
    tail[12] = 3;
    put(&mut tail, 512, &image[..512]);
    put(&mut image, 56, &[0xff; 8]);
    [image, tail].concat()
}

pub(crate) fn put(image: &mut [u8], at: usize, bytes: &[u8]) {
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

pub(crate) fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn file(image: &[u8]) -> Input {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(image, 0).unwrap();
    Input::File(file)
}

pub(crate) fn stream(image: &[u8]) -> Input {
    Input::Stream(Box::new(Cursor::new(image.to_vec())), None)
}

pub(crate) fn named(name: &str) -> Options {
    let mut options = Options::default();
    options.file_name = Some(name.to_owned());
    options.no_checksum = true;
    options.scratch_directory = Some(std::env::temp_dir());
    options
}

pub(crate) fn declared(name: &str, format: &str) -> Options {
    let mut options = named(name);
    options.format = Some(format.parse().unwrap());
    options
}

pub(crate) struct Imported {
    pub(crate) chunks: Vec<(u64, Vec<u8>)>,
    pub(crate) block_bytes: Option<u32>,
    pub(crate) summary: Summary,
}

impl Imported {
    pub(crate) fn disk(&self) -> Vec<u8> {
        let mut disk = vec![0; self.summary.disk_bytes as usize + MIB];
        for (offset, data) in &self.chunks {
            put(&mut disk, *offset as usize, data);
        }
        disk.truncate(self.summary.disk_bytes as usize);
        disk
    }
}

/// Reads an image to its end, and asserts the contract of `next_chunks`.
pub(crate) fn import(input: Input, options: Options) -> Result<Imported, Error> {
    let mut reader = Reader::open(input, options)?;
    let zeroes = vec![0; MIB];
    let mut chunks = Vec::new();
    let mut position = 0;
    while let Some(batch) = reader.next_chunks(2)? {
        assert!(batch.len() <= 2);
        for (offset, data) in &batch {
            assert!((position..reader.position()).contains(offset) && offset.is_multiple_of(CHUNK_BYTES));
            assert!(data.len() == MIB && *data != zeroes);
            position = offset + CHUNK_BYTES;
        }
        position = reader.position();
        chunks.extend(batch);
    }
    assert!(reader.disk_bytes().is_none_or(|bytes| bytes == reader.position()));
    Ok(Imported {
        chunks,
        block_bytes: reader.block_bytes(),
        summary: reader.finish()?,
    })
}

#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, Error>, expected: &str) {
    match result.err() {
        Some(Error::Refused(text)) => weft_message::assert_says!(text, expected),
        other => panic!("expected a refusal with {expected:?}, got {other:?}"),
    }
}
