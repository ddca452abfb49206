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
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use weft_buffer::Bytes;
use weft_proto::units::Lba;

use super::copier::{Copier, CountedBy, enqueue_copy};
use super::liveness::{Candidate, Registered, find_live};
use super::pacing::Credit;
use crate::band::BandState;
use crate::engine::read;
use crate::engine::shared::{Core, State};
use crate::engine::write::{Op, Route};
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{HOST_LBA_END, is_map_lba};

/// Candidates that lie together on the drives, and are looked up together. Each takes about 200 bytes meanwhile.
const WINDOW_BLOCKS: usize = 16_384;

/// Rows whose headers and candidates are in memory at once. A larger band is relocated in parts.
pub(super) const PART_ROWS: u32 = 16_384;

/// Candidates filtered in one batch between two yields. Each costs a fraction of a lookup.
const FILTERED_PER_YIELD: usize = 128;

/// Relocates the live blocks of a band, found through its stripe headers, and through the map if headers may be
/// missing. Returns `false` if a map block in it may belong to a run that is still being written, or if the pass over
/// the map gave no result.
pub(crate) async fn relocate_band(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    credit: Credit,
) -> Result<bool, VolumeError> {
    let mut headers = read::Headers::none(band);
    let mut none_pending = true;
    for start in (0..band.rows).step_by(PART_ROWS as usize) {
        let rows = start..band.rows.min(start + PART_ROWS);
        let share = rows.len() as f64 / f64::from(band.rows);
        let Some(windows) = list_part(core, band, rows, &mut headers).await? else {
            return Ok(false);
        };
        none_pending &= relocate_windows(core, windows, credit.part(share), CountedBy::Relocation).await?;
        // A checkpoint has found nothing left in it.
        if core.band(band.id).is_none() {
            break;
        }
    }
    Ok(none_pending)
}

/// Returns the blocks that may be live in `band`, for [`relocate_windows`]. Returns `None` if the pass over the map gave no
/// result.
pub(super) async fn list_candidates(
    core: &Rc<Core>,
    band: &Rc<BandState>,
) -> Result<Option<Vec<Vec<Candidate>>>, VolumeError> {
    list_part(core, band, 0..band.rows, &mut read::Headers::none(band)).await
}

/// Does [`list_candidates`] for the `rows` after those of `headers`. The last part has the blocks without a header too.
async fn list_part(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    rows: Range<u32>,
    headers: &mut read::Headers,
) -> Result<Option<Vec<Vec<Candidate>>>, VolumeError> {
    let is_last = rows.end == band.rows;
    *headers = while_serving(core, read::read_headers(core, band, rows, headers)).await??;
    let mut candidates: Vec<Candidate> = Vec::new();
    for header in std::mem::take(&mut headers.stripes).into_values() {
        core.deps.env.give_way().await;
        for (index, record) in header.blocks.iter().enumerate() {
            if let Some(entry) = read::entry_of(&header, index)
                && (record.lba < HOST_LBA_END || is_map_lba(record.lba))
            {
                candidates.push((record.lba, entry));
            }
        }
    }
    if is_last && headers.coverage.has_gap_on(headers.doubtful) {
        let Some(hidden) = blocks_outside(core, band, &headers.coverage).await? else {
            return Ok(None);
        };
        candidates.extend(hidden);
    }
    let mut windows = Vec::new();
    for window in candidates.chunks_mut(WINDOW_BLOCKS) {
        // Adjacent LBAs share map blocks.
        window.sort_by_cached_key(|(lba, _)| *lba);
        let mut perhaps_live = Vec::new();
        for batch in window.chunks(FILTERED_PER_YIELD) {
            core.deps.env.give_way().await;
            perhaps_live.extend(core.map().perhaps_live(batch));
        }
        windows.push(perhaps_live);
    }
    Ok(Some(windows))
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
    let is_outside = |entry: &MapEntry| !coverage.contains_block(entry);
    Ok(while_serving(
        core,
        core.map()
            .residents_where(&BTreeSet::from([band.id]), &is_outside),
    )
    .await??)
}

