//! Copies live blocks: reads a batch in the order of the drives, and writes it in the order of its LBAs while the next one
//! is read.
//!
//! A block that a gathered read does not return intact is read again on its own, and reconstructed if necessary.

use std::cmp::Reverse;
use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::{Bytes, Shared};
use weft_proto::band::BandPurpose;

use super::copies::LiveBlock;
use super::liveness::Registered;
use super::pacing::{self, Credit};
use crate::engine::read::Defect;
use crate::engine::shared::Core;
use crate::engine::write::{BlockWork, Delivery, Op, Route, Target, Work};
use crate::engine::{background, read, write};
use crate::error::VolumeError;
use crate::format::header::BLOCKS_MAX;
use crate::map::is_map_lba;
use crate::seams::DirectoryError;

/// Who counts the damaged blocks of a relocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CountedBy {
    Relocation,
    /// A scrub or a salvage, which has found the damage and has its own counters.
    Caller,
}

/// The copies of one relocation. It has to be [finished](Self::finish).
pub(super) struct Copier<'a> {
    core: &'a Rc<Core>,
    /// Where host blocks go if the volume has a fast tier. All other copies take the internal stream.
    route: Option<Route>,
    /// Blocks that were read, and wait for more to fill their stripe.
    waiting: Registered<'a>,
    contents: Vec<Bytes>,
    /// The blocks that were queued last, and their number.
    writing: Option<(Shared<Op>, usize)>,
    /// The defects of the blocks that were reconstructed.
    defects: Vec<Defect>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(core: &'a Rc<Core>, route: Route) -> Self {
        Self {
            core,
            route: core.has_fast_tier().then_some(route),
            waiting: Registered::new(core),
            contents: Vec::new(),
            writing: None,
            defects: Vec::new(),
        }
    }

    /// Reads all of `live`, and writes most of it.
    pub(super) async fn copy(&mut self, mut live: Registered<'a>, credit: Credit) -> Result<(), VolumeError> {
        let core = self.core;
        let total = live.blocks.len();
        // Backwards, since batches are taken from the end.
        live.blocks
            .sort_by_cached_key(|found| Reverse((found.expected.band, found.expected.row)));
        loop {
            core.check_serving()?;
            let count = batch_length(&live.blocks, core.settings.compaction_blocks.max(1));
            let mut batch = Registered::new(core);
            batch.blocks = live.blocks.split_off(live.blocks.len() - count);
            batch.blocks.sort_by_key(|found| found.copy.lba);
            let contents = read_live(core, &batch.blocks, &mut self.defects).await?;
            for (found, data) in batch.blocks.drain(..).zip(contents) {
                if let Some(data) = data {
                    self.waiting.blocks.push(found);
                    self.contents.push(data);
                } else {
                    core.compaction.copies.unregister(&found.copy);
                }
            }
            if self.route.is_none() {
                self.write(self.contents.len() / BLOCKS_MAX * BLOCKS_MAX).await?;
            } else if self.contents.iter().map(Bytes::len).sum::<usize>() >= core.write.segment_bytes() {
                // These fill the segment that holds the last of the blocks before them.
                self.write(self.contents.len()).await?;
            }
            let share = if total == 0 {
                1.0
            } else {
                count as f64 / total as f64
            };
            pacing::after_batch(core, credit.part(share));
            if live.blocks.is_empty() {
                return Ok(());
            }
        }
    }

    /// Writes the rest, and waits until all copies are in the map.
    pub(super) async fn finish(mut self, counted_by: CountedBy) -> Result<(), VolumeError> {
        let rest = if self.core.is_serving() {
            self.contents.len()
        } else {
            0
        };
        let earlier = self.write(rest).await;
        earlier.and(self.write(0).await)?;
        if !self.contents.is_empty() {
            return self.core.check_serving();
        }
        if counted_by == CountedBy::Caller {
            return Ok(());
        }
        // `WeftNotRepaired` compares the two counters, and a relocation that fails meets the same blocks again.
        let mismatches = self.defects.iter().filter(|defect| **defect == Defect::Mismatch);
        self.core.counters.mismatches.add(mismatches.count() as u64);
        self.core.counters.repaired.add(self.defects.len() as u64);
        Ok(())
    }

    /// Writes the first `count` waiting blocks in their turn. Unless steps are small, they may still be on their way afterwards.
    async fn write(&mut self, mut count: usize) -> Result<(), VolumeError> {
        let core = self.core;
        if count == 0 {
            return self.queue(0, Delivery::Direct).await;
        }
        while count > 0 {
            let turn = background::turn(core).await;
            if self.route.is_some() || !background::has_small_steps(core) {
                return self.queue(count, background::delivery(turn.as_ref())).await;
            }
            let stripe = count.min(BLOCKS_MAX);
            self.queue(stripe, Delivery::ShardByShard).await?;
            self.queue(0, Delivery::Direct).await?;
            count -= stripe;
        }
        Ok(())
    }

    /// Queues the first `count` waiting blocks, and then waits for those that were queued before.
    async fn queue(&mut self, count: usize, delivery: Delivery) -> Result<(), VolumeError> {
        let core = self.core;
        let group = Op::new(count);
        group.delivery.set(delivery);
        for (found, data) in self
            .waiting
            .blocks
            .drain(..count)
            .zip(self.contents.drain(..count))
        {
            enqueue_copy(core, found, data, &group, self.route);
        }
        if let Some((earlier, moved)) = self.writing.replace((group, count)) {
            if self.route.is_some() {
                earlier.flush();
                core.write.wake();
            }
            earlier.wait().await.map_err(|error| match error {
                BlockError::CapacityExceeded => DirectoryError::NoSpace.into(),
                _ => core.check_running().err().unwrap_or(VolumeError::Closed),
            })?;
            core.counters.compacted.add(moved as u64);
            if self.route == Some(Route::Inbound) {
                core.counters.destaged.add(moved as u64);
            }
        }
        Ok(())
    }
}

