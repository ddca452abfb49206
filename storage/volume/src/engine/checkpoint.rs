//! Checkpoints: write the map's changes as a run, write a root, and publish it with one compare-and-swap.
//!
//! ```text
//! capture (no await):  freeze the map · closed_through · append rows · band states
//! write:               the run · the root · wait until closed_through covers the root's stripe
//! publish:             the new root replaces the old one, and unreferenced bands are freed
//! ```
//!
//! Runs are merged between checkpoints ([`merge`]). A checkpoint waits for a merge only if there are far too many runs.
//!
//! Host writes continue throughout. A root is published only when every stripe up to its own is closed, so everything
//! that it refers to lies at or below the `closed_through` that recovery starts from.
//!
//! A zero record that became visible before stripe N was numbered can be dropped once a root's replay starts above N,
//! because no later stripe holds an older copy of its blocks (see `compaction::copies`). Stripes that re-append
//! abandoned ones may, so no record is dropped while a replay would see such a stripe. So may copies from before a join of
//! two layers. A clone drops none while it has a base.

mod merge;

mod coverage;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_block::BlockError;
use weft_proto::band::{Band, ChunkAddress, ChunkSize, EpochGrant, RootPointer, RootUpdate, Tier};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, Epoch, Sequence, StripeNumber};
use weft_proto::space::Admission;
use weft_proto::units::Lba;

use crate::band::{BandState, Phase};
use crate::engine::shared::{Core, State};
use crate::engine::space::accounting;
use crate::engine::{Engine, health, write, zones};
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{
    LAYERS_TAG, MapError, PageId, ROOT_BLOCKS_MAX, ROOT_INLINE_MAX, Root, RootBand, RootBandState,
    SAVINGS_TAG, SharedTables,
};
use crate::seams::{DirectoryError, Timestamp};
use crate::settings::Description;

pub(super) use merge::{merge_runs, merge_whole_map};

/// The floor below which there is no zero record to drop.
const NO_FLOOR: Sequence = Sequence {
    epoch: Epoch(0),
    counter: 0,
};

/// State of checkpoints and map merges.
pub(crate) struct CheckpointState {
    /// Version and location of the published root. The location is `None` before the first checkpoint.
    root: Cell<(u64, Option<RootPointer>)>,
    /// Bytes written to drives since the last capture.
    bytes: Cell<u64>,
    running: Cell<bool>,
    /// When the last checkpoint started.
    started_at: Cell<Timestamp>,
    /// Blocks zeroed since the last capture. Their old versions are dead, but the counts show that only once the map
    /// has written a run.
    zeroed: Cell<u64>,
    /// The blocks zeroed since the last capture would fill a band.
    hides_garbage: Cell<bool>,
    /// Sequences of the zero records that are queued or in flight, and so not yet visible.
    zeroes_pending: RefCell<BTreeSet<Sequence>>,
    /// Captures whose stripes a replay could still see: the last stripe number at the capture, and the sequence below
    /// which every zero record was visible.
    captures: RefCell<Vec<(StripeNumber, Sequence)>>,
    /// Zero records below this sequence may be dropped.
    floor: Cell<Sequence>,
    /// The value of `floor` at the last capture that has been written as a run. Until then an older version of a block
    /// may exist only in memory, and a merge that dropped the zero record would bring it back.
    merge_floor: Cell<Sequence>,
    /// Runs were added since merging last ran out of work.
    merges_due: Cell<bool>,
    /// First run number of the published root's table blocks, if it has any.
    tables_from: Cell<u32>,
    /// The value of `bytes` when the last root was published. It includes that root.
    bytes_at_root: Cell<u64>,
    /// Roots may be written in version 5.
    may_share_tables: Cell<bool>,
    /// The published root's table blocks, if the next root may share them.
    shared_tables: Cell<Option<SharedTables>>,
    /// The next root to be captured shares no table block.
    renews_tables: Cell<bool>,
    description: RefCell<Option<Description>>,
    /// The published root lacks the latest description or size.
    is_due: Cell<bool>,
    /// A root was requested after the last capture.
    is_requested: Cell<bool>,
    covered: coverage::Covered,
}

