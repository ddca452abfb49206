//! The memory that a controller may read and write by RDMA: one connection's own, and holding only its commands' data.

use std::io;
use std::ops::Range;

use weft_rdma::{Access, Endpoint, Region, Remote, Span};

use super::TRANSFER_BYTES_MAX;

/// The regions of a connection. Each is registered when it is first needed, so admin queues and idle paths lock little.
const REGION_BYTES: [u32; 2] = [64 << 10, 2 * TRANSFER_BYTES_MAX];

/// Buffers start on pages.
const PAGE_BYTES: u32 = 4096;

/// The memory of one command. It must not be released before the command has completed.
#[derive(Debug)]
pub(super) struct Buffer {
    area: usize,
    taken: Range<u32>,
    pub(super) local: Span,
    pub(super) remote: Remote,
}

#[derive(Debug)]
struct Area {
    region: Region,
    /// Sorted, and not adjacent to each other.
    free: Vec<Range<u32>>,
}

#[derive(Debug, Default)]
pub(super) struct Staging {
    areas: Vec<Area>,
}

impl Staging {
    /// Returns a buffer, or `None` until others have been released.
    pub(super) fn allocate(&mut self, endpoint: &mut dyn Endpoint, bytes: u32) -> io::Result<Option<Buffer>> {
        let padded = bytes.next_multiple_of(PAGE_BYTES);
        for (index, region_bytes) in REGION_BYTES.into_iter().enumerate() {
            if self.areas.len() == index {
                self.areas.push(Area {
                    region: endpoint.register(region_bytes, Access::Remote)?,
                    free: std::iter::once(0..region_bytes).collect(),
                });
            }
            let Area { region, free } = &mut self.areas[index];
            let Some(first_fit) = free.iter().position(|range| range.end - range.start >= padded) else {
                continue;
            };
            let start = free[first_fit].start;
            free[first_fit].start += padded;
            if free[first_fit].is_empty() {
                free.remove(first_fit);
            }
            return Ok(Some(Buffer {
                area: index,
                taken: start..start + padded,
                local: region.span.slice(start, bytes),
                remote: region.remote.skip(start),
            }));
        }
        Ok(None)
    }

    pub(super) fn release(&mut self, buffer: Buffer) {
        let free = &mut self.areas[buffer.area].free;
        let mut range = buffer.taken;
        let index = free.partition_point(|other| other.start < range.start);
        if free.get(index).is_some_and(|next| next.start == range.end) {
            range.end = free.remove(index).end;
        }
        match free[..index]
            .last_mut()
            .filter(|previous| previous.end == range.start)
        {
            Some(previous) => previous.end = range.end,
            None => free.insert(index, range),
        }
    }
}
