//! The agent's data directory, and the node identity that is stored in it.

use std::fs;
use std::path::{Path, PathBuf};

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

impl DataDir {
    /// Creates the directory if needed and locks it.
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
    ///
    /// # Errors
    /// The file exists but cannot be read or parsed.
    pub(crate) fn identity(&self) -> anyhow::Result<Option<NodeIdentity>> {
        state_file::read(&self.join("identity.json"))
    }

    /// Replaces the identity atomically.
    ///
    /// # Errors
    /// The file cannot be written.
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
        assert!(error.contains("in use by another agent"), "{error}");
        let _inherited_by_a_child = first.lock.try_clone().unwrap();
        drop(first);
        DataDir::open(directory.path()).unwrap();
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
