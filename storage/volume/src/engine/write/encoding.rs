//! Encodes the shards of a stripe. Each is a header block and d payload blocks.
//!
//! Data shards reference the blocks in place and derive their checksums from the blocks' checksums, so they are ready
//! at once. Only parity needs computing, which happens on demand. A stripe with compressed blocks is copied into whole
//! rows first.

use weft_buffer::{AlignedBuf, Bytes, List};
use weft_erasure::Codec;
use weft_proto::band::Geometry;
use weft_proto::units::BLOCK_BYTES;

use super::packing;
use super::work::BlockWork;
use crate::engine::shared::ZERO_BLOCK;
use crate::entry::Shape;
use crate::format::checksum::{ZERO_BLOCK_CRC, content_crc, exclusive_or, followed_by_block, payload_crc};
use crate::format::header::{HeaderKey, HeaderTemplate, ShardPart, StripeHeader};

/// The bytes written to one column.
pub(super) struct Shard {
    pub(super) column: u8,
    /// The header block, then the payload.
    pub(super) buffers: List<Bytes>,
    /// [`payload_crc`] of all buffers but the first.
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
    /// Encodes the data shards of the stripe that `header` describes and that carries `blocks`.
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
            if !header.positions.is_empty() {
                let payload = packing::payload(blocks, &header.positions, index, d);
                let crc = payload_crc(&payload);
                let shard = encoding.shard(index, column, [Bytes::new(), payload].into(), crc);
                encoding.data.push(shard);
                continue;
            }
            let mut crc = payload_crc(&[]);
            let mut buffers = List::with_capacity(1 + d);
            buffers.push(Bytes::new());
            for at in index * d..(index + 1) * d {
                let (block_crc, bytes) = match blocks.get(at) {
                    Some(block) => (
                        content_crc(header.volume, block.lba, block.sequence, block.crc),
                        block.data.clone(),
                    ),
                    None => (ZERO_BLOCK_CRC, Bytes::from_static(&ZERO_BLOCK)),
                };
                crc = followed_by_block(crc, block_crc);
                buffers.push(bytes);
            }
            let shard = encoding.shard(index, column, buffers, crc);
            encoding.data.push(shard);
        }
        encoding
    }

    /// Returns the w data shards.
    pub(super) fn data(&self) -> &[Shard] {
        &self.data
    }

    /// Computes the m parity shards.
    pub(super) fn parity(&self) -> List<Shard> {
        let (w, m) = (self.data.len(), usize::from(self.geometry.m));
        let mut shards = List::with_capacity(m);
        let columns = self.columns().skip(w);
        if let [only] = self.data() {
            // The first coefficient of every parity is 1, so the parity shards are plain copies.
            shards.extend(
                columns.map(|(index, column)| self.shard(index, column, only.buffers.clone(), only.crc)),
            );
        } else if m > 0 {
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

    /// Returns the payloads of all parity shards, concatenated.
    fn encode(&self) -> Bytes {
        let codec = Codec::new(self.geometry.m).expect("a stripe with parity has 1 to 4 parity shards");
        let shard_bytes = self.d * BLOCK_BYTES;
        // Not zeroed: encoding overwrites every byte of the pooled buffer.
        let mut parity = AlignedBuf::new(usize::from(self.geometry.m) * shard_bytes);
        let sources: List<&[Bytes]> = self.data.iter().map(|shard| &shard.buffers[1..]).collect();
        let mut outputs: List<&mut [u8]> = parity.chunks_exact_mut(shard_bytes).collect();
        codec.encode_scattered(&sources, &mut outputs);
        drop(outputs);
        parity.freeze()
    }

    /// Returns the index and column of each shard.
    fn columns(&self) -> impl Iterator<Item = (usize, u8)> + use<> {
        self.shape.columns(self.geometry).enumerate()
    }

    /// Builds a shard from `buffers`, whose first element is a placeholder for the header.
    fn shard(&self, index: usize, column: u8, mut buffers: List<Bytes>, crc: u32) -> Shard {
        buffers[0] = self.template.shard(ShardPart {
            index: index as u8,
            column,
            payload_crc: crc,
        });
        Shard { column, buffers, crc }
    }
}
