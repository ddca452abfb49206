//! Making a backup: chooses the snapshot, and keeps the one that the next backup is compared with.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::time::Duration;

use weft_backup::{BackupName, Description, Entry, Manifest, Origin, Repository, Source};
use weft_client::{ByteRange, Client, Contents, Error, Reference, Result, SnapshotReader, validate};
use weft_message::{Reason, message};
use weft_proto::id::SnapshotId;
use weft_state::map::Volume;
use weft_state::services::{BackupRules, Purpose, Snapshot};
use weft_state::{ClusterMap, Feature, Scope};

use super::cut::cuts;
use super::rollback::forgotten_snapshot;
use super::{BackupInfo, Backups, of_repository, of_volume};
use crate::pacer::Pacer;
use crate::{Observer, unless_interrupted};

/// How long a failed backup tries to tidy a repository, which may be the cause of its failure.
const TIDY_TIMEOUT: Duration = Duration::from_secs(3);

impl Backups {
    /// Stores `VOLUME@SNAPSHOT`, or `VOLUME` as it is now. An interrupted backup of the volume is completed first, and is the
    /// result if it has this `name`, or if the volume has not changed since. With `full` all data is read and stored again.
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
        name.iter()
            .try_for_each(|name| validate::name("backup name", name))?;
        let map = client.map_with(source).await?;
        let (volume, snapshot) = Reference::parse(source)?.resolve(&map)?;
        if volume.services.is_encrypted() && self.keys.is_empty() {
            return Err(Error::refused(message!(
                "volume {} is encrypted; give its backups a key of their own with --key-file",
                volume.name
            )));
        }
        let repository = unless_interrupted(observer, self.open_or_create()).await?;
        if repository.is_new() {
            let kind = if repository.is_encrypted() {
                "an encrypted"
            } else {
                "a new"
            };
            observer.note(&format!("created {kind} repository in {}", self.location));
        }
        let job = Job::new(
            client,
            &repository,
            &map,
            volume,
            BackupRules::default(),
            observer,
        );
        let stored = async {
            unless_interrupted(observer, job.check_history(&map, None, None)).await?;
            job.run(snapshot, name, full).await
        };
        let stored = stored.await;
        repository.unlocked().await;
        let manifest = stored?;
        Ok(BackupInfo::new(&Entry {
            name: manifest.description.name.clone(),
            is_complete: true,
            manifest: Some(manifest),
            has_damaged_object: false,
        }))
    }
}

/// One backup of one volume.
pub(super) struct Job<'a> {
    client: &'a Client,
    repository: &'a Repository,
    /// As it was at the start.
    volume: &'a Volume,
    reader: SnapshotReader,
    origin: Option<Origin>,
    observer: &'a dyn Observer,
    /// What the names of this repository's snapshots begin with.
    prefix: String,
    /// The snapshot and the backup that this job has started, until there is progress that is worth resuming.
    started: RefCell<Option<(String, BackupName)>>,
    /// The backups under the volume's name, if they have been listed.
    listed: Cell<Option<Vec<Entry>>>,
    may_patch: bool,
    /// What limits the writes to the repository, and their bytes per second.
    pub(super) limit: Option<(&'a Pacer, u64)>,
}

/// Returns what the names of the snapshots for `repository` begin with.
pub(super) fn prefix_of(repository: &Repository) -> String {
    format!("backup-{}-", repository.short_id())
}

impl<'a> Job<'a> {
    /// `rules` are the schedules that ask for the backup, and are empty for a backup by hand.
    pub(super) fn new(
        client: &'a Client,
        repository: &'a Repository,
        map: &ClusterMap,
        volume: &'a Volume,
        rules: BackupRules,
        observer: &'a dyn Observer,
    ) -> Self {
        Self {
            client,
            repository,
            volume,
            reader: SnapshotReader::new(client, volume.id, "backup"),
            origin: map.cluster.as_ref().map(|cluster| Origin {
                cluster: cluster.name.clone(),
                cluster_id: cluster.id.to_string(),
                generation: cluster.generation,
                uptime: map.uptime,
                is_scheduled: !rules.is_empty(),
                rules,
            }),
            observer,
            prefix: prefix_of(repository),
            may_patch: map.supports(Feature::BlockIncrements),
            limit: None,
            started: RefCell::default(),
            listed: Cell::default(),
        }
    }

