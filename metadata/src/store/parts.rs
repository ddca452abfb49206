//! Parts of the state in sled, so that a member that is started again has little to replay.
//!
//! **Nothing rests on them.** sled's flush does not reach the disk, and after a loss of power it does not notice all
//! that is missing: large values lie in files of their own, and an old one beside a new position would be another state
//! than the other members have. So the parts count only until the machine starts again; then, or when they do not read
//! back whole or are ahead of the log, they are removed, and snapshot and log make the state again.
//!
//! They are written once in some hundred entries, each time with the position up to which they go:
//! one grant of space changes a volume and its drives, and these take megabytes where there are many terabytes.
//!
//! ```text
//!  sled tree "state":  "applied"    position in the log, and membership; empty during a write
//!                      "map"        cluster map and next identifiers
//!                      "d" + id     chunks of a drive   (id big-endian: sled's order)
//!                      "v" + id     layout of a volume
//!                      "history"    head of the history
//!                      "e" + number one event
//! ```

use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use weft_proto::id::{DriveId, VolumeId};
use weft_state::copy::StateCopy;
use weft_state::secrets::Secrets;
use weft_state::security::Security;
use weft_state::subsystems::RetiredNqns;
use weft_state::{ClusterMap, ClusterState, Level, NextIds};

use super::database::{Files, is_damage, warn_of_damage};
use super::{Applied, Inner, Shared};
use crate::envelope::{self, Kind};
use crate::raft::types::LogId;

const KEY_APPLIED: &[u8] = b"applied";
const KEY_MAP: &[u8] = b"map";
const KEY_HISTORY: &[u8] = b"history";
const PREFIX_EVENT: u8 = b'e';
const PREFIX_DRIVE: u8 = b'd';
const PREFIX_VOLUME: u8 = b'v';

/// Once in so many times the whole state is written to a new database, which frees what sled has leaked.
const WRITES_PER_DATABASE: u64 = 32;

/// Keys with their new values, or with `None` if they are removed.
type Batch = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The map with what belongs to no single drive or volume.
#[derive(Serialize, Deserialize)]
pub(super) struct MapPart {
    pub(super) map: ClusterMap,
    pub(super) next: NextIds,
    #[serde(default, skip_serializing_if = "RetiredNqns::is_empty")]
    pub(super) retired_nqns: RetiredNqns,
    #[serde(default, skip_serializing_if = "Security::is_unused")]
    pub(super) security: Security,
    #[serde(default, skip_serializing_if = "Secrets::is_empty")]
    pub(super) secrets: Secrets,
}

/// The parts as they are stored.
#[derive(Debug)]
pub(super) struct Parts {
    files: Files,
    /// Between two times that they are written.
    entries: u64,
    /// Index of the last entry that they have, or will once they are written.
    last: u64,
    is_outdated: bool,
    writing: Option<JoinHandle<io::Result<()>>>,
}

impl Parts {
    /// Opens what is stored in `directory`, and returns the state that it makes: an empty one if there is none to be
    /// trusted. `log_end` is the last entry of the log.
    pub(super) fn open(directory: &Path, log_end: Option<LogId>, entries: u64) -> io::Result<(Self, Inner)> {
        let files = Files::open(directory)?;
        let loaded = files
            .tree()
            .map_or_else(|| Ok(Inner::default()), |tree| load(&tree, log_end));
        let inner = match loaded {
            Err(error) if is_damage(&error) => {
                warn_of_damage(&error);
                // Not emptied: sled reads what it deletes, and that may be what cannot be read.
                files.replace()?;
                Inner::default()
            }
            loaded => loaded?,
        };
        let parts = Self {
            files,
            entries,
            last: inner.applied.last.map_or(0, |last| last.index),
            is_outdated: false,
            writing: None,
        };
        Ok((parts, inner))
    }

    pub(super) fn files(&self) -> Files {
        self.files.clone()
    }