impl CheckpointState {
    pub(crate) fn new(grant: &EpochGrant) -> Self {
        Self {
            root: Cell::new((grant.root_version, grant.root)),
            bytes: Cell::new(0),
            running: Cell::new(false),
            started_at: Cell::new(Timestamp(0)),
            zeroed: Cell::new(0),
            hides_garbage: Cell::new(false),
            zeroes_pending: RefCell::default(),
            captures: RefCell::default(),
            floor: Cell::new(NO_FLOOR),
            merge_floor: Cell::new(NO_FLOOR),
            merges_due: Cell::new(false),
            tables_from: Cell::new(0),
            bytes_at_root: Cell::new(0),
            may_share_tables: Cell::new(false),
            shared_tables: Cell::new(None),
            renews_tables: Cell::new(false),
            description: RefCell::new(None),
            is_due: Cell::new(false),
            is_requested: Cell::new(false),
            covered: coverage::Covered::default(),
        }
    }

    /// Whether roots are written in version 4, which has extension sections.
    pub(crate) fn has_extensions(&self) -> bool {
        self.description.borrow().is_some()
    }

    /// Returns the bytes written to drives since the last capture.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Returns when the last checkpoint started.
    pub(crate) fn started_at(&self) -> Timestamp {
        self.started_at.get()
    }

    /// Whether enough blocks were zeroed since the last capture that a checkpoint could reveal a band of garbage.
    pub(crate) fn hides_garbage(&self) -> bool {
        self.hides_garbage.get()
    }

    /// Returns the location of the published root, if there is one.
    pub(crate) fn published_root(&self) -> Option<RootPointer> {
        self.root.get().1
    }

    /// Records a zero record that is queued. No later zero record is dropped until this one is visible.
    pub(crate) fn zero_record_queued(&self, sequence: Sequence) {
        self.zeroes_pending.borrow_mut().insert(sequence);
    }
}

/// Sets what roots say of the volume, and has a root published if that is a change.
pub(crate) fn describe(core: &Core, description: Description) {
    if core.checkpoint.description.borrow().as_ref() != Some(&description) {
        core.checkpoint.description.replace(Some(description));
        request(core);
    }
}

impl Engine {
    /// Whether the log has grown since the last root was published. Otherwise another root would hardly shorten it.
    #[must_use]
    pub fn has_log_grown(&self) -> bool {
        self.0.checkpoint.bytes.get() > self.0.checkpoint.bytes_at_root.get()
    }

    /// Lets roots with a long description share table blocks. Such roots have version 5, which needs cluster level 9.
    pub fn share_root_tables(&self) {
        self.0.checkpoint.may_share_tables.set(true);
    }
}

/// Publishes a root that depends on no table block of an earlier one.
pub(crate) async fn renew_root(core: &Rc<Core>) -> Result<(), VolumeError> {
    core.checkpoint.renews_tables.set(true);
    run(core, Purpose::Ordinary).await.map(drop)
}

/// Whether `lba` is that of a table block of the published root, or of a later root. `None` if it is no table block.
pub(crate) fn is_table_in_use(core: &Core, lba: Lba) -> Option<bool> {
    let table = PageId::from_lba(lba).filter(|page| page.is_table())?;
    Some(table.run >= core.checkpoint.tables_from.get())
}

/// Has a root published soon, without waiting for the log budget.
pub(crate) fn request(core: &Core) {
    core.checkpoint.is_due.set(true);
    core.changed.notify();
}

/// Does [`request`] for a change that the root which is being written may lack.
pub(crate) fn request_next(core: &Core) {
    core.checkpoint.is_requested.set(true);
    request(core);
}

/// Has the map continue its background work: merges and filters.
pub(crate) fn check_map(core: &Core) {
    if !core.checkpoint.merges_due.replace(true) {
        core.changed.notify();
    }
}

