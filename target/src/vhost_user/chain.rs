//! The buffers of one request: a chain of descriptors, copied out of the guest once.

use smallvec::SmallVec;

use super::memory::Memory;
use super::ring::{Broken, SIZE_MAX};
use crate::guest::memory::{Fault, GuestMemory};

const DESCRIPTOR_BYTES: u64 = 16;
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

/// Pieces of guest memory, as one run of bytes.
#[derive(Default)]
pub(super) struct Buffers {
    pieces: SmallVec<[(u64, u32); 2]>,
    pub(super) bytes: u64,
}

impl Buffers {
    /// Calls `each` with the address of every piece of `bytes` bytes from `offset`, and their place among these bytes.
    fn each(
        &self,
        mut offset: u64,
        bytes: usize,
        mut each: impl FnMut(u64, std::ops::Range<usize>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut done = 0;
        for &(address, length) in &self.pieces {
            let skipped = offset.min(length.into());
            let end = bytes.min(done + (u64::from(length) - skipped) as usize);
            if end > done {
                each(address.wrapping_add(skipped), done..end)?;
            }
            (offset, done) = (offset - skipped, end);
        }
        (done == bytes).then_some(()).ok_or(Fault { address: u64::MAX })
    }

    pub(super) fn read(&self, memory: &Memory, offset: u64, to: &mut [u8]) -> Result<(), Fault> {
        self.each(offset, to.len(), |address, piece| {
            memory.guest.read(address, &mut to[piece])
        })
    }

    pub(super) fn write(&self, memory: &Memory, offset: u64, from: &[u8]) -> Result<(), Fault> {
        self.each(offset, from.len(), |address, piece| {
            memory.write(address, &from[piece])
        })
    }
}

#[derive(Default)]
pub(super) struct Chain {
    pub(super) readable: Buffers,
    pub(super) writable: Buffers,
}

impl Chain {
    /// Follows the descriptors from `head`, in the table of `size` entries at `table`.
    pub(super) fn read(memory: &GuestMemory, mut table: u64, size: u16, head: u16) -> Result<Self, Broken> {
        let (mut chain, mut index, mut entries, mut is_indirect) =
            (Self::default(), head, u32::from(size), false);
        for _ in 0..=SIZE_MAX {
            if u32::from(index) >= entries {
                return Err(Broken::Descriptor);
            }
            let mut bytes = [0; DESCRIPTOR_BYTES as usize];
            memory.read(
                table.wrapping_add(u64::from(index) * DESCRIPTOR_BYTES),
                &mut bytes,
            )?;
            let all = u128::from_le_bytes(bytes);
            let (address, length, flags, next) = (
                all as u64,
                (all >> 64) as u32,
                (all >> 96) as u16,
                (all >> 112) as u16,
            );
            if flags & INDIRECT != 0 {
                if std::mem::replace(&mut is_indirect, true) {
                    return Err(Broken::Descriptor);
                }
                (table, entries, index) = (address, length / DESCRIPTOR_BYTES as u32, 0);
                continue;
            }
            let buffers = if flags & WRITE != 0 {
                &mut chain.writable
            } else {
                &mut chain.readable
            };
            buffers.pieces.push((address, length));
            buffers.bytes += u64::from(length);
            if flags & NEXT == 0 {
                return Ok(chain);
            }
            index = next;
        }
        Err(Broken::Descriptor)
    }
}
