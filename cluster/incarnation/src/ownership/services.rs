//! Carries out the data services that the map requests for a served volume: snapshots, flattening, compression, key changes
//! (`docs/design/snapshots.md`), and de-duplication.
//!
//! Each service has a task that lives as long as the engine serves. No task is ever cancelled, since a task may be in the
//! middle of a checkpoint.

mod points;
mod sharing;
mod store;

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, join, select};
use weft_block::{BlockError, Io};
use weft_buffer::Bytes;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::map::{Owner, Volume};
use weft_state::services::{self, ServiceCommand, Snapshot, SnapshotState, WrappedKey};
use weft_state::{ClusterMap, Feature};
use weft_volume::dedup::Blocks;
use weft_volume::engine::{Engine, Opening};
use weft_volume::map::Changes;
use weft_volume::scheduler::Class;
use weft_volume::seams::{Base, Cipher};

use super::{Ownership, describe};
use crate::published::Subscriber;

/// Longest time for which a volume's writes are held while the other volumes of a snapshot group are cut.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// Pause before work that has failed is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Pause between two polls for a missing cluster key. It is short, because hosts are waiting.
const KEY_RETRY: Duration = Duration::from_millis(100);

/// What volumes need from outside their owner: other volumes' snapshots, and cluster keys. No call waits.
pub trait Resources {
    /// Returns a reader of a clone's base, or `None` if the base does not exist.
    fn base(&self, base: &services::Base) -> Option<Rc<dyn Base>>;
    /// Returns the base of `clone` in the form in which the clone's filters store blocks.
    fn below_filters(&self, _clone: &Volume, base: Rc<dyn Base>) -> Rc<dyn Base> {
        base
    }
    /// Returns the cipher of an encrypted volume, or `None` if this node lacks the volume's cluster key.
    fn cipher(&self, volume: &Volume) -> Option<Rc<dyn Cipher>>;
    /// Wraps a volume's key with another cluster key. Returns `None` unless this node has both cluster keys.
    fn rewrap(&self, volume: &Volume, cluster_key: &str) -> Option<WrappedKey>;
    /// Returns access to the blocks of a volume, whichever node serves the volume. `None` if this node cannot provide
    /// access.
    fn blocks(&self, _volume: VolumeId) -> Option<Rc<dyn Blocks>> {
        None
    }

    /// Returns a page of the blocks in which two snapshots of a store may differ, or `None` if the store does not respond.
    fn store_changes(
        &self,
        _since: &services::Base,
        _until: &services::Base,
        _from: Lba,
    ) -> LocalBoxFuture<'static, Option<Changes>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns the memory budget, in bytes, for the lists of one de-duplication pass.
    fn dedup_memory_bytes(&self) -> usize {
        0
    }

    /// Returns this thread's part of the node's read cache, or `None` without a read cache.
    fn read_cache(&self) -> Option<Rc<weft_volume::read_cache::ReadCache>> {
        None
    }
}

/// One epoch of one volume.
#[derive(Clone)]
struct Served {
    ownership: Rc<Ownership>,
    volume: VolumeId,
    owner: Owner,
    engine: Engine,
}

impl Ownership {
    /// Configures a volume that is about to open with its base, its encryption and any pending revert.
    pub(super) fn prepare_services(&self, opening: &Opening, volume: &Volume) {
        let services = &volume.services;
        if let Some(base) = &services.cloned_from() {
            let resources = &self.parts.resources;
            let reached = resources
                .base(base)
                .map(|base| resources.below_filters(volume, base));
            opening.set_base(reached.unwrap_or_else(|| Rc::new(Missing(base.size_bytes))));
        }
        if services.is_encrypted() {
            opening.encrypt();
        }
        if let Some(revert) = services.pending_revert() {
            opening.revert(revert.request, revert.snapshot);
        }
    }

    /// Unlocks an opened volume if its key is available, and starts the tasks of its data services.
    pub(super) fn start_services(self: &Rc<Self>, volume: VolumeId, owner: Owner, engine: &Engine) {
        let served = Served {
            ownership: Rc::clone(self),
            volume,
            owner,
            engine: engine.clone(),
        };
        if let Some(found) = served.found(&self.map()) {
            served.unlock(found);
            served.connect_store(found);
            engine.set_compression(found.services.compression);
        }
        self.spawn(served.clone().follow_snapshots());
        self.spawn(served.clone().follow_base());
        self.spawn(served.clone().follow_sharing());
        self.spawn(served.clone().run_passes());
        self.spawn(served.clone().follow_compression());
        self.spawn(served.clone().count_old_points());
        self.spawn(served.follow_key());
    }
}

