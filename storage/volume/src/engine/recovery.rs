//! Opens a volume: creates it, loads it after a hand-over, or recovers what a fenced owner left.
//!
//! Recovery of epoch E by a later one (`docs/design/overview.md`, "Recovery"):
//! 1. The previous owner is already fenced. The grant lists the root and every band.
//! 2. Every band of E that the root does not list as sealed is scanned from its recorded append row. At most m
//!    columns of each may be missing.
//! 3. `closed_through` is the highest value that any header or the root claims. Stripes up to it are applied in
//!    place. If two hold the same sequence, the later stripe is the complete one. A stripe that has left no header
//!    stops the recovery ([`lost_stripes`]).
//! 4. Later stripes with w valid shards are re-appended in order, under their original sequences. The others were
//!    never acknowledged and are dropped, unless offline drives could complete them: recovery waits for those.
//!    Without parity, a stripe that lacks only shards with medium errors is applied in place.
//! 5. One command ends E at `closed_through` and commits the new root.
//!
//! Nothing of the new epoch counts before that command is committed, so after a crash in here E is recovered again.

mod first_band;
mod lost_stripes;
mod opening;
mod root_reader;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::StreamExt as _;
use weft_block::BlockError;
use weft_proto::band::{BandPurpose, EpochGrant, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, Epoch, Sequence, StripeNumber};
use weft_proto::units::Lba;

use crate::band::{BandState, Phase, ZoneState};
use crate::engine::checkpoint::Purpose;
use crate::engine::read::{ScanOptions, ScannedStripe};
use crate::engine::shared::Core;
use crate::engine::space::accounting;
use crate::engine::write::{BlockWork, Op, Target, Work, ZeroWork};
use crate::engine::{checkpoint, page_store, read, salvage, snapshots, write};
use crate::entry::ColumnSet;
use crate::error::VolumeError;
use crate::format::header::{StripeHeader, ZeroRecord};
use crate::map::{
    HOST_LBA_END, MapError, MapIdentity, Mapping, PageMap, Root, RootBandState, RootHead, SAVINGS_TAG,
};

pub use opening::Opening;
pub use root_reader::RootReader;

/// Bands that recovery scans at once. Each scan has about a megabyte of reads in flight. With all bands at once, reads
/// queue for longer than the drive's timeout, healthy drives become suspect, and recovery restarts forever. Guessed:
/// enough to keep n drives busy, and few enough to complete within the timeout.
const CONCURRENT_SCANS: usize = 2;

/// What recovery knows about earlier epochs.
pub(crate) struct RecoveryState {
    ended: RefCell<Vec<(Epoch, StripeNumber)>>,
}

impl RecoveryState {
    pub(crate) fn new(grant: &EpochGrant) -> Self {
        Self {
            ended: RefCell::new(grant.ended.clone()),
        }
    }

    /// Returns the earlier epochs and the last valid stripe of each, which every root lists.
    pub(crate) fn ended_epochs(&self) -> Vec<(Epoch, StripeNumber)> {
        self.ended.borrow().clone()
    }
}

