//! Assembles the chunks of a disk from the extents of a qcow2 or VMDK file.

mod qcow2;
mod tables;
mod vmdk;

use std::ops::Range;

use flate2::{Decompress, FlushDecompress, Status};

use crate::CHUNK_BYTES;
use crate::disk::Step;
use crate::doubts::Doubts;
use crate::error::{Error, Result, damaged, truncated};
use crate::format::Layout;
use crate::signature::SIGNATURE_BYTES;
use crate::window::Window;

/// A range of the disk that is stored in one way. It may reach beyond the disk's end.
struct Extent {
    range: Range<u64>,
    contents: Contents,
}

enum Contents {
    Zeroes,
    /// The offset in the file at which the extent starts.
    Stored(u64),
    Decompressed(Vec<u8>),
}

impl Extent {
    /// The aligned extent of `length` bytes that contains `offset`.
    fn around(offset: u64, length: u64, contents: Contents) -> Self {
        let start = offset - offset % length;
        Self {
            range: start..start + length,
            contents,
        }
    }
}

trait Mapping: Send {
    fn disk_bytes(&self) -> u64;

    /// Returns the extent that contains `offset`, which lies inside the disk.
    fn extent(&mut self, file: &Window, offset: u64) -> Result<Extent>;
}

pub(crate) struct Container {
    file: Window,
    mapping: Box<dyn Mapping>,
    /// The hole of the file that was found last. A preallocated image maps most of its disk to holes.
    hole: Range<u64>,
}

/// The first sector of a container, which is checked without the rest of the file.
pub(crate) struct Header(LayoutHeader);

enum LayoutHeader {
    Qcow2(qcow2::Header),
    Vmdk(vmdk::Header),
}

impl Header {
    pub(crate) fn parse(layout: Layout, head: &[u8], doubts: &mut Doubts) -> Result<Self> {
        if head.len() < SIGNATURE_BYTES {
            return Err(truncated("it ends inside its header"));
        }
        Ok(Self(if layout == Layout::Qcow2 {
            LayoutHeader::Qcow2(qcow2::Header::parse(head, doubts)?)
        } else {
            LayoutHeader::Vmdk(vmdk::Header::parse(head, doubts)?)
        }))
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        match &self.0 {
            LayoutHeader::Qcow2(header) => header.disk_bytes,
            LayoutHeader::Vmdk(header) => header.disk_bytes,
        }
    }
}

impl Container {
    pub(crate) fn open(header: Header, file: Window) -> Result<Self> {
        Ok(match header.0 {
            LayoutHeader::Qcow2(header) => Self::new(qcow2::Qcow2::open(header, &file)?, file),
            LayoutHeader::Vmdk(header) => Self::new(vmdk::Vmdk::open(header, &file)?, file),
        })
    }

    fn new(mapping: impl Mapping + 'static, file: Window) -> Self {
        Self {
            file,
            mapping: Box::new(mapping),
            hole: 0..0,
        }
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.mapping.disk_bytes()
    }

    /// Reads the chunk at `start`. If it is unallocated, the step may cover further chunks.
    pub(crate) fn step(&mut self, start: u64) -> Result<Step> {
        let end = self.disk_bytes().min(start + CHUNK_BYTES);
        let zeroes = || vec![0; (end - start) as usize];
        let mut chunk = None;
        let mut at = start;
        while at < end {
            let Extent { range, contents } = self.mapping.extent(&self.file, at)?;
            let skipped = at - range.start;
            let length = range.end.min(end) - at;
            let target = (at - start) as usize..(at - start + length) as usize;
            match contents {
                Contents::Zeroes => {}
                Contents::Stored(offset) if self.is_hole(offset + skipped, length)? => {}
                Contents::Stored(offset) => {
                    self.file
                        .read_into(offset + skipped, &mut chunk.get_or_insert_with(zeroes)[target])?;
                }
                Contents::Decompressed(ref data) => {
                    let data = &data[skipped as usize..][..length as usize];
                    chunk.get_or_insert_with(zeroes)[target].copy_from_slice(data);
                }
            }
            at = if matches!(contents, Contents::Zeroes) {
                range.end
            } else {
                at + length
            };
        }
        let zeroes_end = (at - at % CHUNK_BYTES).clamp(end, self.disk_bytes());
        Ok(chunk.map_or(Step::Zeroes(zeroes_end - start), Step::Data))
    }

    fn is_hole(&mut self, offset: u64, length: u64) -> Result<bool> {
        self.file.require(offset, length)?;
        if !self.hole.contains(&offset) {
            self.hole = offset..self.file.hole_end(offset);
        }
        Ok(offset + length <= self.hole.end)
    }
}

const UNCLEAN: &str = "is in use or was not closed cleanly, so its latest writes may be missing";

/// Decompresses one complete stream of at most `limit` bytes, and ignores the input after it.
fn inflate(input: &[u8], has_zlib_header: bool, limit: u64) -> Option<Vec<u8>> {
    let mut decoder = Decompress::new(has_zlib_header);
    let mut data = vec![0; limit as usize + 1];
    let status = decoder
        .decompress(input, &mut data, FlushDecompress::Finish)
        .ok()?;
    data.truncate(decoder.total_out() as usize);
    (status == Status::StreamEnd && decoder.total_out() <= limit).then_some(data)
}

fn invalid(structure: &str, offset: u64) -> Error {
    damaged(format!(
        "the {structure} for byte {offset} of the disk is invalid"
    ))
}
