//! A volume's side of de-duplication (`docs/design/dedup.md`).
//!
//! **Every live reference of the volume reads its block's contents from the one snapshot of the store that the volume
//! names.** Two rules keep that true, whatever the store holds: a block is compared with that snapshot before it is
//! shared, and the volume names another snapshot only after it has copied back the blocks in which the two differ.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::lock::Mutex;
use weft_buffer::Bytes;
use weft_proto::dedup::STORE_DATA_BLOCKS;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::checkpoint::{self, Purpose};
use super::shared::Core;
use super::{Engine, compaction, read};
use crate::dedup::{BlockPage, Duty, ListedBlock, Place, StoreSnapshot, Version, matches_of};
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::payload_crc;
use crate::map::{Changes, HOST_LBA_END, MapError, Mapping, Reference, Root, Versions};
use crate::scheduler::Class;
use crate::seams::Base;
use crate::sync::{Changed, Notify};

/// Blocks that are compared or copied at once.
const BATCH_BLOCKS: usize = 128;

/// References between two checkpoints. They are in no log, so its budget does not limit their memory.
const REFERENCES_PER_CHECKPOINT: u64 = 1 << 15;

/// The whole map is merged once this fraction of its records has been superseded by references, which frees their bands.
const MERGE_DIVISOR: u64 = 8;

/// The snapshot that the volume's references are read from.
#[derive(Default)]
pub(crate) struct SharingState {
    snapshot: Cell<Option<StoreSnapshot>>,
    reader: RefCell<Option<Rc<dyn Base>>>,
    switches: Cell<u64>,
    switched: Rc<Notify>,
    /// No reference is entered while the references are checked against another snapshot.
    work: Mutex<()>,
}

impl SharingState {
    /// Counts the changes of the snapshot.
    #[inline]
    pub(crate) fn switches(&self) -> u64 {
        self.switches.get()
    }

    /// Completes at the next of them.
    pub(crate) fn switched(&self) -> Changed {
        self.switched.changed()
    }

    pub(crate) fn reader(&self) -> Result<Rc<dyn Base>, VolumeError> {
        self.reader.borrow().clone().ok_or(VolumeError::StoreUnavailable)
    }

    fn switch(&self, to: Option<(StoreSnapshot, Rc<dyn Base>)>) {
        let (snapshot, reader) = to.unzip();
        self.snapshot.set(snapshot);
        self.reader.replace(reader);
        self.switches.update(|switches| switches + 1);
        self.switched.notify();
    }
}

/// Returns the root's section. It is empty while only superseded references are left.
pub(crate) fn root_section(core: &Core) -> Option<(u16, Vec<u8>)> {
    let section = core.sharing.snapshot.get().map(StoreSnapshot::encode);
    let section = section.or_else(|| core.map().may_have_references().then(Vec::new))?;
    Some((Root::STORE, section))
}

pub(crate) fn read_root(core: &Core, root: &Root) -> Result<(), VolumeError> {
    let section = root
        .extensions
        .get(&Root::STORE)
        .filter(|section| !section.is_empty());
    let snapshot = section.map(|section| StoreSnapshot::parse(section)).transpose();
    core.sharing.snapshot.set(snapshot.map_err(MapError::Root)?);
    Ok(())
}

/// Returns an estimate that is 0 only if no block is shared, since health then ignores the store.
pub(crate) fn shared_bytes(core: &Core) -> u64 {
    let map = core
        .try_map()
        .filter(|map| core.sharing.snapshot.get().is_some() && map.may_have_references());
    map.map_or(0, |map| map.shared_blocks().max(1) * BLOCK_BYTES as u64)
}

impl Engine {
    /// Returns the snapshot of the store that the volume's shared blocks are read from. The published root names it once
    /// a later [`Self::checkpoint`] has succeeded.
    #[must_use]
    pub fn store(&self) -> Option<StoreSnapshot> {
        self.0.sharing.snapshot.get()
    }

