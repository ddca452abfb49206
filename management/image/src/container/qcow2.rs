//! The active disk of a qcow2 file of version 2 or 3.
//!
//! `imago` 0.2.6 is not used: its storage layer returns zeroes for reads beyond the end of a truncated file, and it
//! reads neither zstd clusters nor subclusters.

use super::tables::Tables;
use super::{Contents, Extent, Mapping, UNCLEAN, inflate, invalid};
use crate::SECTOR_BYTES;
use crate::disk::check_size;
use crate::doubts::Doubts;
use crate::error::{CONVERT, Result, damaged, refused, unsupported};
use crate::fields::{be32, be64};
use crate::window::Window;

// Incompatible features.
const DIRTY: u64 = 1 << 0;
const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA: u64 = 1 << 2;
const COMPRESSION_TYPE: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;

// The bits of a table entry.
const ZERO: u64 = 1 << 0;
const COMPRESSED: u64 = 1 << 62;
const COPIED: u64 = 1 << 63;
const OFFSET_BITS: u32 = 56;

const SUBCLUSTERS: u64 = 32;

pub(super) struct Header {
    version: u64,
    pub(super) disk_bytes: u64,
    cluster_bytes: u64,
    l1_offset: u64,
    has_subclusters: bool,
    uses_zstd: bool,
}

impl Header {
    /// Parses the first sector of the file.
    pub(super) fn parse(head: &[u8], doubts: &mut Doubts) -> Result<Self> {
        let version = be32(head, 4);
        let features = match version {
            2 => 0,
            3 => be64(head, 72),
            _ => return Err(unsupported(format!("qcow2 version {version}"))),
        };
        let backing_name_offset = be64(head, 8);
        if backing_name_offset != 0 {
            return Err(refused(format!(
                "needs a backing file; if you trust the image, {CONVERT}"
            )));
        }
        let encryption_method = be32(head, 32);
        if encryption_method != 0 {
            return Err(refused(format!("is encrypted; {CONVERT} and its secret")));
        }
        check_features(features)?;
        let has_compression_field = version == 3 && be32(head, 100) > 104;
        let compression = if has_compression_field { head[104] } else { 0 };
        if compression != u8::from(features & COMPRESSION_TYPE != 0) {
            return Err(unsupported("an unknown compression type"));
        }
        let has_subclusters = features & EXTENDED_L2 != 0;
        let cluster_bits = be32(head, 20);
        let cluster_bits_min = if has_subclusters { 14 } else { 9 };
        if !(cluster_bits_min..=21).contains(&cluster_bits) {
            return Err(damaged("its cluster size is invalid"));
        }
        if features & DIRTY != 0 {
            doubts.raise(UNCLEAN)?;
        }
        let snapshots = be32(head, 60);
        if snapshots != 0 {
            doubts
                .warnings
                .push("has internal snapshots; only its current contents are imported".to_owned());
        }
        let header = Self {
            version,
            disk_bytes: check_size(be64(head, 24))?,
            cluster_bytes: 1 << cluster_bits,
            l1_offset: be64(head, 40),
            has_subclusters,
            uses_zstd: compression == 1,
        };
        let l1_entries = be32(head, 36);
        if l1_entries * 8 < header.l1_bytes()
            || header.l1_offset == 0
            || !header.is_cluster_offset(header.l1_offset)
        {
            return Err(damaged("the size or location of its L1 table is invalid"));
        }
        Tables::check_directory_size(header.l1_bytes())?;
        Ok(header)
    }

    /// The length of the L1 entries that map the disk.
    fn l1_bytes(&self) -> u64 {
        self.disk_bytes.div_ceil(self.l2_span()) * 8
    }

    fn l2_entry_bytes(&self) -> u64 {
        if self.has_subclusters { 16 } else { 8 }
    }

    /// The bytes of the disk that one L2 table maps.
    fn l2_span(&self) -> u64 {
        self.cluster_bytes / self.l2_entry_bytes() * self.cluster_bytes
    }

    fn is_cluster_offset(&self, offset: u64) -> bool {
        offset >> OFFSET_BITS == 0 && offset.is_multiple_of(self.cluster_bytes)
    }

