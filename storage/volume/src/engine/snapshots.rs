//! Snapshots: taking, reading, comparing and deleting them, and reverting to one (`docs/design/snapshots.md`).
//!
//! ```text
//! cut (no await) ─► the writes below the cut end ─► complete ─► a root names it
//! ```
//!
//! A snapshot exists once a root names it. After a crash before that, its layer is joined to the one above again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::id::{Sequence, SnapshotId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::checkpoint::{self, Purpose};
use super::shared::Core;
use super::{Engine, Opening, base, read, write};
use crate::error::VolumeError;
use crate::map::{Changes, Differences, Neighbours};
use crate::sync::started;

/// State of snapshots, besides the layers of the map.
#[derive(Default)]
pub(crate) struct SnapshotState {
    /// The first sequence above the cut of each snapshot that is not complete.
    cuts: RefCell<BTreeMap<SnapshotId, Sequence>>,
    /// The request and the snapshot of the revert to carry out while the volume opens.
    revert: Cell<Option<(u64, SnapshotId)>>,
    /// What each snapshot alone held when that was last counted.
    exclusive: RefCell<BTreeMap<SnapshotId, Counted>>,
}

#[derive(Clone)]
struct Counted {
    neighbours: Neighbours,
    /// [`host_changes`] at the time.
    changes: u64,
    blocks: u64,
}

/// Returns a counter that rises with each write and TRIM of a host.
pub(crate) fn host_changes(core: &Core) -> u64 {
    core.counters.user_bytes.get() + core.space.trims()
}

/// Carries out the revert that was ordered, unless an earlier epoch has. Returns whether it did.
pub(crate) fn revert(core: &Core) -> Result<bool, VolumeError> {
    let order = core.snapshots.revert.get();
    let Some((request, snapshot)) = order.filter(|(request, _)| *request != core.map().reverted()) else {
        return Ok(false);
    };
    match core.map().revert(request, snapshot, write::next_sequence(core)) {
        true => Ok(true),
        false => Err(VolumeError::NoSuchSnapshot { snapshot }),
    }
}

/// Frees the blocks that only deleted snapshots held, where reverts have left several histories on their layers.
pub(crate) async fn free_hidden_blocks(core: &Rc<Core>) -> Result<(), VolumeError> {
    for layer in core.map().hidden_branches() {
        let mut from = 0;
        while let Some(next) = core
            .map()
            .drop_exclusive(&layer, from..core.size_blocks())
            .await?
        {
            from = next;
            core.check_serving()?;
            checkpoint::run(core, Purpose::Ordinary).await?;
        }
        if from > 0 {
            core.map().request_merge(&layer);
            checkpoint::request(core);
        }
    }
    Ok(())
}

impl Opening {
    /// Has the volume open with the contents of `snapshot`. A `request`, which is not 0, is carried out only once.
    pub fn revert(&self, request: u64, snapshot: SnapshotId) {
        self.core().snapshots.revert.set(Some((request, snapshot)));
    }
}

/// Keeps new host writes waiting until it is dropped.
#[must_use]
pub struct WriteHold(Rc<Core>);

impl Drop for WriteHold {
    fn drop(&mut self) {
        write::release(&self.0);
    }
}

impl Engine {
    /// Begins a snapshot, which holds every write that has arrived so far and none that arrives later. Hosts do not wait.
    /// [`Self::complete_snapshot`] or [`Self::delete_snapshot`] has to follow.
    ///
    /// # Panics
    /// If the volume has this snapshot already.
    pub fn cut_snapshot(&self, snapshot: SnapshotId) -> Result<(), VolumeError> {
        let core = &self.0;
        core.check_serving()?;
        let next = write::next_sequence(core);
        core.map().cut(snapshot, next);
        core.snapshots.cuts.borrow_mut().insert(snapshot, next);
        Ok(())
    }

    /// Keeps later writes from taking effect, so that other volumes can be cut at the same point. One hold at a time.
    pub fn hold_writes(&self) -> WriteHold {
        write::hold(&self.0);
        WriteHold(Rc::clone(&self.0))
    }

