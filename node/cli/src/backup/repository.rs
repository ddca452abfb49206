//! The repository that a command names: a location, or a name in this server's configuration.

use std::path::{Path, PathBuf};

use clap::Args;
use weft_common::config::{Config, RepositoryConfig};
use weft_encryption::ClusterKey;
use weft_proto::nqn::escape;
use weft_transfer::backup::Backups;

use crate::exit::Exit;
use crate::{Failure, Result};

const CONFIG: &str = "/etc/weft/agent.toml";

/// Where the backups are.
#[derive(Debug, Args)]
pub(crate) struct RepositoryArgs {
    /// A directory, s3://BUCKET/PREFIX with the usual AWS_ variables in the environment, or the name of a repository in this
    /// server's configuration.
    #[arg(long, short, value_name = "LOCATION")]
    repository: String,
    /// The key of an encrypted repository, as from `openssl rand -hex 32`. With this option a new repository is encrypted.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The agent's configuration that names the repository. Default: /etc/weft/agent.toml.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

fn read_keys(file: &Path) -> Result<Vec<ClusterKey>> {
    if !file.exists() && ClusterKey::parse_all(file.as_os_str().as_encoded_bytes()).is_ok() {
        return Err(Failure::new(
            Exit::Failed,
            "--key-file takes the name of a file, and not the key",
        ));
    }
    let keys = weft_agent::cluster_keys::read(file).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
    keys.map_err(|error| {
        Failure::new(
            Exit::Failed,
            escape(&format!("--key-file {}: {error:#}", file.display())),
        )
    })
}

impl RepositoryArgs {
    /// Returns the configured repository that is meant. Without `--config`, a directory of that name goes first.
    fn configured(&self) -> Result<Option<RepositoryConfig>> {
        let name = &self.repository;
        let is_name = weft_client::validate::name("repository name", name).is_ok();
        let may_be_meant =
            is_name && !Path::new(name).exists() && Path::new(CONFIG).try_exists().unwrap_or(true);
        let Some(file) = self
            .config
            .as_deref()
            .or(may_be_meant.then_some(Path::new(CONFIG)))
        else {
            return Ok(None);
        };
        let config = Config::load(file).map_err(|error| {
            let text = format!(
                "cannot look the repository's name up: {error:#}; for a directory, write its path with a /"
            );
            Failure::new(Exit::Failed, escape(&text))
        })?;
        let found = config
            .api
            .repositories
            .into_iter()
            .find(|repository| repository.name == *name);
        if found.is_none() && self.config.is_some() {
            let text = format!("{} has no [[api.repository]] of that name", file.display());
            return Err(Failure::new(Exit::NotFound, escape(&text)));
        }
        Ok(found)
    }

    /// Returns the repository, and its name if it is a configured one.
    pub(super) fn resolve(self) -> Result<(Backups, Option<String>)> {
        let configured = self.configured()?;
        let location = configured
            .as_ref()
            .map_or(&self.repository, |found| &found.location);
        let key_file = self
            .key_file
            .as_deref()
            .or(configured.as_ref().and_then(|found| found.key_file.as_deref()));
        let backups = Backups {
            no_encrypt: configured.as_ref().is_some_and(|found| found.no_encrypt),
            is_append_only: false,
            expected: Default::default(),
            keys: key_file.map(read_keys).transpose()?.unwrap_or_default(),
            // Not by clap, whose error would repeat a password in it.
            location: location
                .parse()
                .map_err(|error: weft_backup::Error| Failure::new(Exit::Usage, error.to_string()))?,
        };
        Ok((backups, configured.map(|found| found.name)))
    }

    pub(super) fn backups(self) -> Result<Backups> {
        Ok(self.resolve()?.0)
    }
}