/// Loads the root and the map, recovers the previous epoch if `grant` asks for it, and commits the new one.
async fn open(core: &Rc<Core>, grant: EpochGrant) -> Result<(), VolumeError> {
    for band in &grant.bands {
        core.add_band(None, band.clone(), Phase::Sealed);
    }
    salvage::start(core);
    let root = match grant.root {
        Some(pointer) => Some(load_root(core, pointer).await?),
        None => None,
    };
    let identity = MapIdentity {
        volume: core.volume,
        layer: core.layer,
    };
    let store = page_store::for_engine(core);
    let map = match &root {
        Some(root) => {
            let layers = root.layer_table().map_err(MapError::Root)?;
            let map = PageMap::load_layers(identity, store, core.settings.map, &root.map, &layers);
            if let Some(section) = root.extensions.get(&SAVINGS_TAG) {
                map.load_savings(section).map_err(MapError::Root)?;
            }
            map
        }
        None => PageMap::new(identity, store, core.settings.map),
    };
    match &root {
        Some(root) => core
            .encryption
            .is_on
            .set(root.extensions.contains_key(&Root::ENCRYPTED)),
        None => map.set_has_base(core.base.is_given()),
    }
    core.set_map(map);
    if let Some(root) = &root {
        restore_band_order(core, root);
        accounting::read_root(core, root);
        super::sharing::read_root(core, root)?;
        salvage::read_root(core, root, grant.recover)?;
    }
    core.spawn_with(write::append_loop);
    let mut ended_at = StripeNumber(0);
    if let Some(epoch) = grant.recover {
        let published = grant.root.filter(|_| !grant.from_drives);
        ended_at = recover(core, epoch, published, root.as_ref()).await?;
        core.recovery.ended.borrow_mut().push((epoch, ended_at));
    } else {
        first_band::obtain(core, first_band::all_if_empty(core).unwrap_or_default()).await?;
    }
    if core.salvage.is_preview() {
        return Ok(());
    }
    let has_reverted = snapshots::revert(core)?;
    salvage::rewrite_map(core).await?;
    checkpoint::run(
        core,
        Purpose::Takeover {
            recovered: grant.recover,
            ended_at,
        },
    )
    .await?;
    core.map().forget_discarded();
    if !core.settings.starts_with_one_band {
        write::prefetch_band(core, BandPurpose::User);
    }
    // This epoch has decided the outcome of the writes that were in flight. Once a host has read them, a recovery from
    // the drives must not decide again.
    if (grant.recover.is_some() || has_reverted) && core.checkpoint.has_extensions() {
        checkpoint::run(core, Purpose::Confirm).await?;
    }
    Ok(())
}

/// Restores the age order of the bands from the root, and which zones are finished. Bands granted after the root are the youngest.
fn restore_band_order(core: &Core, root: &Root) {
    let mut last = root.bands.iter().map(|listed| listed.order).max().unwrap_or(0);
    for band in core.bands.borrow().values() {
        let order = match root.listed(band.id) {
            Some(listed) => {
                if listed.state == RootBandState::Sealed && band.is_zoned() {
                    band.zones.set(ZoneState::Finished);
                }
                listed.order
            }
            None => {
                last += 1;
                last
            }
        };
        band.order.set(order);
    }
    core.bands_opened.set(core.bands_opened.get().max(last));
}

/// Reads the root that the directory names.
async fn load_root(core: &Rc<Core>, pointer: RootPointer) -> Result<Root, VolumeError> {
    let head = read_root_head(core, pointer).await?;
    Ok(head.load(&*page_store::for_engine(core)).await?)
}

/// Reads the stripe of a root.
async fn read_root_head(core: &Rc<Core>, pointer: RootPointer) -> Result<RootHead, VolumeError> {
    let band = core
        .band(pointer.band)
        .ok_or(VolumeError::UnknownBand { band: pointer.band })?;
    let header = root_header(core, &band, pointer).await?;
    let found = ScannedStripe {
        header: Rc::new(header),
        valid: ColumnSet::NONE,
        needs_drives: false,
        is_unreadable: false,
    };
    let mut payload = Vec::new();
    for (index, record) in found.header.blocks.iter().enumerate() {
        let entry = found
            .entry(index)
            .ok_or(VolumeError::RootUnreadable { band: band.id })?;
        payload.extend_from_slice(&read::read_unmapped(core, record.lba, &entry).await?);
    }
    let identity = MapIdentity {
        volume: core.volume,
        layer: core.layer,
    };
    Ok(RootHead::read(&payload, Some(identity))?)
}