/// Counts `bytes` towards the log budget, and wakes the checkpoint loop when they use it up.
pub(crate) fn count_log_bytes(core: &Core, bytes: u64) {
    let before = core.checkpoint.bytes.replace(core.checkpoint.bytes.get() + bytes);
    let budget = core.settings.log_budget_bytes;
    if before < budget && before + bytes >= budget {
        core.changed.notify();
    }
}

/// An engine keeps scan sets if it is told its pool's pressure, as it always is in an agent.
fn has_scan_sets(core: &Core) -> bool {
    core.space.pressure().is_some()
}

/// Records that a column of `band` has a new chunk, which a recovery has to scan until a root lists it.
pub(crate) fn column_replaced(core: &Core, band: &BandState) {
    /// A volume that is only rebuilt publishes a root after so many log budgets.
    const BUDGETS: u64 = 8;
    core.checkpoint.covered.note_replacement(band.id);
    if band.is_zoned() {
        // The chunk counts as open until then.
        request_next(core);
    }
    if has_scan_sets(core) {
        count_log_bytes(
            core,
            u64::from(band.rows) * weft_proto::units::BLOCK_BYTES as u64 / BUDGETS,
        );
    }
}

/// Records that a zero record of `blocks` blocks in `band` has become visible. Wakes compaction once a band's worth of
/// blocks has been zeroed.
pub(crate) fn zero_record_visible(core: &Core, sequence: Sequence, blocks: u64, band: &BandState) {
    let state = &core.checkpoint;
    state.zeroed.set(state.zeroed.get().saturating_add(blocks));
    if state.zeroed.get() >= band.capacity_blocks() && !state.hides_garbage.replace(true) {
        core.compaction.wake();
    }
    if core.space.admission() >= Admission::HostsOnly {
        core.space.note_release(core.deps.env.recent());
        core.compaction.wake();
    }
    state.zeroes_pending.borrow_mut().remove(&sequence);
}

/// The reason for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The log budget is used up, or a caller requested it.
    Ordinary,
    /// The last checkpoint of the epoch.
    Final,
    /// The first checkpoint of the epoch, which commits the epoch.
    Takeover {
        recovered: Option<Epoch>,
        ended_at: StripeNumber,
    },
    /// The second checkpoint of an epoch that recovered another. It shows on the drives that the epoch was committed.
    Confirm,
}

/// State that is captured atomically with freezing the map.
struct Capture {
    closed_through: StripeNumber,
    last_stripe: StripeNumber,
    counter_next: u64,
    bands: Vec<RootBand>,
    /// Bands that were sealed and had no open stripe.
    closed: Vec<BandId>,
}

/// Publishes a checkpoint whenever the log budget is used up, and merges runs in between, while the engine serves.
pub(crate) async fn checkpoint_loop(core: &Rc<Core>) {
    loop {
        let changed = core.changed.changed();
        if core.state() != State::Serving {
            return;
        }
        if core.checkpoint.log_bytes() >= core.settings.log_budget_bytes || core.checkpoint.is_due.get() {
            if let Err(error) = run(core, Purpose::Ordinary).await {
                tracing::warn!(volume = %core.volume, %error, "checkpoint failed; retrying, and no space is freed until it succeeds");
                core.sleep(core.settings.retry * 10).await;
            }
            continue;
        }
        if core.checkpoint.merges_due.get() {
            merge_runs(core, 1).await;
            continue;
        }
        changed.await;
    }
}

/// Publishes a checkpoint and returns the number of bands freed. Checkpoints run one at a time.
pub(crate) async fn run(core: &Rc<Core>, purpose: Purpose) -> Result<usize, VolumeError> {
    loop {
        let changed = core.changed.changed();
        core.check_running()?;
        if !core.checkpoint.running.replace(true) {
            break;
        }
        changed.await;
    }
    let result = write_and_publish(core, purpose).await;
    core.checkpoint.running.set(false);
    core.compaction.wake();
    core.changed.notify();
    core.write.wake();
    result
}

