//! Encodes the shards of a stripe. Each is a header block and d payload blocks.
//!
//! Data shards reference the blocks in place and derive their checksums from the blocks' checksums, so they are ready
//! at once. Only parity needs computing, which happens on demand, perhaps on another thread. A stripe with compressed blocks is copied into whole
//! rows first.

use weft_block::jobs::{Job, Loan, lend};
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

/// Most parity shards of a stripe.
const PARITY_MAX: usize = 4;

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

/// The payloads of the parity shards of a stripe, concatenated.
pub(super) struct Parity {
    payloads: AlignedBuf,
    /// [`payload_crc`] of each but the first, whose checksum follows from those of the data.
    crcs: [u32; PARITY_MAX],
}

impl Parity {
    /// Not zeroed: encoding overwrites every byte of the pooled buffer.
    fn room(m: u8, d: usize) -> Self {
        Self {
            payloads: AlignedBuf::new(usize::from(m) * d * BLOCK_BYTES),
            crcs: [0; PARITY_MAX],
        }
    }

    fn compute(&mut self, m: u8, sources: &[&[impl AsRef<[u8]>]]) {
        let codec = Codec::new(m).expect("a stripe with parity has 1 to 4 parity shards");
        let shard_bytes = self.payloads.len() / usize::from(m);
        let mut outputs: List<&mut [u8]> = self.payloads.chunks_exact_mut(shard_bytes).collect();
        codec.encode_scattered(sources, &mut outputs);
        for (crc, payload) in self.crcs.iter_mut().zip(&outputs).skip(1) {
            *crc = payload_crc(payload);
        }
    }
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

    /// Whether the parity shards are more than copies of the data.
    pub(super) fn computes_parity(&self) -> bool {
        self.data.len() > 1 && self.geometry.m > 0
    }

    /// Computes the m parity shards.
    pub(super) fn parity(&self) -> List<Shard> {
        if self.computes_parity() {
            let mut parity = Parity::room(self.geometry.m, self.d);
            let sources: List<&[Bytes]> = self.data.iter().map(|shard| &shard.buffers[1..]).collect();
            parity.compute(self.geometry.m, &sources);
            return self.shards_of(parity);
        }
        // The first coefficient of every parity is 1, so the parity shards are plain copies.
        let only = &self.data[0];
        self.parity_shards(|_| (only.buffers.clone(), only.crc))
    }

    /// Returns the job that computes the parity, if [there is any](Self::computes_parity), for [`Self::shards_of`].
    pub(super) fn lend(self) -> (Job, Loan<(Self, Parity)>) {
        let m = self.geometry.m;
        let parity = Parity::room(m, self.d);
        lend((self, parity), |(this, parity)| {
            let shards = this.data.iter().map(|shard| &shard.buffers[1..]);
            let shards =
                Vec::from_iter(shards.map(|buffers| Vec::from_iter(buffers.iter().map(Bytes::as_ref))));
            Box::new(move || parity.compute(m, &shards.iter().map(Vec::as_slice).collect::<List<_>>()))
        })
    }

    /// Returns the m shards that have `parity`.
    pub(super) fn shards_of(&self, parity: Parity) -> List<Shard> {
        let Parity { payloads, mut crcs } = parity;
        crcs[0] = exclusive_or(self.d, self.data.iter().map(|shard| shard.crc));
        let payloads = payloads.freeze();
        let bytes = self.d * BLOCK_BYTES;
        self.parity_shards(|index| {
            let payload = payloads.slice(index * bytes..(index + 1) * bytes);
            ([Bytes::new(), payload].into(), crcs[index])
        })
    }

    /// `contents` returns the buffers and the checksum of each parity shard, counted from 0.
    fn parity_shards(&self, contents: impl Fn(usize) -> (List<Bytes>, u32)) -> List<Shard> {
        let w = self.data.len();
        let m = usize::from(self.geometry.m);
        let mut shards = List::with_capacity(m);
        shards.extend(self.columns().skip(w).map(|(index, column)| {
            let (buffers, crc) = contents(index - w);
            self.shard(index, column, buffers, crc)
        }));
        assert_eq!(shards.len(), m, "a stripe goes out with full m or not at all");
        shards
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
