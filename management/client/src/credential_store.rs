//! Where an operator's credentials are kept, and their renewal.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use weft_security::{Credential, Identity, files};
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::security::{Phase, Subject};

use crate::{Client, Error, ErrorKind, Result, unix_now};

/// The credentials that a command may present, each with its file.
#[derive(Clone, Debug, Default)]
pub struct CredentialStore {
    files: Vec<(PathBuf, Credential)>,
    /// One file was named, so nothing but its cluster may be called.
    is_explicit: bool,
}

impl From<weft_security::Error> for Error {
    fn from(error: weft_security::Error) -> Self {
        Self::invalid(error.to_string())
    }
}

impl CredentialStore {
    /// Returns the directory in which commands look: `weft/credentials` under `$XDG_CONFIG_HOME` or `~/.config`.
    #[must_use]
    pub fn directory() -> Option<PathBuf> {
        let stated = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
        let home = || Some(std::env::home_dir()?.join(".config"));
        let base = stated.filter(|path| path.is_absolute()).or_else(home);
        Some(base.filter(|path| path.is_absolute())?.join("weft/credentials"))
    }

    /// Creates [`Self::directory`] and checks that a credential can be stored there, before one is issued.
    ///
    /// # Errors
    /// `Invalid` if there is no such directory, or it cannot be written.
    pub fn prepare_directory() -> Result<PathBuf> {
        let hint = "set XDG_CONFIG_HOME to a directory where the credential can be stored";
        let directory =
            Self::directory().ok_or_else(|| Error::invalid("there is no home directory").with_hint(hint))?;
        Self::check_writable(&directory.join("credential")).map_err(|error| error.with_hint(hint))?;
        Ok(directory)
    }

    /// Checks that a credential can be stored at `path`.
    ///
    /// # Errors
    /// `Invalid` if its directory cannot be written.
    pub fn check_writable(path: &Path) -> Result<()> {
        let probe = path.with_extension(format!("{:x}.probe", rand::random::<u32>()));
        files::write_private(&probe, b"probe")?;
        fs::remove_file(probe).map_err(|error| Error::new(ErrorKind::Other, error.to_string()))
    }

    /// Loads the credential at `explicit`, or else all in [`Self::directory`].
    ///
    /// # Errors
    /// `Invalid` if `explicit` is no credential.
    pub fn open(explicit: Option<&Path>) -> Result<Self> {
        let Some(path) = explicit else {
            return Ok(Self::directory()
                .map(|directory| Self::in_directory(&directory))
                .unwrap_or_default());
        };
        Ok(Self {
            files: vec![(path.to_owned(), Credential::load(path)?)],
            is_explicit: true,
        })
    }

    /// Loads the `*.pem` files of `directory`. Of several for one cluster, the latest that was signed is presented.
    #[must_use]
    pub fn in_directory(directory: &Path) -> Self {
        let paths = fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let load = |path: PathBuf| match Credential::load(&path) {
            Ok(credential) => Some((path, credential)),
            Err(error) => {
                tracing::warn!("{error}; it is ignored");
                None
            }
        };
        let pem = paths.filter(|path| path.extension().is_some_and(|extension| extension == "pem"));
        let mut files: Vec<_> = pem.filter_map(load).collect();
        files.sort_by_key(|(_, credential)| {
            std::cmp::Reverse((credential.claims().issued_at, credential.claims().version))
        });
        Self {
            files,
            is_explicit: false,
        }
    }

    /// Returns the identity that presents these credentials.
    #[must_use]
    pub fn identity(&self) -> Identity {
        let mut credentials: Vec<_> = self
            .files
            .iter()
            .map(|(_, credential)| credential.clone())
            .collect();
        match self.is_explicit {
            true => Identity::of_credential(credentials.remove(0)),
            false => Identity::of_any(credentials),
        }
    }

    /// Returns the credential that `client` has presented, and its file.
    fn used_by(&self, client: &Client) -> Option<&(PathBuf, Credential)> {
        let presented = client.identity().presented()?;
        self.files.iter().find(|(_, own)| own.claims().key == presented)
    }

    /// Returns the name and the bearer token of the credential that was named, or else of the one for `client`'s cluster.
    ///
    /// # Errors
    /// `Refused` if the cluster is open. `Invalid` if there is no credential for it.
    pub async fn token(&self, client: &Client) -> Result<(String, String)> {
        let mut found = self.files.first();
        if !self.is_explicit {
            client.secure_map(Some(&Scope::default())).await?;
            found = self.used_by(client);
        }
        match found.map(|(_, own)| (&own.claims().subject, own.key())) {
            Some((Subject::Credential(name), key)) => Ok((name.clone(), key.to_token())),
            _ => Err(Error::invalid("there is no credential for this cluster")),
        }
    }