/// Reads the header of the root's stripe from any column that has it.
async fn root_header(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    pointer: RootPointer,
) -> Result<StripeHeader, VolumeError> {
    let n = band.geometry.n();
    let mut unreachable = 0;
    for step in 0..n {
        let column = (pointer.start % n + step) % n;
        let block = match read::read_rows(core, band, column, pointer.row, 1).await {
            Some(Ok(block)) => block,
            Some(Err(BlockError::Unrecovered { .. })) => continue,
            Some(Err(_)) | None => {
                unreachable += 1;
                continue;
            }
        };
        if let Some((header, _)) = read::parse_header(core, band, pointer.row, column, &block)?
            && header.stripe == pointer.stripe
        {
            return Ok(header);
        }
    }
    if unreachable > 0 {
        return Err(band.too_many_missing(unreachable));
    }
    Err(VolumeError::RootUnreadable { band: band.id })
}

/// Enters every write that `epoch` acknowledged into the map, and returns the epoch's last stripe.
async fn recover(
    core: &Rc<Core>,
    epoch: Epoch,
    pointer: Option<RootPointer>,
    root: Option<&Root>,
) -> Result<StripeNumber, VolumeError> {
    let replayed = root
        .filter(|root| root.epoch == epoch)
        .map_or(StripeNumber(0), |root| root.complete);
    let mut stripes = scan_epoch(core, epoch, root).await?;
    // A root from the drives may not be the last one, and later roots may have freed bands.
    if let Some(root) = root.filter(|root| root.epoch == epoch && pointer.is_some()) {
        lost_stripes::check_numbers(core, root, &stripes)?;
    }
    let unwritten = first_band::unwritten(core, epoch, root, &stripes);
    // Stripes that the root covers are already in the map, and may have been trimmed since.
    stripes.retain(|number, _| *number > replayed);
    let published = pointer
        .filter(|_| root.is_some_and(|root| root.epoch == epoch))
        .map_or(replayed, |pointer| pointer.stripe);
    let claimed = stripes.values().map(|found| found.header.closed_through).max();
    let ended_at = published.max(claimed.unwrap_or(StripeNumber(0)));
    let mut above = stripes.split_off(&StripeNumber(ended_at.0 + 1));
    if planted(Bug::DropLastStripe) {
        above.pop_last();
    }
    // Without parity, one bad sector makes an acknowledged stripe look incomplete. Its blocks must not read as older data.
    stripes.extend(above.extract_if(.., |_, found| found.is_unreadable && found.header.geometry.m == 0));
    tracing::info!(volume = %core.volume, %epoch, %ended_at, replayed = stripes.len(), above = above.len(), "recovery scan finished; replaying the log");
    core.counters.applied.add(stripes.len() as u64);
    let damaged = salvage::take_damaged(core, &mut stripes, &mut above);
    replay(core, epoch, &stripes, &above).await?;
    salvage::replay_damaged(core, &damaged, &above).await?;
    if !core.salvage.is_preview() {
        let all = first_band::all_if_empty(core).filter(|_| above.is_empty());
        // A root from the drives may not be the last one.
        let unneeded = pointer.map(|_| all.unwrap_or(unwritten));
        reappend(core, above, unneeded.unwrap_or_default()).await?;
    }
    Ok(ended_at)
}

