//! The size of a file system that starts at a disk's first byte.

use crate::fields::{be32, be64, has_magic, le32, le64};

const EXT_SUPERBLOCK: usize = 1024;
const EXT_64BIT: u64 = 0x80;
const BTRFS_SUPERBLOCK: usize = 64 << 10;

/// Returns the file system's name and the bytes that it needs. `chunk` is the disk's first chunk.
pub(super) fn size(chunk: &[u8]) -> Option<(&'static str, u64)> {
    if has_magic(chunk, 0, b"XFSB") {
        Some(("XFS", be64(chunk, 8).checked_mul(be32(chunk, 4))?))
    } else if has_magic(chunk, 3, b"NTFS    ") {
        Some(("NTFS", le64(chunk, 0x28).checked_mul(le32(chunk, 0x0b) & 0xffff)?))
    } else if has_magic(chunk, BTRFS_SUPERBLOCK + 0x40, b"_BHRfS_M") {
        // The size of this device, and not of all the file system's devices.
        Some(("Btrfs", le64(chunk, BTRFS_SUPERBLOCK + 0xd1)))
    } else {
        ext_bytes(&chunk[EXT_SUPERBLOCK..]).map(|bytes| ("ext4", bytes))
    }
}

/// The magic number has only two bytes, so the revision and the block size have to be plausible too.
fn ext_bytes(superblock: &[u8]) -> Option<u64> {
    let block_bits = le32(superblock, 0x18);
    if !has_magic(superblock, 0x38, &[0x53, 0xef]) || block_bits > 6 || le32(superblock, 0x4c) > 1 {
        return None;
    }
    let is_wide = le32(superblock, 0x60) & EXT_64BIT != 0;
    let high = if is_wide { le32(superblock, 0x150) } else { 0 };
    (high << 32 | le32(superblock, 4)).checked_mul(1024 << block_bits)
}
