//! qcow2 and VMDK.

use std::io::{self, Cursor, Read as _};

use weft_image::{Input, Opening};

use crate::support::*;

#[test]
fn every_fixture_holds_the_same_disk() {
    let disk = fixture("small.raw");
    let others = [
        "small.raw",
        "large-clusters.qcow2",
        "zeroed.qcow2.zst",
        "stream.vmdk.zst",
    ];
    for name in [&CONTAINERS[..], &PACKED, &others].concat() {
        let image = fixture(name);
        for input in [file, stream] {
            let imported = import(input(&image), named(name)).unwrap();
            assert!(imported.disk() == disk, "{name}");
            assert_eq!(
                imported.summary.format.to_string(),
                name.split_once('.').unwrap().1
            );
            assert_eq!(imported.summary.image_bytes, image.len() as u64);
            assert!(imported.summary.warnings.is_empty(), "{name}");
        }
    }
}

#[test]
fn unsafe_and_oversized_headers_are_refused() {
    for (name, at, value, expected) in [
        ("small.qcow2", 7, 1, "qcow version 1"),
        ("small.qcow2", 15, 200, "backing file"),
        ("small.qcow2", 23, 40, "cluster size"),
        ("small.qcow2", 24, 1, "too large"),
        ("small.qcow2", 28, 1, "L1 table"),
        ("small.qcow2", 35, 2, "encrypted"),
        ("small.qcow2", 79, 2, "corrupt"),
        ("small.qcow2", 79, 4, "external data file"),
        ("small.qcow2", 79, 32, "unknown qcow2 feature"),
        ("zstd.qcow2", 104, 2, "compression type"),
        ("sparse.vmdk", 19, 255, "too large"),
        ("sparse.vmdk", 20, 0, "grains of 0 bytes"),
        ("sparse.vmdk", 40, 1, "a descriptor of"),
        ("sparse.vmdk", 75, b'\n', "text mode"),
        ("sparse.vmdk", 512, 0, "split VMDK"),
        ("stream.vmdk", 65536, 128, "grain marker"),
    ] {
        let mut image = fixture(name);
        image[at] = value;
        assert_refused(import(file(&image), named(name)), expected);
    }
}

#[test]
fn vmdk_that_needs_other_files_or_a_key_is_refused() {
    for (line, expected) in [
        ("parentCID=12345678\n", "parent"),
        ("RW 8 FLAT \"other\" 0\n", "split VMDK"),
        ("encryption.data=\"x\"\n", "encrypted"),
    ] {
        let mut image = fixture("sparse.vmdk");
        put(&mut image, 512, line.as_bytes());
        assert_refused(import(file(&image), named("x.vmdk")), expected);
    }
}

#[test]
fn unallocated_terabytes_are_skipped_and_repeated_tables_refused() {
    let mut image = vec![0; 3 << 16];
    put(&mut image, 0, &fixture("small.qcow2")[..112]);
    image[23] = 16;
    put(&mut image, 24, &(4_u64 << 40).to_be_bytes());
    put(&mut image, 36, &8192_u32.to_be_bytes());
    put(&mut image, 40, &(1_u64 << 16).to_be_bytes());
    assert_eq!(
        import(file(&image), named("x.qcow2")).unwrap().summary.disk_bytes,
        4 << 40
    );
    put(&mut image, 1 << 16, &(2_u64 << 16).to_be_bytes().repeat(8192));
    assert_refused(import(file(&image), named("x.qcow2")), "more tables");
}

#[test]
fn only_a_streamed_container_needs_scratch_space() {
    let image = fixture("small.qcow2");
    let scratch = |directory| {
        let mut options = named("x.qcow2");
        options.scratch_directory = directory;
        options
    };
    import(file(&image), scratch(None)).unwrap();
    assert_refused(import(stream(&image), scratch(None)), "weft volume import");
    let directory = tempfile::tempdir().unwrap();
    let error = import(stream(&image), scratch(Some(directory.path().join("none"))))
        .err()
        .unwrap();
    weft_message::assert_says!(error, "TMPDIR");
    let _reader = weft_image::Reader::open(stream(&image), scratch(Some(directory.path().into()))).unwrap();
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_packed_header_is_checked_before_the_rest_is_unpacked() {
    // Unpacking the rest would end with "is truncated".
    let start = |name: &str, at, field: &[u8]| {
        let mut image = fixture(name);
        put(&mut image, at, field);
        let mut packed = gzip(&image);
        packed.truncate(packed.len() - 4);
        Opening::start(stream(&packed), named(&format!("{name}.gz")))
    };
    let qcow2_disk = [&(1_u64 << 40).to_be_bytes()[..], &[0; 4], &[0xff; 4]].concat();
    assert_refused(start("small.qcow2", 24, &qcow2_disk), "a first-level table of");
    assert_refused(start("small.qcow2", 28, &[1]), "L1 table");
    assert_refused(start("sparse.vmdk", 40, &[1]), "a descriptor of");
    let vmdk_disk = [1_u64 << 36, 1].map(u64::to_le_bytes).concat();
    assert_refused(start("sparse.vmdk", 12, &vmdk_disk), "a first-level table of");

    let opening = start("sparse.vmdk", 12, &(1_u64 << 38).to_le_bytes()).unwrap();
    assert_eq!(opening.disk_bytes(), Some(128 << 40));
    assert_refused(opening.finish(), "is truncated");
}

#[test]
fn the_copy_of_a_container_is_bounded_by_the_size_of_its_disk() {
    let image = fixture("small.qcow2");
    let bytes_max = 2 * fixture("small.raw").len() as u64 + (256 << 20);
    let padded = |bytes| {
        let padded = Cursor::new(image.clone()).chain(io::repeat(0)).take(bytes);
        import(Input::Stream(Box::new(padded), None), named("x.qcow2"))
    };
    assert!(padded(bytes_max).unwrap().disk() == fixture("small.raw"));
    assert_refused(padded(u64::MAX), &format!("holds more than {bytes_max} bytes"));
}
