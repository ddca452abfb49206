//! The bytes of a stripe's shards: each is a header block and d blocks of payload.
//!
//! Data shards are made of the blocks where they lie, and their checksums of the blocks' checksums, so they are there at
//! once. Only parity has to be computed, and is when it is asked for.

use weft_buffer::{AlignedBuf, Bytes, List};
use weft_erasure::Codec;
use weft_proto::band::Geometry;
use weft_proto::units::BLOCK_BYTES;

use super::work::BlockWork;
use crate::entry::Shape;
use crate::format::checksum::{ZERO_BLOCK_CRC, content_crc, exclusive_or, followed_by_block, payload_crc};
use crate::format::header::{HeaderKey, HeaderTemplate, ShardPart, StripeHeader};

/// A payload block of zeroes: padding, and what a block without data reads as.
pub(crate) static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// What is written to one column.
pub(super) struct Shard {
    pub(super) column: u8,
    /// The header block, then the payload.
    pub(super) pieces: List<Bytes>,
    /// [`payload_crc`] of all pieces but the first.
    crc: u32,
}

/// The shards of one stripe.
pub(super) struct Encoding {
    template: HeaderTemplate,
    geometry: Geometry,
    shape: Shape,
    d: usize,
    data: List<Shard>,
}

impl Encoding {
    /// Of the stripe that `header` describes, and that carries `blocks`.
    pub(super) fn new(header: &StripeHeader, key: &HeaderKey, blocks: &[BlockWork]) -> Self {
        let (w, d) = (usize::from(header.shape.w), usize::from(header.d));
        let mut encoding = Self {
            template: header.template(key),
            geometry: header.geometry,
            shape: header.shape,
            d,
            data: List::with_capacity(w),
        };
        for (index, column) in encoding.columns().take(w) {
            let mut crc = payload_crc(&[]);
            let mut pieces = List::with_capacity(1 + d);
            pieces.push(Bytes::new());
            for at in index * d..(index + 1) * d {
                let (block_crc, bytes) = match blocks.get(at) {
                    Some(block) => (
                        content_crc(header.volume, block.lba, block.sequence, block.crc),
                        block.data.clone(),
                    ),
                    None => (ZERO_BLOCK_CRC, Bytes::from_static(&ZERO_BLOCK)),
                };
                crc = followed_by_block(crc, block_crc);
                pieces.push(bytes);
            }
            let shard = encoding.shard(index, column, pieces, crc);
            encoding.data.push(shard);
        }
        encoding
    }

    /// The w data shards.
    pub(super) fn data(&self) -> &[Shard] {
        &self.data
    }

    /// Computes the m parity shards.
    pub(super) fn parity(&self) -> List<Shard> {
        let (w, m) = (self.data.len(), usize::from(self.geometry.m));
        let mut shards = List::with_capacity(m);
        let columns = self.columns().skip(w);
        if let [only] = self.data() {
            // The first coefficient is 1 in every parity: copies, and no arithmetic.
            shards.extend(
                columns.map(|(index, column)| self.shard(index, column, only.pieces.clone(), only.crc)),
            );
        } else {
            let (parity, shard_bytes) = (self.encode(), self.d * BLOCK_BYTES);
            shards.extend(columns.map(|(index, column)| {
                let payload = parity.slice((index - w) * shard_bytes..(index - w + 1) * shard_bytes);
                let crc = if index == w {
                    exclusive_or(self.d, self.data.iter().map(|shard| shard.crc))
                } else {
                    payload_crc(&payload)
                };
                self.shard(index, column, [Bytes::new(), payload].into(), crc)
            }));
        }
        assert_eq!(shards.len(), m, "a stripe goes out with full m or not at all");
        shards
    }

    /// The payloads of all parity shards, one after the other.
    fn encode(&self) -> Bytes {
        let codec = Codec::new(self.geometry.m).expect("a Geometry has 1 to 4 parity shards");
        let shard_bytes = self.d * BLOCK_BYTES;
        // Of the pool: encoding writes every byte.
        let mut parity = AlignedBuf::new(usize::from(self.geometry.m) * shard_bytes);
        let sources: List<&[Bytes]> = self.data.iter().map(|shard| &shard.pieces[1..]).collect();
        let mut outputs: List<&mut [u8]> = parity.chunks_exact_mut(shard_bytes).collect();
        codec.encode_scattered(&sources, &mut outputs);
        drop(outputs);
        parity.freeze()
    }

    /// Index and column of each shard.
    fn columns(&self) -> impl Iterator<Item = (usize, u8)> + use<> {
        self.shape.columns(self.geometry).enumerate()
    }

    /// A shard of `pieces`, of which the first is a place for its header.
    fn shard(&self, index: usize, column: u8, mut pieces: List<Bytes>, crc: u32) -> Shard {
        pieces[0] = self.template.shard(ShardPart {
            index: index as u8,
            column,
            payload_crc: crc,
        });
        Shard { column, pieces, crc }
    }
}
