//! What an engine's bands hold, for the policies that decide which of them to rebuild or empty.

use std::rc::Rc;

use weft_proto::band::Band;
use weft_proto::units::BLOCK_BYTES;

/// One band of a volume, as its engine knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BandUsage {
    /// The band, with its present chunks.
    pub band: Rc<Band>,
    /// It takes no more appends, and all its stripes are closed. Only such a band can be rebuilt or relocated.
    pub sealed: bool,
    /// A read or a takeover may need it. A sealed band without data is freed by the next checkpoint.
    pub holds_data: bool,
    /// It holds the published root, or blocks of the page map.
    pub holds_map: bool,
    /// Estimated number of its live blocks. Compressed ones count by the room that they take.
    pub live_blocks: u64,
}

impl BandUsage {
    /// Returns the estimated live data in bytes, without parity and headers.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.live_blocks * BLOCK_BYTES as u64
    }

    /// Returns the size of its data columns in bytes.
    #[must_use]
    pub fn capacity_bytes(&self) -> u64 {
        self.band.chunk_size.bytes() * u64::from(self.band.geometry.k)
    }
}