    /// Tells a volume that has been opened how to reach [`Self::store`]. Reads of shared blocks wait until then.
    pub fn connect_store(&self, reader: Rc<dyn Base>) {
        self.0.sharing.reader.replace(Some(reader));
    }

    /// Returns a page of the blocks of the volume and its snapshots, from `from` on.
    ///
    /// # Errors
    /// Part of the map is on offline drives, or the engine has stopped.
    pub fn list_blocks(&self, from: Lba) -> LocalBoxFuture<'_, Result<BlockPage, VolumeError>> {
        list(&self.0, Versions::All, from.0..self.0.size_blocks()).boxed_local()
    }

    /// Does [`Self::list_blocks`] for the data that a store has now.
    pub fn list_store_blocks(&self, from: Lba) -> LocalBoxFuture<'_, Result<BlockPage, VolumeError>> {
        list(&self.0, Versions::Current, from.0..STORE_DATA_BLOCKS).boxed_local()
    }

    /// Returns the contents of each of `versions`, or `None` if it is gone, shared, lost or encrypted.
    ///
    /// # Errors
    /// A block or part of the map is on offline drives, or the engine has stopped.
    pub fn read_versions<'a>(
        &'a self,
        versions: &'a [Version],
    ) -> LocalBoxFuture<'a, Result<Vec<Option<Bytes>>, VolumeError>> {
        let read = read_versions(&self.0, versions);
        read.map(|read| Ok(read?.into_iter().map(|found| Some(found?.1)).collect()))
            .boxed_local()
    }

    /// Shares the blocks that the snapshot of the store proposes for this volume, as far as their bytes are equal.
    /// Returns whether it has come to the end of the proposals.
    ///
    /// # Errors
    /// The store does not respond, a block or part of the map is on offline drives, or the engine has stopped.
    pub fn share_matches<'a>(&'a self, duty: &'a Duty<'a>) -> LocalBoxFuture<'a, Result<bool, VolumeError>> {
        let core = &self.0;
        async move {
            let _work = core.sharing.work.lock().await;
            let store = core.sharing.reader()?;
            let mut matches = matches_of(core.volume, Rc::clone(&store)).await?;
            let mut shared = 0;
            loop {
                let batch = matches.take(BATCH_BLOCKS).await?;
                if batch.is_empty() {
                    break;
                }
                if !(duty.is_wanted)() {
                    return Ok(false);
                }
                let before = shared;
                shared += self
                    .in_background(Class::Dedup, batch.len(), share(core, &*store, &batch))
                    .await?;
                if shared / REFERENCES_PER_CHECKPOINT > before / REFERENCES_PER_CHECKPOINT {
                    publish(core).await?;
                }
            }
            if shared > 0 {
                free_shared_blocks(core, shared).await?;
            }
            Ok(true)
        }
        .boxed_local()
    }

    /// Has the volume read its shared blocks from `snapshot`, which the caller keeps from being deleted. `changes` lists
    /// the blocks in which that may differ from [`Self::store`]. Returns whether it has done so.
    ///
    /// # Errors
    /// The store does not respond or has lost a block that is to be copied, the pool is full, part of the map is on
    /// offline drives, or the engine has stopped.
    pub fn adopt_store<'a>(
        &'a self,
        snapshot: StoreSnapshot,
        reader: Rc<dyn Base>,
        changes: &'a dyn Fn(Lba) -> LocalBoxFuture<'static, Option<Changes>>,
        duty: &'a Duty<'a>,
    ) -> LocalBoxFuture<'a, Result<bool, VolumeError>> {
        let core = &self.0;
        async move {
            let _work = core.sharing.work.lock().await;
            assert!(!core.encryption.is_on.get(), "an encrypted volume shares nothing");
            let former = self.store();
            assert!(
                former.is_none_or(|former| former.volume == snapshot.volume),
                "only snapshots of one store can be compared"
            );
            let has_references = former.is_some() && !planted(Bug::AdoptWithoutCopying);
            let mut next = has_references.then_some(Lba(0));
            while let Some(from) = next {
                let changed;
                (changed, next) = collect_changes(changes, from, duty.memory_bytes).await?;
                let is_changed = |lba: Lba| {
                    let before = changed.partition_point(|range| range.start <= lba);
                    before > 0 && lba.0 - changed[before - 1].start.0 < changed[before - 1].count
                };
                if !changed.is_empty() && !self.copy_back(&is_changed, duty).await? {
                    return Ok(false);
                }
            }
            core.sharing.switch(Some((snapshot, reader)));
            Ok(true)
        }
        .boxed_local()
    }

    /// Copies all shared blocks back, after which the volume needs no store. Returns whether it has done so.
    pub fn leave_store<'a>(&'a self, duty: &'a Duty<'a>) -> LocalBoxFuture<'a, Result<bool, VolumeError>> {
        async move {
            let _work = self.0.sharing.work.lock().await;
            let has_left = self.copy_back(&|_| true, duty).await?;
            if has_left {
                self.0.sharing.switch(None);
            }
            Ok(has_left)
        }
        .boxed_local()
    }

    /// Copies the blocks of the store that are `affected` back, in all layers. It ends with a pass over each page that
    /// finds no reference to one.
    async fn copy_back(&self, affected: &dyn Fn(Lba) -> bool, duty: &Duty<'_>) -> Result<bool, VolumeError> {
        let core = &self.0;
        let is_affected =
            |entry: &MapEntry| Reference::of(entry).is_some_and(|found| affected(found.store_lba));
        let mut next = core.map().may_have_references().then_some(Lba(0));
        while let Some(from) = next {
            core.check_serving()?;
            let within = from.0..core.size_blocks();
            let page = core.map().records(Versions::All, within, &is_affected).await?;
            let records = page.records.iter();
            let references =
                Vec::from_iter(records.filter_map(|(lba, entry)| Some((*lba, Reference::of(entry)?))));
            for batch in references.chunks(BATCH_BLOCKS) {
                if !(duty.is_wanted)() {
                    return Ok(false);
                }
                self.check_room_for_copy()?;
                let copy = async {
                    let contents = read::read_references(core, batch).await?;
                    compaction::replace_references(core, batch, contents).await
                };
                self.in_background(Class::Dedup, batch.len(), copy).await?;
                self.account_for_copy().await?;
            }
            if references.is_empty() {
                next = page.next;
            }
        }
        Ok(true)
    }
}

