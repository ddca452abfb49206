//! The agent's data folder, and what is written there once: who this agent is.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use weft_proto::id::{ClusterId, NodeId};

use crate::agent::state_file;

/// The agent's place in a cluster. Its incarnations come and go; this stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The number of this data folder: [`NewNode`](weft_state::command::NewNode).
    #[serde(default)]
    pub(crate) data_dir: u32,
    /// Control addresses of members known when this was written: where to look for the leader first.
    pub(crate) members: Vec<String>,
}

/// The exclusive right to a data folder, held while the agent lives.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    _lock: fs::File,
}

impl DataDir {
    /// Creates the folder if needed and locks it.
    ///
    /// # Errors
    /// The folder cannot be made, or another agent holds it.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(path).with_context(|| format!("create data_dir {}", path.display()))?;
        let lock_path = path.join("lock");
        let lock = fs::File::create(&lock_path).with_context(|| format!("open {}", lock_path.display()))?;
        lock.try_lock()
            .map_err(|_| anyhow::anyhow!("data_dir {} is in use by another agent", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    /// A path within.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The identity, or `None` before `init` or `join`.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub(crate) fn identity(&self) -> anyhow::Result<Option<NodeIdentity>> {
        state_file::read(&self.join("identity.json"))
    }

    /// Writes the identity so that it is there whole after a crash, or not at all.
    ///
    /// # Errors
    /// The file system refuses.
    pub(crate) async fn write_identity(&self, identity: &NodeIdentity) -> anyhow::Result<()> {
        let (path, bytes) = (self.join("identity.json"), serde_json::to_vec_pretty(identity)?);
        // Raft and the session of this incarnation do not wait for a disk that stalls.
        tokio::task::spawn_blocking(move || state_file::write(&path, &bytes)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_is_refused_the_data_folder_by_name() {
        let folder = tempfile::tempdir().unwrap();
        let first = DataDir::open(folder.path()).unwrap();
        let error = DataDir::open(folder.path()).unwrap_err().to_string();
        assert!(error.contains("in use by another agent"), "{error}");
        drop(first);
        DataDir::open(folder.path()).unwrap();
    }

    #[test]
    fn an_identity_survives_the_agent() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(folder.path()).unwrap();
        assert_eq!(data_dir.identity().unwrap(), None);
        let identity = NodeIdentity {
            cluster: ClusterId([7; 16]),
            node: NodeId(3),
            data_dir: 7,
            members: vec!["127.0.0.1:7420".into()],
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(data_dir.write_identity(&identity)).unwrap();
        assert_eq!(data_dir.identity().unwrap(), Some(identity));
    }
}
