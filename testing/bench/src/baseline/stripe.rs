//! Baselines of the engine and the codec: passes over memory that only copy, checksum and encode. They use crc32c, the
//! fastest checksum available, regardless of which one the engine uses.

use std::hint::black_box;

use weft_block::copy::Stores;
use weft_block::huge::HugeMemory;
use weft_erasure::Codec;
use weft_proto::tcp::crc32c;

use crate::load::payload::{BLOCK, noise_in_huge_pages};

/// Reads every source and writes every output with minimal work: the first sources are copied to the outputs, and the
/// rest are only read.
pub(crate) fn move_bytes(sources: &[&[u8]], outputs: &mut [&mut [u8]]) {
    for (output, source) in outputs.iter_mut().zip(sources) {
        output.copy_from_slice(source);
    }
    for source in sources.iter().skip(outputs.len()) {
        black_box(sum(source));
    }
}

/// Sums the words of `bytes`. The compiler vectorizes this loop.
fn sum(bytes: &[u8]) -> u64 {
    let (words, _) = bytes.as_chunks::<8>();
    words
        .iter()
        .fold(0, |sum, word| u64::wrapping_add(sum, u64::from_le_bytes(*word)))
}

/// The minimum work to write one full stripe, on one thread and in preallocated memory: copy and checksum each block,
/// compute parity, then checksum each shard and copy it to its device after a header block.
pub(crate) struct StripeBaseline {
    k: usize,
    m: usize,
    /// Blocks per shard.
    d: usize,
    codec: Codec,
    staging: Vec<u8>,
    /// One circular region per column, in the same kind of memory as a memory drive.
    devices: Vec<HugeMemory>,
    stores: Stores,
    at: usize,
}

impl StripeBaseline {
    /// `device_bytes` should exceed the CPU caches, because a drive's memory is not cached either.
    pub(crate) fn new(k: u8, m: u8, d: usize, device_bytes: usize) -> Option<Self> {
        let (columns, k) = (usize::from(k + m), usize::from(k));
        Some(Self {
            k,
            m: usize::from(m),
            d,
            codec: Codec::new(m)?,
            staging: vec![0; columns * d * BLOCK],
            devices: std::iter::repeat_with(|| noise_in_huge_pages(device_bytes))
                .take(columns)
                .collect(),
            stores: Stores::into_memory_of(device_bytes as u64),
            at: 0,
        })
    }

    /// Returns the number of data blocks per stripe.
    pub(crate) fn blocks(&self) -> usize {
        self.k * self.d
    }

    /// Writes one stripe of these blocks.
    pub(crate) fn write(&mut self, blocks: &[&[u8]]) {
        let shard_bytes = self.d * BLOCK;
        let mut checksums = 0u32;
        for (to, block) in self.staging.chunks_exact_mut(BLOCK).zip(blocks) {
            to.copy_from_slice(block);
            checksums ^= crc32c(block);
        }
        let (data, parity) = self.staging.split_at_mut(self.k * shard_bytes);
        let sources: Vec<&[u8]> = data.chunks_exact(shard_bytes).collect();
        let mut outputs: Vec<&mut [u8]> = parity.chunks_exact_mut(shard_bytes).collect();
        self.codec.encode(&sources, &mut outputs);
        debug_assert_eq!(outputs.len(), self.m);
        let mut header = [0; BLOCK];
        header[..4].copy_from_slice(&checksums.to_le_bytes());
        if self.at + BLOCK + shard_bytes > self.devices[0].len() {
            self.at = 0;
        }
        let shards = self.staging.chunks_exact(shard_bytes);
        self.stores
            .copy_slices(self.devices.iter_mut().zip(shards).map(|(device, shard)| {
                header[4..8].copy_from_slice(&crc32c(shard).to_le_bytes());
                let (first, payload) = device[self.at..][..BLOCK + shard_bytes].split_at_mut(BLOCK);
                first.copy_from_slice(&header);
                (shard, payload)
            }));
        self.at += BLOCK + shard_bytes;
    }

    /// Copies one block out of a device and checksums it. `location` wraps around at the total size.
    pub(crate) fn read(&self, location: u64, out: &mut [u8]) {
        let device = &self.devices[location as usize % self.devices.len()];
        let block = (location / self.devices.len() as u64) as usize % (device.len() / BLOCK);
        Stores::Cached.copy_slices([(&device[block * BLOCK..(block + 1) * BLOCK], &mut *out)]);
        black_box(crc32c(out));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::payload::noise;

    #[test]
    fn the_stripe_baseline_writes_header_and_shard_to_every_device() {
        let mut baseline = StripeBaseline::new(4, 2, 2, 8 * BLOCK).unwrap();
        let block = noise(BLOCK);
        let blocks = vec![&block[..]; baseline.blocks()];
        baseline.write(&blocks);
        for device in &baseline.devices[..4] {
            assert_eq!(device[BLOCK..2 * BLOCK], block[..]);
        }
        let mut out = vec![0; BLOCK];
        // Device 0, its second block: the first after the header.
        baseline.read(6, &mut out);
        assert_eq!(out, block);
    }

    #[test]
    fn moving_bytes_fills_every_output() {
        let source = noise(64);
        let mut output = vec![0; 64];
        move_bytes(&[&source, &source], &mut [&mut output]);
        assert_eq!(output, source);
    }
}
