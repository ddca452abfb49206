//! The node's key and its copy of the trust list, in `data_dir/security`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use weft_common::state_file;
use weft_security::{Credential, Identity, Key, files};
use weft_state::security::TrustList;

/// The private key, and after it the certificates once there are any.
const CREDENTIAL_FILE: &str = "node.pem";
const TRUST_FILE: &str = "trust.json";

/// Its methods block on the disk.
#[derive(Clone, Debug)]
pub(crate) struct KeyStore {
    data_dir: PathBuf,
}

impl KeyStore {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.data_dir.join("security").join(name)
    }

    /// Runs `work` on a blocking thread, so that a stalled disk does not hold up Raft.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let store = self.clone();
        tokio::task::spawn_blocking(move || work(&store)).await?
    }

    /// Returns the node's key. A new one is stored before anybody hears of it.
    pub(super) fn key(&self) -> anyhow::Result<Key> {
        let path = self.path(CREDENTIAL_FILE);
        if path.exists() {
            return Key::from_pem(&files::read(&path)?).with_context(|| format!("read {}", path.display()));
        }
        let key = Key::generate();
        files::write_private(&path, key.to_pem().as_bytes())?;
        Ok(key)
    }

    /// Returns the stored identity, or `None` if the node has never had a certificate.
    pub(super) fn load(&self) -> anyhow::Result<Option<Identity>> {
        let (credential, trust) = (self.path(CREDENTIAL_FILE), self.path(TRUST_FILE));
        let load = || {
            // The list is stored first, so a certificate without one means that a file was lost.
            if !trust.exists() && Credential::load(&credential).is_err() {
                return Ok(None);
            }
            let list: TrustList =
                state_file::read(&trust)?.with_context(|| format!("{} is missing", trust.display()))?;
            let key = Key::from_pem(&files::read(&credential)?)?;
            let identity = Identity::default();
            identity.install(Credential::from_trust_list(&key, &list)?, list);
            anyhow::Ok(Some(identity))
        };
        load().with_context(|| {
            format!(
                "the node's certificate in {} is unusable (move data_dir away, start the agent and run `weft join`)",
                self.path("").display()
            )
        })
    }

    /// Stores the certificate and the trust list of `identity`, or removes those of a former cluster if it has none.
    pub(super) fn save(&self, identity: &Identity) -> anyhow::Result<()> {
        let (Some(trust), Some(credential)) = (identity.trust_list(), identity.credentials().pop()) else {
            return match fs::remove_dir_all(self.path("")) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        };
        files::write_private(&self.path(TRUST_FILE), &serde_json::to_vec(&*trust)?)?;
        Ok(credential.save(&self.path(CREDENTIAL_FILE))?)
    }
}
