//! Clones: blocks that no layer has are read from the *base*, a snapshot of another volume.
//!
//! Flattening copies the base's blocks into the bottom layer, under sequences of epoch 0. Those are below all others, so
//! a copy never hides a write, and it needs no coordination with hosts. Zero records are kept for as long as there is a
//! base, or its blocks would show through.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join, join_all};
use weft_block::BlockError;
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::id::{Epoch, Sequence, SnapshotId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::checkpoint::{self, Purpose};
use super::shared::{Core, ZERO_BLOCK};
use super::write::{BlockWork, Op, Target, Work};
use super::{Engine, Opening, background, compaction, read, write};
use crate::error::VolumeError;
use crate::format::checksum::block_crc;
use crate::map::{Changes, Mapping};
use crate::scheduler::Class;
use crate::seams::{BASE_READ_BLOCKS, Base, Timestamp};

/// The epoch in the sequences of flattened blocks.
pub(crate) const INHERITED: Epoch = Epoch(0);

/// How long a base may be silent before flattening counts as stalled. A failover or a move of the base takes less time.
const BASE_PATIENCE: Duration = Duration::from_secs(10);

/// State of a clone.
#[derive(Default)]
pub(crate) struct BaseState {
    base: RefCell<Option<Rc<dyn Base>>>,
    /// Flattening has copied all blocks before this one.
    flattened_to: Cell<u64>,
    /// The error of the last attempt and the time of the first error, unless flattening has made progress since.
    flatten_error: RefCell<Option<(VolumeError, Timestamp)>>,
}

impl BaseState {
    pub(crate) fn is_given(&self) -> bool {
        self.base.borrow().is_some()
    }

    /// An absent base is an error like one that does not respond. It never reads as zeroes.
    fn get(&self) -> Result<Rc<dyn Base>, VolumeError> {
        self.base.borrow().clone().ok_or(VolumeError::BaseUnavailable)
    }
}

impl Opening {
    /// Makes a new volume a clone of `base`, and tells an existing clone how to reach it.
    pub fn set_base(&self, base: Rc<dyn Base>) {
        self.core().base.base.replace(Some(base));
    }
}

/// Reads a range of a clone. Waits while the base does not respond.
pub(crate) async fn read_through(
    core: &Rc<Core>,
    snapshot: Option<SnapshotId>,
    range: LbaRange,
) -> Result<Bytes, VolumeError> {
    loop {
        // Before the lookup: flattening may end during it.
        let has_base = core.map().has_base();
        let mappings = read::lookup_view(core, snapshot, range).await?;
        if snapshot.is_none() {
            compaction::note_read(core, range.start, &mappings);
        }
        let own = read::read_mapped(core, range.start, &mappings);
        if !has_base {
            return own.await;
        }
        match join(own, read_unwritten(core, range.start, &mappings)).await {
            (_, Err(VolumeError::BaseUnavailable)) => {
                core.check_running()?;
                core.sleep(core.settings.retry).await;
            }
            (own, inherited) => return Ok(overlay(own?, range.start, &inherited?)),
        }
    }
}

/// Reads those blocks from the base that are unwritten by `mappings`, which begin at `start`.
async fn read_unwritten(
    core: &Core,
    start: Lba,
    mappings: &[Mapping],
) -> Result<Vec<(Lba, Bytes)>, VolumeError> {
    let mut gaps: Vec<LbaRange> = Vec::new();
    let base = core.base.get();
    let end = base.as_ref().map_or(u64::MAX, |base| base.blocks());
    for (lba, _) in (start.0..end)
        .zip(mappings)
        .filter(|(_, mapping)| **mapping == Mapping::Unwritten)
    {
        match gaps.last_mut() {
            Some(gap) if gap.start.0 + gap.count == lba && gap.count < BASE_READ_BLOCKS => gap.count += 1,
            _ => gaps.push(LbaRange {
                start: Lba(lba),
                count: 1,
            }),
        }
    }
    let reads = gaps
        .into_iter()
        .map(async |gap| match base.clone()?.read(gap).await {
            Ok(bytes) if bytes.len() as u64 == gap.count * BLOCK_BYTES as u64 => Ok((gap.start, bytes)),
            Err(BlockError::Unrecovered { .. }) => Err(VolumeError::BlockLost {
                lba: gap.start,
                present: 0,
                needed: 1,
            }),
            Ok(_) | Err(_) => Err(VolumeError::BaseUnavailable),
        });
    join_all(reads).await.into_iter().collect()
}

/// Puts the `inherited` blocks into `own`, which begins at `start`.
fn overlay(own: Bytes, start: Lba, inherited: &[(Lba, Bytes)]) -> Bytes {
    match inherited {
        [] => own,
        [(_, whole)] if whole.len() == own.len() => whole.clone(),
        _ => {
            let mut bytes = AlignedBuf::new(own.len());
            bytes.copy_from_slice(&own);
            for (lba, part) in inherited {
                bytes[(lba.0 - start.0) as usize * BLOCK_BYTES..][..part.len()].copy_from_slice(part);
            }
            bytes.freeze()
        }
    }
}

/// Returns a page of the base's blocks that may have data.
pub(crate) async fn allocated(core: &Core, from: Lba) -> Result<Changes, VolumeError> {
    core.base
        .get()?
        .allocated(from)
        .await
        .ok_or(VolumeError::BaseUnavailable)
}

impl Engine {
    /// Whether the volume reads from a base.
    #[must_use]
    pub fn has_base(&self) -> bool {
        self.0.map().has_base()
    }

    /// Returns the offset up to which flattening has come, in bytes.
    #[must_use]
    pub fn flattened_bytes(&self) -> u64 {
        self.0.base.flattened_to.get() * BLOCK_BYTES as u64
    }

    /// Tells an operator why flattening makes no progress.
    #[must_use]
    pub fn flatten_obstacle(&self) -> Option<String> {
        let (error, since) = self.0.base.flatten_error.borrow().clone()?;
        Some(match error {
            VolumeError::BaseUnavailable if self.0.deps.env.now().since(since) < BASE_PATIENCE => {
                return None;
            }
            // `lba` is the start of the failed read, and need not be lost itself.
            VolumeError::BlockLost { lba, .. } => format!(
                "its base has lost blocks at or after byte {}; overwrite the blocks of the clone that cannot be \
                 read, and delete its snapshots that have them",
                lba.0 * BLOCK_BYTES as u64
            ),
            error => error.to_string(),
        })
    }

    /// Copies what the volume and its snapshots still read from the base, and publishes a root that needs no base. After
    /// an error it can be called again, under this epoch or a later one, and copies only the rest.
    ///
    /// # Errors
    /// The base does not respond or has lost a block, the pool is full, or the engine has stopped.
    pub fn flatten(&self) -> LocalBoxFuture<'_, Result<(), VolumeError>> {
        self.flatten_while(&|| true, Class::Transfer)
            .map(|result| result.map(drop))
            .boxed_local()
    }

    /// Does [`Self::flatten`] while `is_wanted` holds, as work of `class`. Returns whether it has finished.
    pub fn flatten_while<'a>(
        &'a self,
        is_wanted: &'a dyn Fn() -> bool,
        class: Class,
    ) -> LocalBoxFuture<'a, Result<bool, VolumeError>> {
        let core = &self.0;
        async move {
            while core.map().has_base() {
                if core.encryption.is_locked() {
                    return Err(VolumeError::Locked);
                }
                let page = allocated(core, Lba(core.base.flattened_to.get())).await?;
                for range in &page.ranges {
                    let end = core.size_blocks().min(range.start.0 + range.count);
                    for start in (range.start.0..end).step_by(BASE_READ_BLOCKS as usize) {
                        let count = BASE_READ_BLOCKS.min(end - start);
                        let start = Lba(start);
                        if !is_wanted() {
                            return Ok(false);
                        }
                        self.check_room_for_copy()?;
                        let copy = copy_from_base(core, LbaRange { start, count });
                        self.in_background(class, count as usize, copy).await?;
                        self.account_for_copy().await?;
                        core.base.flattened_to.set(start.0 + count);
                        core.base.flatten_error.take();
                    }
                }
                core.check_serving()?;
                match page.next {
                    Some(next) => core.base.flattened_to.set(next.0),
                    None => core.map().set_has_base(false),
                }
            }
            core.check_serving()?;
            checkpoint::run(core, Purpose::Ordinary).await?;
            core.base.base.take();
            Ok(true)
        }
        .inspect(|result| {
            let since = core
                .base
                .flatten_error
                .take()
                .map_or_else(|| core.deps.env.now(), |(_, since)| since);
            core.base
                .flatten_error
                .replace(result.clone().err().map(|error| (error, since)));
        })
        .boxed_local()
    }
}

