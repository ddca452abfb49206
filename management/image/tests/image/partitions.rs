//! The block size and the length that a partition table shows.

use weft_image::Reader;

use crate::support::*;

/// A disk of 4 MiB with one partition from 1 to 3 MiB.
fn mbr_disk(block: usize) -> Vec<u8> {
    let mut disk = vec![0; 4 * MIB];
    disk[450] = 0x83;
    put(&mut disk, 454, &((MIB / block) as u32).to_le_bytes());
    put(&mut disk, 458, &((2 * MIB / block) as u32).to_le_bytes());
    put(&mut disk, 510, b"\x55\xaa");
    put(&mut disk, MIB, b"XFSB");
    disk
}

fn gpt_disk(block: usize) -> Vec<u8> {
    let mut disk = mbr_disk(block);
    disk[450] = 0xee;
    put(&mut disk, block, b"EFI PART\0\0\x01\0\x5c");
    for (at, value) in [(24, 1), (32, 4 * MIB / block - 1), (72, 2), (80, 128), (84, 128)] {
        put(&mut disk, block + at, &value.to_le_bytes());
    }
    for (at, value) in [(0, 1), (32, MIB / block), (40, 3 * MIB / block - 1)] {
        put(&mut disk, 2 * block + at, &value.to_le_bytes());
    }
    seal(&mut disk, block);
    disk
}

fn seal(disk: &mut [u8], block: usize) {
    put(disk, block + 16, &[0; 4]);
    for (at, covered) in [(88, 2 * block..2 * block + 16384), (16, block..block + 92)] {
        let mut crc = flate2::Crc::new();
        crc.update(&disk[covered]);
        put(disk, block + at, &crc.sum().to_le_bytes());
    }
}

fn warnings(disk: &[u8]) -> String {
    import(stream(disk), named("x"))
        .unwrap()
        .summary
        .warnings
        .concat()
}

#[test]
fn table_shows_the_block_size_and_truncation() {
    for block in [512, 4096] {
        for disk in [mbr_disk(block), gpt_disk(block)] {
            let imported = import(stream(&disk), named("x")).unwrap();
            assert_eq!(imported.block_bytes, Some(block as u32));
            assert!(imported.disk() == disk && imported.summary.warnings.is_empty());
            let cut = &disk[..3 * MIB - 512];
            assert_refused(Reader::open(file(cut), named("x")), "is truncated");
            let packed = zstd::encode_all(cut, 1).unwrap();
            assert_refused(
                import(stream(&packed), named("x.zst")),
                "--force --format raw.zst",
            );
            let mut options = declared("x.zst", "raw.zst");
            options.force = true;
            assert!(import(stream(&packed), options).unwrap().disk() == cut);
        }
        let without_backup = stream(&gpt_disk(block)[..3 * MIB]);
        assert_refused(import(without_backup, named("x")), "all partitions are whole");
    }
}

#[test]
fn a_file_system_without_a_table_shows_truncation() {
    let ext4: [(usize, &[u8]); 3] = [(1080, b"\x53\xef"), (1028, &[0, 2]), (1048, &[2])];
    let xfs: [(usize, &[u8]); 3] = [(0, b"XFSB"), (6, &[16]), (14, &[2])];
    let ntfs: [(usize, &[u8]); 3] = [(3, b"NTFS    "), (12, &[2]), (41, &[16])];
    let btrfs: [(usize, &[u8]); 2] = [(0x10040, b"_BHRfS_M"), (0x100d3, &[0x20])];
    let iso: [(usize, &[u8]); 2] = [(32768, b"\x01CD001\x01"), (32849, &[4])];
    for fields in [&ext4[..], &xfs, &ntfs, &btrfs, &iso] {
        let mut disk = vec![0; 2 * MIB];
        for (at, bytes) in fields {
            put(&mut disk, *at, bytes);
        }
        assert_eq!(warnings(&disk), "");
        assert!(
            Reader::open(stream(&disk), named("x"))
                .unwrap()
                .notices_truncation()
        );
        assert_refused(
            import(file(&disk[..MIB]), named("x")),
            "file system needs 2097152",
        );
    }
    assert!(
        !Reader::open(stream(&[1; 512]), named("x"))
            .unwrap()
            .notices_truncation()
    );
}

#[test]
fn block_size_needs_evidence() {
    for (mut disk, at) in [(gpt_disk(4096), 4096 + 60), (mbr_disk(4096), MIB)] {
        disk[at] ^= 1;
        assert_eq!(import(stream(&disk), named("x")).unwrap().block_bytes, None);
    }
}

#[test]
fn boot_sectors_are_not_tables() {
    for (at, bytes) in [(3, "NTFS    "), (82, "FAT32   "), (462, "Press any key")] {
        let mut disk = mbr_disk(512);
        put(&mut disk, at, bytes.as_bytes());
        assert_eq!(warnings(&disk[..MIB]), "");
    }
}

#[test]
fn hybrid_iso_may_lack_only_its_padding() {
    for mut disk in [mbr_disk(512), gpt_disk(512)] {
        put(&mut disk, 32768, b"\x01CD001\x01");
        put(&mut disk, 32768 + 80, &1024_u32.to_le_bytes());
        assert_eq!(warnings(&disk[..2 * MIB]), "");
        assert_refused(
            import(stream(&disk[..2 * MIB - 2048]), named("x.iso")),
            "is truncated",
        );
        // The partition now follows the file system.
        put(&mut disk, 32768 + 80, &512_u32.to_le_bytes());
        assert_refused(import(stream(&disk[..2 * MIB]), named("x.iso")), "is truncated");
    }
}

#[test]
fn extreme_gpt_fields_do_not_panic() {
    for at in (520..604).chain(1024..1072).step_by(4) {
        for value in [0, 0xff] {
            let mut disk = gpt_disk(512);
            put(&mut disk, at, &[value; 8]);
            seal(&mut disk, 512);
            let _ = import(stream(&disk[..32768]), named("x"));
        }
    }
}
