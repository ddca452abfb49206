//! Backups of a cluster's volumes. This module connects a [`Client`](weft_client::Client) to a [`Repository`].

mod choice;
mod contents;
mod create;
mod cut;
mod restore;
mod rollback;
mod runner;
mod scheduled;

use schemars::JsonSchema;
use serde::Serialize;
use weft_backup::{Entry, Location, Pruned, Repository, Verified};
use weft_client::Client;
use weft_client::{Error, ErrorKind, Reference, Result};
use weft_encryption::ClusterKey;
use weft_message::message;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::services::{Purpose, Snapshot};

use crate::{Observer, unless_interrupted};

pub use choice::{Choice, Selection};
pub use contents::OpenBackup;
pub use restore::{RestoreOptions, Restored};
pub use runner::run_schedules;

/// The location and the keys of a repository, which need not exist yet.
pub struct Backups {
    /// The repository's location.
    pub location: Location,
    /// The keys that may open the repository. A new repository is encrypted with the first key.
    pub keys: Vec<ClusterKey>,
    /// Whether a new repository in S3 may have no key.
    pub no_encrypt: bool,
    /// Whether schedules leave the repository unpruned, since their credentials cannot delete.
    pub is_append_only: bool,
    /// What the location has to hold.
    pub expected: Expected,
}

/// What the cluster knows of a repository, which tells the repository from an empty mount point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Expected {
    /// The first backup creates the repository.
    #[default]
    Nothing,
    /// The repository exists.
    Existing,
    /// The repository exists, and has this [short ID](Repository::short_id).
    Id(String),
}

impl Expected {
    /// Returns what a manual backup of `volume` expects of a location that has no name in the cluster. An empty location may be
    /// that of the volume's earlier backups, or of a configured repository that has vanished.
    #[must_use]
    pub fn of_location(map: &ClusterMap, volume: &Volume) -> Self {
        let mut snapshots = volume.services.snapshots.values();
        let mut known = map.repositories.values().filter(|status| status.id.is_some());
        if snapshots.any(|snapshot| snapshot.purpose() == Purpose::Backup)
            || known.any(|status| status.error.is_some())
        {
            Self::Existing
        } else {
            Self::Nothing
        }
    }

    /// Returns what a manual backup expects of the configured repository `name`. Without a schedule the cluster does not
    /// know its ID, so it may be any repository whose snapshots the volumes keep.
    pub async fn of_configured(client: &Client, name: &str, source: &str, may_be_new: bool) -> Result<Self> {
        let map = client.map_with(source).await?;
        if let Some(id) = map.repositories.get(name).and_then(|status| status.id.clone()) {
            return Ok(Self::Id(id));
        }
        let known = Vec::from_iter(map.repositories.values().flat_map(|status| &status.id));
        let is_of_unknown = |snapshot: &Snapshot| {
            snapshot.purpose() == Purpose::Backup
                && known
                    .iter()
                    .all(|id| !snapshot.name.starts_with(&format!("backup-{id}-")))
        };
        let has_unknown = |map: &ClusterMap| map.snapshots().any(|(.., snapshot)| is_of_unknown(snapshot));
        // Only the first backup of a volume needs to look at the other volumes.
        let exists = !may_be_new && (has_unknown(&map) || has_unknown(&client.map().await?));
        Ok(if exists { Self::Existing } else { Self::Nothing })
    }
}

/// A backup. One with a damaged manifest has only its names and its state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BackupInfo {
    /// The name that its volume had.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// `complete`, `incomplete` or `damaged`.
    pub state: &'static str,
    /// When its snapshot was taken, in seconds since 1970.
    pub created_at: Option<u64>,
    /// The size of the volume.
    pub size_bytes: Option<u64>,
    /// Whether the volume was encrypted.
    pub encrypted_volume: Option<bool>,
    /// The backup with which this backup was compared.
    pub parent: Option<String>,
    /// What was read from the volume.
    pub read_bytes: Option<u64>,
    /// The data that this backup has added to the repository.
    pub added_bytes: Option<u64>,
    /// Its cluster, if that is recorded, and the start of its volume's UUID.
    pub origin: Option<String>,
    /// Whether a schedule has made the backup.
    pub scheduled: bool,
    /// Whether the volume was in doubt, so that an earlier backup may have writes which this one lacks.
    pub in_doubt: bool,
}

impl BackupInfo {
    fn new(entry: &Entry) -> Self {
        let manifest = entry.manifest.as_ref();
        let description = manifest.map(|manifest| &manifest.description);
        Self {
            volume: entry.name.volume.clone(),
            name: entry.name.name.clone(),
            state: match (manifest, entry.is_complete) {
                (None, _) => "damaged",
                (Some(_), true) if entry.has_damaged_object => "damaged",
                (Some(_), true) => "complete",
                (Some(_), false) => "incomplete",
            },
            created_at: description.map(|found| found.created_at),
            size_bytes: description.map(|found| found.size_bytes),
            encrypted_volume: description.map(|found| found.encrypted),
            parent: manifest.and_then(|manifest| Some(manifest.parent.as_ref()?.name.clone())),
            read_bytes: manifest.map(|manifest| manifest.read_bytes),
            added_bytes: manifest.map(|manifest| manifest.added_bytes),
            origin: choice::origin_of(entry),
            scheduled: manifest.is_some_and(|manifest| manifest.is_scheduled()),
            in_doubt: manifest.is_some_and(|manifest| manifest.is_in_doubt()),
        }
    }
}

impl Backups {
    async fn open(&self) -> Result<Repository> {
        Repository::open(&self.location, &self.keys)
            .await
            .map_err(of_repository)
    }

