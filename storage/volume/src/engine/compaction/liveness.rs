//! Finds out which candidates for a relocation the map refers to.

use weft_proto::units::Lba;

use super::copies::{BlockCopy, LiveBlock};
use crate::engine::shared::Core;
use crate::engine::write::Op;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{Mapping, PageState, is_map_lba};

/// Candidates that are looked up in one pass over the map's runs, without yielding to hosts while it is cached.
const LOOKUPS_AT_ONCE: usize = 256;

/// A block and a place where it may be live.
pub(super) type Candidate = (Lba, MapEntry);

/// Registered copies that are not queued yet. Dropping it takes them out of the registry.
pub(super) struct Registered<'a> {
    core: &'a Core,
    pub(super) blocks: Vec<LiveBlock>,
}

impl<'a> Registered<'a> {
    pub(super) fn new(core: &'a Core) -> Self {
        Self {
            core,
            blocks: Vec::new(),
        }
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        for found in &self.blocks {
            self.core.compaction.copies.unregister(&found.copy);
        }
    }
}

/// Adds the live ones of `candidates`, whose LBAs ascend, to `live`. Returns `false` if one may belong to a run that is
/// still being written.
pub(super) async fn find_live(
    core: &Core,
    candidates: &[Candidate],
    live: &mut Registered<'_>,
) -> Result<bool, VolumeError> {
    let (of_hosts, of_map) = candidates.split_at(candidates.partition_point(|(lba, _)| !is_map_lba(*lba)));
    for batch in of_hosts.chunks(LOOKUPS_AT_ONCE) {
        core.check_serving()?;
        core.deps.env.give_way().await;
        find_live_host_blocks(core, batch, live).await?;
    }
    let mut none_pending = true;
    for (lba, entry) in of_map {
        core.check_serving()?;
        core.deps.env.give_way().await;
        match core.map().page_state(*lba, entry).await? {
            PageState::Live(seen) => live.blocks.push(LiveBlock {
                // Not registered: `relocate_page` detects a merge.
                copy: BlockCopy::new(*lba, entry.sequence, &Op::new(0)),
                expected: *entry,
                seen,
                own_changes: 0,
            }),
            PageState::Dead => {}
            PageState::Pending => none_pending = false,
        }
    }
    Ok(none_pending)
}

/// A host block is registered before it is looked up.
async fn find_live_host_blocks(
    core: &Core,
    candidates: &[Candidate],
    live: &mut Registered<'_>,
) -> Result<(), VolumeError> {
    let map = core.map();
    let group = Op::new(0);
    let mut batch = Registered::new(core);
    batch
        .blocks
        .extend(candidates.iter().map(|(lba, entry)| LiveBlock {
            copy: core.compaction.copies.register(*lba, entry.sequence, &group),
            expected: *entry,
            seen: map.generation(),
            own_changes: map.own_changes(),
        }));
    let versions = Vec::from_iter(candidates.iter().map(|(lba, entry)| (*lba, entry.sequence)));
    let mappings = map.lookup_all_beside(&versions).await?;
    for (block, mapping) in batch.blocks.drain(..).zip(mappings) {
        match mapping.and_then(Mapping::record) {
            Some(expected)
                if expected.same_place(&block.expected) && expected.sequence == block.expected.sequence =>
            {
                live.blocks.push(LiveBlock { expected, ..block });
            }
            _ => core.compaction.copies.unregister(&block.copy),
        }
    }
    Ok(())
}
