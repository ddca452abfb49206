//! Disk images: their compression, their containers and their partition tables.

use std::io::Cursor;

use weft_image::{CHUNK_BYTES, Error, Input, Options, Reader};

use crate::memory::bounded;

/// The first byte of the input selects the image's name.
const NAMES: [&str; 7] = [
    "x.raw",
    "x.qcow2",
    "x.vmdk",
    "x.gz",
    "x.xz",
    "x.zst",
    "x.qcow2.gz",
];

/// A small image can describe terabytes, so only its start is read.
const BATCHES_MAX: usize = 4;

/// An image is refused, or gives whole chunks in ascending order, inside its disk and with bounded memory.
pub fn run(data: &[u8]) {
    let Some((selector, image)) = data.split_first() else {
        return;
    };
    let name = NAMES[usize::from(*selector) % NAMES.len()];
    let result = bounded(64 << 20, || read(name, image));
    assert!(!matches!(result, Err(Error::Io(_))), "{result:?}");
    let result = bounded(64 << 20, || read_diff(image));
    assert!(!matches!(result, Err(Error::Io(_))), "{result:?}");
}

fn read_diff(records: &[u8]) -> Result<(), Error> {
    let stream = [b"rbd diff v1\ns\0\0\0\0\0\0\0\x01", records].concat();
    let mut reader = weft_image::diff::Reader::open(Box::new(Cursor::new(stream)))?;
    let mut next = 0;
    for _ in 0..BATCHES_MAX {
        for patch in reader.next_batch()? {
            let span = patch.span();
            assert!(next <= span.start && span.end - span.start <= CHUNK_BYTES);
            patch.apply(&mut vec![0; (span.end - span.start) as usize]);
            next = span.end;
        }
    }
    Ok(())
}

fn read(name: &str, image: &[u8]) -> Result<(), Error> {
    let mut options = Options::default();
    options.file_name = Some(name.to_owned());
    options.scratch_directory = Some(std::env::temp_dir());
    let input = Input::Stream(Box::new(Cursor::new(image.to_vec())), None);
    let mut reader = Reader::open(input, options)?;
    let mut next = 0;
    for _ in 0..BATCHES_MAX {
        let Some(chunks) = reader.next_chunks(2)? else {
            assert_eq!(reader.finish()?.image_bytes, image.len() as u64);
            break;
        };
        for (offset, chunk) in chunks {
            assert!((next..reader.position()).contains(&offset) && offset.is_multiple_of(CHUNK_BYTES));
            assert_eq!(chunk.len() as u64, CHUNK_BYTES);
            next = offset + CHUNK_BYTES;
        }
        assert!(reader.disk_bytes().is_none_or(|bytes| reader.position() <= bytes));
    }
    Ok(())
}

/// An image of eight sectors with `fields` at their offsets.
fn image(fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut image = vec![0; 4096];
    for (at, field) in fields {
        image[*at..][..field.len()].copy_from_slice(field);
    }
    image
}

macro_rules! fixture {
    ($name:literal) => {
        include_bytes!(concat!("../../../management/image/tests/images/", $name))
    };
}

/// A disk with an MBR, a VMDK file with one grain, and the small test images of `weft-image`.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mbr = image(&[(450, &[0x83]), (454, &[1]), (458, &[7]), (510, b"\x55\xaaXFSB")]);
    let vmdk = image(&[
        (0, b"KDMV\x01"),
        (12, &[8]),    // capacity
        (20, &[1]),    // grain size
        (28, &[1]),    // descriptor offset
        (36, &[1]),    // descriptor size
        (44, &[0, 2]), // entries in a grain table
        (56, &[2]),    // grain directory offset
        (512, b"parentCID=ffffffff\nRW 8 SPARSE \"x.vmdk\"\n"),
        (1024, &[3]), // grain directory
        (1536, &[7]), // grain table
        (3584, b"data"),
    ]);
    let seed = |selector: u8, image: &[u8]| {
        read(NAMES[usize::from(selector)], image).expect("a seed is valid");
        [&[selector], image].concat()
    };
    vec![
        seed(0, &mbr),
        seed(1, fixture!("small.qcow2")),
        seed(1, fixture!("deflate.qcow2")),
        seed(1, fixture!("zstd.qcow2")),
        seed(2, &vmdk),
        seed(3, fixture!("small.raw.gz")),
        seed(4, fixture!("small.raw.xz")),
        seed(5, fixture!("small.raw.zst")),
    ]
}