async fn scan_epoch(
    core: &Rc<Core>,
    epoch: Epoch,
    root: Option<&Root>,
) -> Result<BTreeMap<StripeNumber, ScannedStripe>, VolumeError> {
    let bands: Vec<Rc<BandState>> = core.bands.borrow().values().cloned().collect();
    let scans = bands.iter().filter_map(|band| {
        if band.band.borrow().epoch != epoch {
            return None;
        }
        let listed = root.and_then(|root| root.listed(band.id));
        let from = match listed {
            Some(listed) if listed.state == RootBandState::Sealed => return None,
            Some(listed) if planted(Bug::RecoverFromTooHigh) => listed.append_row + 2,
            Some(listed) => listed.append_row,
            None => 0,
        };
        let window = band.band.borrow().window_rows.clamp(1, band.rows);
        let options = ScanOptions {
            from,
            until: band.rows,
            batch_rows: window,
            window: Some(window),
            verify: true,
            damaged_is_lost: false,
        };
        Some(async move { (band, read::scan_band(core, band, options).await) })
    });
    let mut scans = futures_util::stream::iter(scans).buffered(CONCURRENT_SCANS);
    let (mut stripes, mut unread) = (BTreeMap::new(), Vec::new());
    while let Some((band, scanned)) = scans.next().await {
        let scanned = scanned?;
        lost_stripes::check_band(core, band, &scanned)?;
        stripes.extend(scanned.stripes);
        unread.extend(scanned.unread);
    }
    if !unread.is_empty()
        && let Some(awaited) = core
            .deps
            .directory
            .awaited_band(core.volume, unread.clone())
            .await
        && let Some(band) = core.band(awaited)
    {
        let is_awaited = |drive| unread.contains(&drive) && !core.salvage.gives_up(drive);
        if band
            .band
            .borrow()
            .columns
            .iter()
            .any(|chunk| is_awaited(chunk.drive))
        {
            return Err(band.too_many_missing(band.geometry.m + 1));
        }
        // The root has told whether a dead band hides writes.
        if !band.is_dead() {
            core.salvage.note_vanished_writes();
        }
    }
    Ok(stripes)
}

/// Applies the stripes up to `closed_through` in place. The stripes `above` it are left to [`reappend`].
async fn replay(
    core: &Core,
    epoch: Epoch,
    stripes: &BTreeMap<StripeNumber, ScannedStripe>,
    above: &BTreeMap<StripeNumber, ScannedStripe>,
) -> Result<(), VolumeError> {
    let map = core.map();
    for found in stripes.values() {
        for record in &found.header.zeroes {
            accounting::note_zeroed(core, record.range.count);
            map.zero_range(record.range, record.sequence);
        }
        if !found.is_decodable() {
            continue;
        }
        for (index, record) in found.header.blocks.iter().enumerate() {
            if record.lba < HOST_LBA_END
                && let Some(entry) = found.entry(index)
            {
                map.insert(record.lba, entry);
            }
        }
    }
    // An undecodable stripe was abandoned and re-appended, superseded, or lost. The map and the stripes about to be
    // re-appended tell which: an abandoned stripe is closed by the stripe that took its blocks, which lies above
    // `closed_through` while any earlier stripe is open.
    let above = Versions::of(above);
    // Latest first: of two stripes with the same block, the earlier one was abandoned.
    for (number, found) in stripes.iter().rev().filter(|(_, found)| !found.is_decodable()) {
        for (index, record) in found.header.blocks.iter().enumerate() {
            if record.lba >= HOST_LBA_END {
                continue;
            }
            let known = match map.lookup_beside(record.lba, record.sequence).await? {
                Some(Mapping::Data(entry)) => entry.sequence >= record.sequence,
                Some(Mapping::Shared(known)) => known.sequence >= record.sequence,
                Some(Mapping::Zero(sequence)) => sequence >= record.sequence,
                Some(Mapping::Unwritten) => false,
                // Its layer was discarded.
                None => true,
            };
            if known || above.supersede(map, record.lba, record.sequence) {
                continue;
            }
            // Without parity a single damaged block makes its stripe undecodable, and must not cost the whole volume.
            // Each block's own checksum decides whether it can be read.
            let Some(entry) = found.entry(index).filter(|_| found.header.geometry.m == 0) else {
                return Err(VolumeError::Undecodable {
                    epoch,
                    band: found.header.band,
                    stripe: *number,
                    valid: found.valid.count(),
                    needed: found.header.shape.w,
                });
            };
            map.insert(record.lba, entry);
        }
    }
    Ok(())
}

