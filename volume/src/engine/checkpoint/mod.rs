//! Checkpoints: the map's changes as a run, then a root, then one compare-and-swap in the directory.
//!
//! ```text
//! capture (no await):  freeze the map · H · append rows · band states
//! write:               the run · the root · wait until H covers the root's stripe
//! publish:             root in, bands that nothing refers to out
//! ```
//!
//! Runs are merged between roots, and no root waits for that unless there are far too many.
//!
//! Writes go on all the while. A root is published only when every stripe up to its own is closed, so everything
//! a root refers to lies at or below the H that a recovery starts from.
//!
//! TRIM records: one that became visible before stripe N was given can be forgotten once a root's replay starts
//! above N, because no stripe formed later holds an older copy (see [`super::copies`]). Stripes that
//! re-append abandoned ones may; while a replay would see one of those, nothing is forgotten.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use weft_block::BlockError;
use weft_buffer::{Bytes, List};
use weft_proto::band::{Band, ChunkAddress, RootPointer, RootUpdate};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, Epoch, Sequence, StripeNumber};
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::append::plan;
use super::supply::NextBand;
use super::work::{BlockWork, Target};
use super::{Core, Life};
use crate::band::{BandState, Phase};
use crate::error::VolumeError;
use crate::format::checksum::block_crc;
use crate::map::{
    MapError, MergeProgress, ROOT_BLOCKS_MAX, ROOT_INLINE_MAX, ROOT_LBA_START, Root, RootBand, RootBandState,
};
use crate::seams::{DirectoryError, Timestamp};
use crate::sync::{Reply, yield_now};

/// Where a root lies, once its stripe is written.
type RootReply = Rc<Reply<Result<RootPointer, BlockError>>>;

/// Blocks of merging between two looks at whether a root is due.
const MERGE_STEP_BLOCKS: usize = 16;
/// What checkpoints remember between each other.
pub(crate) struct Checkpoints {
    /// Bytes written to drives since the last capture.
    bytes: Cell<u64>,
    running: Cell<bool>,
    /// When the last one began.
    pub(crate) begun_at: Cell<Timestamp>,
    /// Blocks zeroed since the last capture. What they were is dead, and nobody knows of it before a run of the map
    /// says so.
    zeroed: Cell<u64>,
    /// They would fill a band.
    pub(crate) hides_garbage: Cell<bool>,
    /// Zero records that are not visible yet.
    pub(crate) zeroes_pending: RefCell<BTreeSet<Sequence>>,
    /// Captures whose stripes a replay could still see: the last number then, and the sequence below which every zero
    /// record was visible.
    captures: RefCell<Vec<(StripeNumber, Sequence)>>,
    /// Zero records below this may be forgotten.
    floor: Cell<Sequence>,
    /// The same as of the last capture that has become a run: until then an older version may be in memory alone, and a
    /// merge that forgets the record would bring it back.
    merge_floor: Cell<Sequence>,
    /// Runs have come since there was nothing left to merge.
    merges_due: Cell<bool>,
    /// Table blocks of the published root have run numbers from here on, if it has any.
    pub(crate) tables_from: Cell<u32>,
}

impl Default for Checkpoints {
    fn default() -> Self {
        let none = Sequence {
            epoch: Epoch(0),
            counter: 0,
        };
        Self {
            bytes: Cell::new(0),
            running: Cell::new(false),
            begun_at: Cell::new(Timestamp(0)),
            zeroed: Cell::new(0),
            hides_garbage: Cell::new(false),
            zeroes_pending: RefCell::default(),
            captures: RefCell::default(),
            floor: Cell::new(none),
            merge_floor: Cell::new(none),
            merges_due: Cell::new(false),
            tables_from: Cell::new(0),
        }
    }
}

impl Checkpoints {
    /// Bytes written to drives since the last capture.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Counts towards the log budget.
    pub(crate) fn written(&self, bytes: u64, core: &Core) {
        let before = self.bytes.get();
        self.bytes.set(before + bytes);
        let budget = core.settings.log_budget_bytes;
        if before < budget && before + bytes >= budget {
            core.changed.notify();
        }
    }

