//! A drive's scan set, in two copies behind the grant marks.
//!
//! Format: `docs/format/label.md`. Purpose: `docs/design/recovery.md`.

use weft_buffer::AlignedBuf;
use weft_proto::id::DriveUuid;
use weft_proto::scan_set::{RANGES_MAX, ScanSet};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::layout::HEADER_BYTES;
use super::{read_bytes, write_bytes};
use crate::{BlockError, Device};

/// The offsets of the copies on the drive, in the order in which they are written.
pub const OFFSETS: [u64; 2] = [768 << 10, 896 << 10];

const COPY_BYTES: usize = 128 << 10;
const MAGIC: [u8; 8] = *b"WEFTSCN1";

/// The start of a copy. The ranges follow, and then the crc32c of all that.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    drive: [u8; 16],
    generation: U64,
    number: U64,
    previous: U64,
    next_band: U64,
    ranges: U32,
}

type RawRange = [U32; 2];

const _: () =
    assert!(size_of::<Header>() + RANGES_MAX * size_of::<RawRange>() + size_of::<U32>() <= COPY_BYTES);

/// Returns one copy, without padding.
#[must_use]
pub fn encode(drive: DriveUuid, set: &ScanSet) -> Vec<u8> {
    let ranges = set.ranges.clone().at_most(RANGES_MAX);
    let ranges: Vec<RawRange> = ranges
        .iter()
        .map(|range| [range.start.into(), range.end.into()])
        .collect();
    let header = Header {
        magic: MAGIC,
        drive: drive.0,
        generation: set.generation.into(),
        number: set.number.into(),
        previous: set.previous.into(),
        next_band: set.next_band.into(),
        ranges: (ranges.len() as u32).into(),
    };
    let mut bytes = [header.as_bytes(), ranges.as_bytes()].concat();
    bytes.extend(crc_fast::crc32_iscsi(&bytes).to_le_bytes());
    bytes
}

/// Returns the set in one copy, if that is a valid one of `drive`.
#[must_use]
pub fn decode(bytes: &[u8], drive: DriveUuid) -> Option<ScanSet> {
    let (header, rest) = Header::ref_from_prefix(bytes).ok()?;
    let (ranges, rest) = <[RawRange]>::ref_from_prefix_with_elems(rest, header.ranges.get() as usize).ok()?;
    let crc = crc_fast::crc32_iscsi(&bytes[..bytes.len() - rest.len()]);
    let is_valid = header.magic == MAGIC && header.drive == drive.0 && rest.starts_with(&crc.to_le_bytes());
    is_valid.then(|| ScanSet {
        generation: header.generation.get(),
        number: header.number.get(),
        previous: header.previous.get(),
        next_band: header.next_band.get(),
        ranges: ranges.iter().map(|[start, end]| start.get()..end.get()).collect(),
    })
}

/// Writes both copies durably, one after the other.
///
/// # Errors
/// The drive's. The next attempt must have a new number.
pub async fn write(device: &Device, drive: DriveUuid, set: &ScanSet) -> Result<(), BlockError> {
    let encoded = encode(drive, set);
    let mut bytes = AlignedBuf::zeroed(encoded.len().next_multiple_of(HEADER_BYTES));
    bytes[..encoded.len()].copy_from_slice(&encoded);
    let bytes = bytes.freeze();
    for offset in OFFSETS {
        write_bytes(device, offset, bytes.clone()).await?;
    }
    Ok(())
}

/// Returns the drive's set, if it has one that can be trusted.
pub async fn read(device: &Device, drive: DriveUuid) -> Result<Option<ScanSet>, BlockError> {
    let copy = async |offset| match read_bytes(device, offset, COPY_BYTES).await {
        Err(BlockError::Unrecovered { .. }) => Ok(None),
        bytes => bytes.map(|bytes| decode(&bytes, drive)),
    };
    Ok(choose(copy(OFFSETS[0]).await?, copy(OFFSETS[1]).await?))
}

/// Copies differ after an interrupted write, and the first then names the second. Any other difference means that a
/// write which had failed has landed late, on a newer set.
fn choose(first: Option<ScanSet>, second: Option<ScanSet>) -> Option<ScanSet> {
    match (first, second) {
        (Some(first), Some(second)) => {
            let is_next = (first.generation, first.previous) == (second.generation, second.number);
            (first == second || is_next).then_some(second)
        }
        (first, second) => first.or(second),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRIVE: DriveUuid = DriveUuid([7; 16]);

    fn set(number: u64, previous: u64) -> ScanSet {
        ScanSet {
            generation: 1,
            number,
            previous,
            next_band: 99,
            ranges: [1..65, 129..130].into_iter().collect(),
        }
    }

    #[test]
    fn a_copy_that_is_damaged_or_of_another_drive_is_invalid() {
        let bytes = encode(DRIVE, &set(5, 4));
        assert_eq!((bytes.len(), decode(&bytes, DRIVE)), (80, Some(set(5, 4))));
        assert_eq!(decode(&bytes, DriveUuid([8; 16])), None);
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!(
                (decode(&damaged, DRIVE), decode(&bytes[..index], DRIVE)),
                (None, None)
            );
        }
    }

    #[test]
    fn an_interrupted_write_leaves_a_set_and_a_late_one_does_not() {
        let chosen = |first, second| choose(first, second).map(|set| set.number);
        assert_eq!(chosen(None, Some(set(4, 3))), Some(4));
        assert_eq!(chosen(Some(set(5, 4)), Some(set(4, 3))), Some(4));
        assert_eq!(chosen(Some(set(5, 4)), None), Some(5));
        // Sets 5 and 6 have failed, and 7 is confirmed.
        assert_eq!(chosen(Some(set(7, 4)), Some(set(7, 4))), Some(7));
        assert_eq!(chosen(Some(set(6, 4)), Some(set(7, 4))), None);
        assert_eq!(chosen(Some(set(6, 4)), Some(set(5, 4))), None);
    }
}
