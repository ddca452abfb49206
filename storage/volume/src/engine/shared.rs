//! The state that all components of an engine share: identity, lifecycle, band table and page map.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::{Band, ChunkAddress, EpochGrant, Geometry, Tier};
use weft_proto::compression::Compression;
use weft_proto::id::{BandId, Epoch, LayerId, VolumeId};
use weft_proto::units::BLOCK_BYTES;

use super::base::BaseState;
use super::checkpoint::CheckpointState;
use super::compaction::CompactionState;
use super::encryption::Encryption;
use super::health::Health;
use super::lease::LeaseState;
use super::read::ReadState;
use super::rebuild::RebuildState;
use super::recovery::RecoveryState;
use super::salvage::SalvageState;
use super::scrub::ScrubState;
use super::sharing::SharingState;
use super::snapshots::SnapshotState;
use super::space::Space;
use super::tiers::Tiers;
use super::write::WriteState;
use crate::band::{BandState, Phase};
use crate::error::VolumeError;
use crate::map::PageMap;
use crate::metrics::Counters;
use crate::scheduler::Scheduler;
use crate::seams::{DirectoryError, Seams};
use crate::settings::{Settings, VolumeIdentity};
use crate::sync::{Changed, Notify, timeout_at};

/// The lifecycle state of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Recovering, or the first root is not yet committed.
    Opening,
    /// Accepts host commands.
    Serving,
    /// Finishes accepted commands and refuses new ones.
    Quiescing,
    /// Stopped: quiesced, aborted, or failed.
    Closed,
    /// Stopped at once, because the epoch has ended or the drives refuse this incarnation.
    Fenced,
}

/// State that all tasks of one engine share, and the private state of each component.
pub(crate) struct Core {
    pub(crate) deps: Seams,
    pub(crate) settings: Settings,
    pub(crate) identity: VolumeIdentity,
    pub(crate) volume: VolumeId,
    pub(crate) layer: LayerId,
    pub(crate) epoch: Epoch,
    pub(crate) geometry: Geometry,
    pub(crate) size_bytes: Cell<u64>,
    state: Cell<State>,
    /// The error that closed the engine, if one did.
    failure: OnceCell<VolumeError>,
    /// Notified on every change that a task may wait for: bands, drive health, `state`, stripe completions, space.
    pub(crate) changed: Rc<Notify>,
    /// Notified when the engine quiesces or stops, for those who must not be woken by every stripe.
    pub(crate) ended: Rc<Notify>,
    map: OnceCell<Rc<PageMap>>,
    /// The volume's bands, of all epochs.
    pub(crate) bands: RefCell<BTreeMap<BandId, Rc<BandState>>>,
    /// The [`BandState::order`] of the youngest band.
    pub(crate) bands_opened: Cell<u64>,
    pub(crate) counters: Counters,

    pub(crate) write: WriteState,
    pub(crate) read: ReadState,
    pub(crate) checkpoint: CheckpointState,
    pub(crate) compaction: CompactionState,
    pub(crate) recovery: RecoveryState,
    pub(crate) rebuild: RebuildState,
    pub(crate) salvage: SalvageState,
    pub(crate) scrub: ScrubState,
    pub(crate) snapshots: SnapshotState,
    pub(crate) base: BaseState,
    pub(crate) sharing: SharingState,
    pub(crate) encryption: Encryption,
    pub(crate) compression: Cell<Compression>,
    pub(crate) health: Health,
    pub(crate) lease: LeaseState,
    /// The value for the volume's own pool, not its fast pool.
    pub(crate) space: Space,
    pub(crate) tiers: Tiers,
    pub(crate) read_cache: Option<Rc<crate::read_cache::ReadCache>>,
    pub(crate) scheduler: Rc<Scheduler>,
}

/// A block of zeroes, for padding and for reads of unwritten blocks.
pub(crate) static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

