//! Backups of a cluster's volumes: what joins a [`Client`](weft_client::Client) and a [`Repository`].

mod create;
mod restore;

use schemars::JsonSchema;
use serde::Serialize;
use weft_backup::{Entry, Location, Pruned, Repository, Verified};
use weft_client::{Error, ErrorKind, Reference, Result};
use weft_encryption::ClusterKey;

use crate::Observer;

pub use restore::Restored;

/// A repository, which need not exist yet.
pub struct Backups {
    /// Where it is.
    pub location: Location,
    /// The keys that may open it. The first encrypts a new one.
    pub keys: Vec<ClusterKey>,
}

/// A backup. A damaged one has only its names and its state.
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
    /// The backup that it was compared with.
    pub parent: Option<String>,
    /// What was read from the volume.
    pub read_bytes: Option<u64>,
    /// What it has added to the repository.
    pub added_bytes: Option<u64>,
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
                (Some(_), true) => "complete",
                (Some(_), false) => "incomplete",
            },
            created_at: description.map(|found| found.created_at),
            size_bytes: description.map(|found| found.size_bytes),
            encrypted_volume: description.map(|found| found.encrypted),
            parent: manifest.and_then(|manifest| Some(manifest.parent.as_ref()?.name.clone())),
            read_bytes: manifest.map(|manifest| manifest.read_bytes),
            added_bytes: manifest.map(|manifest| manifest.added_bytes),
        }
    }
}

/// The backups that a prune deletes.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    source: Option<Reference<'a>>,
    keep: Option<usize>,
}

impl<'a> Selection<'a> {
    /// Selects one backup, or all but the newest `keep` of one volume or of each. Without either it selects none.
    ///
    /// # Errors
    /// `Invalid` for a combination that could delete more than was meant.
    pub fn new(source: Option<Reference<'a>>, keep: Option<usize>) -> Result<Self> {
        Err(Error::invalid(
            match (source.map(|source| source.snapshot), keep) {
                (Some(Some(_)), Some(_)) => "name one backup or give --keep, not both",
                (Some(None), None) => "say how many of the volume's backups stay with --keep, or name one",
                (None, Some(0)) => "--keep 0 would delete every backup; name a volume",
                _ => return Ok(Self { source, keep }),
            },
        ))
    }
}

impl Backups {
    async fn open(&self) -> Result<Repository> {
        Repository::open(&self.location, &self.keys)
            .await
            .map_err(of_repository)
    }

    /// Lists the backups of a volume, or for `None` of all, by volume and from the oldest to the newest.
    pub async fn list(&self, volume: Option<&str>) -> Result<Vec<BackupInfo>> {
        let entries = self.open().await?.list(volume).await.map_err(of_repository)?;
        Ok(entries.iter().map(BackupInfo::new).collect())
    }

    /// Reads the backups that `source` names, or all. Damage is part of the result.
    pub async fn verify(
        &self,
        source: Option<Reference<'_>>,
        observer: &impl Observer,
    ) -> Result<Vec<Verified>> {
        let repository = self.open().await?;
        let verify = async {
            let entries = repository.list(source.map(|source| source.volume)).await?;
            let chosen = named(entries.iter().filter(|entry| entry.is_complete), source)?;
            let chosen: Vec<Entry> = chosen.into_iter().cloned().collect();
            repository
                .verify(&chosen, |bytes| observer.progress(bytes, None))
                .await
        };
        verify.await.map_err(of_repository)
    }

    /// Deletes the selected backups, and then the data that no other one needs.
    pub async fn prune(&self, Selection { source, keep }: Selection<'_>, dry_run: bool) -> Result<Pruned> {
        let repository = self.open().await?;
        let pruned = repository.prune(
            |entries| match (source, keep) {
                (None, None) => Ok(Vec::new()),
                (_, None) => named(entries.iter(), source),
                (_, Some(keep)) => Ok(surplus(named(entries.iter(), source)?, keep)),
            },
            dry_run,
        );
        pruned.await.map_err(of_repository)
    }
}

fn of_repository(error: weft_backup::Error) -> Error {
    use weft_backup::Error as Backup;
    let kind = match &error {
        Backup::Invalid(_) => ErrorKind::Invalid,
        Backup::NotFound(_) => ErrorKind::NotFound,
        Backup::Refused(_) => ErrorKind::Refused,
        Backup::Damaged { .. } => {
            return Error::new(ErrorKind::Other, format!("{error}; see `weft backup verify`"));
        }
        Backup::Volume(inner) => match inner.downcast_ref::<Error>() {
            Some(inner) => return inner.clone(),
            None => ErrorKind::Other,
        },
        Backup::Store(_) => ErrorKind::Other,
    };
    Error::new(kind, error.to_string())
}

fn of_volume(error: Error) -> weft_backup::Error {
    weft_backup::Error::Volume(error.into())
}

/// Returns those of `entries` that `VOLUME[@BACKUP]` names, which are at least one, or for `None` all.
fn named<'a>(
    entries: impl Iterator<Item = &'a Entry> + Clone,
    source: Option<Reference<'_>>,
) -> weft_backup::Result<Vec<&'a Entry>> {
    let Some(Reference { volume, snapshot }) = source else {
        return Ok(entries.collect());
    };
    let is_named =
        |entry: &&Entry| entry.name.volume == volume && snapshot.is_none_or(|name| entry.name.name == name);
    let found: Vec<&Entry> = entries.filter(is_named).collect();
    if found.is_empty() {
        let what = snapshot.map_or(format!("of volume {volume}"), |name| format!("{volume}@{name}"));
        return Err(weft_backup::Error::NotFound(format!(
            "there is no backup {what}; see `weft backup list`"
        )));
    }
    Ok(found)
}

/// Returns the backups of which each volume has at least `keep` newer ones that can be restored.
fn surplus(entries: Vec<&Entry>, keep: usize) -> Vec<&Entry> {
    let mut chosen = Vec::new();
    for of_volume in entries.chunk_by(|one, next| one.name.volume == next.name.volume) {
        let mut kept = 0;
        for entry in of_volume.iter().rev() {
            chosen.extend((kept >= keep).then_some(*entry));
            kept += usize::from(entry.is_complete && entry.manifest.is_some());
        }
    }
    chosen
}
