//! Commands that only the place where all paths to a device meet can execute. Whoever is on the way passes them on whole.

use weft_buffer::Bytes;
use weft_proto::nvme::reservation::table::Refused;
use weft_proto::nvme::reservation::{ReservationChange, ReservationStatus};
use weft_proto::units::{Lba, LbaRange};

use crate::{BlockError, DeviceInfo};

/// Most data of one [`Extended`] command.
pub const EXTENDED_BYTES_MAX: u32 = 1 << 20;

/// Most source ranges of a copy.
pub const COPY_RANGES_MAX: usize = 256;

/// A command for [`BlockDevice::extended`](crate::BlockDevice::extended). What it writes is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extended {
    /// Writes `data` if the blocks hold `expected`, with no other write in between.
    CompareAndWrite {
        /// The first block.
        start: Lba,
        /// Whole blocks.
        expected: Bytes,
        /// As long as `expected`.
        data: Bytes,
    },
    /// Writes the blocks of `sources` one after the other. No source may overlap the destination.
    Copy {
        /// None is empty.
        sources: Vec<LbaRange>,
        /// Where the first block goes.
        destination: Lba,
    },
    /// Changes the reservations, in the name of the handle's host.
    Reserve(ReservationChange),
    /// Asks for [`Response::Reservations`].
    Report,
    /// Asks for [`Response::UsedBytes`].
    Usage,
}

/// The outcome of an [`Extended`] command. A reservation conflict is [`BlockError::ReservationConflict`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// It has taken effect.
    Done,
    /// The blocks hold something else. Nothing was written.
    Miscompare,
    /// The rules of reservations refuse it.
    Refused(Refused),
    /// Who is registered, and what is held.
    Reservations(ReservationStatus),
    /// The data that the device holds.
    UsedBytes(u64),
    /// The device does not have the command.
    Unsupported,
}

impl Extended {
    /// Checks the command against a device, and returns the blocks that it writes, if any.
    pub fn check(&self, info: &DeviceInfo) -> Result<Option<LbaRange>, BlockError> {
        let block_bytes = info.block_bytes;
        let (start, bytes, is_valid) = match self {
            Self::CompareAndWrite {
                start,
                expected,
                data,
            } => (*start, data.len() as u64, expected.len() == data.len()),
            Self::Copy { sources, destination } => {
                sources.iter().try_for_each(|source| info.check_range(*source))?;
                let is_valid =
                    sources.len() <= COPY_RANGES_MAX && sources.iter().all(|source| source.count > 0);
                let blocks = sources
                    .iter()
                    .fold(0u64, |sum, source| sum.saturating_add(source.count));
                (*destination, blocks.saturating_mul(block_bytes.into()), is_valid)
            }
            Self::Reserve(_) | Self::Report | Self::Usage => return Ok(None),
        };
        if !is_valid
            || !(1..=EXTENDED_BYTES_MAX.into()).contains(&bytes)
            || !bytes.is_multiple_of(block_bytes.into())
        {
            return Err(BlockError::InvalidLength { bytes, block_bytes });
        }
        let range = LbaRange {
            start,
            count: bytes / u64::from(block_bytes),
        };
        info.check_range(range).map(|()| Some(range))
    }

    /// Whether a host may send it again when its outcome is unknown. A second Compare and Write would fail on the data
    /// of the first.
    #[must_use]
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::CompareAndWrite { .. })
    }
}