/// Copies the blocks of `range` that the bottom layer lacks. They take space as a host's writes do.
async fn copy_from_base(core: &Rc<Core>, range: LbaRange) -> Result<(), VolumeError> {
    core.deps.env.give_way().await;
    let mappings = core.map().lookup_bottom(range).await?;
    let mut blocks = Vec::new();
    for (start, mut bytes) in read_unwritten(core, range.start, &mappings).await? {
        let lbas = start.0..start.0 + (bytes.len() / BLOCK_BYTES) as u64;
        blocks.extend(lbas.map(|lba| (Lba(lba), bytes.split_to(BLOCK_BYTES))));
    }
    blocks.retain(|(_, data)| data[..] != ZERO_BLOCK);
    let turn = background::turn(core).await;
    core.check_serving()?;
    let op = Op::new(blocks.len());
    op.delivery.set(background::delivery(turn.as_ref()));
    for (lba, data) in blocks {
        let sequence = Sequence {
            epoch: INHERITED,
            counter: lba.0 + 1,
        };
        let data = core.to_stored(sequence, data);
        let block = BlockWork {
            lba,
            sequence,
            crc: block_crc(core.volume, lba, sequence, &data),
            data,
            target: Target::Host(op.clone()),
            abandoned_in: Vec::new(),
        };
        write::admit(core, Work::Block(block));
    }
    op.wait().await.map_err(|error| match error {
        BlockError::CapacityExceeded => VolumeError::PoolFull,
        _ => VolumeError::Closed,
    })
}