async fn write_and_publish(core: &Rc<Core>, purpose: Purpose) -> Result<usize, VolumeError> {
    let map = Rc::clone(core.map());
    core.checkpoint.started_at.set(core.deps.env.now());
    map.set_blocks(core.size_blocks());
    // A failed attempt may have left a frozen delta.
    write_frozen(core, purpose).await?;
    let trims = core.space.trims();
    // First, because a frozen delta makes the counts look inexact.
    let accounted = accounting::Captured::now(core);
    let capture = capture_state(core, purpose);
    // With the capture: the runs of this root may have references that a later snapshot of the store lacks.
    let store = crate::engine::sharing::root_section(core);
    write_frozen(core, purpose).await?;
    core.space.set_trims_counted(trims);
    let floor = core.checkpoint.floor.get();
    core.checkpoint.merge_floor.set(floor);
    core.checkpoint.merges_due.set(true);
    // A hand-over or takeover does not wait for merges. A failed merge does not hold up the root either: merges fail
    // while part of the map is on offline drives.
    if purpose == Purpose::Ordinary
        && let Err(error) = map.merge_newest(floor).await
    {
        tracing::warn!(volume = %core.volume, %error, "page map merge failed; retrying after the next checkpoint");
    }
    core.check_running()?;
    // There must be no await between the snapshot and the choice of bands to free.
    let snapshot = map.snapshot();
    let mut freed = unreferenced_bands(core, &capture);
    let (description, size_bytes) = (
        core.checkpoint.description.borrow().clone(),
        core.size_bytes.get(),
    );
    let first_of_epoch = description.is_some() && matches!(purpose, Purpose::Takeover { .. });
    // The drives do not show whether a first root was published. Until they do, a recovery goes back to the epoch
    // before, and needs all its bands.
    let defers_freeing = first_of_epoch && !std::mem::take(&mut freed).is_empty();
    let mut extensions = BTreeMap::from_iter(crate::engine::salvage::root_section(core));
    extensions.extend(
        description
            .as_ref()
            .map(|known| (Root::VOLUME_RECORD, known.record.clone())),
    );
    extensions.extend(map.layer_section().map(|section| (LAYERS_TAG, section)));
    extensions.extend(map.savings_section().map(|section| (SAVINGS_TAG, section)));
    extensions.extend(core.encryption.is_on.get().then(|| (Root::ENCRYPTED, Vec::new())));
    extensions.extend(accounting::root_sections(core));
    extensions.extend(store);
    let has_large_chunks = capture
        .bands
        .iter()
        .any(|listed| listed.band.chunk_size == ChunkSize::Gib1);
    extensions.extend(has_large_chunks.then(|| (Root::LARGE_CHUNKS, Vec::new())));
    let usage = accounted.usage(core);
    let in_doubt = in_doubt_chunks_of(core, &freed);
    let (expected_version, _) = core.checkpoint.root.get();
    let root = Root {
        cluster: core.identity.cluster,
        volume: core.volume,
        name: description
            .as_ref()
            .map_or(&core.identity.name, |known| &known.name)
            .clone(),
        size_bytes,
        layer: core.layer,
        layers: vec![core.layer],
        geometry: core.geometry,
        epoch: core.epoch,
        root_version: expected_version + 1,
        counter_next: capture.counter_next,
        stripe_next: StripeNumber(capture.last_stripe.0 + 1),
        complete: capture.closed_through,
        ended: core.recovery.ended_epochs(),
        bands: capture
            .bands
            .into_iter()
            .filter(|band| freed.binary_search(&band.band.id).is_err())
            .collect(),
        map: snapshot,
        first_of_epoch,
        extensions,
    };
    // A final root lists the bands as sealed that are about to take its own blocks.
    let covers = matches!(purpose, Purpose::Ordinary | Purpose::Confirm) && has_scan_sets(core);
    let coverage = if covers {
        core.checkpoint.covered.next(core.epoch, &root.bands)
    } else {
        Default::default()
    };
    let tables_from = map.next_run_number();
    let renews = core.checkpoint.renews_tables.take();
    let former = core.checkpoint.shared_tables.take().filter(|_| !renews);
    let (blocks, tables) = if purpose == Purpose::Ordinary && core.checkpoint.may_share_tables.get() {
        let former = former.filter(|tables| tables.places().iter().all(|place| has_all_shards(core, place)));
        root.write_shared(&map, former).await?
    } else {
        (root.write(&map, ROOT_INLINE_MAX, ROOT_BLOCKS_MAX).await?, None)
    };
    let pointer = write::write_root(core, blocks).await?;
    write::wait_closed(core, pointer.stripe).await?;
    let update = RootUpdate {
        volume: core.volume,
        epoch: core.epoch,
        expected_version,
        root: pointer,
        freed: freed.clone(),
        in_doubt,
        usage,
        coverage: coverage.clone(),
    };
    let version = commit_root(core, update, purpose).await?;
    core.checkpoint.root.set((version, Some(pointer)));
    core.checkpoint.bytes_at_root.set(core.checkpoint.bytes.get());
    accounted.published(core, usage);
    let has_more_to_cover = core.checkpoint.covered.published(&coverage, &freed);
    let tables_from = tables.as_ref().map_or(tables_from, SharedTables::run);
    core.checkpoint.tables_from.set(tables_from);
    core.checkpoint.shared_tables.set(tables);
    let is_current =
        *core.checkpoint.description.borrow() == description && core.size_bytes.get() == size_bytes;
    core.checkpoint.is_due.set(
        core.checkpoint.is_requested.get()
            || defers_freeing
            || has_more_to_cover
            || !is_current
            || map.can_prune(),
    );
    for band in &freed {
        core.bands.borrow_mut().remove(band);
        map.forget(*band);
    }
    let counters = &core.counters;
    counters.checkpoints.add(1);
    counters.bands_freed.add(freed.len() as u64);
    if !freed.is_empty() {
        core.space.notify_freed();
        core.space_of(Tier::Fast).notify_freed();
    }
    tracing::debug!(volume = %core.volume, version, stripe = %pointer.stripe, freed = freed.len(), "checkpoint published");
    Ok(freed.len())
}

