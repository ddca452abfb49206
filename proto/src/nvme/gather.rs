//! Gather Read, a vendor-specific I/O command that reads many extents of one namespace (`docs/format/gather.md`).
//!
//! The command capsule carries the list of extents, and the data pointer describes the returned blocks.

use weft_buffer::{Bytes, BytesMut, List};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::identify::IdentifyController;
use super::opcode::NvmOpcode;
use super::sqe::Sqe;
use super::status::Status;
use crate::units::{Lba, LbaRange};

/// The opcode. Its two low bits say that the data goes to the host.
pub const OPCODE: NvmOpcode = NvmOpcode(0xc2);

/// The most extents in one command.
pub const EXTENTS_MAX: usize = 256;

/// The length of the longest list. A controller's capsules must have room for this list.
pub const LIST_BYTES_MAX: usize = EXTENTS_MAX * size_of::<Descriptor>();

/// The first bytes of the vendor-specific area of Identify Controller, if the controller supports the command.
const SIGNATURE: &[u8] = b"WEFT GATHER READ";

/// The bit of dword 10 that stands for [`Gaps::MayBeRead`].
const GAPS_MAY_BE_READ: u32 = 1 << 8;

/// Whether a drive may read the blocks between two extents, to save operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gaps {
    /// Only the extents are read, so a bad sector elsewhere neither fails nor delays the command.
    Skipped,
    /// Short gaps may be read and dropped.
    MayBeRead,
}

impl Gaps {
    pub(super) fn from_dword_10(dword: u32) -> Self {
        if dword & GAPS_MAY_BE_READ == 0 {
            Self::Skipped
        } else {
            Self::MayBeRead
        }
    }

    fn to_dword_10(self) -> u32 {
        match self {
            Self::Skipped => 0,
            Self::MayBeRead => GAPS_MAY_BE_READ,
        }
    }
}

/// One extent of the list.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Descriptor {
    start: U64,
    blocks: U32,
}

/// Announces the command in `identity`.
pub fn announce(identity: &mut IdentifyController) {
    identity.vs[..SIGNATURE.len()].copy_from_slice(SIGNATURE);
}

/// Whether a controller has announced the command. Another vendor may use the same opcode for something else.
#[must_use]
pub fn is_announced(identity: &IdentifyController) -> bool {
    identity.vs.starts_with(SIGNATURE)
}

/// Returns the command and the list that read `extents`.
///
/// Returns `None` unless there are 1 to [`EXTENTS_MAX`] extents, each with 1 to `u32::MAX` blocks.
#[must_use]
pub fn encode(nsid: u32, extents: &[LbaRange], gaps: Gaps) -> Option<(Sqe, Bytes)> {
    let count_z = u8::try_from(extents.len().checked_sub(1)?).ok()?;
    let mut list = BytesMut::with_capacity(extents.len() * size_of::<Descriptor>());
    for extent in extents {
        let descriptor = Descriptor {
            start: extent.start.0.into(),
            blocks: u32::try_from(extent.count)
                .ok()
                .filter(|blocks| *blocks > 0)?
                .into(),
        };
        list.extend_from_slice(descriptor.as_bytes());
    }
    let sqe = Sqe {
        cdw10: U32::new(u32::from(count_z) | gaps.to_dword_10()),
        ..Sqe::new(OPCODE.0, nsid)
    };
    Some((sqe, list.freeze()))
}

/// Returns the `count` extents of `list`. The caller has to check that they lie in the namespace.
///
/// # Errors
/// Invalid Field in Command, if the list has another length or an extent is empty.
pub fn decode(list: &[u8], count: u16) -> Result<List<LbaRange>, Status> {
    let invalid = Status::INVALID_FIELD.dnr();
    let descriptors = <[Descriptor]>::ref_from_bytes_with_elems(list, count.into()).or(Err(invalid))?;
    let to_extent = |descriptor: &Descriptor| match descriptor.blocks.get() {
        0 => Err(invalid),
        blocks => Ok(LbaRange {
            start: Lba(descriptor.start.get()),
            count: blocks.into(),
        }),
    };
    descriptors.iter().map(to_extent).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nvme::command::NvmCommand;

    fn extent(start: u64, count: u64) -> LbaRange {
        LbaRange {
            start: Lba(start),
            count,
        }
    }

    #[test]
    fn the_wire_format_is_that_of_the_manual() {
        let extents = [extent(0x1_0000_0002, 3), extent(1, 0x100)];
        for (gaps, dword) in [(Gaps::Skipped, 1), (Gaps::MayBeRead, 0x101)] {
            let (sqe, list) = encode(7, &extents, gaps).unwrap();
            assert_eq!((sqe.opcode, sqe.nsid.get(), sqe.cdw10.get()), (0xc2, 7, dword));
            assert_eq!(list[..12], [2, 0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0]);
            assert_eq!(list[12..], [1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0]);
            assert_eq!(
                NvmCommand::parse(&sqe),
                Ok(NvmCommand::GatherRead { extents: 2, gaps })
            );
            assert_eq!(decode(&list, 2).unwrap()[..], extents);
        }
    }

    #[test]
    fn a_list_of_another_length_or_with_an_empty_extent_is_refused() {
        let (_, list) = encode(1, &[extent(5, 1); 2], Gaps::Skipped).unwrap();
        for (list, count) in [(&list[..], 1), (&list[..], 3), (&list[..23], 2), (&[0; 12], 1)] {
            assert_eq!(decode(list, count).err(), Some(Status::INVALID_FIELD.dnr()));
        }
        assert!(encode(1, &[extent(5, 1); EXTENTS_MAX], Gaps::Skipped).is_some());
        let too_many = [extent(5, 1); EXTENTS_MAX + 1];
        for extents in [&[][..], &[extent(5, 0)], &[extent(5, 1 << 32)], &too_many] {
            assert!(encode(1, extents, Gaps::Skipped).is_none());
        }
    }
}
