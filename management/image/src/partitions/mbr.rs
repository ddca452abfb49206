//! The master boot record, which has no checksum and does not state its block size.

use std::ops::Range;

use super::Table;
use crate::disk::Disk;
use crate::error::Result;
use crate::fields::{has_magic, le32};

const PROTECTIVE_TYPE: u8 = 0xee;

/// How far the disk is read ahead for a partition's signature: LBA 2048 with blocks of 4096 bytes.
const PROBE_OFFSET_MAX: u64 = 8 << 20;

/// The file systems whose first sector ends like an MBR.
const BOOT_SECTORS: &[(usize, &[u8])] = &[
    (3, b"NTFS    "),
    (3, b"EXFAT   "),
    (3, b"-FVE-FS-"),
    (54, b"FAT1"),
    (82, b"FAT32   "),
];

/// XFS, LUKS, SquashFS, LVM, ext2 to ext4, swap, MD RAID and btrfs.
const SUPERBLOCKS: &[(usize, &[u8])] = &[
    (0, b"XFSB"),
    (0, b"LUKS\xba\xbe"),
    (0, b"hsqs"),
    (512, b"LABELONE"),
    (1080, b"\x53\xef\x00\x00"),
    (1080, b"\x53\xef\x01\x00"),
    (4086, b"SWAPSPACE2"),
    (4096, b"\xfc\x4e\x2b\xa9"),
    (65600, b"_BHRfS_M"),
];

pub(super) enum BootSector {
    FileSystem,
    /// The blocks of one or more partitions, in ascending order.
    Partitions(Vec<Range<u64>>),
    /// A protective MBR, or no plausible table.
    Other,
}

fn has_any(bytes: &[u8], magics: &[(usize, &[u8])]) -> bool {
    magics.iter().any(|(at, magic)| has_magic(bytes, *at, magic))
}

/// Classifies the first sector of the first chunk of a disk.
pub(super) fn parse(chunk: &[u8]) -> BootSector {
    let entries = || chunk[446..510].chunks(16);
    if !has_magic(chunk, 510, b"\x55\xaa") || entries().any(|entry| entry[4] == PROTECTIVE_TYPE) {
        return BootSector::Other;
    }
    if has_any(chunk, BOOT_SECTORS) {
        return BootSector::FileSystem;
    }
    let mut partitions: Vec<_> = entries()
        .filter(|entry| entry[4] != 0)
        .map(|entry| le32(entry, 8)..le32(entry, 8) + le32(entry, 12))
        // An entry that covers the MBR itself is a placeholder in boot code.
        .filter(|blocks| blocks.start != 0 && !blocks.is_empty())
        .collect();
    partitions.sort_by_key(|blocks| blocks.start);
    let has_valid_flags = entries().all(|entry| matches!(entry[0], 0 | 0x80));
    let is_disjoint = partitions.windows(2).all(|pair| pair[0].end <= pair[1].start);
    if has_valid_flags && is_disjoint && !partitions.is_empty() {
        BootSector::Partitions(partitions)
    } else {
        BootSector::Other
    }
}

/// The block size is known if the first partition has a known signature with exactly one of the two sizes.
/// The disk's size is no evidence, because the disk may have been enlarged or truncated.
pub(super) fn table(partitions: &[Range<u64>], disk: &mut Disk) -> Result<Table> {
    let start = partitions[0].start;
    let fits_512 = has_signature(disk, start * 512)?;
    let is_other_partition = partitions.iter().any(|other| other.start * 512 == start * 4096);
    let fits_4096 = !is_other_partition && has_signature(disk, start * 4096)?;
    let block_bytes = (fits_512 != fits_4096).then_some(if fits_512 { 512 } else { 4096 });
    let last = &partitions[partitions.len() - 1];
    let unit = u64::from(block_bytes.unwrap_or(512));
    Ok(Table {
        block_bytes,
        last_start: last.start * unit,
        partitions_end: last.end * unit,
        backup_end: 0,
    })
}

fn has_signature(disk: &mut Disk, offset: u64) -> Result<bool> {
    if offset > PROBE_OFFSET_MAX {
        return Ok(false);
    }
    let bytes = disk.peek(offset)?;
    Ok(has_any(bytes, BOOT_SECTORS) || has_any(bytes, SUPERBLOCKS))
}