/// Whether the stripe of the block at `place` has no shard on a drive that a new stripe would skip.
fn has_all_shards(core: &Core, place: &MapEntry) -> bool {
    let band = core.band(place.band);
    band.is_some_and(|band| health::excluded_columns(core, &band).0.0 & !place.skipped.0 == 0)
}

/// Removes the layers of deleted snapshots.
fn prune_layers(core: &Core) {
    if !core.map().can_prune() {
        return;
    }
    if core.map().prune() {
        let state = &core.checkpoint;
        state.captures.borrow_mut().clear();
        state.floor.set(NO_FLOOR);
        state.merge_floor.set(NO_FLOOR);
        core.compaction.copies().note_join();
    }
}

/// Freezes the map and captures the rest of the root's contents at the same instant.
fn capture_state(core: &Core, purpose: Purpose) -> Capture {
    prune_layers(core);
    let frozen = core.map().freeze();
    debug_assert!(frozen, "what was frozen before has been written");
    core.checkpoint.bytes.set(0);
    // The first root of an epoch covers nothing, and the zones of the last epoch count as open until one does.
    let has_zones = || core.bands.borrow().values().any(|band| band.is_zoned());
    core.checkpoint
        .is_requested
        .set(matches!(purpose, Purpose::Takeover { .. }) && has_zones());
    core.checkpoint.zeroed.set(0);
    core.checkpoint.hides_garbage.set(false);
    if purpose == Purpose::Final {
        core.write.set_final();
    }
    let closed_through = core.write.closed_through();
    let visible_below = core
        .checkpoint
        .zeroes_pending
        .borrow()
        .first()
        .copied()
        .unwrap_or(Sequence {
            epoch: core.epoch,
            counter: write::last_sequence(core).counter + 1,
        });
    let mut captures = core.checkpoint.captures.borrow_mut();
    if core.write.last_reappending_stripe() <= closed_through {
        // A replay from this capture starts above `closed_through`.
        while let Some((last, floor)) = captures.first().copied()
            && last <= closed_through
        {
            core.checkpoint.floor.set(core.checkpoint.floor.get().max(floor));
            captures.remove(0);
        }
    }
    let keeps_zeroes = core.map().has_base() && !planted(Bug::CloneForgetsZeroes);
    if !keeps_zeroes && !core.compaction.copies().any_predates_join() {
        captures.push((core.write.last_stripe(), visible_below));
    }
    let held = core.bands.borrow();
    let closed = held
        .values()
        .filter(|band| band.is_closed())
        .map(|band| band.id)
        .collect();
    let bands = held
        .values()
        .map(|band| {
            let writer = band.writer.borrow();
            let ours = band.band.borrow().epoch == core.epoch;
            let ended = !ours || band.phase.get() == Phase::Sealed || purpose == Purpose::Final;
            let state = if ended && !writer.has_open_stripes() {
                zones::finish_band(core, band);
                RootBandState::Sealed
            } else if writer.is_untouched() && ours {
                RootBandState::Granted
            } else {
                RootBandState::Open
            };
            RootBand {
                band: Band::clone(&band.band.borrow()),
                state,
                append_row: if ours { writer.append_row() } else { band.rows },
                order: band.order.get(),
            }
        })
        .collect();
    Capture {
        closed_through,
        last_stripe: core.write.last_stripe(),
        counter_next: write::last_sequence(core).counter + 1,
        bands,
        closed,
    }
}

