//! One pass over a pool, at the owner of its store.
//!
//! ```text
//! scan ─► sort by fingerprint ─► group ─► trim unused blocks ─► copy new duplicates ─► write each volume's matches
//! ```
//!
//! A pass that ends early has changed nothing that a volume reads, since volumes read only snapshots of the store.

mod scan;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_buffer::Bytes;
use weft_proto::dedup::{CONTENTS_MAX, STORE_DATA_BLOCKS};
use weft_proto::id::VolumeId;
use weft_proto::units::BLOCK_BYTES;

use super::list::{Reader, Writer};
use super::sort::{Merge, Sorter};
use super::workspace::{DIRECTORY, GAPS, MATCHES, RUNS, Workspace};
use super::{Blocks, Duty, Version};
use crate::engine::Engine;
use crate::error::VolumeError;
use crate::scheduler::Class;

/// Stands for the store among the volumes, and sorts before them.
const STORE: u64 = 0;

/// The second column of a row of [`Uses`].
const USED: u64 = 0;
const PRESENT: u64 = 1;

/// Shorter free ranges of the store are not filled, since they would scatter sequential reads.
const GAP_BLOCKS_MIN: u64 = 256;

/// Ranges of one TRIM.
const TRIM_RANGES: usize = 128;

/// A volume that does not respond is asked so often, which outlasts a failover.
const ATTEMPTS: u32 = 20;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);

static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A block of the store, and whether a volume uses it or it is only present.
type Uses<'a> = Sorter<'a, 2>;
/// A fingerprint, a volume, and a [`Version`].
type Fingerprints<'a> = Sorter<'a, 5>;
/// The volume and version of the first of some equal blocks, and those of any of them.
type Duplicates<'a> = Sorter<'a, 8>;
/// A volume, a version, and a block of the store.
type Matches<'a> = Sorter<'a, 5>;

/// What a pass works on.
pub struct Pass<'a> {
    /// The store's engine.
    pub store: &'a Engine,
    /// Its blocks.
    pub own: Rc<dyn Blocks>,
    /// The volumes that share blocks through it.
    pub members: BTreeMap<VolumeId, Rc<dyn Blocks>>,
    /// Its limits.
    pub duty: &'a Duty<'a>,
    /// Counts the bytes of the volumes that it has listed, and then those that it has copied.
    pub done_bytes: &'a Cell<u64>,
}

/// The result of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The shared data that the store has now, before compression.
    pub data_bytes: u64,
    /// The blocks whose fingerprints were computed, and not known from the pass before.
    pub hashed_blocks: u64,
    /// The volumes that did not respond, or could not be read. No block has left the store then.
    pub absent_volumes: u32,
    /// The pool had no room for some or all of the new duplicates.
    pub lacked_room: bool,
}

