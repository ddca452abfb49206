//! The agent's data directory, and the node identity that is stored in it.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use weft_common::state_file;
use weft_proto::id::{ClusterId, NodeId};

/// The node's identity in its cluster. It outlives incarnations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The ID of this data directory, as in [`NewNode`](weft_state::command::NewNode).
    #[serde(default)]
    pub(crate) data_dir: u32,
    /// Seeds for finding the leader: the control addresses that were known when the identity was written.
    pub(crate) members: Vec<String>,
    /// The cluster's generation.
    #[serde(default)]
    pub(crate) generation: u64,
}

impl NodeIdentity {
    /// Returns the ID that this node's requests name, and that it expects in others'.
    pub(crate) fn group(&self) -> ClusterId {
        weft_state::map::Cluster::group_id(self.cluster, self.generation)
    }
}

/// A data directory, locked exclusively for as long as this value exists.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    lock: fs::File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the open file, and so the lock, between its fork and its exec.
        let _ = self.lock.unlock();
    }
}

/// Whether an entry of a data directory is the agent's own.
fn is_state(name: &str) -> bool {
    const DIRECTORIES: [&str; 3] = [super::METADATA_DIR, "security", "reservations"];
    const FILES: [&str; 8] = [
        "identity",
        "recovery",
        "shutdown",
        "guests",
        "drives",
        "drive-names",
        "drive-locations",
        "read-cache",
    ];
    let stem = name.trim_end_matches(".new").strip_suffix(".json");
    name == "lock"
        || name.starts_with("before-recovery-")
        || DIRECTORIES.contains(&name)
        || stem.is_some_and(|stem| FILES.contains(&stem))
}

/// Takes the rights of group and others from the state. A directory that also holds other things, such as guests'
/// sockets, keeps its own mode.
fn close_to_others(directory: &Path) -> io::Result<()> {
    let mut has_only_state = true;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if is_state(&name.to_string_lossy()) {
            close_tree(&entry.path())?;
        } else {
            has_only_state &= name == "lost+found";
        }
    }
    if has_only_state { close(directory) } else { Ok(()) }
}

fn close_tree(path: &Path) -> io::Result<()> {
    close(path)?;
    if path.symlink_metadata()?.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| close_tree(&entry?.path()))?;
    }
    Ok(())
}

fn close(path: &Path) -> io::Result<()> {
    let found = path.metadata()?;
    // Only the owner may change a mode, and a mount point often belongs to root.
    let user = rustix::process::geteuid();
    if found.mode() & 0o077 == 0 || !user.is_root() && found.uid() != user.as_raw() {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(found.mode() & 0o7700))
}

impl DataDir {
    /// Creates the directory if needed, locks it, and closes the state in it to other users.
    ///
    /// # Errors
    /// The directory cannot be created, or another agent has locked it.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(path).with_context(|| format!("create data_dir {}", path.display()))?;
        let lock_path = path.join("lock");
        let lock = fs::File::create(&lock_path).with_context(|| format!("open {}", lock_path.display()))?;
        lock.try_lock().map_err(|_| {
            anyhow::anyhow!(
                "data_dir {} is in use by another agent; stop that agent or configure another data_dir",
                path.display()
            )
        })?;
        close_to_others(path).with_context(|| format!("restrict access to data_dir {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            lock,
        })
    }

    /// The path of `name` in the directory.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Reads the identity. Returns `None` before `weft init` or `weft join`.
    pub(crate) fn identity(&self) -> anyhow::Result<Option<NodeIdentity>> {
        state_file::read(&self.join("identity.json"))
    }

    /// Replaces the identity atomically.
    pub(crate) async fn write_identity(&self, identity: &NodeIdentity) -> anyhow::Result<()> {
        let (path, bytes) = (self.join("identity.json"), serde_json::to_vec_pretty(identity)?);
        // On a blocking thread, so that a stalled disk does not hold up Raft or the incarnation's session.
        tokio::task::spawn_blocking(move || state_file::write(&path, &bytes)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_cannot_lock_the_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let first = DataDir::open(directory.path()).unwrap();
        let error = DataDir::open(directory.path()).unwrap_err().to_string();
        weft_message::assert_says!(error, "in use by another agent");
        let _inherited_by_a_child = first.lock.try_clone().unwrap();
        drop(first);
        DataDir::open(directory.path()).unwrap();
    }

    #[test]
    fn the_state_of_an_earlier_release_is_closed_and_other_files_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let set = |name, mode| fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
        let modes = |names: [&str; 4]| names.map(|name| at(name).metadata().unwrap().mode() & 0o777);
        fs::create_dir(at("metadata")).unwrap();
        for name in ["metadata/db", "notes.json"] {
            fs::write(at(name), "").unwrap();
            set(name, 0o644);
        }
        set("metadata", 0o755);
        set("", 0o755);
        drop(DataDir::open(directory.path()).unwrap());
        assert_eq!(
            modes(["", "metadata", "metadata/db", "notes.json"]),
            [0o755, 0o700, 0o600, 0o644]
        );
        fs::rename(at("notes.json"), at("guests.json")).unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        assert_eq!(
            modes(["", "lock", "metadata/db", "guests.json"]),
            [0o700, 0o600, 0o600, 0o600]
        );
    }

    #[test]
    fn the_identity_is_persisted() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(directory.path()).unwrap();
        assert_eq!(data_dir.identity().unwrap(), None);
        let identity = NodeIdentity {
            cluster: ClusterId([7; 16]),
            node: NodeId(3),
            data_dir: 7,
            members: vec!["127.0.0.1:7420".into()],
            generation: 2,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(data_dir.write_identity(&identity)).unwrap();
        assert_eq!(data_dir.identity().unwrap(), Some(identity));
    }
}
