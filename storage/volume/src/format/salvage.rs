//! The root's extension section of a salvaged volume (`docs/format/salvage.md`).

use weft_proto::id::BandId;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::entry::ColumnSet;

/// The section's tag. It is odd, so a reader that would take lost records for zero records refuses the root.
pub const SALVAGE_TAG: u16 = 17;

/// In [`Head::flags`]: [`SalvageRecord::writes_vanished`].
const WRITES_VANISHED: u32 = 1;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    flags: U32,
    bands: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct DeadBand {
    band: U64,
    columns: U32,
}

const _: () = assert!(size_of::<Head>() == 8 && size_of::<DeadBand>() == 12);

/// What a root says about the volume's last salvage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageRecord {
    /// Writes after the last checkpoint before it may have vanished without a trace.
    pub writes_vanished: bool,
    /// The dead bands that have not been freed yet, each with the columns that were given up.
    pub dead_bands: Vec<(BandId, ColumnSet)>,
}

impl SalvageRecord {
    /// Returns the bytes of the section.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let head = Head {
            flags: if self.writes_vanished { WRITES_VANISHED } else { 0 }.into(),
            bands: (self.dead_bands.len() as u32).into(),
        };
        let mut bytes = head.as_bytes().to_vec();
        for (band, columns) in &self.dead_bands {
            let (band, columns) = (band.0.into(), columns.0.into());
            bytes.extend_from_slice(DeadBand { band, columns }.as_bytes());
        }
        bytes
    }

    /// Parses the section. Returns `None` if its length is wrong or it has an unknown flag.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (head, rest) = Head::ref_from_prefix(bytes).ok()?;
        let bands = <[DeadBand]>::ref_from_bytes(rest).ok()?;
        if bands.len() != head.bands.get() as usize || head.flags.get() & !WRITES_VANISHED != 0 {
            return None;
        }
        let dead_bands = bands
            .iter()
            .map(|dead| (BandId(dead.band.get()), ColumnSet(dead.columns.get())));
        Some(Self {
            writes_vanished: head.flags.get() == WRITES_VANISHED,
            dead_bands: dead_bands.collect(),
        })
    }
}
