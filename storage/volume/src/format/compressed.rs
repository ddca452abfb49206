//! The stored form of a compressed block (`docs/format/stripe.md`, "Compressed blocks").
//!
//! ```text
//! length of the output (12 bits) and codec (4 bits) │ the codec's output │ zeroes up to a multiple of 16 bytes
//! ```

use std::cell::RefCell;

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::compression::Compression;
use weft_proto::units::BLOCK_BYTES;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

use super::packing::UNIT_BYTES;

/// A block is stored compressed only if that saves an eighth.
pub const STORED_BYTES_MAX: usize = BLOCK_BYTES - BLOCK_BYTES / 8;

/// Shorter blocks are padded to this. It bounds the size of the map against that of the data, and the pool's reserve
/// depends on it (`weft_state::reserve`).
pub const STORED_BYTES_MIN: usize = 512;

const PREFIX_BYTES: usize = 2;
const LENGTH_BITS: u32 = 12;

const LZ4: u16 = 1;
const ZSTD: u16 = 2;

const ZSTD_LEVEL: i32 = 1;

/// Room for the output of either codec, whatever the block holds.
const SCRATCH_BYTES: usize = BLOCK_BYTES + BLOCK_BYTES / 4;

/// Bytes that [`looks_random`] samples.
const SAMPLES: usize = 128;

/// Distinct values among the samples from which a block counts as random. Random bytes have 101, with a standard
/// deviation of 4. Text and machine code have 20 to 70.
const DISTINCT_MIN: u32 = 92;

/// The codecs' working memory, which all volumes of a thread share.
struct Codecs {
    scratch: Box<[u8; SCRATCH_BYTES]>,
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
}

thread_local! {
    static CODECS: RefCell<Codecs> = RefCell::new(Codecs::new().expect("zstd accepts these parameters"));
}

impl Codecs {
    fn new() -> std::io::Result<Self> {
        let mut compressor = Compressor::new(ZSTD_LEVEL)?;
        compressor.set_parameter(CParameter::ContentSizeFlag(false))?;
        Ok(Self {
            scratch: Box::new([0; SCRATCH_BYTES]),
            compressor,
            decompressor: Decompressor::new()?,
        })
    }
}

/// Returns the stored form of `block`, or `None` if it is to be stored as it is.
#[must_use]
pub fn compress(compression: Compression, block: &[u8]) -> Option<Bytes> {
    if compression.is_off() || looks_random(block) {
        return None;
    }
    CODECS.with_borrow_mut(|codecs| {
        let scratch = &mut codecs.scratch[..];
        let (codec, length) = match compression {
            Compression::Off => return None,
            Compression::Lz4 => (LZ4, lz4_flex::block::compress_into(block, scratch).ok()?),
            Compression::Zstd => (ZSTD, codecs.compressor.compress_to_buffer(block, scratch).ok()?),
        };
        let end = PREFIX_BYTES + length;
        (end <= STORED_BYTES_MAX).then(|| {
            let mut stored = AlignedBuf::new(end.next_multiple_of(UNIT_BYTES).max(STORED_BYTES_MIN));
            stored[..PREFIX_BYTES].copy_from_slice(&(codec << LENGTH_BITS | length as u16).to_le_bytes());
            stored[PREFIX_BYTES..end].copy_from_slice(&scratch[..length]);
            // A pooled buffer holds other volumes' data.
            stored[end..].fill(0);
            stored.freeze()
        })
    })
}

/// Writes the contents of a compressed block to `block`. Returns whether `stored` is one, and fills `block` exactly.
#[must_use]
pub fn expand(stored: &[u8], block: &mut [u8]) -> bool {
    let Some((prefix, rest)) = stored.split_first_chunk::<PREFIX_BYTES>() else {
        return false;
    };
    let prefix = u16::from_le_bytes(*prefix);
    let Some(body) = rest.get(..usize::from(prefix % (1 << LENGTH_BITS))) else {
        return false;
    };
    let length = match prefix >> LENGTH_BITS {
        LZ4 => lz4_flex::block::decompress_into(body, block).ok(),
        ZSTD => CODECS.with_borrow_mut(|codecs| codecs.decompressor.decompress_to_buffer(body, block).ok()),
        _ => None,
    };
    length == Some(block.len())
}

/// Whether a sample says that no codec would gain anything, as on encrypted or compressed data. It costs a tenth of an
/// attempt. The stride divides 512, so a block that repeats a random sector has few distinct samples.
fn looks_random(block: &[u8]) -> bool {
    let mut seen = [0_u8; 256];
    for byte in block.iter().step_by(BLOCK_BYTES / SAMPLES) {
        seen[usize::from(*byte)] = 1;
    }
    seen.iter().map(|is_seen| u32::from(*is_seen)).sum::<u32>() >= DISTINCT_MIN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rng::Rng;

    /// A block of `random` random bytes, followed by zeroes.
    fn block(seed: u64, random: usize) -> Vec<u8> {
        let mut rng = Rng::new(seed);
        let mut block: Vec<u8> = (0..random).map(|_| rng.next_u64() as u8).collect();
        block.resize(BLOCK_BYTES, 0);
        block
    }

    #[test]
    fn every_length_comes_back_and_takes_little_more_than_its_random_part() {
        for compression in [Compression::Lz4, Compression::Zstd] {
            for random in (0..2600).step_by(7) {
                let plain = block(random as u64, random);
                let stored = compress(compression, &plain).unwrap();
                assert!(stored.len().is_multiple_of(UNIT_BYTES));
                assert!((STORED_BYTES_MIN..=STORED_BYTES_MIN.max(random + 80)).contains(&stored.len()));
                let mut again = [0xff; BLOCK_BYTES];
                assert!(expand(&stored, &mut again) && again[..] == plain, "{random}");
            }
        }
    }

    #[test]
    fn a_block_that_saves_less_than_an_eighth_stays_as_it_is() {
        for compression in Compression::ALL {
            for random in STORED_BYTES_MAX..=BLOCK_BYTES {
                assert_eq!(compress(compression, &block(random as u64, random)), None);
            }
        }
        assert_eq!(compress(Compression::Off, &block(1, 0)), None);
    }

    #[test]
    fn the_sample_spares_the_codec_random_blocks_but_not_repeated_sectors() {
        let spared = (0..1000).filter(|seed| looks_random(&block(*seed, BLOCK_BYTES)));
        assert!(spared.count() > 970);
        let repeated = block(1, 512)[..512].repeat(8);
        assert!(compress(Compression::Lz4, &repeated).unwrap().len() < 600);
    }

    #[test]
    fn a_truncated_or_unknown_form_is_refused() {
        for compression in [Compression::Lz4, Compression::Zstd] {
            let mut stored = compress(compression, &block(1, 900)).unwrap().to_vec();
            let mut output = [0; BLOCK_BYTES];
            assert!((0..=stored.len() - UNIT_BYTES).all(|length| !expand(&stored[..length], &mut output)));
            stored[1] |= 0x30;
            assert!(!expand(&stored, &mut output));
        }
    }
}