impl Pass<'_> {
    /// Runs the pass. Its results take effect with the next snapshot of the store.
    ///
    /// # Errors
    /// [`VolumeError::Closed`] if it is no longer wanted or the store has stopped. [`VolumeError::PoolFull`] if the pool has
    /// no room even for the lists.
    pub fn run(&self) -> LocalBoxFuture<'_, Result<Outcome, VolumeError>> {
        let pass = async move {
            let workspace = Workspace::new(self.store, self.duty);
            let scratch = [GAPS, RUNS];
            workspace.clear(&[DIRECTORY, MATCHES, GAPS, RUNS]).await?;
            let mut result = self.share(&workspace).await;
            if result == Err(VolumeError::PoolFull) {
                workspace.clear(&[DIRECTORY, MATCHES, GAPS, RUNS]).await?;
                result = self.only_free(&workspace).await;
            }
            // Also after an error. A pass that is no longer wanted leaves that to the next one, or to the store's deletion.
            let trimmed = workspace.clear(&scratch).await;
            result.and_then(|outcome| trimmed.map(|()| outcome))
        };
        self.store.0.scheduler.run(Class::Dedup, pass).boxed_local()
    }

    async fn share<'a>(&self, workspace: &'a Workspace<'a>) -> Result<Outcome, VolumeError> {
        let mut outcome = Outcome::default();
        let mut uses = Sorter::new(workspace);
        let mut matches = Sorter::new(workspace);
        let fingerprints = self.scan(workspace, &mut uses, &mut outcome).await?;
        let duplicates = group(workspace, fingerprints.finish().await?, &mut uses, &mut matches).await?;
        let uses = uses.finish().await?;
        let mut gaps = Writer::new(workspace, GAPS.start);
        trim_unused(workspace, uses, Some(&mut gaps), &mut outcome).await?;
        gaps.finish().await?;
        match self
            .copy(workspace, duplicates.finish().await?, &mut matches, &mut outcome)
            .await
        {
            Err(VolumeError::PoolFull) => outcome.lacked_room = true,
            result => result?,
        }
        workspace.is_urgent.set(true);
        write_matches(workspace, matches.finish().await?).await?;
        Ok(outcome)
    }

    /// Frees the blocks that no volume uses, which needs no space unless their list exceeds the memory.
    async fn only_free<'a>(&self, workspace: &'a Workspace<'a>) -> Result<Outcome, VolumeError> {
        let mut outcome = Outcome {
            lacked_room: true,
            ..Outcome::default()
        };
        workspace.is_urgent.set(true);
        let mut uses = Sorter::new(workspace);
        self.list_uses(workspace, &mut uses, &mut outcome).await?;
        trim_unused(workspace, uses.finish().await?, None, &mut outcome).await?;
        Ok(outcome)
    }

    /// Copies the first of each group of equal blocks into the store, in the order of their volumes and LBAs.
    async fn copy<'a>(
        &self,
        workspace: &'a Workspace<'a>,
        mut duplicates: Merge<'a, 8>,
        matches: &mut Matches<'a>,
        outcome: &mut Outcome,
    ) -> Result<(), VolumeError> {
        let mut free = FreeBlocks {
            gaps: workspace.reader(GAPS.start),
            gap: 0..0,
        };
        let mut batch = Batch::default();
        let mut first = None;
        let mut target = 0;
        while let Some([source, a, b, c, volume, lba, epoch, counter]) = duplicates.next().await? {
            let version = Version::from_numbers([a, b, c]);
            if first.replace((source, version)) != Some((source, version)) {
                target = free.take().await?.ok_or(VolumeError::PoolFull)?;
                if !batch.takes(source, target) {
                    let next = Batch {
                        source,
                        start: target,
                        versions: Vec::new(),
                    };
                    self.copy_batch(workspace, std::mem::replace(&mut batch, next), outcome)
                        .await?;
                }
                batch.versions.push(version);
            }
            matches.push([volume, lba, epoch, counter, target]).await?;
        }
        self.copy_batch(workspace, batch, outcome).await
    }

    /// A block that is gone stays unwritten, so its matches fail their comparison.
    async fn copy_batch(
        &self,
        workspace: &Workspace<'_>,
        batch: Batch,
        outcome: &mut Outcome,
    ) -> Result<(), VolumeError> {
        let Some(source) = self.members.get(&VolumeId(batch.source)) else {
            return Ok(());
        };
        let Some(mut contents) = ask(workspace, || source.read(batch.versions.clone())).await? else {
            // Each further batch would wait as long.
            return Err(VolumeError::StoreUnavailable);
        };
        contents.truncate(batch.versions.len());
        let mut copied_bytes = 0;
        for block in &mut contents {
            if block.len() == BLOCK_BYTES {
                copied_bytes += BLOCK_BYTES as u64;
            } else {
                *block = Bytes::from_static(&ZEROES);
            }
        }
        workspace.write(batch.start, &contents).await?;
        outcome.data_bytes += copied_bytes;
        self.done_bytes.update(|done| done + copied_bytes);
        Ok(())
    }
}

/// Blocks of one volume that go to adjacent blocks of the store.
#[derive(Default)]
struct Batch {
    source: u64,
    start: u64,
    versions: Vec<Version>,
}

impl Batch {
    fn takes(&self, source: u64, target: u64) -> bool {
        let count = self.versions.len();
        self.source == source && self.start + count as u64 == target && count < CONTENTS_MAX
    }
}

/// The blocks of the store that no volume uses, in ascending order.
struct FreeBlocks {
    gaps: Reader<2>,
    gap: std::ops::Range<u64>,
}

