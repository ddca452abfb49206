//! The tables `[[peer]]`: the other sites of replications.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use weft_client::{Client, PeerCredential};

/// Another cluster, from which this cluster can replicate volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerConfig {
    /// The name by which `weft replication` knows the other cluster.
    pub name: String,
    /// Control addresses of some of the other cluster's agents, as `HOST:PORT`.
    pub cluster: Vec<String>,
    /// A file with a credential that the other cluster has issued. Only an open cluster needs none.
    pub credential_file: Option<PathBuf>,
}

impl PeerConfig {
    pub(super) const KEYS: &[&str] = &["name", "cluster", "credential_file"];

    /// Returns a client of the other cluster. The credential is read for each client, so its file can be replaced at any time.
    pub fn client(&self, data_dir: &Path) -> weft_client::Result<Client> {
        let renewed = self.renewed_file(data_dir);
        Client::of_peer(&self.cluster, self.credential(&renewed))
    }

    /// Keeps the credential valid. Each agent does that for itself, since any agent may become the runner.
    pub async fn keep_renewing(&self, data_dir: &Path) {
        let renewed = self.renewed_file(data_dir);
        while let Some(credential) = self.credential(&renewed) {
            let mut pause = credential.check_interval();
            if let Err(error) = credential.renew_if_due(&self.cluster).await {
                tracing::info!(
                    peer = self.name,
                    "cannot check whether the credential is due for renewal: {error}"
                );
                pause = pause.min(Duration::from_secs(600));
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn renewed_file(&self, data_dir: &Path) -> PathBuf {
        data_dir.join(format!("peer-{}.pem", self.name))
    }

    fn credential<'a>(&'a self, renewed: &'a Path) -> Option<PeerCredential<'a>> {
        let given = self.credential_file.as_deref()?;
        Some(PeerCredential { given, renewed })
    }
}

pub(super) fn check(peers: &[PeerConfig]) -> anyhow::Result<()> {
    for (index, PeerConfig { name, cluster, .. }) in peers.iter().enumerate() {
        super::check_name("peer.name", name)?;
        ensure!(
            !cluster.is_empty(),
            "peer.cluster of {name} is empty; give at least one HOST:PORT"
        );
        for address in cluster {
            weft_client::validate::address(address).with_context(|| format!("peer.cluster of {name}"))?;
        }
        let is_new = peers[..index].iter().all(|earlier| earlier.name != *name);
        ensure!(
            is_new,
            "there are two of [[peer]] with the name {name}; rename one"
        );
    }
    Ok(())
}