    /// Puts the volume in doubt if it has gone back behind a backup of its name, or behind `other`. A schedule gives the name of its `repository`.
    pub(super) async fn check_history(
        &self,
        map: &ClusterMap,
        other: Option<Entry>,
        repository: Option<&str>,
    ) -> Result<()> {
        let entries = self.repository.list(Some(&self.volume.name)).await;
        let entries = entries.map_err(of_repository)?;
        let forgotten = |map: &ClusterMap| {
            forgotten_snapshot(map, self.volume.id, entries.iter().chain(&other), repository)
        };
        // `map` may be older than another job's backup.
        if forgotten(map).is_some()
            && let Some(snapshot) = forgotten(&self.client.map_of(&Scope::of([self.volume.id])).await?)
        {
            self.reader.report_rollback(snapshot).await?;
            self.observer.note(&message!(
                "volume {} has gone back behind its newest backup, and is now in doubt; see `weft health`",
                self.volume.name
            ));
        }
        self.listed.set(Some(entries));
        Ok(())
    }

    pub(super) async fn run(
        self,
        snapshot: Option<SnapshotId>,
        name: Option<String>,
        full: bool,
    ) -> Result<Manifest> {
        let work = async {
            match snapshot {
                Some(id) => {
                    self.store(
                        id,
                        name.unwrap_or_else(|| self.volume.services.snapshots[&id].name.clone()),
                        full,
                    )
                    .await
                }
                None => self.store_volume(name, full).await,
            }
        };
        let result = unless_interrupted(self.observer, Box::pin(work)).await;
        if let Some((snapshot, backup)) = self.started.take() {
            self.retire(|_, own| own.name == snapshot).await;
            let _ = tokio::time::timeout(TIDY_TIMEOUT, self.repository.abandon(&backup)).await;
        }
        self.reader.close().await;
        result
    }

    async fn store_volume(&self, name: Option<String>, full: bool) -> Result<Manifest> {
        let entries = match self.listed.take() {
            Some(entries) => entries,
            None => self
                .repository
                .list(Some(&self.volume.name))
                .await
                .map_err(of_repository)?,
        };
        if let Some(taken) = entries
            .iter()
            .find(|entry| entry.is_complete && name.as_ref() == Some(&entry.name.name))
        {
            return Err(
                Error::refused(message!("backup {} exists; give another --name", taken.name)).because(
                    Reason::NameTaken {
                        name: taken.name.to_string(),
                    },
                ),
            );
        }
        let own = entries
            .iter()
            .filter_map(|entry| Some((self.own_snapshot_of(entry)?, entry)));
        let parent = own
            .clone()
            .filter(|(_, entry)| entry.is_complete)
            .map(|(id, _)| id)
            .max();
        let is_scheduled = self.origin.as_ref().is_some_and(|origin| origin.is_scheduled);
        let interrupted = own.rev().find(|(id, entry)| {
            Some(*id) > parent
                && name.as_ref().is_none_or(|name| *name == entry.name.name)
                && entry
                    .manifest
                    .as_ref()
                    .is_some_and(|partial| partial.is_scheduled() == is_scheduled)
                && entries
                    .iter()
                    .all(|other| !other.is_complete || other.name != entry.name)
        });
        let begun = interrupted.map(|(id, _)| id);
        let cut = if is_scheduled {
            self.hold_cut(parent.max(begun)).await?
        } else {
            None
        };
        let needed = [parent, begun, cut.as_ref().map(|(id, _)| *id)];
        let was_unused = |id| {
            let known = self.volume.services.snapshots.get(&id);
            // A cut that is newer than all backups belongs to the schedule.
            known.is_some_and(|own| {
                own.holds.is_empty() && (is_scheduled || own.group.is_none() || Some(id) < parent)
            })
        };
        self.retire(|id, _| was_unused(id) && !needed.contains(&Some(id)))
            .await;
        let mut stored = None;
        if let Some((id, entry)) = interrupted {
            self.observer.note(&format!(
                "resuming backup {}, of the time when it began",
                entry.name
            ));
            let manifest = self.store(id, entry.name.name.clone(), full).await?;
            let is_cut = self.volume.services.snapshots[&id].group.is_some();
            if cut.is_none() && (name.is_some() || is_cut || !self.reader.has_changed_since(id).await?) {
                stored = Some((id, manifest));
            } else {
                self.observer
                    .note("the volume has changed since then, so another backup follows");
            }
        }
        let (snapshot, manifest) = match (stored, cut) {
            (Some(stored), _) => stored,
            (None, Some((id, time))) => (id, self.store(id, time, full).await?),
            (None, None) => self.store_new(name, full).await?,
        };
        self.retire(|id, _| id < snapshot).await;
        Ok(manifest)
    }

