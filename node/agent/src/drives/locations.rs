//! The persisted record of which drive was last in service at each path of this server. It tells which drive to search
//! when a path leads elsewhere, and where to find a removed drive that is to be erased. It never identifies a drive: only the
//! label does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use weft_common::state_file;
use weft_proto::id::{DriveUuid, NodeId};
use weft_state::map::{ClusterMap, Drive, DriveHome, DriveState};

use super::local::{cluster_name, short_name};

/// The file's name in the data directory.
const FILE: &str = "drive-locations.json";

/// Serializes changes, each of which reads and rewrites the whole file.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// The drive that was last in service at each path. A drive has one path at most.
#[derive(Default)]
pub(crate) struct Locations(BTreeMap<PathBuf, DriveUuid>);

impl Locations {
    /// Reads the record. A missing or damaged file counts as empty, since each drive that goes into service is recorded
    /// again.
    pub(crate) async fn load(data_dir: &Path) -> Self {
        let file = data_dir.join(FILE);
        let read = tokio::task::spawn_blocking(move || Self::read(&file)).await;
        read.unwrap_or_default()
    }

    fn read(file: &Path) -> Self {
        let read = state_file::read(file).inspect_err(|error| {
            tracing::warn!("cannot read the drives' last paths; starting a new record: {error:#}");
        });
        Self(read.ok().flatten().unwrap_or_default())
    }

    /// Records that the drive `uuid` is at `path`. A failure is logged, and does not keep the drive from serving.
    pub(super) async fn record(data_dir: &Path, path: &Path, uuid: DriveUuid) {
        let (file, path) = (data_dir.join(FILE), path.to_owned());
        let written = tokio::task::spawn_blocking(move || {
            let _guard = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
            let Self(mut drives) = Self::read(&file);
            if drives.get(&path) == Some(&uuid) {
                return Ok(());
            }
            drives.retain(|_, known| *known != uuid);
            drives.insert(path, uuid);
            state_file::write(&file, &serde_json::to_vec_pretty(&drives)?)
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%uuid, "cannot persist the drive's path: {error:#}");
        }
    }

    /// The drive that was last in service at `path`.
    pub(crate) fn drive_at(&self, path: &Path) -> Option<DriveUuid> {
        self.0.get(path).copied()
    }

    /// Where the drive `uuid` was last in service.
    pub(crate) fn path_of(&self, uuid: DriveUuid) -> Option<&Path> {
        let mut entries = self.0.iter();
        entries.find_map(|(path, known)| (*known == uuid).then_some(path.as_path()))
    }

    /// The drives of `node` that the cluster still expects, and that were last at `path`. A drive without a record, as
    /// after the loss of the data directory, is matched by its name, which was derived from its path.
    pub(super) fn expected_at<'a>(&self, map: &'a ClusterMap, node: NodeId, path: &Path) -> Vec<&'a Drive> {
        let Some(home) = map.nodes.get(&node) else {
            return Vec::new();
        };
        let name = cluster_name(&home.name, &short_name(path));
        let is_expected = |drive: &&Drive| {
            drive.home == DriveHome::Node(node)
                && matches!(drive.state, DriveState::Online | DriveState::Offline)
                && self
                    .path_of(drive.uuid)
                    .map_or_else(|| is_numbered(&drive.name, &name), |last| last == path)
        };
        map.drives.values().filter(is_expected).collect()
    }
}

/// Whether `name` is `plain`, with or without the numeric suffix that a replacement gets.
fn is_numbered(name: &str, plain: &str) -> bool {
    name.strip_prefix(plain).is_some_and(|suffix| {
        let number = suffix.strip_prefix('-').map(str::parse::<u32>);
        suffix.is_empty() || matches!(number, Some(Ok(2..)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replacement_suffix_matches_a_name() {
        let names = ["n1-d1", "n1-d1-2", "n1-d10", "n1-d1-1", "n1-d1-old", "n1-d"];
        let matches = names.map(|name| is_numbered(name, "n1-d1"));
        assert_eq!(matches, [true, true, false, false, false, false]);
    }

    #[tokio::test]
    async fn a_path_has_one_drive_and_a_drive_has_one_path() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        let (first, second) = (DriveUuid([1; 16]), DriveUuid([2; 16]));
        std::fs::write(data_dir.join(FILE), "damaged").unwrap();
        for (path, uuid) in [("/a", first), ("/b", second), ("/b", first)] {
            Locations::record(data_dir, Path::new(path), uuid).await;
        }
        let locations = Locations::load(data_dir).await;
        assert_eq!(locations.path_of(first), Some(Path::new("/b")));
        assert_eq!(locations.path_of(second), None);
    }
}
