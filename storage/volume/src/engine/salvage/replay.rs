//! Replays stripes that cannot be decoded, for which an ordinary recovery waits or fails.
//!
//! Any of them may have been acknowledged. One header names all blocks of a stripe, so each block is either read from
//! its own shard or entered as lost, and none reads as its older version.

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_proto::id::StripeNumber;
use weft_proto::units::Lba;

use super::{DeadBands, NO_BAND};
use crate::engine::read::{self, ScannedStripe};
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{HOST_LBA_END, Mapping};

type Stripes = BTreeMap<StripeNumber, ScannedStripe>;

/// Removes the stripes that a salvage has to replay, and returns them in order. `closed` are those up to the watermark.
pub(crate) fn take_damaged(core: &Core, closed: &mut Stripes, above: &mut Stripes) -> Vec<ScannedStripe> {
    if !core.salvage.is_ordered() {
        return Vec::new();
    }
    // In other bands, recovery can tell that a stripe above the watermark was never complete.
    let is_in_dead_band =
        |found: &ScannedStripe| core.band(found.header.band).is_some_and(|band| band.is_dead());
    let closed = closed.extract_if(.., |_, found| !found.is_decodable());
    let above = above.extract_if(.., |_, found| !found.is_decodable() && is_in_dead_band(found));
    closed.chain(above).map(|(_, found)| found).collect()
}

/// Enters the records of `damaged` into the map, after the decodable stripes up to the watermark. A preview also enters
/// the stripes `above` the watermark, which it may not append again.
pub(crate) async fn replay_damaged(
    core: &Rc<Core>,
    damaged: &[ScannedStripe],
    above: &Stripes,
) -> Result<(), VolumeError> {
    let above = above
        .values()
        .filter(|found| core.salvage.is_preview() && found.is_decodable());
    let map = core.map();
    for record in damaged
        .iter()
        .chain(above.clone())
        .flat_map(|found| &found.header.zeroes)
    {
        map.zero_range(record.range, record.sequence);
    }
    for (lba, entry) in above.flat_map(host_blocks) {
        map.insert(lba, entry);
    }
    if damaged.is_empty() {
        return Ok(());
    }
    let dead = DeadBands::of(core);
    // Latest first: of two stripes with the same block, the earlier one was abandoned.
    for (lba, entry) in damaged.iter().rev().flat_map(host_blocks) {
        let is_known = match map.lookup_beside(lba, entry.sequence).await {
            Ok(Some(Mapping::Data(known))) if known.sequence == entry.sequence => !dead.is_lost(&known),
            Ok(Some(Mapping::Data(known))) => known.sequence > entry.sequence,
            Ok(Some(Mapping::Shared(known))) => known.sequence >= entry.sequence,
            Ok(Some(Mapping::Zero(sequence))) => sequence > entry.sequence,
            // Its layer was discarded.
            Ok(None) => true,
            Err(error) if error.waits_for_drives() => return Err(error.into()),
            // The rewrite of the map decides between this version and a lost map block.
            Ok(Some(Mapping::Unwritten)) | Err(_) => false,
        };
        if is_known {
            continue;
        }
        let band = match read::read_unmapped(core, lba, &entry).await {
            Ok(_) => entry.band,
            Err(VolumeError::BlockLost { .. }) => NO_BAND,
            Err(error) => return Err(error),
        };
        map.insert(lba, MapEntry { band, ..entry });
    }
    Ok(())
}

fn host_blocks(found: &ScannedStripe) -> impl Iterator<Item = (Lba, MapEntry)> {
    let records = found.header.blocks.iter().enumerate();
    records
        .filter(|(_, record)| record.lba < HOST_LBA_END)
        .filter_map(|(index, record)| Some((record.lba, found.entry(index)?)))
}
