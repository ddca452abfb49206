//! Compression of the hosts' blocks, where they enter and leave the engine, and the space that they take in a band.
//!
//! A block is compressed, then encrypted, then checksummed. Copies move the stored bytes, so recovery, compaction, rebuild
//! and scrub need no codec. A stored block is compressed if and only if it is shorter than a row.

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::compression::Compression;
use weft_proto::id::Sequence;
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::Engine;
use super::shared::Core;
use crate::band::BandState;
use crate::error::VolumeError;
use crate::format::compressed::{compress, expand};
use crate::format::header::BLOCKS_MAX;

impl Engine {
    /// Sets the codec of later writes. Blocks that are stored keep theirs.
    pub fn set_compression(&self, compression: Compression) {
        self.0.compression.set(compression);
    }
}

impl Core {
    /// Returns the bytes to store for a host's block.
    #[inline]
    pub(crate) fn to_stored(&self, sequence: Sequence, block: Bytes) -> Bytes {
        let stored = match self.compression.get() {
            Compression::Off => block,
            compression => compress(compression, &block).unwrap_or(block),
        };
        self.encryption.conceal(sequence, stored)
    }

    /// Returns the contents of a host's block from its stored bytes, which match their checksum.
    #[inline]
    pub(crate) fn to_contents(
        &self,
        lba: Lba,
        sequence: Sequence,
        stored: Bytes,
    ) -> Result<Bytes, VolumeError> {
        if stored.len() == BLOCK_BYTES {
            return Ok(self.encryption.reveal([sequence], stored));
        }
        let mut block = AlignedBuf::new(BLOCK_BYTES);
        self.write_contents(lba, sequence, stored, &mut block)?;
        Ok(block.freeze())
    }

    /// Does [`Self::to_contents`] into `block`.
    pub(crate) fn write_contents(
        &self,
        lba: Lba,
        sequence: Sequence,
        stored: Bytes,
        block: &mut [u8],
    ) -> Result<(), VolumeError> {
        let stored = self.encryption.reveal([sequence], stored);
        if stored.len() == BLOCK_BYTES {
            block.copy_from_slice(&stored);
        } else if !expand(&stored, block) {
            tracing::error!(volume = %self.volume, %lba, "a block matches its checksum and cannot be decompressed; restore it from a backup");
            return Err(VolumeError::BlockLost {
                lba,
                present: 0,
                needed: 1,
            });
        }
        Ok(())
    }

    /// Estimates the room that the live blocks of `band` would take in full stripes, as a number of uncompressed blocks.
    ///
    /// Compressed blocks are charged their share of a header row and of a row of padding. Without that, a band of very
    /// short blocks would look like garbage however often it is compacted.
    pub(crate) fn live_footprint(&self, band: &BandState) -> u64 {
        let blocks = self.map().live_estimate(band.id);
        let rows = self
            .map()
            .live_bytes_estimate(band.id)
            .div_ceil(BLOCK_BYTES as u64);
        let overhead = blocks * 2 * u64::from(band.geometry.k) / BLOCKS_MAX as u64;
        let packed = match rows < blocks {
            // An uncompressed block takes 33/32 of a row, with its share of a header.
            true => ((rows + overhead) * 32).div_ceil(33),
            false => blocks,
        };
        packed.min(blocks).min(band.capacity_blocks())
    }
}
