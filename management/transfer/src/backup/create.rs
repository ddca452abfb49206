//! Making a backup: chooses the snapshot, and keeps the one that the next backup is compared with.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use weft_backup::{BackupName, CHUNK_BYTES, Description, Entry, Repository, Source};
use weft_client::{ByteRange, Client, Contents, Error, Reference, Result, validate};
use weft_state::map::Volume;

use super::{BackupInfo, Backups, of_repository, of_volume};
use crate::Observer;

/// A snapshot in the cluster.
struct Snapshot<'a> {
    client: &'a Client,
    contents: Contents,
    /// `VOLUME@SNAPSHOT` of the volume's snapshots, by UUID.
    siblings: BTreeMap<[u8; 16], String>,
    observer: &'a dyn Observer,
}

impl Source for Snapshot<'_> {
    fn has_snapshot(&self, uuid: [u8; 16]) -> bool {
        self.siblings.contains_key(&uuid)
    }

    async fn changes(
        &self,
        since: Option<[u8; 16]>,
        offset: u64,
    ) -> weft_backup::Result<(Vec<Range<u64>>, Option<u64>)> {
        let mut base = None;
        if let Some(uuid) = since {
            base = Some(
                self.client
                    .contents_by_uuid(&self.siblings[&uuid], uuid)
                    .await
                    .map_err(of_volume)?,
            );
        }
        let (ranges, next) = self
            .contents
            .changes(base.as_ref(), offset)
            .await
            .map_err(of_volume)?;
        Ok((
            ranges
                .iter()
                .map(|range| range.offset..range.offset + range.length)
                .collect(),
            next,
        ))
    }

    async fn read(&self, offset: u64) -> weft_backup::Result<Vec<u8>> {
        let length = CHUNK_BYTES;
        self.contents
            .read(ByteRange { offset, length })
            .await
            .map_err(of_volume)
    }

    fn progress(&self, offset: u64) {
        self.observer.progress(offset, Some(self.contents.size_bytes()));
    }
}

impl Backups {
    /// Stores `VOLUME@SNAPSHOT`, or `VOLUME` as it is now, or resumes its interrupted backup. With `full` all its data is
    /// read and stored again.
    ///
    /// # Errors
    /// `Refused` if the name is taken, or an encrypted volume would be stored as plaintext.
    pub async fn create(
        &self,
        client: &Client,
        source: &str,
        name: Option<String>,
        full: bool,
        observer: &impl Observer,
    ) -> Result<BackupInfo> {
        let (Reference { volume, snapshot }, keys) = (Reference::parse(source)?, &self.keys);
        name.iter()
            .try_for_each(|name| validate::name("backup name", name))?;
        client.contents(source).await?;
        let found = client.volume(volume).await?.volume;
        if found.services.key.is_some() && keys.is_empty() {
            let message =
                format!("volume {volume} is encrypted; give its backups a key of their own with --key-file");
            return Err(Error::refused(message));
        }
        let repository = Repository::open_or_create(&self.location, keys)
            .await
            .map_err(of_repository)?;
        let prefix = format!("backup-{}-", repository.short_id());
        let entries = repository.list(Some(volume)).await.map_err(of_repository)?;
        let (snapshot_name, name) = match snapshot {
            Some(snapshot) => (snapshot.to_owned(), name.unwrap_or_else(|| snapshot.to_owned())),
            None => match interrupted(&entries, &found, &prefix, name.as_deref()) {
                Some((snapshot, name)) => {
                    observer.note(&format!(
                        "resuming backup {volume}@{name}, of the time when it began"
                    ));
                    (snapshot, name)
                }
                None => {
                    if let Some(taken) = entries
                        .iter()
                        .find(|entry| entry.is_complete && name.as_ref() == Some(&entry.name.name))
                    {
                        let message = format!("backup {} exists; give another --name", taken.name);
                        return Err(Error::refused(message));
                    }
                    #[expect(clippy::disallowed_methods, reason = "for a name, not for an interval")]
                    let time = humantime::format_rfc3339_millis(SystemTime::now())
                        .to_string()
                        .replace(['-', ':'], "");
                    client
                        .create_snapshots(&[volume], &format!("{prefix}{time}"))
                        .await?;
                    (format!("{prefix}{time}"), name.unwrap_or(time))
                }
            },
        };
        let found = client.volume(volume).await?.volume;
        let manifest =
            store_snapshot(client, &repository, &found, &snapshot_name, name, full, observer).await?;
        if snapshot.is_none() {
            let older = found
                .services
                .snapshots
                .values()
                .take_while(|other| other.name != snapshot_name);
            for old in older.filter(|old| old.name.starts_with(&prefix)) {
                if let Err(error) = client.delete_snapshot(volume, &old.name, false).await {
                    observer.note(&format!("the snapshot of an earlier backup stays: {error}"));
                }
            }
        }
        Ok(BackupInfo::new(&Entry {
            name: manifest.description.name.clone(),
            is_complete: true,
            manifest: Some(manifest),
        }))
    }
}

async fn store_snapshot(
    client: &Client,
    repository: &Repository,
    volume: &Volume,
    snapshot: &str,
    name: String,
    full: bool,
    observer: &dyn Observer,
) -> Result<weft_backup::Manifest> {
    let reference = format!("{}@{snapshot}", volume.name);
    let Some((id, snapshot)) = volume
        .services
        .snapshot_named(snapshot)
        .filter(|(_, found)| found.is_ready())
    else {
        return Err(Error::refused(format!(
            "snapshot {reference} is gone, or is still being taken"
        )));
    };
    let description = Description {
        name: BackupName {
            volume: volume.name.clone(),
            name,
        },
        volume_uuid: volume.uuid,
        snapshot_uuid: snapshot.uuid,
        created_at: snapshot.created_at,
        snapshot_number: id.0,
        size_bytes: snapshot.size_bytes,
        block_bytes: volume.block_bytes,
        geometry: volume.geometry,
        encrypted: volume.services.key.is_some(),
        compression: volume.services.compression,
    };
    let siblings = volume.services.snapshots.values();
    let source = Snapshot {
        client,
        contents: client.contents_by_uuid(&reference, snapshot.uuid).await?,
        siblings: siblings
            .map(|other| (other.uuid, format!("{}@{}", volume.name, other.name)))
            .collect(),
        observer,
    };
    repository
        .create(description, &source, full)
        .await
        .map_err(of_repository)
}

/// Returns the snapshot and the name of the volume's newest backup, if that is incomplete and can be resumed.
fn interrupted(
    entries: &[Entry],
    volume: &Volume,
    prefix: &str,
    name: Option<&str>,
) -> Option<(String, String)> {
    let newest = entries.last().filter(|newest| {
        entries
            .iter()
            .all(|entry| entry.name != newest.name || !entry.is_complete)
    })?;
    let uuid = newest.manifest.as_ref()?.description.snapshot_uuid;
    let snapshot = volume
        .services
        .snapshots
        .values()
        .find(|snapshot| snapshot.uuid == uuid)?;
    let is_wanted = snapshot.name.starts_with(prefix) && name.is_none_or(|name| name == newest.name.name);
    is_wanted.then(|| (snapshot.name.clone(), newest.name.name.clone()))
}
