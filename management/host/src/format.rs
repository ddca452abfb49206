//! The first format of a volume, and the records on the volume that allow one (`docs/design/management.md`).
//!
//! A missing signature does not show that a volume is empty. Two kinds of record do:
//!
//! - The *blank mark* is the first block. The CSI controller writes it to a volume without data, for a node that cannot
//!   ask the cluster.
//! - *Format records* lie at fixed offsets from before `mkfs` starts until after it has finished. They are gone before
//!   the first mount for writing. Another program may have written to the volume since, so `replay` checks the rest.

mod replay;

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use rustix::fs::{Mode, OFlags};

pub use self::replay::find_later_data;
use crate::superblock::{BLOCK_BYTES, Superblock};
use crate::{filesystem, mounts};

const ZEROES: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// What a device shows without being read in full.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A file system or other content of this type.
    Content(String),
    /// The first format was interrupted. Data may have been written since.
    Unfinished,
    /// It held no data when it got the blank mark.
    MarkedBlank,
    /// Neither a signature nor a record. It may be empty, or hold a damaged file system.
    Unknown,
}

/// Returns the record for `offset`. It fills its block, so that one which is partly overwritten never becomes valid
/// again. It names its offset, so that the image of another volume in a file has none that is valid.
fn record(offset: u64) -> Vec<u8> {
    let line = format!("Weft: this volume is not formatted yet. Offset {offset:016x}\n");
    line.bytes().cycle().take(BLOCK_BYTES as usize).collect()
}

/// Returns the first block of a volume that is marked blank.
#[must_use]
pub fn blank_mark() -> Vec<u8> {
    record(0)
}

/// Returns the offsets of format records: the blocks that end at 0.75, 1.5, 3, 6 … MiB. They stay when the volume
/// grows. `mkfs` overwrites some, and which ones depends on the size.
fn record_offsets(device_bytes: u64) -> impl Iterator<Item = u64> {
    let ends = (18..62).map(|shift| 3_u64 << shift);
    ends.take_while(move |end| *end <= device_bytes)
        .map(|end| end - BLOCK_BYTES)
}

/// Returns the offsets at which `device` has a format record.
fn find_records(device: &Path) -> anyhow::Result<Vec<u64>> {
    let mut found = Vec::new();
    for offset in record_offsets(mounts::device_bytes(device)?) {
        if mounts::read_block(device, offset)? == record(offset) {
            found.push(offset);
        }
    }
    Ok(found)
}

/// Writes blocks durably. It fails while the device is mounted, or the `mkfs` of a killed caller is still running.
fn write_blocks(device: &Path, blocks: impl IntoIterator<Item = (u64, Vec<u8>)>) -> anyhow::Result<()> {
    let write = || {
        let flags = OFlags::WRONLY | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(device, flags, Mode::empty())?);
        for (offset, block) in blocks {
            file.write_all_at(&block, offset)?;
        }
        file.sync_all()
    };
    write().with_context(|| format!("cannot write to {}", device.display()))
}

/// Looks for a signature and for records.
pub fn examine(device: &Path) -> anyhow::Result<Finding> {
    let signature = filesystem::probe(device)?;
    let first = mounts::read_block(device, 0)?;
    let may_be_unfinished =
        signature.is_none() || Superblock::parse(&first).is_some_and(|found| found.is_unfinished);
    Ok(match signature {
        _ if may_be_unfinished && !find_records(device)?.is_empty() => Finding::Unfinished,
        Some(kind) => Finding::Content(kind),
        None if first == blank_mark() => Finding::MarkedBlank,
        None => Finding::Unknown,
    })
}

/// Reads a device up to its first byte that is not zero, and returns whether it has one. An empty device is read in
/// full, so ask the cluster where that is possible.
pub fn scan_for_data(device: &Path) -> anyhow::Result<bool> {
    let mut remaining = mounts::device_bytes(device)?;
    tracing::info!(
        device = %device.display(),
        bytes = remaining,
        "reading the volume to see whether it is empty"
    );
    let mut scan = || {
        let mut file = File::open(device)?;
        let mut buffer = vec![0; 1 << 20];
        while remaining > 0 {
            let part = &mut buffer[..remaining.min(1 << 20) as usize];
            file.read_exact(part)?;
            if part.chunks(ZEROES.len()).any(|block| !ZEROES.starts_with(block)) {
                return Ok(true);
            }
            remaining -= part.len() as u64;
        }
        std::io::Result::Ok(false)
    };
    scan().with_context(|| format!("cannot read {}", device.display()))
}

/// Explains why an unfinished volume with data at `offset` is not formatted. The text continues "volume NAME".
#[must_use]
pub fn later_data_refusal(offset: u64) -> String {
    format!(
        "is not formatted again: its first format was interrupted, and byte {offset} begins a block that may hold data \
         written since; if the volume holds nothing that you need, delete it and create it again"
    )
}

/// Returns the size of the smallest volume that takes a file system of the type `kind`.
#[must_use]
pub fn bytes_min(kind: &str) -> u64 {
    match kind {
        // mkfs.xfs refuses less since version 5.19.
        "xfs" => 300 << 20,
        // mkfs.ext4 leaves the journal out below 2048 blocks.
        _ => 8 << 20,
    }
}

/// Creates a file system on a device that is empty, or holds only an unfinished format. If this is interrupted, the device
/// is unchanged, unfinished or complete.
///
/// # Errors
/// The device is too small or in use, or `mkfs` fails.
pub fn run(device: &Path, kind: &str) -> anyhow::Result<()> {
    let bytes = mounts::device_bytes(device)?;
    ensure!(
        kind != "xfs" || bytes >= bytes_min(kind),
        "the volume has {} MiB, and XFS needs {}; resize it, or use ext4",
        bytes >> 20,
        bytes_min(kind) >> 20
    );
    write_blocks(
        device,
        record_offsets(bytes).map(|offset| (offset, record(offset))),
    )?;
    // This removes the blank mark, or a superblock of the last attempt that `mkfs` would refuse to overwrite.
    write_blocks(device, [(0, ZEROES.to_vec())])?;
    filesystem::create(device, kind)?;
    finish(device)
}

/// Removes the format records from a device whose file system is complete.
pub fn finish(device: &Path) -> anyhow::Result<()> {
    let found = find_records(device)?;
    if found.is_empty() {
        return Ok(());
    }
    write_blocks(device, found.into_iter().map(|offset| (offset, ZEROES.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_stay_as_they_were() {
        assert!(
            blank_mark()
                .starts_with(b"Weft: this volume is not formatted yet. Offset 0000000000000000\nWeft")
        );
        assert!(record(0xbf000).ends_with(b" Offset 00000000000bf000\n"));
        assert_eq!(
            Vec::from_iter(record_offsets(6 << 20)),
            [0xbf000, 0x17f000, 0x2ff000, 0x5ff000]
        );
    }

    #[test]
    fn a_scan_finds_the_last_byte_and_fails_if_it_cannot_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len((2 << 20) + 512).unwrap();
        assert!(!scan_for_data(file.path()).unwrap());
        file.as_file().write_all_at(&[1], (2 << 20) + 511).unwrap();
        assert!(scan_for_data(file.path()).unwrap());
        assert!(scan_for_data(&file.path().join("absent")).is_err());
    }
}