async fn list(
    core: &Core,
    versions: Versions,
    within: std::ops::Range<u64>,
) -> Result<BlockPage, VolumeError> {
    core.check_serving()?;
    let page = core.map().records(versions, within, &|_| true).await?;
    let blocks = page.records.iter().map(|(lba, entry)| ListedBlock {
        version: Version {
            lba: *lba,
            sequence: entry.sequence,
        },
        place: match Reference::of(entry) {
            Some(reference) => Place::Store(reference.store_lba),
            None => Place::Own {
                stored_bytes: entry.packing.bytes().len() as u32,
            },
        },
    });
    Ok(BlockPage {
        blocks: blocks.collect(),
        next: page.next,
    })
}

/// Returns the place and the contents of those of `versions` that are live in the volume's own bands.
async fn read_versions(
    core: &Rc<Core>,
    versions: &[Version],
) -> Result<Vec<Option<(MapEntry, Bytes)>>, VolumeError> {
    core.check_serving()?;
    let mut found = vec![None; versions.len()];
    if core.encryption.is_on.get() {
        return Ok(found);
    }
    let mut order = Vec::from_iter((0..versions.len()).filter(|index| versions[*index].lba < HOST_LBA_END));
    order.sort_by_key(|index| versions[*index]);
    order.dedup_by_key(|index| versions[*index]);
    let keys = Vec::from_iter(
        order
            .iter()
            .map(|index| (versions[*index].lba, versions[*index].sequence)),
    );
    let mappings = core.map().lookup_all_beside(&keys).await?;
    let live = order.into_iter().zip(mappings).filter_map(|(index, mapping)| {
        let version = versions[index];
        let entry = mapping.and_then(Mapping::entry)?;
        (entry.sequence == version.sequence).then_some((index, (version.lba, entry)))
    });
    let (indexes, places): (Vec<usize>, Vec<(Lba, MapEntry)>) = live.unzip();
    let stored = read::read_scattered(core, &places).await;
    let reads = places
        .iter()
        .zip(stored)
        .map(async |((lba, entry), stored)| match stored {
            Some(stored) => Ok(stored),
            None => read::read_in_background(core, *lba, entry)
                .await
                .map(|(stored, _)| stored),
        });
    let stored = join_all(reads).await;
    for ((index, (lba, entry)), stored) in indexes.into_iter().zip(places).zip(stored) {
        core.deps.env.give_way().await;
        let contents = match stored {
            Ok(stored) => core.to_contents(lba, entry.sequence, stored).ok(),
            // A block that counts as gone is not looked at again until the next pass, hours later.
            Err(error) if error.waits_for_drives() => return Err(error),
            Err(_) => None,
        };
        found[index] = contents.map(|contents| (entry, contents));
    }
    Ok(found)
}

