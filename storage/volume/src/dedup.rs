//! De-duplication: the pass that fills a pool's store, and what it exchanges with the volumes (`docs/design/dedup.md`).
//!
//! Nothing here is trusted. A pass only proposes matches, and each volume's engine decides what it shares.

mod list;
mod pass;
mod sort;
mod workspace;

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use weft_buffer::Bytes;
use weft_proto::dedup::STORE_DATA_BLOCKS;
use weft_proto::id::{Epoch, Sequence, SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba};

use crate::error::VolumeError;
use crate::map::FormatError;
use crate::seams::{Base, Pace};
use list::Reader;

pub use pass::{Outcome, Pass};

/// A snapshot of a store, as a root names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSnapshot {
    /// The store.
    pub volume: VolumeId,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Its UUID. After a recovery another snapshot could have its number.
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

/// One version of one block of a volume. Its contents never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The block.
    pub lba: Lba,
    /// The sequence of its write.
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

    /// Undoes [`Self::from_numbers`].
    #[must_use]
    pub fn numbers(self) -> [u64; 3] {
        [self.lba.0, self.sequence.epoch.0, self.sequence.counter]
    }
}

/// Where a block lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In its volume's bands.
    Own {
        /// Its length after compression.
        stored_bytes: u32,
    },
    /// At this address of the store.
    Store(Lba),
}

/// A live block of a volume or of one of its snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedBlock {
    /// Which block.
    pub version: Version,
    /// Where it lies.
    pub place: Place,
}

/// Some of a volume's blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockPage {
    /// Ascending.
    pub blocks: Vec<ListedBlock>,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Lba>,
}

/// The blocks of one volume, wherever it is served. Each call returns `None` if its owner does not respond.
pub trait Blocks {
    /// Returns a page of them.
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>>;

    /// Returns the fingerprints of up to [`FINGERPRINTS_MAX`](weft_proto::dedup::FINGERPRINTS_MAX) blocks, with 0 for each
    /// that is gone.
    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>>;

    /// Returns the contents of up to [`CONTENTS_MAX`](weft_proto::dedup::CONTENTS_MAX) blocks, with no bytes for each that
    /// is gone.
    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>>;
}

/// The limits of a piece of background work.
pub struct Duty<'a> {
    /// Admits its steps.
    pub pace: &'a dyn Pace,
    /// It stops early once this returns `false`.
    pub is_wanted: &'a dyn Fn() -> bool,
    /// The memory for its lists.
    pub memory_bytes: usize,
}

/// Runs `work`, which handles so many `blocks`, as one step.
pub async fn paced<T>(pace: &dyn Pace, blocks: usize, work: impl Future<Output = T>) -> T {
    let started = pace.start_step().await;
    let output = work.await;
    pace.end_step(started, (blocks * BLOCK_BYTES) as u64);
    output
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
    /// Returns up to `count` blocks, each with a block of the store. Returns none at the end.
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
