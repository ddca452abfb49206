//! Moves the surviving blocks out of the dead bands, where they have no redundancy, and frees these bands.
//!
//! The blocks are found through the map, since the headers of their stripes may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_proto::id::BandId;
use weft_proto::units::Lba;

use super::DeadBands;
use crate::engine::checkpoint::{self, Purpose};
use crate::engine::compaction;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{Mapping, lost_sequence};

/// Blocks that one pass over the map collects, at 56 bytes each. It takes one band in any case.
const BLOCKS_PER_PASS: u64 = 1 << 20;

/// Starts to empty the dead bands in the background, if there are any.
pub(crate) fn start_evacuation(core: &Rc<Core>) {
    if core.salvage.was_salvaged.get() {
        core.spawn_with(evacuate_dead_bands);
    }
}

/// Runs until no dead band is left, or the engine stops serving.
async fn evacuate_dead_bands(core: Rc<Core>) {
    let mut dead = DeadBands::of(&core);
    while core.is_serving() && !dead.0.is_empty() {
        if let Err(error) = evacuate_some(&core, &dead).await {
            tracing::debug!(volume = %core.volume, %error, "cannot empty the dead bands yet; retrying");
        }
        let before = dead.0.len();
        dead = DeadBands::of(&core);
        if dead.0.len() == before {
            core.sleep(core.settings.suspect * 5).await;
        } else {
            core.salvage.evacuation_steps.update(|steps| steps + 1);
        }
    }
}

async fn evacuate_some(core: &Rc<Core>, dead: &DeadBands) -> Result<(), VolumeError> {
    let map = core.map();
    let mut expected = 0;
    let batch = dead.0.keys().copied().take_while(|band| {
        let has_room = expected < BLOCKS_PER_PASS;
        expected += map.live_estimate(*band);
        has_room
    });
    let batch: BTreeSet<BandId> = batch.collect();
    // The copies take more space than their dead band gives back, and would use up the pool's reserve.
    if core.space.is_low() {
        return Ok(());
    }
    let Some(blocks) = map.residents(&batch).await? else {
        return Ok(());
    };
    let mut by_band: BTreeMap<BandId, Vec<(Lba, MapEntry)>> =
        batch.iter().map(|band| (*band, Vec::new())).collect();
    for block in blocks {
        by_band.entry(block.1.band).or_default().push(block);
    }
    let mut unpublished = 0;
    for (id, blocks) in by_band {
        let Some(band) = core.band(id).filter(|_| !core.space.is_low()) else {
            continue;
        };
        unpublished += blocks.len() as u64;
        let mut is_empty = true;
        for ((lba, entry), error) in compaction::relocate_readable(core, blocks).await? {
            is_empty &= matches!(error, VolumeError::BlockLost { .. }) && mark_lost(core, lba, entry).await?;
        }
        if is_empty {
            compaction::mark_emptied(core, &band);
        }
        if unpublished >= band.capacity_blocks() {
            unpublished = 0;
            publish(core).await?;
        }
    }
    publish(core).await
}

async fn publish(core: &Rc<Core>) -> Result<(), VolumeError> {
    core.check_serving()?;
    checkpoint::run(core, Purpose::Ordinary).await.map(drop)
}

/// Gives up a block whose only shard has turned out to be damaged. Returns whether the map is done with `entry`.
async fn mark_lost(core: &Core, lba: Lba, entry: MapEntry) -> Result<bool, VolumeError> {
    let map = core.map();
    let seen = map.generation();
    if map.lookup_beside(lba, entry.sequence).await? != Some(Mapping::Data(entry)) {
        return Ok(true);
    }
    // Without a freeze since the lookup, any newer version is in the delta, and wins there.
    if map.generation() != seen {
        return Ok(false);
    }
    tracing::warn!(volume = %core.volume, %lba, "the last shard of a block is damaged; the block is marked lost");
    map.mark_lost(lba, &entry, lost_sequence(core.epoch));
    core.salvage.evacuation_steps.update(|steps| steps + 1);
    Ok(true)
}
