//! Relocation: moves the live blocks of a band into full stripes elsewhere. Repair does the same for one block.
//!
//! A copy keeps its sequence, and enters the map only if the map still points to its source. A band is empty once the
//! map cannot refer to anything in it. Candidates come from the band's stripe headers, or from the map
//! ([`crate::map::PageMap::residents`]), which covers many bands in one pass but is slow for a few bands of a large
//! volume.
//!
//! Headers alone prove a band empty only if none can be missing. A shard that a drive never wrote looks like unused
//! rows, so if the other headers of its stripe are offline or damaged, only the map knows its blocks.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use weft_buffer::{Bytes, Shared};
use weft_proto::band::BandPurpose;
use weft_proto::units::Lba;

use super::copies::{BlockCopy, LiveBlock};
use super::live_read::read_live;
use crate::band::BandState;
use crate::engine::shared::{Core, State};
use crate::engine::write::{BlockWork, Op, Target, Work};
use crate::engine::{read, write};
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{HOST_LBA_END, Mapping, PageState, is_map_lba};

/// Lookups between two yields to host I/O: a few microseconds.
const LOOKUPS_PER_YIELD: usize = 16;

/// Candidates filtered in one batch between two yields. Each costs a fraction of a lookup.
const FILTERED_PER_YIELD: usize = 128;

/// Whether the map refers to a candidate.
enum Liveness {
    Live(LiveBlock),
    Dead,
    Pending,
}

/// Relocates the live blocks of a band, found through its stripe headers, and through the map if headers may be
/// missing. Returns `false` if a map block in it may belong to a run that is still being written, or if the pass over
/// the map gave no result.
pub(crate) async fn relocate_band(core: &Rc<Core>, band: &Rc<BandState>) -> Result<bool, VolumeError> {
    let (stripes, doubtful) = while_serving(core, read::scan_all_headers(core, band)).await??;
    let mut candidates: Vec<(Lba, MapEntry)> = Vec::new();
    let mut coverage = read::Coverage::new(band);
    for found in stripes.values() {
        coverage.add(&found.header);
        for (index, record) in found.header.blocks.iter().enumerate() {
            if let Some(entry) = found.entry(index)
                && (record.lba < HOST_LBA_END || is_map_lba(record.lba))
            {
                candidates.push((record.lba, entry));
            }
        }
    }
    drop(stripes);
    if coverage.has_gap_on(doubtful) {
        let Some(hidden) = blocks_outside(core, band, &coverage).await? else {
            return Ok(false);
        };
        candidates.extend(hidden);
    }
    // Adjacent LBAs share map blocks.
    candidates.sort_by_cached_key(|(lba, _)| *lba);
    let mut perhaps_live = Vec::new();
    for batch in candidates.chunks(FILTERED_PER_YIELD) {
        core.deps.env.give_way().await;
        perhaps_live.extend(core.map().perhaps_live(batch));
    }
    relocate_candidates(core, &perhaps_live).await
}

/// Returns the host blocks that the map has in `band` outside the stripes of `coverage`: all that are live, and few
/// others. Reads the whole map. Returns `None` if the pass gave no result.
pub(crate) async fn blocks_outside(
    core: &Core,
    band: &BandState,
    coverage: &read::Coverage,
) -> Result<Option<Vec<(Lba, MapEntry)>>, VolumeError> {
    if core.band(band.id).is_none() || !core.map().refers_to(band.id) {
        return Ok(Some(Vec::new()));
    }
    let mut blocks = while_serving(core, core.map().residents(&BTreeSet::from([band.id]))).await??;
    if let Some(blocks) = &mut blocks {
        blocks.retain(|(_, entry)| !coverage.contains_block(entry));
    }
    Ok(blocks)
}

/// Relocates the live blocks of `bands`, found in one pass over the map. Returns `false` if the pass gave no result.
pub(crate) async fn relocate_bands(core: &Rc<Core>, bands: &[Rc<BandState>]) -> Result<bool, VolumeError> {
    // A checkpoint may have freed some since they were chosen, and their records are no longer counted.
    let ids = bands
        .iter()
        .map(|band| band.id)
        .filter(|id| core.band(*id).is_some())
        .collect();
    let Some(live_blocks) = while_serving(core, core.map().residents(&ids)).await?? else {
        return Ok(false);
    };
    if !relocate_candidates(core, &live_blocks).await? {
        return Ok(false);
    }
    for band in bands {
        mark_emptied(core, band);
    }
    Ok(true)
}

/// Runs `work` unless the engine stops serving first: `work` may be waiting for offline drives.
async fn while_serving<T>(core: &Core, work: impl Future<Output = T>) -> Result<T, VolumeError> {
    match select(pin!(work), pin!(core.stopped_serving())).await {
        Either::Left((done, _)) => Ok(done),
        Either::Right(_) => Err(core.check_running().err().unwrap_or(VolumeError::Closed)),
    }
}

