//! Relocation that healing and scrub request, beside the compaction loop.
//!
//! Two copies of one block may be made at once. Both have the same sequence and contents, so either may win.

use std::rc::Rc;
use std::time::Duration;

use weft_block::reply::Oneshot;
use weft_proto::units::Lba;

use super::copier::CountedBy;
use super::pacing::Credit;
use super::policy::compact;
use super::relocation::relocate_candidates;
use crate::band::BandState;
use crate::engine::background;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::seams::DirectoryError;

/// How long a relocation waits for those of other volumes to return their room.
const ROOM_WAIT: Duration = Duration::from_secs(2);

/// Relocates all live blocks of a closed band, so that the next checkpoint frees it. Returns `false` if a merge of the
/// map still has blocks in it; the caller may retry. The future may be dropped, and the relocation then goes on.
///
/// The copies may use the pool's reserve, so the caller publishes a checkpoint after a few bands.
pub(crate) async fn empty_band(core: &Rc<Core>, band: &Rc<BandState>) -> Result<bool, VolumeError> {
    core.check_serving()?;
    if !band.is_closed() {
        return Err(VolumeError::NotSealed { band: band.id });
    }
    let band = Rc::clone(band);
    run_detached(core, |core| async move {
        let is_done = || core.band(band.id).is_none() || core.compaction.progress(band.id).is_emptied;
        let deadline = core.deps.env.now().after(ROOM_WAIT);
        while !is_done() {
            match compact(&core, &band, Credit::NONE).await {
                Err(VolumeError::Directory(DirectoryError::NoSpace)) if core.deps.env.now() < deadline => {
                    core.sleep(core.settings.retry * 5).await;
                }
                result => return result.map(|_| is_done()),
            }
        }
        Ok(true)
    })
    .await
}

/// Relocates those of `candidates` that are live and can be read or reconstructed. Unlike compaction, it goes on after
/// a block that cannot. The blocks may lie in a band that still takes appends. Returns whether any block is lost,
/// as opposed to waiting for offline drives.
pub(crate) async fn salvage(core: &Rc<Core>, candidates: Vec<(Lba, MapEntry)>) -> Result<bool, VolumeError> {
    let failed = relocate_readable(core, candidates).await?;
    Ok(failed.iter().any(|(_, error)| !error.waits_for_drives()))
}

/// Does [`salvage`], and returns the candidates that were not relocated, each with its error.
pub(crate) async fn relocate_readable(
    core: &Rc<Core>,
    candidates: Vec<(Lba, MapEntry)>,
) -> Result<Vec<((Lba, MapEntry), VolumeError)>, VolumeError> {
    core.check_serving()?;
    run_detached(core, |core| async move {
        let mut failed = Vec::new();
        for batch in candidates.chunks(core.settings.compaction_blocks.max(1)) {
            if relocate_candidates(&core, batch.to_vec(), Credit::NONE, CountedBy::Caller)
                .await
                .is_ok()
            {
                continue;
            }
            for block in batch.chunks(1) {
                if let Err(error) =
                    relocate_candidates(&core, block.to_vec(), Credit::NONE, CountedBy::Caller).await
                {
                    core.check_serving()?;
                    tracing::debug!(volume = %core.volume, lba = %block[0].0, %error, "block not relocated");
                    failed.push((block[0], error));
                }
            }
        }
        Ok(failed)
    })
    .await
}

/// Runs `work` as a task that quiescing waits for. A relocation that was cancelled would leave its copies registered.
async fn run_detached<T: 'static, F: Future<Output = T> + 'static>(
    core: &Rc<Core>,
    work: impl FnOnce(Rc<Core>) -> F,
) -> T {
    let reply = Rc::new(Oneshot::default());
    let (sender, work) = (
        Rc::clone(&reply),
        background::inherit(core, work(Rc::clone(core))),
    );
    core.compaction.requests.set(core.compaction.requests.get() + 1);
    core.spawn_with(|core| async move {
        let result = work.await;
        core.compaction.requests.set(core.compaction.requests.get() - 1);
        core.changed.notify();
        // An idle volume needs a checkpoint to free the band.
        core.compaction.wake();
        sender.complete(result);
    });
    reply.wait().await
}
