//! Tells the remains of an interrupted `mkfs` from data that was written afterwards.
//!
//! `mkfs` runs again, on a sparse scratch file of the volume's size. UUIDs and checksums differ between two runs, but the
//! sectors that are not zero are the same. Any other sector of the volume must be zero, or part of a record.

use std::fs::{self, File};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::Context as _;

use super::{ZEROES, record};
use crate::superblock::{self, BLOCK_BYTES};
use crate::{mounts, tools};

const SECTOR_BYTES: usize = 512;
const READ_BYTES: u64 = 1 << 20;

/// Returns the offset of the first block in `ranges` that holds data which no `mkfs` has written. `ranges` must cover all
/// data of the device, which is [`Unfinished`](super::Finding::Unfinished).
///
/// A volume that has grown, or a `mkfs` with other defaults, can cause a false report of data.
///
/// # Errors
/// The device cannot be read, or `mkfs` fails on the scratch file.
pub fn find_later_data(
    device: &Path,
    ranges: impl IntoIterator<Item = Range<u64>>,
) -> anyhow::Result<Option<u64>> {
    tracing::info!(
        device = %device.display(),
        "the first format was interrupted; reading the volume to see whether data was written since"
    );
    let volume = File::open(device).with_context(|| format!("cannot open {}", device.display()))?;
    let bytes = mounts::device_bytes(device)?;
    let model = format_scratch_file(device, &volume, bytes).with_context(|| {
        format!(
            "cannot repeat the interrupted format on a sparse file in {} (TMPDIR), which needs up to 2 GiB",
            std::env::temp_dir().display()
        )
    })?;
    let mut buffer = vec![0; READ_BYTES as usize];
    for range in ranges {
        let end = range.end.next_multiple_of(BLOCK_BYTES).min(bytes);
        for start in (range.start - range.start % BLOCK_BYTES..end).step_by(READ_BYTES as usize) {
            let part = &mut buffer[..READ_BYTES.min(end - start) as usize];
            volume
                .read_exact_at(part, start)
                .with_context(|| format!("cannot read {} at byte {start}", device.display()))?;
            for (index, block) in part.chunks(BLOCK_BYTES as usize).enumerate() {
                let offset = start + index as u64 * BLOCK_BYTES;
                if !is_from_format(block, offset, &model)? {
                    return Ok(Some(offset));
                }
            }
        }
    }
    Ok(None)
}

fn is_zero(data: &[u8]) -> bool {
    ZEROES.starts_with(data)
}

/// Whether a format can have left `block` at `offset`. `mkfs` may have overwritten a record in part.
fn is_from_format(block: &[u8], offset: u64, model: &File) -> anyhow::Result<bool> {
    if is_zero(block) {
        return Ok(true);
    }
    let mut formatted = vec![0; block.len()];
    model
        .read_exact_at(&mut formatted, offset)
        .context("cannot read the scratch file")?;
    let record = record(offset);
    Ok((0..block.len()).step_by(SECTOR_BYTES).all(|start| {
        let sector = start..block.len().min(start + SECTOR_BYTES);
        let found = &block[sector.clone()];
        is_zero(found) || *found == record[sector.clone()] || !is_zero(&formatted[sector])
    }))
}

/// Returns an unlinked file with the file system that the interrupted `mkfs` would have created.
fn format_scratch_file(device: &Path, volume: &File, bytes: u64) -> anyhow::Result<File> {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    let path = std::env::temp_dir().join(format!("weft-format-{}-{name}", std::process::id()));
    let file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    file.set_len(bytes)?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    // mkfs.xfs writes its superblock first, and mkfs.ext4 last.
    if let Some(geometry) = superblock::xfs_geometry(&mounts::read_block(device, 0)?) {
        let data = format!("-dsize={},agsize={}", geometry.bytes, geometry.group_bytes);
        let log = format!("-lsize={}", geometry.log_bytes);
        let sector = format!("-ssize={}", geometry.sector_bytes);
        tools::run("mkfs.xfs", &[&"-q", &"-K", &data, &log, &sector, &path])?;
    } else {
        // The block size of a small ext4 depends on the sector size, which a file lacks.
        let sector_bytes = rustix::fs::ioctl_blksszget(volume).unwrap_or(SECTOR_BYTES as u32);
        let sector = format!("MKE2FS_DEVICE_SECTSIZE={sector_bytes}");
        let extended = "-Enodiscard,lazy_journal_init=1";
        tools::run("env", &[&sector, &"mkfs.ext4", &"-q", &"-m0", &extended, &path])?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::super::{Finding, examine, record_offsets};
    use super::*;
    use crate::filesystem;

    const BYTES: u64 = 300 << 20;

    #[test]
    #[ignore = "needs mkfs.ext4 and mkfs.xfs"]
    fn one_sector_of_later_data_is_told_from_an_interrupted_format() {
        for kind in filesystem::TYPES {
            let volume = tempfile::NamedTempFile::new().unwrap();
            let file = volume.as_file();
            file.set_len(BYTES).unwrap();
            for offset in record_offsets(BYTES) {
                file.write_all_at(&record(offset), offset).unwrap();
            }
            let find = || find_later_data(volume.path(), std::iter::once(0..BYTES)).unwrap();
            assert_eq!(find(), None, "before mkfs.{kind}");

            filesystem::create(volume.path(), kind).unwrap();
            // Undo the last write of `mkfs`.
            if kind == "xfs" {
                file.write_all_at(&[1], 126).unwrap();
            } else {
                file.write_all_at(&[0; 1024], 1024).unwrap();
            }
            assert_eq!(examine(volume.path()).unwrap(), Finding::Unfinished);
            assert_eq!(find(), None, "{kind}");

            for offset in [BYTES - BLOCK_BYTES, 100 << 20] {
                file.write_all_at(&[1], offset + 600).unwrap();
                assert_eq!(examine(volume.path()).unwrap(), Finding::Unfinished);
                assert_eq!(find(), Some(offset), "{kind}");
            }
        }
    }
}