    /// Renews the credential that `client` presents, and replaces its file.
    ///
    /// # Errors
    /// `Invalid` if there is none, or its file cannot be replaced.
    pub async fn renew(&self, client: &Client) -> Result<(PathBuf, Credential)> {
        client.secure_map(Some(&Scope::default())).await?;
        let (path, own) = self
            .used_by(client)
            .ok_or_else(|| Error::invalid("there is no credential to renew"))?;
        // Through a symbolic link. The cluster must not take a credential for renewed whose file stays as it is.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        Self::check_writable(&target)?;
        let renewed = client.renew_credential(own).await?;
        renewed.save(&target)?;
        client.identity().renew(&renewed);
        Ok((path.clone(), renewed))
    }

    /// Records in the credential that `client` has presented where its cluster is, so that later commands take no open
    /// cluster at those addresses for it. This calls the cluster only if the client was given a new address.
    pub async fn remember_addresses(&self, client: &Client) -> Result<()> {
        let Some((path, own)) = self.used_by(client).filter(|_| !self.is_explicit) else {
            return Ok(());
        };
        let known = own.addresses.clone().unwrap_or_default();
        if client.seeds.iter().all(|seed| known.contains(seed))
            && known.is_superset(&client.metadata.addresses())
        {
            return Ok(());
        }
        let map = client
            .explain(client.metadata.map_without_volumes().await)
            .await?;
        change_addresses(path, |addresses| addresses.extend(client.secure_addresses(&map)))
    }

    /// Takes `addresses` out of all credentials, because an operator has made an open cluster there.
    pub fn forget_addresses(&self, addresses: &BTreeSet<String>) -> Result<()> {
        let has_any = |own: &Credential| {
            own.addresses
                .as_ref()
                .is_some_and(|known| !known.is_disjoint(addresses))
        };
        let mut files = self
            .files
            .iter()
            .filter(|(_, own)| !self.is_explicit && has_any(own));
        files.try_for_each(|(path, _)| {
            change_addresses(path, |known| known.retain(|own| !addresses.contains(own)))
        })
    }

    /// Whether `client` has used a credential that is past half its lifetime, or of a former authority.
    #[must_use]
    pub fn is_renewal_due(&self, client: &Client) -> bool {
        self.used_by(client)
            .is_some_and(|(_, own)| client.is_renewal_due(own))
    }
}

fn change_addresses(path: &Path, change: impl FnOnce(&mut BTreeSet<String>)) -> Result<()> {
    // Read again, since the credential may have been renewed. A symbolic link stays.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let mut credential = Credential::load(&path)?;
    let before = credential.addresses.clone();
    change(credential.addresses.get_or_insert_default());
    if credential.addresses != before {
        credential.save(&path)?;
    }
    Ok(())
}

impl Client {
    /// Returns the credential that this client has presented to its cluster.
    #[must_use]
    pub fn presented_credential(&self) -> Option<Credential> {
        let key = self.identity().presented()?;
        self.identity()
            .credentials()
            .into_iter()
            .find(|own| own.claims().key == key)
    }

    /// Returns the addresses at which the cluster of `map` requires TLS: its nodes', and those that this client was given.
    pub(crate) fn secure_addresses(&self, map: &ClusterMap) -> BTreeSet<String> {
        let addresses = map
            .nodes
            .values()
            .map(|node| &node.control_address)
            .chain(&self.seeds);
        addresses
            .filter(|_| map.security.phase == Phase::Required)
            .cloned()
            .collect()
    }

    /// Whether a renewal of `own` extends its lifetime.
    pub async fn renews(&self, own: &Credential) -> Result<bool> {
        let trust = self.explain(self.metadata.trust_list().await).await?;
        let mut grants = trust.credentials.values();
        Ok(!grants.any(|grant| grant.holder.key == own.claims().key && !grant.renews))
    }

    /// Whether `own`, which this client presents, is past half its lifetime or of a former authority.
    #[must_use]
    pub fn is_renewal_due(&self, own: &Credential) -> bool {
        let (issued_at, expires_at) = (own.claims().issued_at, own.claims().expires_at);
        let is_old = (issued_at.midpoint(expires_at)..expires_at).contains(&unix_now());
        is_old || self.identity().has_met_newer_authority()
    }

    /// Has the cluster sign `own`, which this client presents, again. The caller stores the result.
    pub async fn renew_credential(&self, own: &Credential) -> Result<Credential> {
        let trust = self.explain(self.metadata.renew_credential().await).await?;
        let mut renewed = Credential::from_trust_list(own.key(), &trust)?;
        renewed.addresses.clone_from(&own.addresses);
        Ok(renewed)
    }
}