/// Compares blocks with those of the store that are proposed for them, and shares the equal ones.
async fn share(core: &Rc<Core>, store: &dyn Base, proposals: &[(Version, Lba)]) -> Result<u64, VolumeError> {
    let versions = Vec::from_iter(proposals.iter().map(|(version, _)| *version));
    let own = read_versions(core, &versions).await?;
    let live = Vec::from_iter(
        proposals
            .iter()
            .zip(own)
            .filter_map(|(proposal, own)| Some((*proposal, own?))),
    );
    let places = Vec::from_iter(live.iter().map(|((_, store_lba), _)| *store_lba));
    let theirs = read::read_store(store, &places).await?;
    let mut equal = Vec::new();
    for (((version, store_lba), (entry, contents)), theirs) in live.into_iter().zip(theirs) {
        if theirs.is_some_and(|theirs| theirs == contents || planted(Bug::ShareWithoutComparing)) {
            let reference = Reference {
                sequence: version.sequence,
                store_lba,
                crc: payload_crc(&contents),
            };
            equal.push((version.lba, entry, reference));
        }
    }
    equal.sort_by_key(|(lba, ..)| *lba);
    compaction::enter_references(core, &equal).await
}

async fn publish(core: &Rc<Core>) -> Result<(), VolumeError> {
    core.check_serving()?;
    checkpoint::run(core, Purpose::Ordinary).await.map(drop)
}

/// Publishes the references of `shared` blocks, and has the space of the blocks reclaimed.
async fn free_shared_blocks(core: &Rc<Core>, shared: u64) -> Result<(), VolumeError> {
    publish(core).await?;
    if shared >= core.map().stats().run_records / MERGE_DIVISOR {
        core.check_serving()?;
        checkpoint::merge_whole_map(core, || !core.is_serving()).await?;
    }
    core.space.note_release(core.deps.env.now());
    core.compaction.wake();
    Ok(())
}

/// Returns the changed ranges of the store's data from `from` on that fit into `memory_bytes`, and where the rest begins.
async fn collect_changes(
    changes: &dyn Fn(Lba) -> LocalBoxFuture<'static, Option<Changes>>,
    from: Lba,
    memory_bytes: usize,
) -> Result<(Vec<LbaRange>, Option<Lba>), VolumeError> {
    let is_data = |lba: &Lba| lba.0 < STORE_DATA_BLOCKS;
    let mut ranges = Vec::new();
    let mut next = Some(from);
    while let Some(from) = next {
        let page = changes(from).await.ok_or(VolumeError::StoreUnavailable)?;
        ranges.extend(page.ranges.into_iter().filter(|range| is_data(&range.start)));
        next = page.next.filter(is_data);
        if size_of_val(&ranges[..]) >= memory_bytes {
            break;
        }
    }
    Ok((ranges, next))
}