    /// Waits until the write that has begun has ended.
    #[cfg(test)]
    pub(super) async fn settle(&mut self) {
        if let Some(writing) = self.writing.take() {
            writing.await.unwrap().unwrap();
        }
    }

    /// Notes that a snapshot has replaced the state, so that the next write is due, and has to be whole.
    pub(super) fn outdate(&mut self) {
        self.is_outdated = true;
    }

    /// Begins to write what has changed, if enough has been applied and the write before has ended. Nobody waits for a write,
    /// so a hung disk holds up no command.
    ///
    /// # Errors
    /// The write before could not replace the database: without it these would not fit together.
    pub(super) async fn store_if_due(&mut self, shared: &Arc<Shared>) -> io::Result<()> {
        if let Some(writing) = self.writing.take_if(|writing| writing.is_finished()) {
            writing.await.map_err(io::Error::other)??;
        }
        let index = shared.write(|inner| inner.applied.last.map_or(0, |last| last.index));
        if self.writing.is_some() || !self.is_outdated && index < self.last + self.entries {
            return Ok(());
        }
        // This goes by the index, so that restarts do not put a new database off.
        let period = self.entries.max(1) * WRITES_PER_DATABASE;
        let is_whole = std::mem::take(&mut self.is_outdated) || index / period > self.last / period;
        self.last = index;
        let running = shared.write(|inner| {
            let unstored = std::mem::take(&mut inner.unstored);
            let copy = if is_whole {
                StateCopy::whole(&inner.state)
            } else {
                StateCopy::of(unstored)
            };
            inner.copies.begin(copy)
        });
        let (shared, files) = (Arc::clone(shared), self.files());
        self.writing = Some(tokio::task::spawn_blocking(move || {
            let (copy, applied) = running.finish(&shared);
            write(&files, copy, &applied)
        }));
        Ok(())
    }
}

/// Stores a complete copy. A whole copy replaces all that was stored before.
fn write(files: &Files, copy: StateCopy, applied: &Applied) -> io::Result<()> {
    if copy.is_whole {
        files.replace()?;
    }
    let StateCopy {
        parts: touched,
        mut state,
        ..
    } = copy;
    let level = state.map.level;
    let mut batch = Batch::new();
    if touched.map {
        let part = MapPart {
            map: std::mem::take(&mut state.map),
            next: state.next,
            retired_nqns: std::mem::take(&mut state.retired_nqns),
            security: std::mem::take(&mut state.security),
            secrets: std::mem::take(&mut state.secrets),
        };
        put(&mut batch, level, KEY_MAP.into(), Some(&part));
    }
    for drive in touched.drives {
        let key = key(PREFIX_DRIVE, &drive.0.to_be_bytes());
        put(&mut batch, level, key, state.chunks.get(&drive));
    }
    for volume in touched.volumes {
        let key = key(PREFIX_VOLUME, &volume.0.to_be_bytes());
        put(&mut batch, level, key, state.layouts.get(&volume));
    }
    if touched.history {
        put(&mut batch, level, KEY_HISTORY.into(), Some(&state.history.head));
    }
    for sequence in touched.events {
        let key = key(PREFIX_EVENT, &sequence.to_be_bytes());
        put(&mut batch, level, key, state.history.get(sequence));
    }
    let applied = envelope::seal_at(level, Kind::PART, applied);
    files.write(|tree| write_batch(tree, batch, applied));
    Ok(())
}

fn key(prefix: u8, id: &[u8]) -> Vec<u8> {
    [&[prefix], id].concat()
}

fn put<T: Serialize>(batch: &mut Batch, level: Level, key: Vec<u8>, part: Option<&T>) {
    batch.push((key, part.map(|part| envelope::seal_at(level, Kind::PART, part))));
}

