//! Turns blocks into references, and references into blocks. Either is a relocation: the version stays the same, and a
//! newer one that becomes visible meanwhile wins.

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_block::BlockError;
use weft_buffer::{Bytes, Shared};
use weft_proto::band::BandPurpose;
use weft_proto::units::Lba;

use super::liveness::{Registered, find_live};
use crate::engine::background;
use crate::engine::shared::Core;
use crate::engine::write::{self, BlockWork, Op, Target, Work};
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::block_crc;
use crate::map::Reference;

/// Replaces those of `blocks`, whose LBAs ascend, that are still live by their references. Returns their number.
///
/// References are not logged. The band of such a block is freed only by a root whose runs have the reference.
pub(crate) async fn enter_references(
    core: &Core,
    blocks: &[(Lba, MapEntry, Reference)],
) -> Result<u64, VolumeError> {
    let candidates = Vec::from_iter(blocks.iter().map(|(lba, entry, _)| (*lba, *entry)));
    let references = blocks
        .iter()
        .map(|(lba, entry, reference)| ((*lba, entry.sequence), reference.entry()));
    let references = BTreeMap::from_iter(references);
    let mut live = Registered::new(core);
    find_live(core, &candidates, &mut live).await?;
    core.check_serving()?;
    let map = core.map();
    let mut entered = 0;
    for found in live.blocks.iter().filter(|found| !found.copy.is_superseded()) {
        let lba = found.copy.lba;
        let reference = references[&(lba, found.expected.sequence)];
        entered += u64::from(map.relocate(lba, &found.expected, reference, found.confirmed(map)));
    }
    Ok(entered)
}

/// Replaces those of `references`, whose LBAs ascend, that are still live by blocks with their `contents`. These take
/// space as a host's writes do.
pub(crate) async fn replace_references(
    core: &Core,
    references: &[(Lba, Reference)],
    contents: Vec<Bytes>,
) -> Result<(), VolumeError> {
    let candidates = Vec::from_iter(
        references
            .iter()
            .map(|(lba, reference)| (*lba, reference.entry())),
    );
    let versions = references
        .iter()
        .map(|(lba, reference)| (*lba, reference.sequence));
    let contents = BTreeMap::from_iter(versions.zip(contents));
    let turn = background::turn(core).await;
    let mut live = Registered::new(core);
    find_live(core, &candidates, &mut live).await?;
    core.check_serving()?;
    let group = Op::new(live.blocks.len());
    group.delivery.set(background::delivery(turn.as_ref()));
    for found in live.blocks.drain(..) {
        let lba = found.copy.lba;
        let sequence = found.expected.sequence;
        let data = core.to_stored(sequence, contents[&(lba, sequence)].clone());
        *found.copy.group.borrow_mut() = Shared::clone(&group);
        let block = BlockWork {
            lba,
            sequence,
            crc: block_crc(core.volume, lba, sequence, &data),
            data,
            target: Target::Copy(Rc::new(found)),
            abandoned_in: Vec::new(),
        };
        write::enqueue(core, BandPurpose::User, Work::Block(block));
    }
    group.wait().await.map_err(|error| match error {
        BlockError::CapacityExceeded => VolumeError::PoolFull,
        _ => VolumeError::Closed,
    })
}
