//! Grant marks: blocks behind the first copy of the label, in which agents note a grant on the drive before they use it.
//!
//! Format: `docs/format/label.md`. Purpose: `docs/design/recovery.md`.

use weft_buffer::AlignedBuf;
use weft_proto::band::GrantMark;
use weft_proto::id::{ClusterId, NodeId};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::layout::{HEADER_BYTES, LENGTH_MAX_2};
use super::{read_bytes, write_bytes};
use crate::{BlockError, Device};

const MAGIC: [u8; 8] = *b"WEFTMARK";

/// Slots that nodes write. Nodes that share one may overwrite a mark with one that is a moment older.
const NODE_SLOTS: u32 = 16;

/// A place for one mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot(u32);

impl Slot {
    /// Where a recovery notes the new generation.
    pub const RECOVERY: Self = Self(NODE_SLOTS);

    /// Returns the slot that `node` writes.
    #[must_use]
    pub fn of(node: NodeId) -> Self {
        Self(node.0 % NODE_SLOTS)
    }

    fn offset(self) -> u64 {
        (LENGTH_MAX_2 + self.0 as usize * HEADER_BYTES) as u64
    }
}

/// The start of a slot. It lies within one sector, so a torn write leaves the old mark or the new one.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 8],
    cluster: [u8; 16],
    generation: U64,
    serial: U64,
    /// crc32c of the bytes before it.
    crc: U32,
}

impl Raw {
    fn checksum(&self) -> u32 {
        crc_fast::crc32_iscsi(&self.as_bytes()[..std::mem::offset_of!(Self, crc)])
    }
}

/// Writes a mark durably.
pub async fn write(
    device: &Device,
    cluster: ClusterId,
    slot: Slot,
    mark: GrantMark,
) -> Result<(), BlockError> {
    let mut raw = Raw {
        magic: MAGIC,
        cluster: cluster.0,
        generation: mark.generation.into(),
        serial: mark.serial.into(),
        crc: U32::ZERO,
    };
    raw.crc = raw.checksum().into();
    let mut block = AlignedBuf::zeroed(HEADER_BYTES);
    block[..size_of::<Raw>()].copy_from_slice(raw.as_bytes());
    write_bytes(device, slot.offset(), block.freeze()).await
}

/// Returns the latest mark of `cluster`. Damaged slots count as empty: other drives have marks of the same grants.
pub async fn read(device: &Device, cluster: ClusterId) -> Result<Option<GrantMark>, BlockError> {
    let slots = NODE_SLOTS + 1;
    let latest = |bytes: &[u8]| {
        bytes
            .chunks(HEADER_BYTES)
            .filter_map(|slot| decode(slot, cluster))
            .max()
    };
    match read_bytes(device, Slot(0).offset(), slots as usize * HEADER_BYTES).await {
        Err(BlockError::Unrecovered { .. }) => {}
        all => return Ok(latest(&all?)),
    }
    let mut found = None;
    for slot in (0..slots).map(Slot) {
        match read_bytes(device, slot.offset(), HEADER_BYTES).await {
            Err(BlockError::Unrecovered { .. }) => {}
            one => found = found.max(latest(&one?)),
        }
    }
    Ok(found)
}

/// Returns the mark in one slot, if it has a valid one of `cluster`.
#[must_use]
pub fn decode(slot: &[u8], cluster: ClusterId) -> Option<GrantMark> {
    let (raw, _) = Raw::ref_from_prefix(slot).ok()?;
    let is_valid = raw.magic == MAGIC && raw.cluster == cluster.0 && raw.crc.get() == raw.checksum();
    is_valid.then(|| GrantMark {
        generation: raw.generation.get(),
        serial: raw.serial.get(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDrive;

    const CLUSTER: ClusterId = ClusterId([0xc1; 16]);

    fn mark(generation: u64, serial: u64) -> GrantMark {
        GrantMark { generation, serial }
    }

    #[tokio::test]
    async fn a_mark_lies_where_the_format_page_says() {
        let device = MemoryDrive::device(2 << 20);
        write(&device, CLUSTER, Slot::of(NodeId(19)), mark(2, 0x0301))
            .await
            .unwrap();
        let mut expected = [
            &b"WEFTMARK"[..],
            &[0xc1; 16],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[1, 3, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        expected.extend(crc_fast::crc32_iscsi(&expected).to_le_bytes());
        expected.resize(4096, 0);
        assert!(read_bytes(&device, (512 + 3 * 4) << 10, 4096).await.unwrap() == expected);
        for bit in 0..44 * 8 {
            let mut damaged = expected.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged, CLUSTER), None, "bit {bit}");
        }
    }

    #[tokio::test]
    async fn the_latest_mark_of_the_own_cluster_counts() {
        let device = MemoryDrive::device(2 << 20);
        assert_eq!(read(&device, CLUSTER).await, Ok(None));
        write(&device, CLUSTER, Slot::of(NodeId(1)), mark(0, 9))
            .await
            .unwrap();
        write(&device, CLUSTER, Slot::of(NodeId(15)), mark(0, 7))
            .await
            .unwrap();
        write(&device, ClusterId([2; 16]), Slot::of(NodeId(2)), mark(5, 5))
            .await
            .unwrap();
        assert_eq!(read(&device, CLUSTER).await, Ok(Some(mark(0, 9))));
        write(&device, CLUSTER, Slot::RECOVERY, mark(1, 0)).await.unwrap();
        assert_eq!(read(&device, CLUSTER).await, Ok(Some(mark(1, 0))));
    }
}