    /// Counts blocks whose zero record has become visible, in `band`.
    pub(crate) fn zeroed(&self, blocks: u64, band: &BandState, core: &Core) {
        self.zeroed.set(self.zeroed.get().saturating_add(blocks));
        if self.zeroed.get() >= band.capacity_blocks() && !self.hides_garbage.replace(true) {
            core.worth_compacting.notify();
        }
    }
}

/// What a checkpoint is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The log is long, or somebody asked.
    Ordinary,
    /// The last one of this epoch.
    Final,
    /// The first one: with it the epoch begins to count.
    Takeover {
        recovered: Option<Epoch>,
        ended_at: StripeNumber,
    },
}

/// State taken in one step with the freeze.
struct Capture {
    closed_through: StripeNumber,
    counter_next: u64,
    bands: Vec<RootBand>,
    /// Nothing is appended to them any more.
    over: Vec<BandId>,
}

impl Core {
    pub(crate) async fn checkpoint_loop(self: &Rc<Self>) {
        loop {
            let changed = self.changed.changed();
            if self.life.get() != Life::Serving {
                return;
            }
            if self.checkpoints.log_bytes() >= self.settings.log_budget_bytes {
                if let Err(error) = self.checkpoint(Purpose::Ordinary).await {
                    tracing::warn!(volume = %self.volume, %error, "checkpoint put off");
                    self.sleep(self.settings.retry * 10).await;
                }
                continue;
            }
            if self.checkpoints.merges_due.get() {
                self.merge(1).await;
                continue;
            }
            changed.await;
        }
    }

    /// Goes on with merging the map's runs for so many steps, or until there is nothing to merge. What cannot be read
    /// is tried again after the next root.
    pub(super) async fn merge(&self, steps: usize) {
        for _ in 0..steps {
            match self.merge_step().await {
                Ok(MergeProgress::Working | MergeProgress::Done) => continue,
                Ok(MergeProgress::Idle) => {}
                Err(error) => tracing::warn!(volume = %self.volume, %error, "map not merged"),
            }
            return self.checkpoints.merges_due.set(false);
        }
    }

    /// One step of merging, which ends with the service: whoever has the volume next would find a write of it under
    /// way.
    async fn merge_step(&self) -> Result<MergeProgress, VolumeError> {
        // Others want to merge too, and the lock would not have them take turns.
        yield_now().await;
        let stopped = pin!(self.serves_no_more());
        let floor = self.checkpoints.merge_floor.get();
        let step = pin!(self.map().merge_step(MERGE_STEP_BLOCKS, floor));
        let progress = match select(stopped, step).await {
            Either::Left(_) => MergeProgress::Idle,
            Either::Right((progress, _)) => progress?,
        };
        if progress == MergeProgress::Done {
            // It has told what is dead.
            self.worth_compacting.notify();
        }
        Ok(progress)
    }

    /// Has the map tell exactly what is dead. All of it is read and written for that, which takes minutes where it is
    /// large. Roots go on meanwhile, and give back what was merged away. Nobody waits any longer once it `is_enough`; a
    /// merge that has begun then goes on in the background.
    pub(super) async fn merge_whole_map(
        self: &Rc<Self>,
        is_enough: impl Fn() -> bool,
    ) -> Result<(), VolumeError> {
        // First what is under way, so that there are never two copies more than are needed.
        self.checkpoint(Purpose::Ordinary).await?;
        self.merge_until(&is_enough).await?;
        if !is_enough() {
            self.checkpoint(Purpose::Ordinary).await?;
        }
        while !is_enough() && !self.map().is_exact() {
            let floor = self.checkpoints.merge_floor.get();
            let is_begun = self.map().begin_whole_merge(floor).await?;
            // Whoever merges in the background goes on with it, should nobody wait here any more.
            self.checkpoints.merges_due.set(true);
            self.changed.notify();
            self.merge_until(&is_enough).await?;
            if is_begun {
                break;
            }
        }
        if is_enough() {
            return Ok(());
        }
        // It gives back what was merged away, here or in the background.
        self.checkpoint(Purpose::Ordinary).await.map(drop)
    }

