//! The agreement of options, names and signatures.

use weft_image::Format;

use crate::support::*;

#[test]
fn format_names_have_synonyms() {
    for (text, canonical) in [
        ("ISO", "raw"),
        ("img.GZip", "raw.gz"),
        ("QCOW2.zstd", "qcow2.zst"),
        ("gzip", "gz"),
    ] {
        assert_eq!(text.parse::<Format>().unwrap().to_string(), canonical);
    }
    for text in ["", "vhdx", "gz.raw", "raw.gz.gz", "raw."] {
        assert!(text.parse::<Format>().is_err(), "{text}");
    }
}

#[test]
fn unannounced_signature_is_refused_with_advice_that_works() {
    let disk = fixture("small.raw");
    for (image, name, format) in [
        ("small.qcow2", "ubuntu.img", "qcow2"),
        ("small.qcow2", "qcow2", "qcow2"),
        ("small.qcow2", "x.vmdk", "qcow2"),
        ("small.qcow2", "x.qcow2.gz", "qcow2"),
        ("small.raw.zst", "-", "zst"),
        ("small.raw.zst", "x.gz", "zst"),
        ("zeroed.qcow2.zst", "x.raw.zst", "qcow2.zst"),
        ("zeroed.qcow2.zst", "x.qcow2", "qcow2.zst"),
        ("small.raw", "x-flat.vmdk", "raw"),
        ("small.raw", "x.raw.xz", "raw"),
        ("small.raw", "x.vhd", "raw"),
        ("small.raw.zst", "x.qcow2.zst", "raw.zst"),
    ] {
        let image = fixture(image);
        assert_refused(
            import(stream(&image), named(name)),
            &format!("`--format {format}`"),
        );
        assert!(
            import(stream(&image), declared(name, format)).unwrap().disk() == disk,
            "{name}"
        );
    }
}

#[test]
fn each_layer_is_announced_by_the_option_or_the_name() {
    let image = fixture("zeroed.qcow2.zst");
    for options in [
        named("a.b/X.QCOW2.ZST"),
        declared("x.img.zst", "qcow2"),
        declared("x.qcow2", "zst"),
    ] {
        assert_eq!(import(file(&image), options).unwrap().summary.disk_bytes, 4 << 20);
    }
    assert_refused(import(file(&image), declared("-", "zst")), "--format qcow2.zst");
    assert_refused(import(file(b"data"), declared("x", "vmdk")), "although --format");
    assert_refused(import(file(&gzip(&image)), named("x.gz")), "inside a gzip file");
}

#[test]
fn raw_means_the_bytes_as_they_are() {
    let inner = fixture("small.qcow2");
    let image = gzip(&inner);
    let name = "x.qcow2.gz";
    let mut forced = named(name);
    forced.force = true;
    for (options, expected) in [
        (forced, &image),
        (declared(name, "raw"), &image),
        (declared(name, "raw.gz"), &inner),
    ] {
        let imported = import(file(&image), options).unwrap();
        assert!(imported.disk() == *expected);
        weft_message::assert_says!(imported.summary.warnings[0], "taken as a raw disk");
    }
}

#[test]
fn foreign_formats_are_named() {
    for (at, magic, expected) in [
        (0, &b"vhdxfile"[..], "VHDX"),
        (0, b"# Disk DescriptorFile", "VMDK descriptor"),
        (0, b"BZh91AY&SY", "bzip2 -d"),
        (0, b"\n<!DOCTYPE HTML>", "HTML"),
        (64, b"\x7f\x10\xda\xbe", "VDI"),
        (257, b"ustar", "tar -xf"),
        (MIB - 412, b"conectix", "-f vpc"),
        (MIB - 412, b"koly\0\0\0\x04", "-f dmg"),
    ] {
        let mut image = vec![0; MIB + 100];
        put(&mut image, at, magic);
        for input in [file, stream] {
            assert_refused(import(input(&image), named("x.img")), expected);
        }
        let announced = weft_image::Input::Stream(
            Box::new(std::io::Cursor::new(image.clone())),
            Some(MIB as u64 + 100),
        );
        for input in [file(&image), announced] {
            import(input, declared("x.img", "raw")).unwrap();
        }
    }
}

#[test]
fn skippable_zstd_frames_are_skipped() {
    let skippable = b"\x50\x2a\x4d\x18\x02\0\0\0ab";
    let image = [&skippable[..], &fixture("small.raw.zst"), skippable].concat();
    assert!(import(file(&image), named("x.zst")).unwrap().disk() == fixture("small.raw"));
    assert_refused(import(file(skippable), named("x.zst")), "is empty");
}
