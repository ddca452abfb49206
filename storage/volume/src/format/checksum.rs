//! Checksums of blocks and of the payloads of shards.
//!
//! A block's checksum is a CRC-32 of its bytes, XORed with a CRC of its identity: the volume that wrote it, its LBA and its
//! sequence. The polynomial is Weft's own. So blocks or sectors that end with their own checksum (crc32c, zlib's CRC-32) are
//! told apart like any other data. See `docs/design/block-checksum.md`.
//!
//! The checksum detects every burst of up to 32 bits, and up to three flipped bits anywhere in a payload of any length that
//! Weft writes. It misses one in 2^32 of other changes (one in 2^31 between blocks that end with their own crc32c). It does
//! not resist crafted collisions. A guest gains nothing from a collision: the blocks are the guest's own, and can be confused
//! only if a drive has lost or misplaced a write.

mod fold;

use std::sync::LazyLock;

use crc_fast::{CrcParams, checksum_with_params, crc32_iscsi};
use weft_proto::id::{Sequence, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba};

use fold::Folding;

/// Returns the checksum of a block's stored bytes, LBA and sequence, and of `writer`, the volume that wrote the layer.
#[must_use]
pub fn block_crc(writer: VolumeId, lba: Lba, sequence: Sequence, block: &[u8]) -> u32 {
    debug_assert!(block.len() <= BLOCK_BYTES);
    payload_crc(block) ^ identity_crc(writer, lba, sequence)
}

/// Derives the [`payload_crc`] of a block from its [`block_crc`], without reading the block's bytes again.
#[must_use]
pub fn content_crc(writer: VolumeId, lba: Lba, sequence: Sequence, block_crc: u32) -> u32 {
    block_crc ^ identity_crc(writer, lba, sequence)
}

/// Returns the checksum of the bytes alone, without an identity: of a block, or of a shard's whole payload.
#[must_use]
pub fn payload_crc(bytes: &[u8]) -> u32 {
    static FASTEST: LazyLock<Option<Folding>> = LazyLock::new(|| Folding::available().next());
    FASTEST
        .and_then(|folding| folding.crc(bytes))
        .unwrap_or_else(|| checksum_with_params(*PARAMS, bytes) as u32)
}

/// Returns the [`payload_crc`] of some bytes followed by one block, from the CRC of each. The CRC of no bytes is 0.
#[must_use]
pub fn followed_by_block(before: u32, block: u32) -> u32 {
    shifted_by_block(before) ^ block
}

/// Returns the [`payload_crc`] of the XOR of payloads of `blocks` blocks each, from their CRCs. A stripe's first parity
/// shard is such an XOR.
#[must_use]
pub fn exclusive_or(blocks: usize, crcs: impl IntoIterator<Item = u32>) -> u32 {
    // A CRC is linear once the CRC of as many zero bytes is XORed out.
    let zeroes = (0..blocks).fold(0, |crc, _| followed_by_block(crc, ZERO_BLOCK_CRC));
    crcs.into_iter().fold(zeroes, |sum, crc| sum ^ crc ^ zeroes)
}

/// The [`payload_crc`] of a block of zeroes: the initial value of all ones, shifted through the block and inverted.
pub const ZERO_BLOCK_CRC: u32 = !product(power_of_x(8 * BLOCK_BYTES as u64), u32::MAX);

/// Returns the CRC of a block's identity. It uses crc32c, because only the speed for a few bytes matters here.
fn identity_crc(writer: VolumeId, lba: Lba, sequence: Sequence) -> u32 {
    let mut identity = [0; 32];
    identity[..8].copy_from_slice(&writer.0.to_le_bytes());
    identity[8..16].copy_from_slice(&lba.0.to_le_bytes());
    identity[16..24].copy_from_slice(&sequence.epoch.0.to_le_bytes());
    identity[24..].copy_from_slice(&sequence.counter.to_le_bytes());
    crc32_iscsi(&identity)
}

/// The polynomial, without x^32. It was chosen because no catalogue of CRCs lists a use of it.
///
/// Like Castagnoli's polynomial, it is (x + 1) times a primitive polynomial of degree 31, and so detects the same errors. P.
/// Koopman, "32-Bit Cyclic Redundancy Codes for Internet Applications", 2002, lists it as 0xC9D204F5.
const POLYNOMIAL: u32 = 0x93a4_09eb;

/// The CRC is reflected, and has the usual initial value and final XOR of all ones.
static PARAMS: LazyLock<CrcParams> = LazyLock::new(|| {
    let ones = u64::from(u32::MAX);
    CrcParams::new("CRC-32/WEFT", 32, POLYNOMIAL.into(), ones, true, ones, CHECK)
});

/// The CRC of `123456789`: the check value that catalogues of CRCs list.
const CHECK: u64 = 0xeea8_baa4;

/// Shifts a CRC by [`BLOCK_BYTES`] zero bytes. The shift is linear in the CRC's bits, so four table look-ups compute it.
fn shifted_by_block(crc: u32) -> u32 {
    let [a, b, c, d] = crc.to_le_bytes();
    SHIFT[0][usize::from(a)] ^ SHIFT[1][usize::from(b)] ^ SHIFT[2][usize::from(c)] ^ SHIFT[3][usize::from(d)]
}

/// The tables of `shifted_by_block`, indexed by the position and the value of a byte of the CRC.
static SHIFT: [[u32; 256]; 4] = shift_tables();

const fn shift_tables() -> [[u32; 256]; 4] {
    let power = power_of_x(8 * BLOCK_BYTES as u64);
    let mut tables = [[0; 256]; 4];
    let mut place = 0;
    while place < 4 {
        let mut value = 0;
        while value < 256 {
            tables[place][value] = product(power, (value as u32) << (8 * place));
            value += 1;
        }
        place += 1;
    }
    tables
}

/// Returns x^`exponent` modulo [`POLYNOMIAL`], by repeated squaring.
const fn power_of_x(mut exponent: u64) -> u32 {
    let (mut power, mut square) = (1 << 31, 1 << 30);
    while exponent > 0 {
        if exponent & 1 == 1 {
            power = product(power, square);
        }
        square = product(square, square);
        exponent >>= 1;
    }
    power
}

/// Returns the product of two polynomials modulo [`POLYNOMIAL`]. Bit 31 is the coefficient of x^0, as in any reflected CRC.
const fn product(a: u32, mut b: u32) -> u32 {
    let (mut sum, mut bit) = (0, 32);
    while bit > 0 {
        bit -= 1;
        if a >> bit & 1 == 1 {
            sum ^= b;
        }
        b = (b >> 1) ^ if b & 1 == 1 { POLYNOMIAL.reverse_bits() } else { 0 };
    }
    sum
}

#[cfg(test)]
mod tests;
