//! A VMDK file that holds a whole disk: monolithicSparse or streamOptimized.
//!
//! `vmdk-core` 0.8.4 is not used: it keeps every grain table in memory, reports a truncated grain as the end of the
//! disk, and does not check that a compressed grain belongs at the offset that is read.

use super::tables::Tables;
use super::{Contents, Extent, Mapping, UNCLEAN, inflate, invalid};
use crate::SECTOR_BYTES;
use crate::disk::check_size;
use crate::doubts::Doubts;
use crate::error::{CONVERT, Result, damaged, refused, truncated, unsupported};
use crate::fields::{has_magic, le32, le64};
use crate::signature::CONVERT_DESCRIPTOR;
use crate::sparse::is_zero;
use crate::window::Window;

// Flags of the header.
const NEWLINE_TEST: u64 = 1 << 0;
const ZEROED_GRAINS: u64 = 1 << 2;
const COMPRESSED: u64 = 1 << 16;
const MARKERS: u64 = 1 << 17;

const DEFLATE: u8 = 1;
const DIRECTORY_IN_FOOTER: u64 = u64::MAX;
const FOOTER_MARKER: u64 = 3;
const GRAIN_MARKER_BYTES: u64 = 12;
const TABLE_ENTRIES: u64 = 512;

// Guessed limits. QEMU writes grains of 64 KiB and a descriptor of 10 KiB.
const GRAIN_BYTES_MAX: u64 = 2 << 20;
const DESCRIPTOR_BYTES_MAX: u64 = 1 << 20;

/// Reads a number of sectors, and returns it in bytes.
fn sectors(header: &[u8], at: usize) -> u64 {
    le64(header, at).saturating_mul(SECTOR_BYTES)
}

pub(super) struct Header {
    flags: u64,
    pub(super) disk_bytes: u64,
    grain_bytes: u64,
    descriptor_offset: u64,
    descriptor_bytes: u64,
    directory_offset: u64,
    /// The length of the metadata before the first grain.
    overhead_bytes: u64,
}

impl Header {
    /// Parses the first sector of the file, or its copy in the footer.
    pub(super) fn parse(head: &[u8], doubts: &mut Doubts) -> Result<Self> {
        let version = le32(head, 4);
        if !(1..=3).contains(&version) {
            return Err(unsupported(format!("VMDK version {version}")));
        }
        let flags = le32(head, 8);
        if flags & NEWLINE_TEST != 0 && !has_magic(head, 73, b"\n \r\n") {
            return Err(damaged("a transfer in text mode has changed its line ends"));
        }
        let compression = (flags & (COMPRESSED | MARKERS), head[77]);
        if compression != (0, 0) && compression != (COMPRESSED | MARKERS, DEFLATE) {
            return Err(unsupported("an unknown compression type"));
        }
        let grain_bytes = sectors(head, 20);
        if !grain_bytes.is_power_of_two() || grain_bytes > GRAIN_BYTES_MAX {
            return Err(unsupported(format!("grains of {grain_bytes} bytes")));
        }
        let table_entries = le32(head, 44);
        if table_entries != TABLE_ENTRIES {
            return Err(unsupported(format!("grain tables of {table_entries} entries")));
        }
        let is_unclean = head[72] != 0;
        if is_unclean {
            doubts.raise(UNCLEAN)?;
        }
        let header = Self {
            flags,
            disk_bytes: check_size(sectors(head, 12))?,
            grain_bytes,
            descriptor_offset: sectors(head, 28),
            descriptor_bytes: sectors(head, 36),
            directory_offset: sectors(head, 56),
            overhead_bytes: sectors(head, 64),
        };
        if header.descriptor_bytes > DESCRIPTOR_BYTES_MAX {
            return Err(unsupported(format!(
                "a descriptor of {} bytes",
                header.descriptor_bytes
            )));
        }
        Tables::check_directory_size(header.directory_bytes())?;
        Ok(header)
    }

    fn directory_bytes(&self) -> u64 {
        self.disk_bytes.div_ceil(self.table_span()) * 4
    }

    /// Returns the directory's offset from the last three sectors: a marker, the footer, and the end-of-stream marker.
    fn read_footer(&self, file: &Window) -> Result<u64> {
        let length = 3 * SECTOR_BYTES;
        let tail = file.read(file.bytes().saturating_sub(length), length)?;
        let (marker, rest) = tail.split_at(SECTOR_BYTES as usize);
        let (footer, end) = rest.split_at(SECTOR_BYTES as usize);
        if le32(marker, 12) != FOOTER_MARKER || !footer.starts_with(b"KDMV") || !is_zero(&end[..16]) {
            return Err(truncated("its footer is missing"));
        }
        // The header has been judged already.
        let footer = Self::parse(footer, &mut Doubts::new(crate::Format::RAW, true))?;
        if footer.disk_bytes != self.disk_bytes || footer.grain_bytes != self.grain_bytes {
            return Err(damaged("its footer contradicts its header"));
        }
        Ok(footer.directory_offset)
    }

