//! De-duplication: the pass that fills a pool's store, and the types that it exchanges with volumes (`docs/design/dedup.md`).
//!
//! The results of a pass are not trusted. A pass only proposes matches, and each volume's engine decides which blocks to
//! share.

mod list;
mod pass;
mod sort;
mod workspace;

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use weft_buffer::Bytes;
use weft_proto::dedup::STORE_DATA_BLOCKS;
use weft_proto::id::{Epoch, Sequence, SnapshotId, VolumeId};
use weft_proto::units::Lba;

use crate::error::VolumeError;
use crate::map::FormatError;
use crate::seams::Base;
use list::Reader;

pub use pass::{Outcome, Pass};

/// A root's reference to a snapshot of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSnapshot {
    /// The store.
    pub volume: VolumeId,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The snapshot's UUID. After a recovery, another snapshot could have the same number.
    pub uuid: [u8; 16],
}

impl StoreSnapshot {
    pub(crate) fn encode(self) -> Vec<u8> {
        [
            &self.volume.0.to_le_bytes()[..],
            &self.snapshot.0.to_le_bytes(),
            &self.uuid,
        ]
        .concat()
    }

    pub(crate) fn parse(section: &[u8]) -> Result<Self, FormatError> {
        let malformed = FormatError::Field("store");
        let (volume, rest) = section.split_first_chunk().ok_or(malformed)?;
        let (snapshot, uuid) = rest.split_first_chunk().ok_or(malformed)?;
        Ok(Self {
            volume: VolumeId(u64::from_le_bytes(*volume)),
            snapshot: SnapshotId(u64::from_le_bytes(*snapshot)),
            uuid: uuid.try_into().map_err(|_| malformed)?,
        })
    }
}

/// One version of one block of a volume. The contents of a version never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The block.
    pub lba: Lba,
    /// The sequence of the write that created this version.
    pub sequence: Sequence,
}

impl Version {
    /// Returns the version with this LBA, epoch and counter.
    #[must_use]
    pub fn from_numbers([lba, epoch, counter]: [u64; 3]) -> Self {
        let epoch = Epoch(epoch);
        Self {
            lba: Lba(lba),
            sequence: Sequence { epoch, counter },
        }
    }

    /// Returns the LBA, epoch and counter: the inverse of [`Self::from_numbers`].
    #[must_use]
    pub fn numbers(self) -> [u64; 3] {
        [self.lba.0, self.sequence.epoch.0, self.sequence.counter]
    }
}

/// Where a block is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In the bands of the block's own volume.
    Own {
        /// The block's length after compression.
        stored_bytes: u32,
    },
    /// At this address of the store.
    Store(Lba),
}

/// A live block of a volume or of one of its snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedBlock {
    /// The block and its version.
    pub version: Version,
    /// Where the block is stored.
    pub place: Place,
}

/// One page of the list of a volume's blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockPage {
    /// The blocks, in ascending order.
    pub blocks: Vec<ListedBlock>,
    /// The LBA at which the next page starts. `None` on the last page.
    pub next: Option<Lba>,
}

/// Access to the blocks of one volume, on any node. Each call returns `None` if the volume's owner does not respond.
pub trait Blocks {
    /// Returns the page of live blocks that starts at `from`.
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>>;

    /// Returns the fingerprints of up to [`FINGERPRINTS_MAX`](weft_proto::dedup::FINGERPRINTS_MAX) blocks, with 0 for each
    /// version that no longer exists.
    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>>;

    /// Returns the contents of up to [`CONTENTS_MAX`](weft_proto::dedup::CONTENTS_MAX) blocks, with an empty buffer for each
    /// version that no longer exists.
    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>>;
}

/// The limits of a background task.
pub struct Duty<'a> {
    /// The task stops early once this returns `false`.
    pub is_wanted: &'a dyn Fn() -> bool,
    /// The memory that the task may use for its lists.
    pub memory_bytes: usize,
}

/// The matches that a snapshot of the store proposes for one volume.
pub(crate) struct Matches(Option<Reader<4>>);

/// Finds the matches for `volume`.
pub(crate) async fn matches_of(volume: VolumeId, store: Rc<dyn Base>) -> Result<Matches, VolumeError> {
    let source: list::Source = Rc::new(move |range| store.read(range));
    let mut directory = Reader::<2>::new(Rc::clone(&source), workspace::DIRECTORY.start);
    while let Some([listed, start]) = directory.next().await? {
        if listed == volume.0 && workspace::MATCHES.contains(&start) {
            return Ok(Matches(Some(Reader::new(source, start))));
        }
    }
    Ok(Matches(None))
}

impl Matches {
    /// Returns up to `count` matches, each a block of the volume and its address in the store. Empty at the end of the list.
    pub(crate) async fn take(&mut self, count: usize) -> Result<Vec<(Version, Lba)>, VolumeError> {
        let mut matches = Vec::new();
        while matches.len() < count
            && let Some(reader) = &mut self.0
            && let Some([lba, epoch, counter, store_lba]) = reader.next().await?
        {
            if store_lba < STORE_DATA_BLOCKS {
                matches.push((Version::from_numbers([lba, epoch, counter]), Lba(store_lba)));
            }
        }
        Ok(matches)
    }
}