/// Stands in for a base that a recovery has not found. The field is the base's size in bytes. Every read fails.
struct Missing(u64);

impl Base for Missing {
    fn blocks(&self) -> u64 {
        self.0 / BLOCK_BYTES as u64
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        Io::ready(Err(BlockError::Unrecovered { start: range.start }))
    }

    fn allocated(&self, _: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        Box::pin(std::future::ready(None))
    }
}

impl Served {
    /// Returns the volume's entry in `map`, unless the map is outdated or names another owner or epoch.
    fn found<'a>(&self, map: &'a ClusterMap) -> Option<&'a Volume> {
        let found = map.volumes.get(&self.volume).filter(|_| map.outdated.is_none());
        found.filter(|found| found.phase.owner() == Some(self.owner))
    }

    /// Waits for a map that this task has not seen yet. Returns `None` once the engine no longer serves.
    async fn next_map(&self, maps: &mut Subscriber<Arc<ClusterMap>>) -> Option<Arc<ClusterMap>> {
        select(pin!(maps.changed()), pin!(self.engine.ended())).await;
        self.engine.is_serving().then(|| maps.borrow_and_update().clone())
    }

    /// Passes the volume's description from `map` to the engine, which records it in the next root.
    fn describe(&self, map: &ClusterMap, found: &Volume) {
        self.engine.describe(describe(map, found));
    }

    async fn propose(&self, command: ServiceCommand) {
        if let Err(refusal) = self.ownership.propose(command.into()).await {
            tracing::debug!(volume = %self.volume, %refusal, "the metadata service refused the owner's report");
        }
    }

    async fn follow_compression(self) {
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        while let Some(map) = self.next_map(&mut maps).await {
            if let Some(found) = self.found(&map) {
                self.engine.set_compression(found.services.compression);
            }
        }
    }

    async fn follow_snapshots(self) {
        let (volume, epoch) = (self.volume, self.owner.epoch);
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        // The map may lag behind this task's own reports.
        let mut handled: BTreeSet<SnapshotId> = BTreeSet::new();
        while let Some(map) = self.next_map(&mut maps).await {
            let Some(found) = self.found(&map) else { continue };
            if map.supports(Feature::SnapshotChanges) {
                self.engine.share_root_tables();
            }
            let (services, known) = (&found.services, self.engine.snapshots());
            let mut deleted = known
                .keys()
                .filter(|id| !services.snapshots.contains_key(id))
                .peekable();
            if deleted.peek().is_some() {
                // Update the description first: a root must not list a snapshot that the root's layers lack.
                self.describe(&map, found);
                deleted.for_each(|id| self.engine.delete_snapshot(*id));
            }
            let request = self.engine.reverted();
            if services
                .pending_revert()
                .is_some_and(|revert| revert.request == request)
            {
                self.propose(ServiceCommand::ConfirmRevert {
                    volume,
                    epoch,
                    request,
                })
                .await;
            }
            handled.retain(|id| services.snapshots.contains_key(id));
            for (id, snapshot) in &services.snapshots {
                let is_open = !matches!(snapshot.state, SnapshotState::Confirmed | SnapshotState::Ready);
                if is_open && handled.insert(*id) {
                    let is_taken = known.contains_key(id) || self.take(*id, snapshot).await;
                    let snapshot = *id;
                    match is_taken {
                        true => {
                            self.propose(ServiceCommand::ConfirmSnapshot {
                                volume,
                                epoch,
                                snapshot,
                            })
                            .await
                        }
                        // The next owner confirms or aborts the snapshot.
                        false if !self.engine.is_serving() => return,
                        false => {
                            self.propose(ServiceCommand::AbortSnapshot {
                                volume,
                                epoch,
                                snapshot,
                            })
                            .await
                        }
                    }
                }
            }
        }
    }

    /// Takes a snapshot that the engine does not have. Returns whether a root names the snapshot.
    async fn take(&self, id: SnapshotId, snapshot: &Snapshot) -> bool {
        let is_wanted = || self.state_of(&self.ownership.map(), id).is_some();
        // In any other state an earlier owner has cut the snapshot, and that point in time cannot be captured again.
        if snapshot.state != SnapshotState::Requested || !is_wanted() {
            return false;
        }
        let map = self.ownership.map();
        self.found(&map)
            .into_iter()
            .for_each(|found| self.describe(&map, found));
        if self.engine.cut_snapshot(id).is_err() || snapshot.group.is_some() && !self.hold_for_group(id).await
        {
            return false;
        }
        while self.engine.is_serving() && is_wanted() {
            match self.engine.complete_snapshot(id).await {
                Ok(()) => return true,
                Err(error) => tracing::warn!(volume = %self.volume, %error, "cannot complete a snapshot yet"),
            }
            self.ownership.sleep(RETRY).await;
        }
        false
    }

    fn state_of(&self, map: &ClusterMap, id: SnapshotId) -> Option<SnapshotState> {
        Some(self.found(map)?.services.snapshots.get(&id)?.state)
    }

    /// Holds the volume's writes, right after its cut, until every volume of the snapshot group is cut. Returns whether the
    /// group was cut within `HOLD_MAX`.
    async fn hold_for_group(&self, snapshot: SnapshotId) -> bool {
        let (volume, epoch) = (self.volume, self.owner.epoch);
        let _hold = (!planted(Bug::GroupDoesNotHold)).then(|| self.engine.hold_writes());
        let is_cut = async {
            let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
            while let Some(map) = self.next_map(&mut maps).await {
                match self.state_of(&map, snapshot) {
                    Some(SnapshotState::Requested | SnapshotState::Held(_)) => {}
                    state => return state == Some(SnapshotState::Cut),
                }
            }
            false
        };
        let reported = self.propose(ServiceCommand::HoldSnapshot {
            volume,
            epoch,
            snapshot,
        });
        match select(pin!(join(reported, is_cut)), pin!(self.ownership.sleep(HOLD_MAX))).await {
            Either::Left((((), is_cut), _)) => is_cut,
            Either::Right(_) => false,
        }
    }

    async fn follow_base(self) {
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        while let Some(map) = self.next_map(&mut maps).await {
            if self
                .found(&map)
                .is_some_and(|found| found.services.cloned_from().is_none())
            {
                return;
            }
            drop(map);
            if self.flatten().await {
                let confirm = ServiceCommand::ConfirmFlatten {
                    volume: self.volume,
                    epoch: self.owner.epoch,
                };
                return self.propose(confirm).await;
            }
        }
    }

    /// Flattens the clone for as long as the map requests flattening. Returns whether the flattening has finished.
    async fn flatten(&self) -> bool {
        // `None` once the map no longer requests flattening. `Some(true)` if the leader started the flattening to close a
        // gap.
        let request = || {
            let map = self.ownership.map();
            let services = &self.found(&map)?.services;
            services
                .cloned_from()?
                .is_flattening
                .then_some(services.flattening.closes_gap)
        };
        let mut logged = None;
        while self.engine.is_serving()
            && let Some(closes_gap) = request()
        {
            let is_wanted = || request() == Some(closes_gap);
            let class = if closes_gap {
                Class::Healing
            } else {
                Class::Transfer
            };
            match self.engine.flatten_while(&is_wanted, class).await {
                Ok(true) => return true,
                Ok(false) => continue,
                Err(error) if logged.as_ref() != Some(&error) && self.engine.is_serving() => {
                    tracing::warn!(volume = %self.volume, %error, "cannot flatten the clone yet");
                    logged = Some(error);
                }
                Err(_) => {}
            }
            self.ownership.sleep(RETRY).await;
        }
        false
    }

    fn unlock(&self, found: &Volume) {
        if self.engine.is_locked()
            && let Some(cipher) = self.ownership.parts.resources.cipher(found)
        {
            self.engine.unlock(cipher);
        }
    }

    async fn follow_key(self) {
        let (volume, epoch) = (self.volume, self.owner.epoch);
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        while self.engine.is_serving() {
            let map = maps.borrow_and_update().clone();
            let mut is_waiting = false;
            if let Some(found) = self.found(&map) {
                let Some(key) = found.services.own_key().cloned() else {
                    return;
                };
                self.unlock(found);
                is_waiting = self.engine.is_locked();
                if found.services.is_rewrapping() {
                    self.describe(&map, found);
                    match self.engine.checkpoint().await {
                        Ok(()) => {
                            self.propose(ServiceCommand::ConfirmKey { volume, epoch, key })
                                .await
                        }
                        Err(_) => is_waiting = true,
                    }
                } else if let Some(current) = map.cluster_key.as_ref().filter(|id| **id != key.cluster_key) {
                    match self.ownership.parts.resources.rewrap(found, current) {
                        Some(key) => self.propose(ServiceCommand::Rewrap { volume, epoch, key }).await,
                        None => is_waiting = true,
                    }
                }
            }
            match is_waiting {
                true => self.ownership.sleep(KEY_RETRY).await,
                false => drop(self.next_map(&mut maps).await),
            }
        }
    }
}