    /// Waits for the writes below the cut, and publishes a root that names the snapshot. It may be called again.
    ///
    /// # Errors
    /// The engine has stopped, the root could not be written, or the snapshot was deleted meanwhile.
    pub fn complete_snapshot(&self, snapshot: SnapshotId) -> LocalBoxFuture<'_, Result<(), VolumeError>> {
        let core = &self.0;
        async move {
            let cut = core.snapshots.cuts.borrow().get(&snapshot).copied();
            if let Some(cut) = cut {
                write::wait_for_writes_below(core, cut).await?;
                core.map().complete(snapshot);
                core.snapshots.cuts.borrow_mut().remove(&snapshot);
            }
            // No checkpoint may follow the final one of a planned move.
            core.check_serving()?;
            checkpoint::run(core, Purpose::Ordinary).await?;
            check_exists(core, snapshot)
        }
        .boxed_local()
    }

    /// Deletes a snapshot, if it exists. Its space returns in the background.
    pub fn delete_snapshot(&self, snapshot: SnapshotId) {
        let core = &self.0;
        core.map().release(snapshot);
        core.snapshots.cuts.borrow_mut().remove(&snapshot);
        core.snapshots.exclusive.borrow_mut().remove(&snapshot);
        core.space.note_release(core.deps.env.now());
        checkpoint::request(core);
    }

    /// Returns the snapshots, each with whether it is complete.
    #[must_use]
    pub fn snapshots(&self) -> BTreeMap<SnapshotId, bool> {
        self.0.map().snapshots()
    }

    /// Returns the request of the last [`Opening::revert`] that was carried out, or 0.
    #[must_use]
    pub fn reverted(&self) -> u64 {
        self.0.map().reverted()
    }

    /// Returns a snapshot as a read-only device of `size_bytes`, the size that the volume had.
    #[must_use]
    pub fn snapshot_device(&self, snapshot: SnapshotId, size_bytes: u64) -> Device {
        let info = DeviceInfo {
            blocks: size_bytes / BLOCK_BYTES as u64,
            ..self.info()
        };
        Rc::new(SnapshotDevice {
            core: Rc::clone(&self.0),
            snapshot,
            info,
        })
    }

    /// Returns a page of the blocks from `from` on that were written or trimmed between the snapshot `since` and `until`,
    /// which is a snapshot or, for `None`, the volume. Without `since`, the blocks are those that may have data.
    ///
    /// # Errors
    /// A snapshot does not exist, or part of the map or a clone's base is not available.
    pub fn changes(
        &self,
        since: Option<SnapshotId>,
        until: Option<SnapshotId>,
        from: Lba,
    ) -> LocalBoxFuture<'_, Result<Changes, VolumeError>> {
        let core = &self.0;
        async move {
            core.check_serving()?;
            let inherits = since.is_none() && core.map().has_base();
            let own = core
                .map()
                .changes(since, until, from.0..core.size_blocks())
                .await?;
            let inherited = match inherits {
                true => base::allocated(core, from).await?,
                false => Changes::default(),
            };
            // An owner that has been replaced knows nothing of later writes, and its map blocks may have been reused.
            super::lease::wait_until_valid(core).await?;
            for snapshot in since.into_iter().chain(until) {
                check_exists(core, snapshot)?;
            }
            Ok(own.ok_or(VolumeError::Closed)?.union(inherited))
        }
        .boxed_local()
    }

    /// Returns a page of what turns a copy of the snapshot `since` into the snapshot `until`, from `from` on. Without `since`
    /// the copy may hold anything, so the page covers every block.
    pub fn differences(
        &self,
        since: Option<SnapshotId>,
        until: SnapshotId,
        from: Lba,
    ) -> LocalBoxFuture<'_, Result<Differences, VolumeError>> {
        let core = &self.0;
        async move {
            let Some(since) = since else {
                let data = self.changes(None, Some(until), from).await?;
                let count = core.size_blocks().saturating_sub(from.0);
                let ranges = vec![LbaRange { start: from, count }];
                return Ok(Differences::split(Changes { ranges, next: None }, data));
            };
            core.check_serving()?;
            let page = core
                .map()
                .differences(since, until, from.0..core.size_blocks())
                .await?;
            super::lease::wait_until_valid(core).await?;
            check_exists(core, since)?;
            check_exists(core, until)?;
            page.ok_or(VolumeError::Closed)
        }
        .boxed_local()
    }

    /// Returns the data that only `snapshot` holds, in bytes after compression: what its deletion would turn into garbage. It reads the map
    /// of the snapshot's layer, unless nothing has changed since the last call.
    ///
    /// # Errors
    /// The snapshot does not exist, or part of the map is on offline drives.
    pub fn exclusive_bytes(&self, snapshot: SnapshotId) -> LocalBoxFuture<'_, Result<u64, VolumeError>> {
        let core = &self.0;
        async move {
            loop {
                core.check_serving()?;
                let neighbours = core.map().neighbours(snapshot);
                let neighbours = neighbours.ok_or(VolumeError::NoSuchSnapshot { snapshot })?;
                let changes = if neighbours.has_top { host_changes(core) } else { 0 };
                let known = core.snapshots.exclusive.borrow().get(&snapshot).cloned();
                let known = known.filter(|known| known.neighbours == neighbours && known.changes == changes);
                let blocks = match known {
                    Some(known) => Some(known.blocks),
                    None => {
                        core.map()
                            .exclusive_blocks(&neighbours, core.size_blocks())
                            .await?
                    }
                };
                if let Some(blocks) = blocks.filter(|_| core.map().has_snapshot(snapshot)) {
                    let counted = Counted {
                        neighbours,
                        changes,
                        blocks,
                    };
                    core.snapshots.exclusive.borrow_mut().insert(snapshot, counted);
                    return Ok(blocks * BLOCK_BYTES as u64);
                }
            }
        }
        .boxed_local()
    }

    /// Returns the data that only the `deleted` snapshots hold, after compression and without shared blocks.
    ///
    /// # Errors
    /// `NoSuchSnapshot`, or the map cannot be read.
    pub fn freed_bytes(
        &self,
        deleted: std::collections::BTreeSet<SnapshotId>,
    ) -> LocalBoxFuture<'_, Result<u64, VolumeError>> {
        let core = &self.0;
        async move {
            loop {
                core.check_serving()?;
                deleted
                    .iter()
                    .try_for_each(|snapshot| check_exists(core, *snapshot))?;
                if let Some(bytes) = core.map().freed_bytes(&deleted, core.size_blocks()).await? {
                    return Ok(bytes.next_multiple_of(BLOCK_BYTES as u64));
                }
            }
        }
        .boxed_local()
    }
}