/// Returns the bands that the next root does not need and that have no read or write in flight, in ascending order.
///
/// Only bands that were closed at the capture qualify. A later append may be a zero record, which the root's map lacks
/// and only a replay of the band would find.
fn unreferenced_bands(core: &Core, capture: &Capture) -> Vec<BandId> {
    let bands = core.bands.borrow();
    capture
        .closed
        .iter()
        .filter_map(|band| bands.get(band))
        .filter(|band| band.is_idle())
        .filter(|band| !core.map().refers_to(band.id) || planted(Bug::FreeBandTooEarly))
        .map(|band| band.id)
        .collect()
}

/// Returns the chunks of `bands` that a write of unknown outcome may still reach.
fn in_doubt_chunks_of(core: &Core, bands: &[BandId]) -> Vec<ChunkAddress> {
    bands
        .iter()
        .filter_map(|band| core.band(*band))
        .flat_map(|band| band.in_doubt_chunks())
        .collect()
}

async fn write_frozen(core: &Rc<Core>, purpose: Purpose) -> Result<(), VolumeError> {
    loop {
        let written = match purpose {
            Purpose::Ordinary => core.map().write_frozen().await,
            // A host is waiting, so skip the garbage survey. The checkpoint after next surveys again.
            Purpose::Final | Purpose::Takeover { .. } | Purpose::Confirm => {
                core.map().write_frozen_unsurveyed().await
            }
        };
        match written {
            Ok(()) => return Ok(()),
            Err(MapError::Store(BlockError::NotReady | BlockError::Unknown)) => {
                core.check_running()?;
                core.sleep(core.settings.retry).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn commit_root(core: &Core, update: RootUpdate, purpose: Purpose) -> Result<u64, VolumeError> {
    let directory = &core.deps.directory;
    loop {
        core.check_running()?;
        let result = match purpose {
            Purpose::Ordinary | Purpose::Final | Purpose::Confirm => {
                directory.publish_root(update.clone()).await
            }
            Purpose::Takeover { recovered, ended_at } => {
                directory
                    .finish_takeover(update.clone(), recovered, ended_at)
                    .await
            }
        };
        match result {
            Ok(version) => return Ok(version),
            Err(error) => {
                if let Some(error) = core.check_epoch_ended(&error) {
                    return Err(error);
                }
                if error != DirectoryError::Unavailable {
                    tracing::warn!(volume = %core.volume, %error, "metadata service refused the root; retrying");
                }
                core.sleep(core.settings.retry * 5).await;
            }
        }
    }
}
