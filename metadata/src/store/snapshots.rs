//! The snapshot files: one that counts, replaced atomically.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{SnapshotBody, check_level, meta};
use crate::disk::{self, DiskFile};
use crate::envelope::{self, Kind};
use crate::raft::types::{LogId, Snapshot, SnapshotMeta};

const SNAPSHOT_FILE: &str = "current.snapshot";

#[derive(Clone, Debug)]
pub(super) struct Snapshots {
    directory: PathBuf,
    /// What the current one says of itself. Held for moments: while a leader looks, entries wait to be applied.
    current: Arc<Mutex<Option<SnapshotMeta>>>,
    /// Held while one is saved: one may be built while the leader's is installed.
    saving: Arc<Mutex<()>>,
}

impl Snapshots {
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let current = match std::fs::read(directory.join(SNAPSHOT_FILE)) {
            Ok(snapshot) => {
                let body: SnapshotBody = envelope::open(Kind::SNAPSHOT, &snapshot).map_err(|error| {
                    let error = io::Error::from(error);
                    match error.kind() {
                        io::ErrorKind::InvalidData => {
                            io::Error::new(error.kind(), format!("the snapshot is damaged: {error}"))
                        }
                        _ => error,
                    }
                })?;
                check_level(body.state.map.level)?;
                Some(meta(&body.applied))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Self {
            directory: directory.to_owned(),
            current: Arc::new(Mutex::new(current)),
            saving: Arc::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<SnapshotMeta>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last entry that the current snapshot includes.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.lock().as_ref()?.last_log_id
    }

    /// Makes `snapshot` the current one, durably, unless that goes as far: the log before it is gone.
    pub(super) fn save(&self, snapshot: &[u8], meta: SnapshotMeta) -> io::Result<()> {
        let _one_at_a_time = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let goes_as_far = |current: &SnapshotMeta| current.last_log_id >= meta.last_log_id;
        if self.lock().as_ref().is_some_and(goes_as_far) {
            return Ok(());
        }
        envelope::check_size(snapshot)?;
        let new = self.directory.join("new");
        let file = DiskFile::create(&new)?;
        file.write_all_at(snapshot, 0)?;
        file.sync_all()?;
        let mut current = self.lock();
        disk::rename(&new, &self.directory.join(SNAPSHOT_FILE))?;
        *current = Some(meta);
        drop(current);
        disk::sync_directory(&self.directory)
    }

    /// The current one, as its file has it: whoever installs it looks whether it is whole.
    pub(super) fn current(&self) -> io::Result<Option<Snapshot>> {
        let (meta, mut file) = {
            let current = self.lock();
            let Some(meta) = current.clone() else {
                return Ok(None);
            };
            (meta, File::open(self.directory.join(SNAPSHOT_FILE))?)
        };
        let mut snapshot = Vec::new();
        file.read_to_end(&mut snapshot)?;
        Ok(Some(Snapshot {
            meta,
            snapshot: snapshot.into(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use weft_state::ClusterState;

    use super::super::Applied;
    use super::*;

    fn body(index: u64) -> SnapshotBody {
        SnapshotBody {
            applied: Applied {
                last: Some(openraft::testing::log_id::<crate::raft::TypeConfig>(1, 1, index)),
                ..Applied::default()
            },
            state: ClusterState::default(),
        }
    }

    fn current_index(snapshots: &Snapshots) -> u64 {
        let current = snapshots.current().unwrap().unwrap();
        current.meta.last_log_id.unwrap().index
    }

    #[test]
    fn a_snapshot_that_was_built_while_a_later_one_was_installed_does_not_replace_it() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(directory.path()).unwrap();
        let save = |index| {
            let body = body(index);
            let bytes = envelope::seal(Kind::SNAPSHOT, &body);
            snapshots.save(&bytes, meta(&body.applied)).unwrap();
            current_index(&snapshots)
        };
        assert_eq!([save(7), save(5), save(9)], [7, 7, 9]);
        assert_eq!(current_index(&Snapshots::open(directory.path()).unwrap()), 9);
    }

    #[test]
    fn a_snapshot_too_large_to_be_read_does_not_replace_one_that_can_be() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(directory.path()).unwrap();
        let readable = envelope::seal(Kind::SNAPSHOT, &body(7));
        snapshots.save(&readable, meta(&body(7).applied)).unwrap();
        let too_large = envelope::seal(Kind::SNAPSHOT, &"x".repeat(envelope::BODY_BYTES_MAX as usize));
        snapshots.save(&too_large, meta(&body(9).applied)).unwrap_err();
        assert_eq!(current_index(&snapshots), 7);
    }
}