/// Tells the map that `band` holds no live host block any more. Returns `false` if it still holds a map block, whose
/// relocation is refused when its index was rewritten meanwhile.
pub(crate) fn mark_emptied(core: &Core, band: &BandState) -> bool {
    if core.band(band.id).is_none() {
        // Another relocation emptied the band, and a checkpoint has freed it.
        return true;
    }
    core.map().evacuated(band.id);
    let is_empty = core.map().references(band.id) == 0;
    core.compaction
        .update_progress(band.id, |progress| progress.is_emptied = is_empty);
    is_empty
}

/// Relocates the candidates that the map refers to. Returns `false` if one may belong to a run that is still being
/// written.
pub(super) async fn relocate_candidates(
    core: &Rc<Core>,
    candidates: &[(Lba, MapEntry)],
) -> Result<bool, VolumeError> {
    for batch in candidates.chunks(core.settings.compaction_blocks.max(1)) {
        if core.state() != State::Serving {
            return Err(VolumeError::Closed);
        }
        if !relocate_batch(core, batch).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Relocates one batch of candidates, which is small enough to hold in memory. Returns as [`relocate_candidates`] does.
async fn relocate_batch(core: &Rc<Core>, candidates: &[(Lba, MapEntry)]) -> Result<bool, VolumeError> {
    let group = Op::new(0);
    let mut live: Vec<LiveBlock> = Vec::new();
    let mut none_pending = true;
    for (index, (lba, entry)) in candidates.iter().enumerate() {
        if index % LOOKUPS_PER_YIELD == 0 {
            core.deps.env.give_way().await;
        }
        let found = check_liveness(core, *lba, entry, &group).await;
        match found {
            Ok(Liveness::Live(found)) => live.push(found),
            Ok(Liveness::Dead) => {}
            Ok(Liveness::Pending) => none_pending = false,
            Err(error) => {
                for found in &live {
                    core.compaction.copies.unregister(&found.copy);
                }
                return Err(error);
            }
        }
    }
    let read = read_live(core, &live).await;
    if let Some(error) = read.iter().find_map(|result| result.as_ref().err()) {
        let error = error.clone();
        for found in &live {
            core.compaction.copies.unregister(&found.copy);
        }
        return Err(error);
    }
    let group = Op::new(live.len());
    let moved = live.len() as u64;
    for (found, data) in live.into_iter().zip(read) {
        enqueue_copy(core, found, data?, &group);
    }
    group
        .wait()
        .await
        .map_err(|_| core.check_running().err().unwrap_or(VolumeError::Closed))?;
    core.counters.compacted.add(moved);
    Ok(none_pending)
}

/// Checks whether the map refers to this copy of `lba`. A host block is registered before it is looked up.
async fn check_liveness(
    core: &Rc<Core>,
    lba: Lba,
    entry: &MapEntry,
    group: &Shared<Op>,
) -> Result<Liveness, VolumeError> {
    let map = core.map();
    let seen = map.generation();
    if is_map_lba(lba) {
        return Ok(match map.page_state(lba, entry).await? {
            PageState::Live(seen) => Liveness::Live(LiveBlock {
                copy: BlockCopy::new(lba, entry.sequence, group), // Not registered: `relocate_page` detects a merge.
                expected: *entry,
                seen,
            }),
            PageState::Dead => Liveness::Dead,
            PageState::Pending => Liveness::Pending,
        });
    }
    let copy = core.compaction.copies.register(lba, entry.sequence, group);
    match map.lookup_beside(lba, entry.sequence).await {
        Ok(Some(Mapping::Data(found))) if found.same_place(entry) && found.sequence == entry.sequence => {
            Ok(Liveness::Live(LiveBlock {
                copy,
                expected: found,
                seen,
            }))
        }
        Ok(_) => {
            core.compaction.copies.unregister(&copy);
            Ok(Liveness::Dead)
        }
        Err(error) => {
            core.compaction.copies.unregister(&copy);
            Err(error.into())
        }
    }
}

fn enqueue_copy(core: &Rc<Core>, found: LiveBlock, data: Bytes, group: &Shared<Op>) {
    *found.copy.group.borrow_mut() = Shared::clone(group);
    let work = BlockWork {
        lba: found.copy.lba,
        sequence: found.expected.sequence,
        crc: found.expected.crc,
        data,
        target: Target::Copy(Rc::new(found)),
        abandoned_in: Vec::new(),
    };
    write::enqueue(core, BandPurpose::Internal, Work::Block(work));
}

/// Re-appends a block whose copy on a drive is damaged, in the background. Does nothing while the volume is opening:
/// the map may not exist yet, and an open that has written nothing can be retried. The next read of the block repairs
/// it.
pub(crate) fn repair(core: &Rc<Core>, lba: Lba, entry: MapEntry, data: Bytes) {
    if core.state() != State::Serving {
        return;
    }
    core.spawn_with(|core| async move {
        let group = Op::new(1);
        match check_liveness(&core, lba, &entry, &group).await {
            Ok(Liveness::Live(found)) => {
                enqueue_copy(&core, found, data, &group);
                if group.wait().await.is_ok() {
                    core.counters.repaired.add(1);
                }
            }
            Ok(Liveness::Dead | Liveness::Pending) => {}
            Err(error) => {
                tracing::warn!(volume = %core.volume, %lba, %error, "damaged block not rewritten; the next read retries the repair");
            }
        }
    });
}
