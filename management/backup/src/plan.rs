//! Decides which changes of one index page are stored as whole chunks, and which as packs.
//!
//! Packs make an increment small, and a restore slower. So a chunk is stored again when about half of it is in packs, and
//! the rest of a pack moves to a new one when little of the pack is needed.

use std::collections::HashSet;
use std::ops::Range;

use crate::codec::Id;
use crate::pack;
use crate::page::{CHUNK_BLOCKS, PAGE_CHUNKS, Page, blocks_of};

/// A page may keep as many packs as it has chunks, so that a restore takes at most twice the requests, or else so many.
const PACKS_ALLOWED_MIN: usize = 16;

/// One object to store.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Chunk(usize),
    /// Ascending blocks.
    Pack(Vec<usize>),
}

impl Step {
    pub(crate) fn first_chunk(&self) -> usize {
        match self {
            Self::Chunk(chunk) => *chunk,
            Self::Pack(blocks) => blocks[0] / CHUNK_BLOCKS,
        }
    }
}

/// Returns the number of blocks in packs at which a chunk is stored again. From 96 blocks on that costs less than three
/// times their size. The number differs between chunks, so that even changes do not have all chunks stored on one day.
fn patched_max(chunk: usize) -> usize {
    96 + chunk * 37 % 128
}

/// Returns for each pack whether the page stops using it.
fn obsolete_packs(page: &Page, damaged: &HashSet<Id>, may_patch: bool) -> Vec<bool> {
    let live = page.live_blocks();
    let mut fullest_first = Vec::from_iter(0..live.len());
    fullest_first.sort_by_key(|index| std::cmp::Reverse(live[*index]));
    let allowed = page.used_chunks().count().max(PACKS_ALLOWED_MIN);
    let mut obsolete = vec![false; live.len()];
    for (rank, index) in fullest_first.into_iter().enumerate() {
        let pack = page.pack(index);
        let is_wasteful = rank >= allowed || 4 * pack::length(live[index]) <= pack.bytes;
        obsolete[index] = damaged.contains(&pack.id) || may_patch && is_wasteful;
    }
    obsolete
}

/// Returns the steps that store the `changed` blocks of `page`, and replace its `damaged` objects. They are ordered by their
/// first chunks, and no two have a block in common. Without `may_patch` they are all chunks.
pub(crate) fn steps(
    page: &Page,
    changed: &[Range<usize>],
    damaged: &HashSet<Id>,
    may_patch: bool,
) -> Vec<Step> {
    let mut is_new = vec![None::<Box<[bool; CHUNK_BLOCKS]>>; PAGE_CHUNKS];
    let obsolete = obsolete_packs(page, damaged, may_patch);
    let patches = (0..PAGE_CHUNKS).flat_map(|chunk| page.patches(chunk));
    let moved = patches.filter_map(|(block, pack)| obsolete[pack].then_some(block));
    for block in changed.iter().cloned().flatten().chain(moved) {
        let chunk = is_new[block / CHUNK_BLOCKS].get_or_insert_with(|| Box::new([false; CHUNK_BLOCKS]));
        chunk[block % CHUNK_BLOCKS] = true;
    }
    let mut steps = Vec::new();
    let mut packed = Vec::new();
    for (chunk, is_new) in is_new.into_iter().enumerate() {
        if page.chunk(chunk).is_some_and(|base| damaged.contains(&base.id)) {
            steps.push(Step::Chunk(chunk));
        } else if let Some(is_new) = is_new {
            let new = Vec::from_iter(blocks_of(chunk).filter(|block| is_new[block % CHUNK_BLOCKS]));
            let kept = page
                .patches(chunk)
                .filter(|(block, _)| !is_new[block % CHUNK_BLOCKS]);
            if may_patch && 2 * new.len() < CHUNK_BLOCKS && new.len() + kept.count() < patched_max(chunk) {
                packed.extend(new);
            } else {
                steps.push(Step::Chunk(chunk));
            }
        }
    }
    steps.extend(
        packed
            .chunks(pack::BLOCKS_MAX)
            .map(|blocks| Step::Pack(blocks.to_vec())),
    );
    steps.sort_by_key(Step::first_chunk);
    steps
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    /// Each increment changes 1 % of the blocks of 256 MiB at random.
    #[test]
    fn increments_store_less_than_three_times_their_changes_and_a_restore_reads_less_than_twice_the_data() {
        const CHUNKS: usize = 256;
        let mut random = SmallRng::seed_from_u64(1);
        let mut page = Page::default();
        (0..CHUNKS).for_each(|chunk| page.set_chunk(chunk, Id([1; 32])));
        let count = CHUNKS * CHUNK_BLOCKS / 100;
        let mut costs = Vec::new();
        for _ in 0..240 {
            let blocks = (0..count).map(|_| random.random_range(0..CHUNKS * CHUNK_BLOCKS));
            let changed = Vec::from_iter(blocks.map(|block| block..block + 1));
            let mut stored = 0;
            for step in steps(&page, &changed, &HashSet::new(), true) {
                match step {
                    Step::Chunk(chunk) => {
                        page.set_chunk(chunk, Id([1; 32]));
                        stored += CHUNK_BLOCKS;
                    }
                    Step::Pack(blocks) => {
                        page.add_pack(Id([2; 32]), &blocks);
                        stored += blocks.len();
                    }
                }
            }
            costs.push(stored);
            page = Page::parse(&page.encode()).unwrap();
            let read: usize = page.objects().map(|object| object.bytes).sum();
            assert!(read < (2 * CHUNKS) << 20 && page.packs().len() <= CHUNKS + 16);
        }
        assert!(costs[..30].iter().all(|cost| *cost <= count), "{costs:?}");
        assert!(
            costs.iter().sum::<usize>() <= 3 * count * costs.len(),
            "{costs:?}"
        );
    }
}
