//! What the start of a disk says about its block size and its length.

mod file_system;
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

#[derive(Default)]
pub(crate) struct Partitions {
    table: Table,
    /// The size of an ISO 9660 file system at the start of the disk.
    iso_bytes: Option<u64>,
    /// The name and the size of another file system, on a disk without partitions.
    file_system: Option<(&'static str, u64)>,
}

impl Partitions {
    pub(crate) fn read(disk: &mut Disk) -> Result<Self> {
        let chunk = disk.peek(0)?;
        if chunk.is_empty() {
            return Ok(Self::default());
        }
        let iso_bytes = has_magic(chunk, ISO_DESCRIPTOR_OFFSET, b"\x01CD001\x01")
            .then(|| le32(chunk, ISO_DESCRIPTOR_OFFSET + 80) * ISO_BLOCK_BYTES);
        let file_system = file_system::size(chunk);
        // A GPT behind a file system's boot sector or an ordinary MBR is a remnant, which hosts ignore.
        let table = match mbr::parse(chunk) {
            mbr::BootSector::FileSystem => Table::default(),
            mbr::BootSector::Partitions(partitions) => mbr::table(&partitions, disk)?,
            mbr::BootSector::Other => gpt::table(chunk).unwrap_or_default(),
        };
        // A superblock before the first partition is a remnant too.
        let file_system = file_system.filter(|_| table.partitions_end == 0);
        Ok(Self {
            table,
            iso_bytes,
            file_system,
        })
    }

    pub(crate) fn block_bytes(&self) -> Option<u32> {
        self.table.block_bytes
    }

    /// Whether the disk's contents say how long the disk is.
    pub(crate) fn states_length(&self) -> bool {
        self.shortfall(0).is_some()
    }

    /// Describes how a disk of `disk_bytes` is shorter than its contents say.
    pub(crate) fn shortfall(&self, disk_bytes: u64) -> Option<String> {
        let Table {
            partitions_end,
            backup_end,
            ..
        } = self.table;
        let iso_bytes = self.iso_bytes.unwrap_or(0);
        let table_end = partitions_end.max(backup_end);
        let is_padded_iso = self.table.last_start < iso_bytes && table_end <= iso_bytes + ISO_PADDING_MAX;
        let needs = if is_padded_iso && iso_bytes <= disk_bytes {
            return None;
        } else if disk_bytes < partitions_end {
            format!("its partition table needs {table_end}")
        } else if disk_bytes < iso_bytes {
            format!("its ISO 9660 file system needs {iso_bytes}")
        } else if disk_bytes < backup_end {
            format!("its backup GPT needs {backup_end}, although all partitions are whole")
        } else {
            let (name, bytes) = self.file_system.filter(|(_, bytes)| disk_bytes < *bytes)?;
            format!("its {name} file system needs {bytes}")
        };
        Some(format!("its disk ends after {disk_bytes} bytes, but {needs}"))
    }
}