impl Core {
    pub(crate) fn new(
        deps: Seams,
        settings: Settings,
        identity: VolumeIdentity,
        grant: &EpochGrant,
    ) -> Rc<Self> {
        Rc::new(Self {
            write: WriteState::new(&settings, grant.geometry),
            read: ReadState::new(),
            checkpoint: CheckpointState::new(grant),
            compaction: CompactionState::new(),
            recovery: RecoveryState::new(grant),
            rebuild: RebuildState::default(),
            salvage: SalvageState::default(),
            scrub: ScrubState::default(),
            snapshots: SnapshotState::default(),
            base: BaseState::default(),
            sharing: SharingState::default(),
            encryption: Encryption::default(),
            compression: Cell::new(settings.compression),
            health: Health::default(),
            lease: LeaseState::default(),
            space: Space::default(),
            tiers: Tiers::default(),
            read_cache: deps.drives.read_cache(),
            scheduler: deps.env.scheduler(),
            deps,
            settings,
            identity,
            volume: grant.volume,
            layer: grant.layer,
            epoch: grant.epoch,
            geometry: grant.geometry,
            size_bytes: Cell::new(grant.size_bytes),
            state: Cell::new(State::Opening),
            failure: OnceCell::new(),
            changed: Rc::default(),
            ended: Rc::default(),
            map: OnceCell::new(),
            bands: RefCell::default(),
            bands_opened: Cell::new(0),
            counters: Counters::default(),
        })
    }

    pub(crate) fn state(&self) -> State {
        self.state.get()
    }

    /// Starts to accept host commands, once the first root is committed.
    pub(crate) fn start_serving(&self) {
        self.state.set(State::Serving);
        self.changed.notify();
    }

    /// Refuses new host commands, and lets background work wind down.
    pub(crate) fn start_quiescing(&self) {
        self.state.set(State::Quiescing);
        self.wake_all();
    }

    /// Wakes every task, after a change that concerns all of them.
    fn wake_all(&self) {
        self.ended.notify();
        self.changed.notify();
        self.compaction.wake();
        self.write.wake();
    }

    /// Installs the page map while the volume is being opened.
    pub(crate) fn set_map(&self, map: Rc<PageMap>) {
        assert!(self.map.set(map).is_ok(), "an engine is opened once");
    }

    /// Returns the page map, or `None` before it is loaded.
    pub(crate) fn try_map(&self) -> Option<&Rc<PageMap>> {
        self.map.get()
    }

    pub(crate) fn map(&self) -> &Rc<PageMap> {
        self.map.get().expect("the map is loaded before anything uses it")
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.deps.env.spawn(Box::pin(task));
    }