    /// Reads the compressed cluster for `offset` of the disk, which the L2 `entry` describes.
    fn decompress(&self, file: &Window, entry: u64, offset: u64) -> Result<Vec<u8>> {
        let count_bits = self.cluster_bytes.ilog2() - 8;
        let start_bits = COMPRESSED.ilog2() - count_bits;
        let start = entry % (1 << start_bits);
        let sectors = (entry >> start_bits) % (1 << count_bits) + 1;
        let length = sectors * SECTOR_BYTES - start % SECTOR_BYTES;
        // A complete file may end inside the last sector.
        let input = file.read(start, length.min(file.bytes().saturating_sub(start)))?;
        let data = if self.uses_zstd {
            let frame_bytes = zstd::zstd_safe::find_frame_compressed_size(&input).ok();
            frame_bytes
                .and_then(|bytes| zstd::bulk::decompress(&input[..bytes], self.cluster_bytes as usize).ok())
        } else {
            inflate(&input, false, self.cluster_bytes)
        };
        if let Some(data) = data.filter(|data| data.len() as u64 == self.cluster_bytes) {
            return Ok(data);
        }
        file.require(start, length)?;
        Err(invalid("compressed cluster", offset))
    }

    fn subcluster(&self, cluster_offset: u64, bitmap: u64, offset: u64) -> Result<Extent> {
        let allocated = bitmap % (1 << SUBCLUSTERS);
        let zeroed = bitmap >> SUBCLUSTERS;
        if allocated == 0 {
            return Ok(Extent::around(offset, self.cluster_bytes, Contents::Zeroes));
        }
        if allocated & zeroed != 0 || cluster_offset == 0 {
            return Err(invalid("subcluster bitmap", offset));
        }
        let length = self.cluster_bytes / SUBCLUSTERS;
        let index = offset % self.cluster_bytes / length;
        let contents = if allocated & (1 << index) == 0 {
            Contents::Zeroes
        } else {
            Contents::Stored(cluster_offset + index * length)
        };
        Ok(Extent::around(offset, length, contents))
    }
}

fn check_features(features: u64) -> Result<()> {
    if features & CORRUPT != 0 {
        Err(refused(
            "is marked as corrupt; repair a copy with `qemu-img check -r all`",
        ))
    } else if features & EXTERNAL_DATA != 0 {
        Err(refused(format!(
            "needs an external data file; if you trust the image, {CONVERT}"
        )))
    } else if features & !(DIRTY | COMPRESSION_TYPE | EXTENDED_L2) != 0 {
        Err(unsupported("an unknown qcow2 feature"))
    } else {
        Ok(())
    }
}

pub(super) struct Qcow2 {
    header: Header,
    tables: Tables,
}

impl Qcow2 {
    pub(super) fn open(header: Header, file: &Window) -> Result<Self> {
        let tables = Tables::open(file, header.l1_offset, header.l1_bytes())?;
        Ok(Self { header, tables })
    }
}

impl Mapping for Qcow2 {
    fn disk_bytes(&self) -> u64 {
        self.header.disk_bytes
    }

    fn extent(&mut self, file: &Window, offset: u64) -> Result<Extent> {
        let header = &self.header;
        let span = header.l2_span();
        let l1_index = offset / span;
        let l2_offset = be64(self.tables.directory(), l1_index as usize * 8) & !COPIED;
        if l2_offset == 0 {
            return Ok(Extent::around(offset, span, Contents::Zeroes));
        }
        if !header.is_cluster_offset(l2_offset) {
            return Err(invalid("L1 entry", offset));
        }
        let table = self
            .tables
            .table(file, l1_index, l2_offset, header.cluster_bytes)?;
        let at = (offset % span / header.cluster_bytes * header.l2_entry_bytes()) as usize;
        let entry = be64(table, at) & !COPIED;
        let has_zero_flag = header.version == 3 && !header.has_subclusters;
        let cluster_offset = if has_zero_flag { entry & !ZERO } else { entry };
        let contents = if entry & COMPRESSED != 0 {
            Contents::Decompressed(header.decompress(file, entry, offset)?)
        } else if !header.is_cluster_offset(cluster_offset) {
            return Err(invalid("L2 entry", offset));
        } else if header.has_subclusters {
            return header.subcluster(cluster_offset, be64(table, at + 8), offset);
        } else if cluster_offset == 0 || entry & ZERO != 0 {
            Contents::Zeroes
        } else {
            Contents::Stored(cluster_offset)
        };
        Ok(Extent::around(offset, header.cluster_bytes, contents))
    }
}