    /// Merges until there is nothing to merge, or it `is_enough`.
    async fn merge_until(&self, is_enough: &impl Fn() -> bool) -> Result<(), VolumeError> {
        while !is_enough() && self.merge_step().await? != MergeProgress::Idle {}
        match self.life.get() {
            Life::Serving => Ok(()),
            _ => Err(VolumeError::Closed),
        }
    }

    pub(crate) async fn checkpoint_now(self: &Rc<Self>) -> Result<(), VolumeError> {
        self.checkpoint(Purpose::Ordinary).await.map(|_| ())
    }

    /// Publishes a checkpoint; answers how many bands it freed. One at a time.
    pub(crate) async fn checkpoint(self: &Rc<Self>, purpose: Purpose) -> Result<usize, VolumeError> {
        loop {
            let changed = self.changed.changed();
            self.alive()?;
            if !self.checkpoints.running.replace(true) {
                break;
            }
            changed.await;
        }
        let result = self.run_checkpoint(purpose).await;
        self.checkpoints.running.set(false);
        self.worth_compacting.notify();
        self.changed.notify();
        self.pump.notify();
        result
    }

    async fn run_checkpoint(self: &Rc<Self>, purpose: Purpose) -> Result<usize, VolumeError> {
        let map = Rc::clone(self.map());
        self.checkpoints.begun_at.set(self.seams.env.now());
        // Left over from an attempt that failed.
        self.write_frozen(purpose).await?;
        let trims = self.space.trims.get();
        let capture = self.capture(purpose);
        self.write_frozen(purpose).await?;
        self.space.trims_known.set(trims);
        let floor = self.checkpoints.floor.get();
        self.checkpoints.merge_floor.set(floor);
        self.checkpoints.merges_due.set(true);
        // A hand-over and a takeover do not wait for merges, and no root for one that fails, as it does while a part of
        // the map lies on drives that are away.
        if purpose == Purpose::Ordinary
            && let Err(error) = map.merge_newest(floor).await
        {
            tracing::warn!(volume = %self.volume, %error, "map not merged");
        }
        self.alive()?;
        // No await from the snapshot to the choice of bands to free.
        let snapshot = map.snapshot();
        let freed = self.unreferenced(&capture);
        let unsettled = self.unsettled(&freed);
        let (expected_version, _) = self.root.get();
        let root = Root {
            cluster: self.identity.cluster,
            volume: self.volume,
            name: self.identity.name.clone(),
            size_bytes: self.size_bytes.get(),
            layer: self.layer,
            layers: vec![self.layer],
            geometry: self.geometry,
            epoch: self.epoch,
            root_version: expected_version + 1,
            counter_next: capture.counter_next,
            stripe_next: StripeNumber(capture.closed_through.0 + 1),
            complete: capture.closed_through,
            ended: self.ended.borrow().clone(),
            bands: capture
                .bands
                .into_iter()
                .filter(|band| freed.binary_search(&band.band.id).is_err())
                .collect(),
            map: snapshot,
        };
        let tables_from = map.next_run_number();
        let blocks = root.write(&map, ROOT_INLINE_MAX, ROOT_BLOCKS_MAX).await?;
        let pointer = self.write_root(blocks).await?;
        self.wait_closed(pointer.stripe).await?;
        let update = RootUpdate {
            volume: self.volume,
            epoch: self.epoch,
            expected_version,
            root: pointer,
            freed: freed.clone(),
            unsettled,
        };
        let version = self.publish(update, purpose).await?;
        self.root.set((version, Some(pointer)));
        self.checkpoints.tables_from.set(tables_from);
        for band in &freed {
            self.bands.borrow_mut().remove(band);
            map.forget(*band);
        }
        let counters = &self.counters;
        counters.checkpoints.add(1);
        counters.bands_freed.add(freed.len() as u64);
        if !freed.is_empty() {
            self.space.hope();
            self.space.freed.notify();
        }
        tracing::debug!(volume = %self.volume, version, stripe = %pointer.stripe, freed = freed.len(), "checkpoint");
        Ok(freed.len())
    }