/// Writes the stripes above `closed_through` again, under the new epoch. A full pool gets the `unneeded` bands back first.
async fn reappend(
    core: &Rc<Core>,
    stripes: BTreeMap<StripeNumber, ScannedStripe>,
    unneeded: Vec<BandId>,
) -> Result<(), VolumeError> {
    // Read everything first, so that a failure occurs before this epoch has written anything.
    let mut whole = Vec::new();
    for (number, found) in stripes {
        if found.needs_drives {
            let header = &found.header;
            return Err(VolumeError::TooManyMissing {
                band: header.band,
                missing: header.shape.w + header.geometry.m - found.valid.count(),
                tolerated: header.geometry.m,
            });
        }
        if !found.is_decodable() {
            core.counters.dropped.add(1);
            tracing::debug!(volume = %core.volume, stripe = %number, valid = found.valid.count(), "incomplete stripe dropped; it was never acknowledged");
            continue;
        }
        let mut blocks = Vec::new();
        for (index, record) in found.header.blocks.iter().enumerate() {
            if let Some(entry) = found.entry(index)
                && record.lba < HOST_LBA_END
            {
                blocks.push((*record, read::read_unmapped(core, record.lba, &entry).await?));
            }
        }
        whole.push((blocks, found.header.zeroes.clone()));
    }
    // The new epoch starts to write here. Bands requested earlier would leak from the pool with each failed attempt.
    write::prefetch_band(core, BandPurpose::Internal);
    first_band::obtain(core, unneeded).await?;
    core.counters.reappended.add(whole.len() as u64);
    let mut ops = Vec::new();
    for (blocks, zeroes) in whole {
        let op = Op::new(blocks.len() + zeroes.len());
        for (record, data) in blocks {
            let block = BlockWork {
                lba: record.lba,
                sequence: record.sequence,
                crc: record.crc,
                data,
                target: Target::Host(op.clone()),
                abandoned_in: Vec::new(),
            };
            write::enqueue(core, BandPurpose::Internal, Work::Block(block));
        }
        for record in zeroes {
            core.checkpoint.zero_record_queued(record.sequence);
            let zeroes = ZeroWork {
                range: record.range,
                sequence: record.sequence,
                op: op.clone(),
                abandoned_in: Vec::new(),
            };
            write::enqueue(core, BandPurpose::Internal, Work::Zeroes(zeroes));
        }
        ops.push(op);
    }
    for op in ops {
        op.wait()
            .await
            .map_err(|error| VolumeError::Map(MapError::Store(error)))?;
    }
    Ok(())
}

/// The block versions in a set of decodable stripes.
struct Versions {
    blocks: BTreeSet<(Lba, Sequence)>,
    zeroes: Vec<ZeroRecord>,
}

impl Versions {
    fn of(stripes: &BTreeMap<StripeNumber, ScannedStripe>) -> Self {
        let mut versions = Self {
            blocks: BTreeSet::new(),
            zeroes: Vec::new(),
        };
        for found in stripes.values().filter(|found| found.is_decodable()) {
            let blocks = found.header.blocks.iter();
            versions
                .blocks
                .extend(blocks.map(|record| (record.lba, record.sequence)));
            versions.zeroes.extend_from_slice(&found.header.zeroes);
        }
        versions
    }

    /// Whether the stripes hold version `sequence` of the block at `lba`, or a later one in the same layer.
    fn supersede(&self, map: &PageMap, lba: Lba, sequence: Sequence) -> bool {
        let zeroes = self
            .zeroes
            .iter()
            .filter(|record| record.range.start <= lba && record.range.end().is_none_or(|end| lba < end));
        let blocks = self
            .blocks
            .range((lba, sequence)..)
            .take_while(|(other, _)| *other == lba);
        let mut versions = blocks
            .map(|(_, version)| *version)
            .chain(zeroes.map(|record| record.sequence));
        versions.any(|version| version >= sequence && map.in_one_layer(version, sequence))
    }
}
