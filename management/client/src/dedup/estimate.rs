//! Estimates what de-duplication would save, from the fingerprints of a pool's blocks. It changes nothing.

use std::collections::HashMap;

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_proto::dedup::FINGERPRINTS_MAX;
use weft_proto::grpc::admin::{BlocksRequest, ListBlocksRequest, ListedBlock};
use weft_proto::id::VolumeId;
use weft_proto::units::BLOCK_BYTES;
use weft_state::model::Operation;

use crate::pool::pool_named;
use crate::{Client, Contents, ErrorKind, Result};

/// Distinct blocks that are counted. Beyond that a sample of them is, with a standard error of about 0.1 %.
const SAMPLE_MAX: usize = 1 << 20;

/// What de-duplication would save in a pool, beyond clones, compression and what is shared already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DedupEstimate {
    /// The pool's name.
    pub pool: String,
    /// The volumes that were read, each with its snapshots.
    pub volumes: usize,
    /// The number of encrypted volumes, which are left out.
    pub encrypted_volumes: usize,
    /// The data that was read, after compression and without parity.
    pub stored_bytes: u64,
    /// The part of it that repeats other blocks.
    pub saving_bytes: u64,
    /// The blocks that could not be read, or were overwritten during the estimate.
    pub skipped_blocks: u64,
    /// Whether every distinct block was counted, and not a sample.
    pub is_exact: bool,
}

/// Counts the bytes of distinct blocks in bounded memory: of those whose fingerprint starts with `level` zero bits.
struct Distinct {
    stored_bytes: HashMap<u64, u32>,
    level: u32,
    capacity: usize,
}

impl Distinct {
    fn new(capacity: usize) -> Self {
        Self {
            stored_bytes: HashMap::new(),
            level: 0,
            capacity,
        }
    }

    fn add(&mut self, fingerprint: u64, stored_bytes: u32) {
        if fingerprint.leading_zeros() >= self.level {
            let least = self.stored_bytes.entry(fingerprint).or_insert(stored_bytes);
            *least = stored_bytes.min(*least);
        }
        while self.stored_bytes.len() > self.capacity {
            self.level += 1;
            self.stored_bytes
                .retain(|known, _| known.leading_zeros() >= self.level);
        }
    }

    fn bytes(&self) -> u64 {
        let sampled: u64 = self.stored_bytes.values().copied().map(u64::from).sum();
        sampled.saturating_mul(1 << self.level.min(63))
    }
}

impl Client {
    /// Has the owners of a pool's volumes hash all their blocks, as background work, and counts the equal ones.
    /// `progress` is told the bytes that have been read, and their total if that is known.
    ///
    /// # Errors
    /// `Unreachable` if a volume is not served for a minute, and `Refused` while the cluster is shut down.
    pub async fn estimate_dedup(
        &self,
        pool: &str,
        progress: impl Fn(u64, Option<u64>),
    ) -> Result<DedupEstimate> {
        let map = self.map().await?;
        map.check_running()?;
        let pool = pool_named(&map, pool)?;
        let in_pool = map.existing_volumes().filter(|volume| volume.pool == pool.id);
        let (plain, encrypted): (Vec<_>, Vec<_>) =
            in_pool.partition(|volume| !volume.services.is_encrypted());
        let health = self.assessment().await.ok();
        let data_bytes = |id| health.as_ref()?.volumes.get(id)?.logical_bytes;
        let total_bytes: Option<u64> = plain.iter().map(|volume| data_bytes(&volume.id)).sum();
        let mut estimate = DedupEstimate {
            pool: pool.name.clone(),
            volumes: plain
                .iter()
                .filter(|volume| volume.allows(Operation::Count))
                .count(),
            encrypted_volumes: encrypted.len(),
            stored_bytes: 0,
            saving_bytes: 0,
            skipped_blocks: 0,
            is_exact: true,
        };
        let mut distinct = Distinct::new(SAMPLE_MAX);
        let mut read_bytes = 0;
        for volume in plain {
            let contents = Contents::new(self, volume, None);
            let mut next = Some(0);
            while let Some(first_block) = next {
                let blocks;
                (blocks, next) = match hash_page(&contents, volume.id, first_block).await {
                    Err(error) if error.kind() == ErrorKind::NotFound => break,
                    page => page?,
                };
                read_bytes += (blocks.len() * BLOCK_BYTES) as u64;
                for (fingerprint, stored_bytes) in blocks {
                    if fingerprint == 0 {
                        estimate.skipped_blocks += 1;
                    } else {
                        estimate.stored_bytes += u64::from(stored_bytes);
                        distinct.add(fingerprint, stored_bytes);
                    }
                }
                progress(read_bytes, total_bytes.map(|total| total.max(read_bytes)));
            }
        }
        estimate.saving_bytes = estimate.stored_bytes.saturating_sub(distinct.bytes());
        estimate.is_exact = distinct.level == 0;
        Ok(estimate)
    }
}

/// Returns the fingerprint and the stored length of each block of a page that is not shared, and where the next page starts.
async fn hash_page(
    contents: &Contents,
    volume: VolumeId,
    first_block: u64,
) -> Result<(Vec<(u64, u32)>, Option<u64>)> {
    let volume_id = volume.0;
    let request = ListBlocksRequest {
        volume_id,
        first_block,
    };
    let mut page = contents
        .call(|mut owner| async move { owner.list_blocks(request).await })
        .await?;
    page.blocks.retain(|block| block.store_block.is_none());
    let hash = |blocks: &[ListedBlock]| {
        let blocks = Vec::from_iter(blocks.iter().filter_map(|block| block.version));
        contents.call(move |mut owner| {
            let blocks = blocks.clone();
            async move { owner.hash_blocks(BlocksRequest { volume_id, blocks }).await }
        })
    };
    let replies = try_join_all(Vec::from_iter(page.blocks.chunks(FINGERPRINTS_MAX).map(hash))).await?;
    let fingerprints = replies.into_iter().flat_map(|reply| reply.fingerprints);
    let lengths = page.blocks.iter().map(|block| block.stored_bytes);
    Ok((fingerprints.zip(lengths).collect(), page.next_block))
}

#[cfg(test)]
mod tests {
    use weft_state::working_set::mix;

    use super::Distinct;

    #[test]
    fn a_sample_of_bounded_size_counts_distinct_blocks() {
        for (count, tolerance) in [(4000, 0.0), (400_000, 0.05)] {
            let mut distinct = Distinct::new(4096);
            for block in (0..count).chain(0..count / 2) {
                distinct.add(mix(1, block), 1000);
                assert!(distinct.stored_bytes.len() <= 4096);
            }
            let ratio = distinct.bytes() as f64 / (count * 1000) as f64;
            assert!((ratio - 1.0).abs() <= tolerance, "{ratio} of {count}");
        }
    }
}
