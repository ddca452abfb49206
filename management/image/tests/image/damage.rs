//! Truncated and mutated images.

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_image::{Error, Reader};

use crate::support::*;

#[test]
fn truncated_container_is_refused_unless_only_padding_is_lost() {
    let disk = fixture("small.raw");
    for name in CONTAINERS {
        let image = fixture(name);
        let sectors = (0..image.len()).step_by((image.len() / 40).next_multiple_of(512));
        for length in sectors.chain((0..image.len()).rev().step_by(image.len() / 41)) {
            match import(file(&image[..length]), named(name)) {
                Ok(imported) => assert!(imported.disk() == disk, "{name} at {length}"),
                refusal => assert_refused(refusal, if length < 4 { "is " } else { "is truncated" }),
            }
        }
    }
}

fn packed(data: &[u8]) -> [(&'static str, Vec<u8>); 3] {
    let mut zstd = zstd::bulk::Compressor::new(1).unwrap();
    zstd.include_checksum(true).unwrap();
    [
        ("x.gz", gzip(data)),
        ("x.xz", liblzma::encode_all(data, 0).unwrap()),
        ("x.zst", zstd.compress(data).unwrap()),
    ]
}

#[test]
fn packed_stream_may_end_only_between_its_members() {
    let data = b"sixteen letters.".repeat(64);
    for (name, member) in packed(&data) {
        let image = member.repeat(2);
        for length in 6..=image.len() {
            let result = import(stream(&image[..length]), named(name));
            if length.is_multiple_of(member.len()) {
                assert_eq!(result.unwrap().disk(), data.repeat(length / member.len()));
            } else {
                assert_refused(result, "is truncated");
            }
        }
        assert_refused(
            import(stream(&[member, vec![7; 32]].concat()), named(name)),
            "is damaged",
        );
    }
}

#[test]
fn flipped_bit_in_a_packed_stream_never_gives_wrong_data() {
    let data = b"sixteen letters.".repeat(64);
    for (name, image) in packed(&data) {
        for at in 0..image.len() {
            let mut image = image.clone();
            image[at] ^= 1 << (at % 8);
            match import(stream(&image), named(name)) {
                Ok(imported) => assert_eq!(imported.disk(), data, "{name} at {at}"),
                refusal => assert_refused(refusal, ""),
            }
        }
    }
}

#[test]
fn mutated_containers_do_not_panic() {
    let mut random = SmallRng::seed_from_u64(1);
    for name in CONTAINERS {
        let original = fixture(name);
        // The disk holds only text, so the other bytes are metadata or compressed.
        let targets = Vec::from_iter(
            (8..original.len()).filter(|at| !matches!(original[*at], 0 | b'\n' | b'0'..=b'9')),
        );
        for round in 0..150 {
            let mut image = original.clone();
            let reach = [20, 300, usize::MAX][round % 3].min(targets.len());
            for _ in 0..random.random_range(1..4) {
                let at = targets[random.random_range(0..reach)] - random.random_range(0..8);
                image[at] = [0, 0xff, random.random()][random.random_range(0..3)];
            }
            assert!(
                !matches!(import(file(&image), named(name)), Err(Error::Io(_))),
                "{name}, round {round}"
            );
        }
    }
}

#[test]
fn oversized_windows_are_refused() {
    let frame = b"\x28\xb5\x2f\xfd\x00\xa0\x09\0\0x";
    assert_refused(import(stream(frame), named("x.zst")), "256 MiB");
    let mut image = liblzma::encode_all(&b"x"[..], 0).unwrap();
    // The dictionary size in the first block header, and that header's CRC.
    image[16] = 38;
    let mut crc = flate2::Crc::new();
    crc.update(&image[12..20]);
    put(&mut image, 20, &crc.sum().to_le_bytes());
    assert_refused(import(stream(&image), named("x.xz")), "256 MiB");
}

#[test]
fn reader_stays_failed() {
    let image = fixture("small.raw.zst");
    let mut reader = Reader::open(stream(&image[..image.len() - 1]), named("x.zst")).unwrap();
    assert_refused(reader.next_chunks(8), "is truncated");
    assert!(reader.next_chunks(8).is_err());
    assert!(reader.finish().is_err());
}