fn check_exists(core: &Core, snapshot: SnapshotId) -> Result<(), VolumeError> {
    let exists = core.map().has_snapshot(snapshot);
    exists
        .then_some(())
        .ok_or(VolumeError::NoSuchSnapshot { snapshot })
}

/// A snapshot as a block device.
struct SnapshotDevice {
    core: Rc<Core>,
    snapshot: SnapshotId,
    info: DeviceInfo,
}

impl BlockDevice for SnapshotDevice {
    fn info(&self) -> DeviceInfo {
        self.info
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        if let Err(error) = self.info.check_read(range) {
            return Io::ready(Err(error));
        }
        if !self.core.takes_commands() {
            return Io::ready(Err(BlockError::NotReady));
        }
        let (core, snapshot) = (Rc::clone(&self.core), self.snapshot);
        let arrived = core.deps.env.recent();
        // The bytes count where a clone or a member of a store is served, and may be those of its background work.
        core.scheduler.note_arrival(arrived, 0);
        started(async move {
            let read = read::read_view(&core, Some(snapshot), range).await;
            // A degraded read looks its block up again, and in a joined layer may have found a later version.
            let result = check_exists(&core, snapshot).and(read);
            read::complete_host_read(&core, range, result, arrived).await
        })
    }

    fn write(&self, _: Lba, _: &[Bytes], _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn write_zeroes(&self, _: LbaRange, _: bool, _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn deallocate(&self, _: Vec<LbaRange>) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Ok(()))
    }
}
