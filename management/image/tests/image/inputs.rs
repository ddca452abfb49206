//! Files, streams, holes and checksums.

use std::io::{self, Cursor, Read, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;

use aws_lc_rs::digest::{SHA3_256, SHA256, SHA512, digest};
use weft_image::{Checksum, Error, Input, Reader, Writer};

use crate::support::*;

const _: () = {
    const fn is_send<T: Send>() {}
    is_send::<(Reader, Writer)>();
};

#[test]
fn checksums_cover_the_input_bytes() {
    for name in ["small.qcow2", "small.raw.zst", "zeroed.qcow2.zst"] {
        let image = fixture(name);
        let sha256 = hex::encode(digest(&SHA256, &image));
        for (prefix, algorithm) in [("sha256", &SHA256), ("SHA512", &SHA512), ("sha3-256", &SHA3_256)] {
            for no_checksum in [false, true] {
                let expecting = |bytes| {
                    let mut options = named(name);
                    let digits = hex::encode_upper(digest(algorithm, bytes));
                    options.checksum = Some(format!("{prefix}:{digits}").parse().unwrap());
                    options.no_checksum = no_checksum;
                    import(file(&image), options)
                };
                assert_eq!(
                    expecting(&image).unwrap().summary.sha256,
                    (!no_checksum).then(|| sha256.clone())
                );
                assert_refused(expecting(b"other"), "does not match --checksum");
            }
        }
    }
    for text in ["", "md5:00", "sha256:00", &format!("sha256:{}", "g".repeat(64))] {
        assert!(text.parse::<Checksum>().is_err(), "{text}");
    }
}

#[test]
fn file_is_read_from_its_position_and_holes_are_skipped() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all_at(b"vhdxfile", 0).unwrap();
    file.write_all_at(b"data", (1 << 39) + 8).unwrap();
    file.set_len(1 << 40).unwrap();
    file.seek(SeekFrom::Start(8)).unwrap();
    let imported = import(Input::File(file), named("x")).unwrap();
    assert!(
        matches!(&imported.chunks[..], [(offset, data)] if *offset == 1 << 39 && data.starts_with(b"data"))
    );
    assert_eq!(imported.summary.image_bytes, (1 << 40) - 8);
}

#[test]
fn file_that_changes_its_length_is_refused() {
    for length in [2 << 20, 8 << 20] {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4 << 20).unwrap();
        let mut reader = Reader::open(Input::File(file.try_clone().unwrap()), named("x")).unwrap();
        file.set_len(length).unwrap();
        assert_refused(
            reader.next_chunks(8).and_then(|_| reader.finish()),
            "changed its length",
        );
    }
}

#[test]
fn stream_must_have_its_announced_length() {
    let announced = |bytes| {
        import(
            Input::Stream(Box::new(Cursor::new(vec![1; MIB])), Some(bytes)),
            named("x"),
        )
    };
    announced(1 << 20).unwrap();
    assert_refused(announced(2 << 20), "is truncated");
    assert_refused(announced(512), "is longer");
}

#[test]
fn odd_length_is_suspect_only_in_a_stream() {
    assert!(
        import(file(&[1; 515]), named("x"))
            .unwrap()
            .summary
            .warnings
            .is_empty()
    );
    assert_refused(import(stream(&[1; 515]), named("x")), "inside a sector");
}

#[test]
fn a_file_below_one_sector_is_refused() {
    assert_refused(import(file(b"404: Not Found"), named("x")), "error page");
}

#[test]
fn a_file_that_is_modified_is_refused_even_with_force() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(1 << 20).unwrap();
    let mut options = named("x");
    options.force = true;
    let mut reader = Reader::open(Input::File(file.try_clone().unwrap()), options).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    while reader.next_chunks(8).unwrap().is_some() {}
    assert_refused(reader.finish(), "was modified");
}

#[test]
fn a_container_that_was_not_closed_needs_force() {
    for (name, format, dirty_at) in [("small.qcow2", "qcow2", 79), ("sparse.vmdk", "vmdk", 72)] {
        let mut image = fixture(name);
        image[dirty_at] |= 1;
        assert_refused(
            import(file(&image), named(name)),
            &format!("--force --format {format}"),
        );
        let mut options = declared(name, format);
        options.force = true;
        weft_message::assert_says!(
            import(file(&image), options).unwrap().summary.warnings[0],
            "not closed"
        );
    }
}

#[test]
fn endless_zeroes_show_progress() {
    let mut reader = Reader::open(Input::Stream(Box::new(io::repeat(0)), None), named("x")).unwrap();
    assert_eq!(reader.next_chunks(1).unwrap(), Some(Vec::new()));
    assert!(reader.position() > 1 << 20);
}

/// Returns one byte at a time, and then fails.
struct Failing(Cursor<Vec<u8>>);

impl Read for Failing {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(&mut buffer[..1])? {
            0 => Err(io::ErrorKind::ConnectionReset.into()),
            count => Ok(count),
        }
    }
}

#[test]
fn input_error_is_neither_damage_nor_the_end() {
    for name in PACKED {
        let input = Input::Stream(Box::new(Failing(Cursor::new(fixture(name)))), None);
        let error = import(input, named(name)).err();
        assert!(
            matches!(&error, Some(Error::Io(error)) if error.kind() == io::ErrorKind::ConnectionReset),
            "{error:?}"
        );
    }
}

#[test]
fn only_short_holes_are_hashed() {
    for (name, bytes) in [
        ("x", 5 << 20),
        ("x", 1 << 40),
        ("small.qcow2", 9 << 20),
        ("small.qcow2", 1 << 40),
    ] {
        let mut image = if name == "x" { vec![7; 600] } else { fixture(name) };
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&image, 0).unwrap();
        file.write_all_at(&[1], bytes - 1).unwrap();
        let mut options = named(name);
        options.no_checksum = false;
        let expected = (bytes < 1 << 30).then(|| {
            image.resize(bytes as usize - 1, 0);
            image.push(1);
            hex::encode(digest(&SHA256, &image))
        });
        assert_eq!(
            import(Input::File(file), options).unwrap().summary.sha256,
            expected,
            "{name}, {bytes}"
        );
    }
}