impl FreeBlocks {
    async fn take(&mut self) -> Result<Option<u64>, VolumeError> {
        while self.gap.is_empty()
            && let Some([start, end]) = self.gaps.next().await?
        {
            self.gap = start..end.min(STORE_DATA_BLOCKS);
        }
        Ok(self.gap.next())
    }
}

/// Repeats a call to a volume's owner until that responds. Returns `None` if it does not.
async fn ask<T>(
    workspace: &Workspace<'_>,
    call: impl Fn() -> LocalBoxFuture<'static, Option<T>>,
) -> Result<Option<T>, VolumeError> {
    for _ in 0..ATTEMPTS {
        workspace.check_wanted()?;
        if let Some(reply) = call().await {
            return Ok(Some(reply));
        }
        let env = workspace.env();
        env.sleep_until(env.now().after(ATTEMPT_PAUSE)).await;
    }
    Ok(None)
}

/// Matches blocks with an equal one of the store, and returns the groups of equal blocks that the store lacks.
async fn group<'a>(
    workspace: &'a Workspace<'a>,
    mut fingerprints: Merge<'a, 5>,
    uses: &mut Uses<'a>,
    matches: &mut Matches<'a>,
) -> Result<Duplicates<'a>, VolumeError> {
    let mut duplicates = Sorter::new(workspace);
    let mut first: Option<[u64; 5]> = None;
    let mut is_first_matched = false;
    while let Some(row) = fingerprints.next().await? {
        let [fingerprint, volume, lba, epoch, counter] = row;
        let Some([_, source, a, b, c]) = first.filter(|first| first[0] == fingerprint) else {
            first = Some(row);
            is_first_matched = false;
            continue;
        };
        if volume == STORE {
            continue;
        }
        let is_second = !std::mem::replace(&mut is_first_matched, true);
        if source == STORE {
            matches.push([volume, lba, epoch, counter, a]).await?;
            if is_second {
                uses.push([a, USED]).await?;
            }
        } else {
            duplicates
                .push([source, a, b, c, volume, lba, epoch, counter])
                .await?;
            if is_second {
                duplicates.push([source, a, b, c, source, a, b, c]).await?;
            }
        }
    }
    Ok(duplicates)
}

/// Trims the blocks of the store that no volume uses, and lists the free ranges as `gaps`. A volume that did not respond
/// may use any block.
async fn trim_unused(
    workspace: &Workspace<'_>,
    mut uses: Merge<'_, 2>,
    mut gaps: Option<&mut Writer<'_, 2>>,
    outcome: &mut Outcome,
) -> Result<(), VolumeError> {
    let mut unused = Vec::new();
    let mut gap_start = 0;
    let mut has_data = false;
    while gap_start <= STORE_DATA_BLOCKS {
        let row = uses.next().await?.filter(|[block, _]| *block < STORE_DATA_BLOCKS);
        let [block, kind] = row.unwrap_or([STORE_DATA_BLOCKS, USED]);
        if block >= gap_start && kind == PRESENT && outcome.absent_volumes == 0 {
            has_data = true;
            continue;
        }
        outcome.data_bytes += u64::from(kind == PRESENT) * BLOCK_BYTES as u64;
        if block < gap_start {
            continue;
        }
        if std::mem::take(&mut has_data) {
            unused.push(gap_start..block);
        }
        if let Some(gaps) = gaps.as_mut().filter(|_| block - gap_start >= GAP_BLOCKS_MIN) {
            gaps.push([gap_start, block]).await?;
        }
        gap_start = block + 1;
        if unused.len() == TRIM_RANGES {
            workspace.trim(&std::mem::take(&mut unused)).await?;
        }
    }
    workspace.trim(&unused).await
}

/// Writes a list for each volume, and the directory of these lists.
async fn write_matches(workspace: &Workspace<'_>, mut matches: Merge<'_, 5>) -> Result<(), VolumeError> {
    let mut directory = Writer::new(workspace, DIRECTORY.start);
    let mut start = MATCHES.start;
    let mut next = matches.next().await?;
    while let Some([volume, ..]) = next {
        directory.push([volume, start]).await?;
        let mut list = Writer::new(workspace, start);
        while let Some([_, row @ ..]) = next.filter(|row| row[0] == volume) {
            list.push(row).await?;
            next = matches.next().await?;
        }
        start = list.finish().await?;
    }
    directory.finish().await.map(drop)
}