/// Writes the parts and then their position. The position is empty meanwhile, which every release takes for damage. A
/// batch of sled 0.34.7 would not do: if it fails, what it has written so far is found at the next start.
fn write_batch(tree: &sled::Tree, batch: Batch, applied: Vec<u8>) -> sled::Result<()> {
    tree.insert(KEY_APPLIED, Vec::new())?;
    tree.flush()?;
    for (key, value) in batch {
        match value {
            Some(value) => tree.insert(key, value)?,
            None => tree.remove(key)?,
        };
    }
    tree.flush()?;
    tree.insert(KEY_APPLIED, applied)?;
    tree.flush().map(drop)
}

/// The state as stored, if nothing in it is younger than the log. openraft applies what a majority has on disk; here
/// that may still be on its way, and is lost if the process ends then. A start would take the log to be purged up to
/// that state, which is on no disk for certain.
fn load(tree: &sled::Tree, log_end: Option<LogId>) -> io::Result<Inner> {
    let unreadable = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let Some(applied) = tree.get(KEY_APPLIED).map_err(unreadable)? else {
        return Ok(Inner::default());
    };
    if applied.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "its last write was interrupted",
        ));
    }
    let applied: Applied = envelope::open(Kind::PART, &applied)?;
    if applied.last > log_end {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it is ahead of the log",
        ));
    }
    let mut state = ClusterState::default();
    if let Some(part) = tree.get(KEY_MAP).map_err(unreadable)? {
        let part: MapPart = envelope::open(Kind::PART, &part)?;
        (state.map, state.next, state.retired_nqns) = (part.map, part.next, part.retired_nqns);
        state.security = part.security;
        state.secrets = part.secrets;
    }
    for pair in tree.scan_prefix([PREFIX_DRIVE]) {
        let (key, part) = pair.map_err(unreadable)?;
        if let Ok(id) = <[u8; 4]>::try_from(&key[1..]) {
            let drive = DriveId(u32::from_be_bytes(id));
            state.chunks.insert(drive, envelope::open(Kind::PART, &part)?);
        }
    }
    for pair in tree.scan_prefix([PREFIX_VOLUME]) {
        let (key, part) = pair.map_err(unreadable)?;
        if let Ok(id) = <[u8; 8]>::try_from(&key[1..]) {
            let volume = VolumeId(u64::from_be_bytes(id));
            state.layouts.insert(volume, envelope::open(Kind::PART, &part)?);
        }
    }
    if let Some(part) = tree.get(KEY_HISTORY).map_err(unreadable)? {
        state.history.head = envelope::open(Kind::PART, &part)?;
    }
    for pair in tree.scan_prefix([PREFIX_EVENT]) {
        let (_, part) = pair.map_err(unreadable)?;
        state.history.insert(envelope::open(Kind::PART, &part)?);
    }
    Ok(Inner {
        state,
        applied,
        ..Inner::default()
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_parts_of_a_failed_write_are_not_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        let files = Files::open(directory.path()).unwrap();
        write(
            &files,
            StateCopy::whole(&ClusterState::default()),
            &Applied::default(),
        )
        .unwrap();
        let database = fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap();
        fs::remove_dir(database.path().join("blobs")).unwrap();
        let mut batch =
            Batch::from_iter((0..2000_u32).map(|id| (key(b'x', &id.to_be_bytes()), Some(vec![1; 1000]))));
        batch.push((b"large".into(), Some(vec![1; 200 << 10])));
        files.write(|tree| {
            let applied = tree.get(KEY_APPLIED).unwrap().unwrap().to_vec();
            let error = write_batch(tree, batch, applied).unwrap_err();
            // What the next start finds if the database cannot be removed.
            let left = copy.path().join(database.file_name());
            fs::create_dir(&left).unwrap();
            fs::copy(database.path().join("db"), left.join("db")).unwrap();
            Err(error)
        });

        let files = Files::open(copy.path()).unwrap();
        let error = load(&files.tree().unwrap(), None).unwrap_err();
        weft_message::assert_says!(error, "^its last write was interrupted$");
        drop(files);
        let (parts, _) = Parts::open(copy.path(), None, 1).unwrap();
        assert!(parts.files.tree().unwrap().is_empty());
    }
}
