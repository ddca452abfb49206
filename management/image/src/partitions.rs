//! What the start of a disk says about its block size and its length.

mod gpt;
mod mbr;

use crate::disk::Disk;
use crate::error::Result;
use crate::fields::{has_magic, le32};

const BLOCK_SIZES: [u32; 2] = [512, 4096];

const ISO_BLOCK_BYTES: u64 = 2048;
const ISO_DESCRIPTOR_OFFSET: usize = 16 * ISO_BLOCK_BYTES as usize;
/// The table of a hybrid ISO is rounded up to a cylinder, and copies often lack that padding.
const ISO_PADDING_MAX: u64 = 255 * 63 * 512;

/// A partition table. The default stands for a disk without one.
#[derive(Default)]
struct Table {
    block_bytes: Option<u32>,
    /// The start of the last partition, in bytes.
    last_start: u64,
    /// The end of the last partition, in bytes.
    partitions_end: u64,
    /// The end of the backup GPT, in bytes.
    backup_end: u64,
}

/// How a disk is shorter than its contents say.
pub(crate) enum Shortfall {
    /// Data is missing. The text is the detail of a refusal.
    Truncated(String),
    Warning(String),
}

#[derive(Default)]
pub(crate) struct Partitions {
    table: Table,
    /// The size of an ISO 9660 file system at the start of the disk.
    iso_bytes: Option<u64>,
}

impl Partitions {
    pub(crate) fn read(disk: &mut Disk) -> Result<Self> {
        let chunk = disk.peek(0)?;
        if chunk.is_empty() {
            return Ok(Self::default());
        }
        let iso_bytes = has_magic(chunk, ISO_DESCRIPTOR_OFFSET, b"\x01CD001\x01")
            .then(|| le32(chunk, ISO_DESCRIPTOR_OFFSET + 80) * ISO_BLOCK_BYTES);
        // A GPT behind a file system's boot sector or an ordinary MBR is a remnant, which hosts ignore.
        let table = match mbr::parse(chunk) {
            mbr::BootSector::FileSystem => Table::default(),
            mbr::BootSector::Partitions(partitions) => mbr::table(&partitions, disk)?,
            mbr::BootSector::Other => gpt::table(chunk).unwrap_or_default(),
        };
        Ok(Self { table, iso_bytes })
    }

    pub(crate) fn block_bytes(&self) -> Option<u32> {
        self.table.block_bytes
    }

    pub(crate) fn shortfall(&self, disk_bytes: u64) -> Option<Shortfall> {
        let Table {
            partitions_end,
            backup_end,
            ..
        } = self.table;
        let iso_bytes = self.iso_bytes.unwrap_or(0);
        let table_end = partitions_end.max(backup_end);
        let is_padded_iso = self.table.last_start < iso_bytes && table_end <= iso_bytes + ISO_PADDING_MAX;
        if is_padded_iso && iso_bytes <= disk_bytes {
            None
        } else if disk_bytes < partitions_end {
            Some(Shortfall::Truncated(format!(
                "its disk ends after {disk_bytes} bytes, but its partition table needs {table_end}"
            )))
        } else if disk_bytes < iso_bytes {
            Some(Shortfall::Warning(format!(
                "may be truncated: it ends after {disk_bytes} bytes, \
                 but its ISO 9660 file system needs {iso_bytes}"
            )))
        } else if disk_bytes < backup_end {
            Some(Shortfall::Warning(format!(
                "ends after {disk_bytes} of the {backup_end} bytes that its partition table describes; \
                 all partitions are whole, but the backup GPT is missing"
            )))
        } else {
            None
        }
    }
}
