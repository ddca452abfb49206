//! Schedules merges of the page map's runs, between checkpoints and on behalf of compaction.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};

use super::{Purpose, run};
use crate::engine::shared::{Core, State};
use crate::error::VolumeError;
use crate::map::MergeProgress;
use crate::sync::yield_now;

/// Map blocks merged between two checks of whether a checkpoint is due.
const MERGE_STEP_BLOCKS: usize = 16;

/// Merges runs for up to `steps` steps. After a read error, merging resumes with the next checkpoint.
pub(crate) async fn merge_runs(core: &Core, steps: usize) {
    for _ in 0..steps {
        match merge_step(core).await {
            Ok(MergeProgress::Working | MergeProgress::Done) => continue,
            Ok(MergeProgress::Idle) => {}
            Err(error) => {
                tracing::warn!(volume = %core.volume, %error, "page map merge failed; retrying after the next checkpoint")
            }
        }
        return core.checkpoint.merges_due.set(false);
    }
}

/// Runs one merge step. The step is cancelled when the engine stops serving, or the next owner would find its write in
/// flight.
async fn merge_step(core: &Core) -> Result<MergeProgress, VolumeError> {
    // Other tasks merge too, and the map's lock is not fair.
    yield_now().await;
    let stopped = pin!(core.stopped_serving());
    let floor = core.checkpoint.merge_floor.get();
    let step = pin!(core.map().merge_step(MERGE_STEP_BLOCKS, floor));
    let progress = match select(stopped, step).await {
        Either::Left(_) => MergeProgress::Idle,
        Either::Right((progress, _)) => progress?,
    };
    if progress == MergeProgress::Done {
        // The merge has updated the counts of dead blocks.
        crate::engine::space::accounting::note_merge(core);
        core.compaction.wake();
    }
    Ok(progress)
}

/// Merges all runs into one, which makes the counts of dead blocks exact. This rewrites the whole map, and takes
/// minutes for a large one. Checkpoints continue meanwhile, and free what was merged. Returns early once `is_enough`
/// holds; a merge in progress then continues in the background.
pub(crate) async fn merge_whole_map(
    core: &Rc<Core>,
    is_enough: impl Fn() -> bool,
) -> Result<(), VolumeError> {
    // Finish the merge in progress first, so that there are never two extra copies of the map.
    run(core, Purpose::Ordinary).await?;
    merge_until(core, &is_enough).await?;
    if !is_enough() {
        run(core, Purpose::Ordinary).await?;
    }
    while !is_enough() && !core.map().is_exact() {
        let floor = core.checkpoint.merge_floor.get();
        let has_started = core.map().begin_whole_merge(floor).await?;
        // The checkpoint loop continues the merge if this function returns early.
        core.checkpoint.merges_due.set(true);
        core.changed.notify();
        merge_until(core, &is_enough).await?;
        if has_started {
            break;
        }
    }
    if is_enough() {
        return Ok(());
    }
    // Frees the runs that were merged, here or in the background.
    run(core, Purpose::Ordinary).await.map(drop)
}

/// Merges until there is nothing left to merge or `is_enough` holds.
async fn merge_until(core: &Core, is_enough: &impl Fn() -> bool) -> Result<(), VolumeError> {
    while !is_enough() && merge_step(core).await? != MergeProgress::Idle {}
    match core.state() {
        State::Serving => Ok(()),
        _ => Err(VolumeError::Closed),
    }
}