    async fn open_or_create(&self) -> Result<Repository> {
        let Self { location, keys, .. } = self;
        let (id, remedy) = match &self.expected {
            Expected::Nothing => return self.open_or_begin().await,
            Expected::Existing => (
                None,
                message!("give --new-repository if this is its first backup"),
            ),
            Expected::Id(id) => (
                Some(id),
                message!("start again with `weft backup schedule set … --new-repository`"),
            ),
        };
        match Repository::open(location, keys).await {
            Ok(repository) if id.is_none_or(|id| repository.short_id() == *id) => Ok(repository),
            Ok(_) | Err(weft_backup::Error::NotFound(_)) => Err(Error::refused(message!(
                "{location} does not have the earlier backups; mount its disk, or {remedy}"
            ))),
            Err(error) => Err(of_repository(error)),
        }
    }

    async fn open_or_begin(&self) -> Result<Repository> {
        let Self { location, keys, .. } = self;
        if !keys.is_empty() || self.no_encrypt || matches!(location, Location::Directory(_)) {
            return Repository::open_or_create(location, keys)
                .await
                .map_err(of_repository);
        }
        Repository::open(location, keys).await.map_err(|error| match error {
            weft_backup::Error::NotFound(_) => Error::refused(message!(
                "{location} has no repository, and a new one in S3 needs a key; give --key-file, or --no-encrypt to let \
                 the service read the data (in an agent's [[api.repository]]: key_file, or no_encrypt = true)"
            )),
            error => of_repository(error),
        })
    }

    /// Lists the backups of `volume`, or of all volumes for `None`. They are ordered by volume, then from oldest to newest.
    pub async fn list(&self, volume: Option<&str>) -> Result<Vec<BackupInfo>> {
        let repository = self.open().await?;
        let mut entries = repository.list(volume).await.map_err(of_repository)?;
        repository
            .recall_damage(&mut entries)
            .await
            .map_err(of_repository)?;
        let complete = entries.iter().filter(|entry| entry.is_complete);
        let complete = std::collections::BTreeSet::from_iter(complete.map(|entry| &entry.name));
        // Credentials that cannot delete leave the record of progress beside a complete backup.
        let backups = entries
            .iter()
            .filter(|entry| entry.is_complete || !complete.contains(&entry.name));
        Ok(backups.map(BackupInfo::new).collect())
    }

    /// Reads and verifies the backups that `source` names, or all backups. Damage is reported in the result, not as an error.
    pub async fn verify(
        &self,
        source: Option<Reference<'_>>,
        observer: &impl Observer,
    ) -> Result<Vec<Verified>> {
        self.verify_chosen(
            Choice {
                source,
                ..Choice::default()
            },
            observer,
        )
        .await
    }

    /// Like [`Self::verify`], for any choice of backups.
    pub async fn verify_chosen(&self, choice: Choice<'_>, observer: &impl Observer) -> Result<Vec<Verified>> {
        let repository = self.open().await?;
        let verify = async {
            let volume = choice.source.map(|source| source.volume);
            let (entries, mut missing) = repository.list_with_missing(volume).await?;
            let named = choice.source.and_then(|source| source.snapshot);
            missing.retain(|backup| named.is_none_or(|name| backup.name == name));
            let chosen = match choice.among(entries.iter().filter(|entry| entry.is_complete)) {
                Err(weft_backup::Error::NotFound(_)) if !missing.is_empty() => Vec::new(),
                chosen => chosen?.into_iter().cloned().collect(),
            };
            let mut found = repository
                .verify(&chosen, |bytes| observer.progress(bytes, None))
                .await?;
            found.extend(missing.into_iter().map(Verified::missing));
            if found.is_empty() {
                return Err(weft_backup::Error::NotFound(message!(
                    "the repository has no complete backup, so nothing was verified"
                )));
            }
            Ok(found)
        };
        verify.await.map_err(of_repository)
    }

    /// Deletes the selected backups, and then the data that no remaining backup needs. `observer` can interrupt that.
    pub async fn prune(
        &self,
        selection: Selection<'_>,
        dry_run: bool,
        observer: &impl Observer,
    ) -> Result<Pruned> {
        let repository = unless_interrupted(observer, self.open()).await?;
        let repository = repository.forgetting_missing(selection.forgets_missing);
        let prune = async {
            let pruned = if selection.has_rules() {
                repository
                    .expire(|entries| selection.among(entries), dry_run)
                    .await
            } else {
                repository
                    .prune(|entries| selection.among(entries), dry_run)
                    .await
            };
            pruned.map_err(of_repository)
        };
        let pruned = unless_interrupted(observer, prune).await;
        repository.unlocked().await;
        pruned
    }
}

fn of_repository(error: weft_backup::Error) -> Error {
    use weft_backup::Error as Backup;
    match error {
        Backup::Invalid(message) => Error::invalid(message),
        Backup::NotFound(message) => Error::new(ErrorKind::NotFound, message),
        Backup::Refused(message) => Error::refused(message),
        Backup::Directory(message) => Error::new(ErrorKind::Other, message),
        Backup::Damaged { .. } => Error::new(ErrorKind::Other, message!("{error}; see `weft backup verify`")),
        Backup::Volume(ref inner) if let Some(inner) = inner.downcast_ref::<Error>() => inner.clone(),
        Backup::Volume(_) | Backup::Store(_) => Error::new(ErrorKind::Other, error.to_string()),
    }
}

fn of_volume(error: Error) -> weft_backup::Error {
    weft_backup::Error::Volume(error.into())
}