    /// Holds the newest snapshot after `known` that the runner has taken together with other volumes, and returns it with its
    /// time.
    async fn hold_cut(&self, known: Option<SnapshotId>) -> Result<Option<(SnapshotId, String)>> {
        let volume = self.reader.volume().await?;
        let Some((id, cut)) = cuts(&volume, &self.prefix)
            .next_back()
            .filter(|(id, _)| Some(*id) > known)
        else {
            return Ok(None);
        };
        self.reader.open(id).await?;
        Ok(Some((id, cut.name[self.prefix.len()..].to_owned())))
    }

    async fn store_new(&self, name: Option<String>, full: bool) -> Result<(SnapshotId, Manifest)> {
        let time = crate::time_for_names(self.client).await?;
        let snapshot = format!("{}{time}", self.prefix);
        let backup = BackupName {
            volume: self.volume.name.clone(),
            name: name.unwrap_or(time),
        };
        self.started.replace(Some((snapshot.clone(), backup.clone())));
        let id = self.reader.take(Some(&snapshot)).await?;
        let manifest = self.store(id, backup.name, full).await?;
        self.started.take();
        Ok((id, manifest))
    }

    /// Returns the snapshot of `entry`, if it was taken for this repository and still exists.
    fn own_snapshot_of(&self, entry: &Entry) -> Option<SnapshotId> {
        let id = snapshot_with(self.volume, entry.manifest.as_ref()?.description.snapshot_uuid)?;
        self.is_own(&self.volume.services.snapshots[&id]).then_some(id)
    }

    fn is_own(&self, snapshot: &Snapshot) -> bool {
        snapshot.purpose() == Purpose::Backup && snapshot.name.starts_with(&self.prefix)
    }

    /// Lets go of those of this repository's snapshots that `is_obsolete` chooses. The next backup makes up for a failure.
    async fn retire(&self, is_obsolete: impl Fn(SnapshotId, &Snapshot) -> bool) {
        let Ok(volume) = self.reader.volume().await else {
            return;
        };
        let own = volume
            .services
            .snapshots
            .iter()
            .filter(|(_, snapshot)| self.is_own(snapshot));
        for (id, _) in
            own.filter(|(id, snapshot)| snapshot.allowed_hosts.is_empty() && is_obsolete(**id, snapshot))
        {
            if let Err(error) = self.reader.retire(*id).await {
                self.observer
                    .note(&format!("the snapshot of an earlier backup stays: {error}"));
            }
        }
    }