    /// The bytes of the disk that one grain table maps.
    fn table_span(&self) -> u64 {
        TABLE_ENTRIES * self.grain_bytes
    }

    fn is_unallocated(&self, entry: u64) -> bool {
        entry == 0 || (entry == 1 && self.flags & ZEROED_GRAINS != 0)
    }

    /// Reads the compressed grain for `offset` of the disk.
    fn decompress(&self, file: &Window, marker_offset: u64, offset: u64) -> Result<Vec<u8>> {
        let start = offset - offset % self.grain_bytes;
        let marker = file.read(marker_offset, GRAIN_MARKER_BYTES)?;
        let length = le32(&marker, 8);
        if sectors(&marker, 0) != start || length > 2 * self.grain_bytes {
            return Err(invalid("grain marker", offset));
        }
        let input = file.read(marker_offset + GRAIN_MARKER_BYTES, length)?;
        let needed = self.grain_bytes.min(self.disk_bytes - start);
        inflate(&input, true, self.grain_bytes)
            .filter(|data| data.len() as u64 >= needed)
            .ok_or_else(|| invalid("compressed grain", offset))
    }
}

/// Refuses a file whose embedded descriptor shows that it is not a whole, readable disk.
fn check_descriptor(descriptor: &[u8]) -> Result<()> {
    let text = descriptor.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    let mut extents = 0;
    for line in text.lines() {
        let (key, value) = line.split_once('=').unwrap_or_default();
        let key = key.trim();
        let value = value.trim().trim_matches('"');
        if (key == "parentcid" && value != "ffffffff") || (key == "parentfilenamehint" && !value.is_empty()) {
            return Err(refused(format!(
                "needs a parent disk; if you trust the image, {CONVERT}"
            )));
        }
        if key.starts_with("encryption.") {
            return Err(refused("is encrypted; decrypt it in VMware first"));
        }
        if matches!(line.split_whitespace().next(), Some("rw" | "rdonly" | "noaccess")) {
            extents += 1;
        }
    }
    if extents != 1 {
        return Err(refused(format!(
            "is one extent of a split VMDK disk; {CONVERT_DESCRIPTOR}"
        )));
    }
    Ok(())
}

pub(super) struct Vmdk {
    header: Header,
    tables: Tables,
}

impl Vmdk {
    pub(super) fn open(mut header: Header, file: &Window) -> Result<Self> {
        check_descriptor(&file.read(header.descriptor_offset, header.descriptor_bytes)?)?;
        if header.directory_offset == DIRECTORY_IN_FOOTER {
            header.directory_offset = header.read_footer(file)?;
        } else {
            file.require(0, header.overhead_bytes)?;
        }
        if header.directory_offset == 0 {
            return Err(damaged("it has no grain directory"));
        }
        let tables = Tables::open(file, header.directory_offset, header.directory_bytes())?;
        Ok(Self { header, tables })
    }
}

impl Mapping for Vmdk {
    fn disk_bytes(&self) -> u64 {
        self.header.disk_bytes
    }

    fn extent(&mut self, file: &Window, offset: u64) -> Result<Extent> {
        let header = &self.header;
        let span = header.table_span();
        let index = offset / span;
        let table_sector = le32(self.tables.directory(), index as usize * 4);
        if header.is_unallocated(table_sector) {
            return Ok(Extent::around(offset, span, Contents::Zeroes));
        }
        let table = self
            .tables
            .table(file, index, table_sector * SECTOR_BYTES, TABLE_ENTRIES * 4)?;
        // The tables of a monolithicSparse file are preallocated.
        if offset.is_multiple_of(span) && is_zero(table) {
            return Ok(Extent::around(offset, span, Contents::Zeroes));
        }
        let entry = le32(table, (offset % span / header.grain_bytes) as usize * 4);
        let grain_offset = entry * SECTOR_BYTES;
        let contents = if header.is_unallocated(entry) {
            Contents::Zeroes
        } else if header.flags & COMPRESSED != 0 {
            Contents::Decompressed(header.decompress(file, grain_offset, offset)?)
        } else if grain_offset < header.overhead_bytes {
            return Err(invalid("grain table entry", offset));
        } else {
            Contents::Stored(grain_offset)
        };
        Ok(Extent::around(offset, header.grain_bytes, contents))
    }
}