    /// Spawns a task that holds its own reference to the engine.
    pub(crate) fn spawn_with<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        task: impl FnOnce(Rc<Self>) -> F,
    ) {
        self.spawn(task(Rc::clone(self)));
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        let deadline = self.deps.env.now().after(duration);
        self.deps.env.sleep_until(deadline).await;
    }

    /// Waits for `changed` or for the retry interval, for conditions that can change without a notification.
    pub(crate) async fn changed_or_retry(&self, changed: Changed) {
        let deadline = self.deps.env.now().after(self.settings.retry);
        let _ = timeout_at(&*self.deps.env, deadline, Box::pin(changed)).await;
    }

    /// Whether the engine has stopped for good.
    pub(crate) fn is_stopped(&self) -> bool {
        matches!(self.state(), State::Closed | State::Fenced)
    }

    /// Fails if the engine has stopped. Every wait loop checks this.
    pub(crate) fn check_running(&self) -> Result<(), VolumeError> {
        match self.state() {
            State::Opening | State::Serving | State::Quiescing => Ok(()),
            State::Closed => Err(self.failure.get().cloned().unwrap_or(VolumeError::Closed)),
            State::Fenced => Err(VolumeError::Fenced),
        }
    }

    /// Completes when the engine is quiescing or has stopped.
    pub(crate) async fn stopped_serving(&self) {
        loop {
            let changed = self.changed.changed();
            if self.state() != State::Serving {
                return;
            }
            changed.await;
        }
    }

    pub(crate) fn band(&self, id: BandId) -> Option<Rc<BandState>> {
        self.bands.borrow().get(&id).cloned()
    }

    /// Adds a band of this or an earlier epoch to the band table. `tier` is its tier, if that is known.
    pub(crate) fn add_band(&self, tier: Option<Tier>, band: Band, phase: Phase) -> Rc<BandState> {
        let order = self.bands_opened.get() + 1;
        self.bands_opened.set(order);
        let state = BandState::new(band, phase, order);
        self.classify(&state, tier);
        self.bands.borrow_mut().insert(state.id, Rc::clone(&state));
        state
    }

    /// Stops the engine because the directory or a drive reports that the epoch has ended.
    pub(crate) fn fence(&self) {
        if !self.is_stopped() {
            tracing::warn!(volume = %self.volume, epoch = %self.epoch, "volume fenced by a newer epoch or a drive; engine stopped");
            self.stop(State::Fenced);
        }
    }

    /// Stops the engine because it cannot continue safely. [`Self::check_running`] returns `error` from then on.
    pub(crate) fn fail(&self, error: &VolumeError) {
        if !self.is_stopped() {
            tracing::error!(volume = %self.volume, epoch = %self.epoch, %error, "engine stopped; the volume serves no I/O");
            self.failure.get_or_init(|| error.clone());
            self.stop(State::Closed);
        }
    }

    /// Enters a final state. All queued work and all later commands fail.
    pub(crate) fn stop(&self, state: State) {
        self.state.set(state);
        self.write.fail_queued();
        self.wake_all();
    }

    /// Fences the engine and returns [`VolumeError::Fenced`] if `error` means that the epoch has ended.
    pub(crate) fn check_epoch_ended(&self, error: &DirectoryError) -> Option<VolumeError> {
        match error {
            DirectoryError::Stale { .. }
            | DirectoryError::RootConflict { .. }
            | DirectoryError::NoSuchVolume => {
                self.fence();
                Some(VolumeError::Fenced)
            }
            DirectoryError::BandChanged { .. }
            | DirectoryError::NoSpace
            | DirectoryError::TooFewDomains { .. }
            | DirectoryError::Unavailable => None,
        }
    }

    /// Returns the volume's size in 4 KiB blocks.
    pub(crate) fn size_blocks(&self) -> u64 {
        self.size_bytes.get() / BLOCK_BYTES as u64
    }

    /// Whether the engine is being quiesced for a planned move or a clean stop.
    pub(crate) fn is_quiescing(&self) -> bool {
        self.state() == State::Quiescing
    }

    /// Whether the engine accepts new host commands.
    pub(crate) fn is_serving(&self) -> bool {
        self.state() == State::Serving
    }

    /// Whether the engine accepts a new read or write of a host.
    #[inline]
    pub(crate) fn takes_commands(&self) -> bool {
        self.is_serving() && !self.encryption.is_locked()
    }

    /// Whether every write that was submitted to a drive has completed.
    pub(crate) fn is_drained(&self) -> bool {
        let bands = self.bands.borrow();
        bands.values().all(|band| band.sent.is_drained())
    }

    /// Returns the chunks that a write may still reach. The next owner may free them, but must not reuse them.
    pub(crate) fn in_doubt_chunks(&self) -> Vec<ChunkAddress> {
        self.bands
            .borrow()
            .values()
            .flat_map(|band| band.in_doubt_chunks())
            .collect()
    }

    /// Returns the bands that take no more appends.
    pub(crate) fn sealed_bands(&self) -> Vec<Band> {
        let bands = self.bands.borrow();
        bands
            .values()
            .filter(|band| band.is_closed())
            .map(|band| Band::clone(&band.band.borrow()))
            .collect()
    }

    /// Fails unless the engine accepts host commands.
    pub(crate) fn check_serving(&self) -> Result<(), VolumeError> {
        match self.state() {
            State::Serving => Ok(()),
            State::Opening | State::Quiescing | State::Closed => Err(VolumeError::Closed),
            State::Fenced => Err(VolumeError::Fenced),
        }
    }

    /// Returns the drive space that the volume's bands occupy, in bytes.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.bands
            .borrow()
            .values()
            .map(|band| band.band.borrow().chunk_size.bytes() * u64::from(band.geometry.n()))
            .sum()
    }
}