/// Returns how many of the last `blocks` make the next batch: `wanted`, and up to half as many more that lie in the
/// following rows. A batch that ended within a stripe would cut the runs of LBAs in all its columns.
fn batch_length(blocks: &[LiveBlock], wanted: usize) -> usize {
    let pairs = blocks.windows(2).rev().skip(wanted - 1).take(wanted / 2);
    let following = pairs.take_while(|pair| {
        let next = &pair[0].expected;
        let last = &pair[1].expected;
        next.band == last.band && next.row <= last.row + 1
    });
    blocks.len().min(wanted + following.count())
}

/// Reads each block of `live`, and returns them in the same order. `None` stands for a block that has died meanwhile. Adds
/// the defects that the reads meet to `defects`.
async fn read_live(
    core: &Rc<Core>,
    live: &[LiveBlock],
    defects: &mut Vec<Defect>,
) -> Result<Vec<Option<Bytes>>, VolumeError> {
    let places = Vec::from_iter(live.iter().map(|found| (found.copy.lba, found.expected)));
    let mut blocks = read::read_scattered(core, &places).await;
    let missing = Vec::from_iter((0..live.len()).filter(|index| blocks[*index].is_none()));
    let reads = missing.iter().map(|index| read_unless_dead(core, &live[*index]));
    let reread: Vec<_> = join_all(reads).await.into_iter().collect::<Result<_, _>>()?;
    for (index, block) in missing.iter().zip(reread) {
        if let Some((stored, defect)) = block {
            blocks[*index] = Some(stored);
            defects.extend(defect);
        }
    }
    Ok(blocks)
}

async fn read_unless_dead(
    core: &Rc<Core>,
    found: &LiveBlock,
) -> Result<Option<(Bytes, Option<Defect>)>, VolumeError> {
    match read::read_in_background(core, found.copy.lba, &found.expected).await {
        Err(_) if found.copy.is_superseded() || core.band(found.expected.band).is_none() => Ok(None),
        result => result.map(Some),
    }
}

/// Queues a copy as one part of `group`. With a `route`, a host block goes into a segment.
pub(super) fn enqueue_copy(
    core: &Core,
    found: LiveBlock,
    data: Bytes,
    group: &Shared<Op>,
    route: Option<Route>,
) {
    let route = route.filter(|_| !is_map_lba(found.copy.lba));
    *found.copy.group.borrow_mut() = Shared::clone(group);
    let work = BlockWork {
        lba: found.copy.lba,
        sequence: found.expected.sequence,
        crc: found.expected.crc,
        data,
        target: Target::Copy(Rc::new(found)),
        abandoned_in: Vec::new(),
    };
    match route {
        Some(route) => write::enqueue_for_segment(core, route, Work::Block(work)),
        None => write::enqueue(core, BandPurpose::Internal, Work::Block(work)),
    }
}
