//! Keeps new data out of a full pool, and lets overwrites and TRIMs pass.
//!
//! Telling them apart takes a lookup, which may wait for a map block. The work has its sequences by then and keeps its
//! order, so the wait changes no outcome.

use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_proto::band::BandPurpose;
use weft_proto::id::Sequence;
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::append::{enqueue, refuse};
use super::work::Work;
use crate::engine::shared::Core;
use crate::format::header::BLOCKS_MAX;
use crate::format::packing::UNIT_BYTES;
use crate::map::Mapping;

/// Compressed blocks change their length with each overwrite. They fail once they have grown by this much in all.
const OVERWRITE_GROWTH_MAX: i64 = 1 << 20;

/// Queues work for the host stream, once it is known to fit the pool.
#[inline]
pub(crate) fn admit(core: &Rc<Core>, work: Work) {
    let is_checking = !core.write.unadmitted.borrow().is_empty();
    if is_checking || core.space.admission().is_closed() {
        defer(core, work, is_checking);
    } else {
        enqueue(core, BandPurpose::User, work);
    }
}

#[cold]
fn defer(core: &Rc<Core>, work: Work, is_checking: bool) {
    if core.is_stopped() {
        return work.fail(BlockError::NotReady);
    }
    core.write.unadmitted.borrow_mut().push_back(work);
    if !is_checking {
        core.spawn_with(check_queue);
    }
}

/// Admits or refuses the waiting work, until none is left.
async fn check_queue(core: Rc<Core>) {
    let queue = &core.write.unadmitted;
    let is_closed = || core.space.admission().is_closed();
    while !queue.borrow().is_empty() {
        let blocks = Vec::from_iter(queue.borrow().iter().take(BLOCKS_MAX).map(|work| match work {
            Work::Block(block) if is_closed() => Some((block.lba, block.sequence, block.data.len())),
            _ => None,
        }));
        let lookups = blocks.into_iter().map(async |block| match block {
            Some((lba, sequence, bytes)) => growth(&core, lba, sequence, bytes).await,
            None => Some(0),
        });
        for growth in join_all(lookups).await {
            let total = growth.map(|bytes| core.write.overwrite_growth.get() + bytes);
            let total = total.filter(|total| *total <= OVERWRITE_GROWTH_MAX);
            while total.is_none()
                && is_closed()
                && core.is_serving()
                && core.space.may_open(core.deps.env.now(), core.settings.space_wait)
            {
                core.changed_or_retry(core.changed.changed()).await;
            }
            // An engine that stops fails its queues.
            let Some(work) = queue.borrow_mut().pop_front() else {
                return;
            };
            match work {
                Work::Block(block) if total.is_none() && is_closed() => refuse(&core, &block),
                work => {
                    core.write
                        .overwrite_growth
                        .set(total.unwrap_or(0).max(-OVERWRITE_GROWTH_MAX));
                    enqueue(&core, BandPurpose::User, work);
                }
            }
        }
    }
}

/// Returns by how much a block of `bytes` is longer than the one that it turns into garbage, or `None` if there is none.
async fn growth(core: &Core, lba: Lba, sequence: Sequence, bytes: usize) -> Option<i64> {
    match core.map().lookup_beside(lba, sequence).await {
        Ok(Some(Mapping::Data(old))) => {
            Some(bytes as i64 - BLOCK_BYTES as i64 + old.packing.saved_units() as i64 * UNIT_BYTES as i64)
        }
        Ok(_) => None,
        // It may be an overwrite.
        Err(_) => Some(0),
    }
}