    async fn store(&self, id: SnapshotId, name: String, full: bool) -> Result<Manifest> {
        let contents = self.reader.open(id).await?;
        loop {
            let volume = self.reader.volume().await?;
            let snapshot = volume
                .services
                .snapshots
                .get(&id)
                .filter(|found| found.is_ready());
            let snapshot =
                snapshot.ok_or_else(|| Error::refused("the snapshot is gone, or is still being taken"))?;
            let description = Description {
                name: BackupName {
                    volume: self.volume.name.clone(),
                    name: name.clone(),
                },
                volume_uuid: volume.uuid,
                snapshot_uuid: snapshot.uuid,
                created_at: snapshot.created_at,
                snapshot_number: id.0,
                size_bytes: snapshot.size_bytes,
                block_bytes: volume.block_bytes,
                geometry: volume.next_placement().geometry,
                pool: Some(volume.next_placement().pool),
                encrypted: volume.services.is_encrypted(),
                compression: volume.services.compression,
                filters: volume.services.filters.clone(),
                labels: volume.services.labels.clone(),
                extra: volume.services.extra.clone(),
            };
            let source = HeldSnapshot {
                job: self,
                volume: &volume,
                contents: &contents,
                parent: OnceCell::new(),
                has_lost_parent: Cell::new(false),
            };
            let result = self.repository.create(description, &source, full).await;
            if !source.has_lost_parent.get() {
                return result.map_err(of_repository);
            }
        }
    }
}

fn snapshot_with(volume: &Volume, uuid: [u8; 16]) -> Option<SnapshotId> {
    let mut snapshots = volume.services.snapshots.iter();
    snapshots.find_map(|(id, snapshot)| (snapshot.uuid == uuid).then_some(*id))
}

struct HeldSnapshot<'a> {
    job: &'a Job<'a>,
    volume: &'a Volume,
    contents: &'a Contents,
    /// The snapshot that it is compared with, once that is held too.
    parent: OnceCell<Contents>,
    /// That snapshot was deleted before it could be held.
    has_lost_parent: Cell<bool>,
}

impl HeldSnapshot<'_> {
    async fn parent(&self, uuid: [u8; 16]) -> Result<&Contents> {
        if let Some(parent) = self.parent.get() {
            return Ok(parent);
        }
        let reader = &self.job.reader;
        match reader
            .open(snapshot_with(self.volume, uuid).expect("a parent is among the snapshots"))
            .await
        {
            Ok(parent) => Ok(self.parent.get_or_init(|| parent)),
            Err(error) => {
                self.has_lost_parent
                    .set(snapshot_with(&reader.volume().await?, uuid).is_none());
                Err(error)
            }
        }
    }
}

impl Source for HeldSnapshot<'_> {
    fn has_snapshot(&self, uuid: [u8; 16]) -> bool {
        snapshot_with(self.volume, uuid).is_some()
    }

    async fn changes(
        &self,
        since: Option<[u8; 16]>,
        offset: u64,
    ) -> weft_backup::Result<(Vec<Range<u64>>, Option<u64>)> {
        let parent = match since {
            Some(uuid) => Some(self.parent(uuid).await.map_err(of_volume)?),
            None => None,
        };
        let (ranges, next) = self.contents.changes(parent, offset).await.map_err(of_volume)?;
        let ranges = ranges
            .iter()
            .map(|range| range.offset..range.offset + range.length);
        Ok((ranges.collect(), next))
    }

    fn may_patch(&self) -> bool {
        self.job.may_patch
    }

    async fn read(&self, ranges: &[Range<u64>]) -> weft_backup::Result<Vec<u8>> {
        let ranges = Vec::from_iter(ranges.iter().map(|range| ByteRange {
            offset: range.start,
            length: range.end - range.start,
        }));
        match ranges[..] {
            [range] => self.contents.read(range).await,
            _ => self.contents.read_scattered(&ranges).await,
        }
        .map_err(of_volume)
    }

    async fn pace(&self, bytes: u64) {
        if let Some((pacer, bytes_per_second)) = self.job.limit {
            pacer.wait(bytes, bytes_per_second).await;
        }
    }

    fn progress(&self, offset: u64) {
        self.job.started.take();
        self.job
            .observer
            .progress(offset, Some(self.contents.size_bytes()));
    }

    fn origin(&self) -> Option<Origin> {
        self.job.origin.clone()
    }

    async fn confirm(&self) -> weft_backup::Result<()> {
        self.job.reader.confirm().await.map_err(of_volume)
    }
}