    /// Everything a root says, as of one moment.
    fn capture(&self, purpose: Purpose) -> Capture {
        let frozen = self.map().freeze();
        debug_assert!(frozen, "what was frozen before has been written");
        self.checkpoints.bytes.set(0);
        self.checkpoints.zeroed.set(0);
        self.checkpoints.hides_garbage.set(false);
        let numbers = self.numbers.borrow();
        let closed_through = numbers.closed_through();
        let visible_below = self
            .checkpoints
            .zeroes_pending
            .borrow()
            .first()
            .copied()
            .unwrap_or(Sequence {
                epoch: self.epoch,
                counter: self.last_sequence().counter + 1,
            });
        let mut captures = self.checkpoints.captures.borrow_mut();
        if numbers.reappended() <= closed_through {
            // A replay from this capture starts above `closed_through`.
            while let Some((last, floor)) = captures.first().copied()
                && last <= closed_through
            {
                self.checkpoints
                    .floor
                    .set(self.checkpoints.floor.get().max(floor));
                captures.remove(0);
            }
        }
        captures.push((numbers.last(), visible_below));
        let held = self.bands.borrow();
        let over = held
            .values()
            .filter(|band| band.takes_no_more())
            .map(|band| band.id)
            .collect();
        let bands = held
            .values()
            .map(|band| {
                let writer = band.writer.borrow();
                let ours = band.band.borrow().epoch == self.epoch;
                let ended = !ours || band.phase.get() == Phase::Sealed || purpose == Purpose::Final;
                let state = if ended && !writer.has_open_stripes() {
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
            counter_next: self.last_sequence().counter + 1,
            bands,
            over,
        }
    }

    /// Bands that the next root does not need, and that nobody reads or has a write to in flight, in ascending order.
    ///
    /// Only those that were over at the capture: what was appended since may be a TRIM record, which the root's map
    /// does not have and only a replay of the band would find.
    fn unreferenced(&self, capture: &Capture) -> Vec<BandId> {
        let bands = self.bands.borrow();
        capture
            .over
            .iter()
            .filter_map(|band| bands.get(band))
            .filter(|band| band.is_idle())
            .filter(|band| !self.map().refers_to(band.id) || planted(Bug::FreeBandTooEarly))
            .map(|band| band.id)
            .collect()
    }

    /// Chunks of these bands that a write of unknown outcome may still reach.
    fn unsettled(&self, bands: &[BandId]) -> Vec<ChunkAddress> {
        bands
            .iter()
            .filter_map(|band| self.band(*band))
            .flat_map(|band| band.unsettled())
            .collect()
    }

    async fn write_frozen(self: &Rc<Self>, purpose: Purpose) -> Result<(), VolumeError> {
        loop {
            let written = match purpose {
                Purpose::Ordinary => self.map().write_frozen().await,
                // Somebody waits, and the next checkpoint but one looks at garbage again.
                Purpose::Final | Purpose::Takeover { .. } => self.map().write_frozen_unsurveyed().await,
            };
            match written {
                Ok(()) => return Ok(()),
                Err(MapError::Store(BlockError::NotReady | BlockError::Unknown)) => {
                    self.alive()?;
                    self.sleep(self.settings.retry).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes a root as one stripe of its own.
    async fn write_root(self: &Rc<Self>, blocks: Vec<Bytes>) -> Result<RootPointer, VolumeError> {
        loop {
            let changed = self.changed.changed();
            self.alive()?;
            match self.send_root(&blocks)? {
                None => self.changed_or_retry(changed).await,
                Some(reply) => match reply.wait().await {
                    Ok(pointer) => return Ok(pointer),
                    // Abandoned: the next attempt passes over the column that failed.
                    Err(_) => self.alive()?,
                },
            }
        }
    }

    /// Sends a root's stripe, if there is a place for it now.
    fn send_root(self: &Rc<Self>, blocks: &[Bytes]) -> Result<Option<RootReply>, VolumeError> {
        loop {
            let NextBand::Ready(band, skipped, transfer) = self.next_band(&self.internal) else {
                return Ok(None);
            };
            let plan = plan(&band, skipped, transfer, blocks.len(), 0);
            let Some(plan) = plan.filter(|plan| plan.blocks == blocks.len()) else {
                if band.writer.borrow().has_open_stripes() {
                    return Ok(None);
                }
                if band.writer.borrow().is_untouched() {
                    // No other band would take it either: its drives take short transfers.
                    let bytes = blocks.len() * BLOCK_BYTES;
                    return Err(MapError::RootTooLarge { bytes }.into());
                }
                // What is left of the band, or of its window, is too short for a root.
                self.retire(&self.internal);
                continue;
            };
            let reply = Reply::new();
            let work = blocks.iter().enumerate().map(|(index, data)| {
                let lba = Lba(ROOT_LBA_START.0 + index as u64);
                let sequence = self.next_sequence();
                BlockWork {
                    lba,
                    sequence,
                    crc: block_crc(self.volume, lba, sequence, data),
                    data: data.clone(),
                    target: Target::Root(Rc::clone(&reply)),
                    was_in: Vec::new(),
                }
            });
            if let Some(flight) = self.send_stripe(
                &self.internal,
                &band,
                skipped,
                plan,
                (work.collect(), List::new()),
            ) {
                self.spawn(flight);
            }
            return Ok(Some(reply));
        }
    }

    /// Waits until H has reached `stripe`.
    async fn wait_closed(&self, stripe: StripeNumber) -> Result<(), VolumeError> {
        loop {
            let changed = self.changed.changed();
            self.alive()?;
            if self.numbers.borrow().closed_through() >= stripe {
                return Ok(());
            }
            changed.await;
        }
    }

    async fn publish(&self, update: RootUpdate, purpose: Purpose) -> Result<u64, VolumeError> {
        let directory = &self.seams.directory;
        loop {
            self.alive()?;
            let answer = match purpose {
                Purpose::Ordinary | Purpose::Final => directory.publish_root(update.clone()).await,
                Purpose::Takeover { recovered, ended_at } => {
                    directory
                        .finish_takeover(update.clone(), recovered, ended_at)
                        .await
                }
            };
            match answer {
                Ok(version) => return Ok(version),
                Err(error) => {
                    if let Some(error) = self.directory_error(&error) {
                        return Err(error);
                    }
                    if error != DirectoryError::Unavailable {
                        tracing::warn!(volume = %self.volume, %error, "root not taken");
                    }
                    self.sleep(self.settings.retry * 5).await;
                }
            }
        }
    }

    /// Finishes what is in flight and publishes the final root.
    pub(crate) async fn finish(self: &Rc<Self>) -> Result<(), VolumeError> {
        loop {
            let changed = self.changed.changed();
            self.alive()?;
            let compacting = self.space.busy.get() || !self.copies.is_empty();
            if self.host.is_idle() && self.internal.is_idle() && !compacting {
                break;
            }
            self.changed_or_retry(changed).await;
        }
        self.return_unused().await;
        self.checkpoint(Purpose::Final).await.map(drop)
    }

    /// Whether every write that was sent has ended.
    pub(crate) fn is_drained(&self) -> bool {
        let bands = self.bands.borrow();
        bands.values().all(|band| band.sent.is_answered())
    }

    /// Chunks to which a write is still on its way, or may be: the next owner may free them, but not reuse them.
    pub(crate) fn unsettled_chunks(&self) -> Vec<ChunkAddress> {
        self.bands
            .borrow()
            .values()
            .flat_map(|band| band.unsettled())
            .collect()
    }
}
