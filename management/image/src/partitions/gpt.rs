//! The primary GUID partition table.

use super::{BLOCK_SIZES, Table};
use crate::fields::{le32, le64};
use crate::sparse::is_zero;

const HEADER_BYTES_MIN: usize = 92;
const ENTRY_BYTES_MIN: usize = 128;

/// Reads the table in the first chunk of a disk.
pub(super) fn table(chunk: &[u8]) -> Option<Table> {
    let candidates = BLOCK_SIZES.into_iter().filter_map(|block_bytes| {
        let header = header(chunk, block_bytes as usize)?;
        Some((
            block_bytes,
            header,
            last_partition(chunk, header, block_bytes as usize),
        ))
    });
    // A header for the other block size may remain from an earlier table, whose entries were overwritten.
    let (block_bytes, header, partition) = candidates.min_by_key(|(_, _, partition)| partition.is_none())?;
    let end_of = |block: u64| block.saturating_add(1).saturating_mul(block_bytes.into());
    let backup_header = le64(header, 32);
    let last_usable = le64(header, 48);
    let (first_block, last_block) = partition.unwrap_or((0, last_usable));
    Some(Table {
        block_bytes: Some(block_bytes),
        last_start: first_block.saturating_mul(block_bytes.into()),
        partitions_end: end_of(last_block),
        backup_end: end_of(backup_header),
    })
}

/// Returns the header at LBA 1, if it is valid.
fn header(chunk: &[u8], block_bytes: usize) -> Option<&[u8]> {
    let block = &chunk[block_bytes..2 * block_bytes];
    let header = block.get(..le32(block, 12) as usize)?;
    let is_primary =
        header.len() >= HEADER_BYTES_MIN && header.starts_with(b"EFI PART") && le64(header, 24) == 1;
    (is_primary && crc32(&[&header[..16], &[0; 4], &header[20..]]) == le32(header, 16)).then_some(header)
}

/// Returns the first and last block of the last partition, or `None` if the entries are damaged or outside `chunk`.
fn last_partition(chunk: &[u8], header: &[u8], block_bytes: usize) -> Option<(u64, u64)> {
    let start = (le64(header, 72) as usize).checked_mul(block_bytes)?;
    let count = le32(header, 80) as usize;
    let entry_bytes = le32(header, 84) as usize;
    let entries = chunk.get(start..)?.get(..count.checked_mul(entry_bytes)?)?;
    if entry_bytes < ENTRY_BYTES_MIN || crc32(&[entries]) != le32(header, 88) {
        return None;
    }
    let used = entries.chunks(entry_bytes).filter(|entry| !is_zero(&entry[..16]));
    Some(
        used.map(|entry| (le64(entry, 32), le64(entry, 40)))
            .max_by_key(|(_, last)| *last)
            .unwrap_or_default(),
    )
}

fn crc32(parts: &[&[u8]]) -> u64 {
    let mut crc = flate2::Crc::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.sum().into()
}