/// Relocates the live blocks of `bands`, found in one pass over the map. Returns `false` if the pass gave no result.
pub(crate) async fn relocate_bands(
    core: &Rc<Core>,
    bands: &[Rc<BandState>],
    credit: Credit,
) -> Result<bool, VolumeError> {
    // A checkpoint may have freed some since they were chosen, and their records are no longer counted.
    let ids = bands
        .iter()
        .map(|band| band.id)
        .filter(|id| core.band(*id).is_some())
        .collect();
    let Some(live_blocks) = while_serving(core, core.map().residents(&ids)).await?? else {
        return Ok(false);
    };
    if !relocate_candidates(core, live_blocks, credit, CountedBy::Relocation).await? {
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
    mut candidates: Vec<Candidate>,
    credit: Credit,
    counted_by: CountedBy,
) -> Result<bool, VolumeError> {
    if candidates.len() > WINDOW_BLOCKS {
        candidates.sort_by_cached_key(|(_, entry)| (entry.band, entry.row));
    }
    let by_lba = |window: &mut [Candidate]| {
        window.sort_by_cached_key(|(lba, _)| *lba);
        window.to_vec()
    };
    let windows = candidates.chunks_mut(WINDOW_BLOCKS).map(by_lba).collect();
    drop(candidates);
    relocate_windows(core, windows, credit, counted_by).await
}

/// Does [`relocate_candidates`]. The LBAs of each window ascend.
pub(super) async fn relocate_windows(
    core: &Rc<Core>,
    windows: Vec<Vec<Candidate>>,
    credit: Credit,
    counted_by: CountedBy,
) -> Result<bool, VolumeError> {
    let candidates: usize = windows.iter().map(Vec::len).sum();
    let is_inbound = |(_, entry): &Candidate| core.band(entry.band).is_some_and(|band| band.is_inbound());
    let has_inbound = core.has_fast_tier() && windows.iter().flatten().any(is_inbound);
    let mut copier = Copier::new(
        core,
        if has_inbound {
            Route::Inbound
        } else {
            Route::Compacted
        },
    );
    let copy_all = async {
        let mut none_pending = true;
        for window in windows {
            let mut live = Registered::new(core);
            none_pending &= find_live(core, &window, &mut live).await?;
            let share = window.len() as f64 / candidates.max(1) as f64;
            copier.copy(live, credit.part(share)).await?;
        }
        Ok(none_pending)
    };
    let copied: Result<bool, VolumeError> = copy_all.await;
    // Also after an error, so that the blocks that were read are not read again.
    let written = copier.finish(counted_by).await;
    copied.and_then(|none_pending| written.map(|()| none_pending))
}

/// Re-appends a block whose copy on a drive is damaged, in the background. Does nothing while the volume is opening:
/// the map may not exist yet, and an open that has written nothing can be retried. The next read of the block repairs
/// it.
///
/// If the damage `is_counted` as a mismatch, the block also counts as repaired when a scrub, another read or a host has
/// replaced it first. `WeftNotRepaired` fires for the mismatches that count as neither repaired nor deferred.
pub(crate) fn repair(core: &Rc<Core>, lba: Lba, entry: MapEntry, data: Bytes, is_counted: bool) {
    if core.state() != State::Serving {
        core.counters.repairs_deferred.add(is_counted.into());
        return;
    }
    core.spawn_with(|core| async move {
        let mut live = Registered::new(&core);
        let none_pending = match find_live(&core, &[(lba, entry)], &mut live).await {
            Ok(none_pending) => none_pending,
            Err(error) => {
                tracing::warn!(volume = %core.volume, %lba, %error, "damaged block not rewritten; the next read retries the repair");
                if core.state() != State::Serving {
                    core.counters.repairs_deferred.add(is_counted.into());
                }
                return;
            }
        };
        let is_repaired = if let Some(found) = live.blocks.pop() {
            let group = Op::new(1);
            enqueue_copy(&core, found, data, &group, None);
            group.wait().await.is_ok()
        } else {
            is_counted && none_pending
        };
        if is_repaired {
            core.counters.repaired.add(1);
        } else if !none_pending || core.state() != State::Serving {
            core.counters.repairs_deferred.add(is_counted.into());
        }
    });
}
