//! Restoring a backup: fills a volume that is named after the backup, and gives it its name at the end.

use std::cell::RefCell;
use std::ops::Range;

use serde::Serialize;
use weft_backup::{BackupName, Description, Entry, Manifest, Repository, Sink};
use weft_client::{
    ByteRange, Client, Error, Original, Reference, Result, UnfinishedVolume, VolumeOptions, VolumeSpec,
    format_bytes, validate,
};
use weft_message::{Message, Reason, message};
use weft_proto::id::PoolId;
use weft_state::settings::Derivation;
use weft_state::{ClusterMap, Scope};

use super::{Backups, Choice, of_repository, of_volume};
use crate::update::Updated;
use crate::{Observer, unless_interrupted};

/// A volume that was restored.
#[derive(Clone, Debug, Serialize)]
pub struct Restored {
    /// Its name.
    pub volume: String,
    /// Its size.
    pub bytes: u64,
    /// `VOLUME@BACKUP` that it has come from.
    pub backup: String,
    /// The ranges that are damaged in the backup, and read as zeroes. Only [`RestoreOptions::skip_damaged`] leaves any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<ByteRange>,
    /// What has changed, if an existing volume was restored in place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<Updated>,
}

/// How a backup is restored.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// The volume is not encrypted even if the original was.
    pub no_encrypt: bool,
    /// Leave out the filters that the volume had.
    pub no_filters: bool,
    /// Leave out the labels that the volume had, and so the schedules that select by them.
    pub no_labels: bool,
    /// Damaged parts of the backup become zeroes, and the rest is restored.
    pub skip_damaged: bool,
}

struct NewVolume<'a> {
    volume: &'a UnfinishedVolume,
    observer: &'a dyn Observer,
    skips_damage: bool,
    skipped: RefCell<Vec<Range<u64>>>,
}

impl Sink for NewVolume<'_> {
    async fn write(&self, offset: u64, data: Vec<u8>) -> weft_backup::Result<()> {
        self.volume.write(offset, data).await.map_err(of_volume)
    }

    fn progress(&self, offset: u64) {
        // A restore that resumes must come across the damage again, or it would not report it.
        if self.skipped.borrow().is_empty() {
            self.volume.set_done_bytes(offset);
        }
        self.observer
            .progress(offset, Some(self.volume.contents().size_bytes()));
    }

    fn skips(&self, range: Range<u64>) -> bool {
        if self.skips_damage {
            self.skipped.borrow_mut().push(range);
        }
        self.skips_damage
    }
}

/// Sorts ranges that do not overlap, and joins neighbours.
pub(super) fn joined(mut ranges: Vec<Range<u64>>) -> Vec<ByteRange> {
    ranges.sort_by_key(|range| range.start);
    let runs = ranges.chunk_by(|before, after| before.end == after.start);
    runs.map(|run| ByteRange {
        offset: run[0].start,
        length: run[run.len() - 1].end - run[0].start,
    })
    .collect()
}

/// Returns the newest backup of the same volume, if that was made after a rename. A failure only costs the hint.
async fn newer_under_other_name(repository: &Repository, backup: &Description) -> Option<BackupName> {
    let entries = repository.list(None).await.ok()?;
    let same_volume = entries
        .into_iter()
        .filter(|entry| entry.is_complete && entry.volume_uuid() == Some(backup.volume_uuid));
    let newest = same_volume.max_by_key(Entry::sequence)?;
    (newest.name.volume != backup.name.volume).then_some(newest.name)
}

/// Returns the newest of the chosen backups.
pub(super) async fn newest(repository: &Repository, choice: Choice<'_>) -> Result<Manifest> {
    let source = choice
        .source
        .ok_or_else(|| Error::invalid("name the volume or the backup to restore"))?;
    let (entries, missing) = repository
        .list_with_missing(Some(source.volume))
        .await
        .map_err(of_repository)?;
    if let Some(missing) = missing.first().filter(|_| source.snapshot.is_none()) {
        return Err(Error::refused(message!(
            "backup {missing} is missing from the repository, and may be the newest; name a backup from `weft backup list`"
        )));
    }
    let complete = entries.iter().filter(|entry| entry.is_complete);
    // A damaged backup could be the newest, of any origin.
    let mut unreadable = complete.clone().filter(|entry| entry.manifest.is_none());
    if let Some(damaged) = unreadable.find(|entry| source.snapshot.is_none_or(|name| entry.name.name == name))
    {
        return Err(Error::refused(message!(
            "backup {} is damaged, and its age is unknown; name another one from `weft backup list`",
            damaged.name
        )));
    }
    let chosen = choice.of_one_volume(complete).map_err(of_repository)?;
    let mut newest_first = chosen.iter().rev().filter_map(|entry| entry.manifest.as_ref());
    let newest = newest_first.next().expect("one that is not damaged");
    if let Some(trusted) = newest_first.find(|earlier| newest.is_in_doubt() && !earlier.is_in_doubt()) {
        return Err(Error::refused(format!(
            "the volume was in doubt at its newest backup, which may lack earlier writes; name {}, or {} from before the doubt",
            newest.description.name, trusted.description.name
        )));
    }
    Ok(newest.clone())
}

/// Returns the settings that a volume gets from `backup`.
fn inherited(backup: &Description, how: RestoreOptions) -> VolumeOptions {
    let mut options = backup.options().inherited(Derivation::Restore);
    options.encrypt &= !how.no_encrypt;
    options.filters.retain(|_| !how.no_filters);
    // A new volume can have any version of a filter.
    options
        .filters
        .iter_mut()
        .for_each(|filter| filter.version = None);
    options.labels.retain(|_, _| !how.no_labels);
    options
}

/// Returns the pool of this cluster in which the original of a backup is, or else was.
fn original_pool(map: &ClusterMap, manifest: &Manifest) -> Option<PoolId> {
    let backup = &manifest.description;
    let mut volumes = map.existing_volumes();
    let present = volumes.find(|volume| volume.uuid == backup.volume_uuid);
    let own_cluster = map.cluster.as_ref()?.id.to_string();
    let is_own = manifest
        .origin
        .as_ref()
        .is_some_and(|origin| origin.cluster_id == own_cluster);
    present
        .map(|volume| volume.next_placement().pool)
        .or(backup.pool.filter(|_| is_own))
}

impl Backups {
    /// Creates the volume `name` from `VOLUME@BACKUP`, or from the newest backup of `VOLUME`, or resumes that. With
    /// `no_encrypt` it is not encrypted even if the original was.
    ///
    /// # Errors
    /// `Refused` if the name is taken, the backup is damaged, or several volumes were called `VOLUME`.
    pub async fn restore(
        &self,
        client: &Client,
        source: &str,
        name: &str,
        options: &VolumeOptions,
        no_encrypt: bool,
        observer: &impl Observer,
    ) -> Result<Restored> {
        let choice = Choice {
            source: Some(Reference::parse(source)?),
            ..Choice::default()
        };
        let how = RestoreOptions {
            no_encrypt,
            ..RestoreOptions::default()
        };
        self.restore_chosen(client, choice, name, options, how, observer)
            .await
    }

    /// Does [`Self::restore`] with the newest of the chosen backups.
    pub async fn restore_chosen(
        &self,
        client: &Client,
        choice: Choice<'_>,
        name: &str,
        options: &VolumeOptions,
        how: RestoreOptions,
        observer: &impl Observer,
    ) -> Result<Restored> {
        validate::name("volume name", name)?;
        let refused = |message: Message| Err(Error::refused(message));
        let repository = unless_interrupted(observer, self.open()).await?;
        let manifest = unless_interrupted(observer, newest(&repository, choice)).await?;
        let backup = &manifest.description;
        let map = client.map_with(name).await?;
        if map.volume_named(name).is_some() {
            return refused(
                message!("volume {name} exists; choose another name, or restore in place with --into")
                    .because(Reason::NameTaken {
                        name: name.to_owned(),
                    }),
            );
        }
        let wants_newest =
            choice.until.is_none() && choice.source.is_some_and(|source| source.snapshot.is_none());
        let newer = async { Ok(newer_under_other_name(&repository, backup).await) };
        if wants_newest && let Some(newer) = unless_interrupted(observer, newer).await? {
            observer.note(&format!(
                "the volume of {} was renamed, and has the newer backup {newer}",
                backup.name
            ));
        }
        let mut unfinished = map
            .existing_volumes()
            .filter_map(|volume| volume.services.filling.as_ref());
        if wants_newest
            && let Some(started) = unfinished
                .find(|filling| filling.name == name)
                .and_then(|filling| filling.source)
            && started != backup.snapshot_uuid
        {
            return refused(message!(
                "an unfinished restore into {name} is of another backup than the newest; name that backup to resume it, \
                 or {} to start again",
                backup.name
            ));
        }
        let partial = format!(
            "{name:.100}.restoring-{:016x}",
            u128::from_be_bytes(backup.snapshot_uuid) as u64
        );
        let map = client.map_of(&Scope::of_uuid(backup.volume_uuid)).await?;
        let mut spec = VolumeSpec::with_options(name, inherited(backup, how));
        if let Some(filter) = spec
            .options
            .filters
            .iter()
            .find(|filter| !map.nodes.values().any(|node| node.has_filter(filter)))
        {
            return refused(message!(
                "the volume had filter {}, which no node has; run a program with it, or restore with --no-filters",
                filter.name
            ));
        }
        let original = Original {
            name: &format!("backup {}", backup.name),
            pool: original_pool(&map, &manifest),
            geometry: backup.geometry,
        };
        spec.options.overlay(&original.place_copy(&map, options)?);
        if spec.size_bytes() < backup.size_bytes {
            return refused(message!(
                "--size is less than the backup's {}",
                format_bytes(backup.size_bytes)
            ));
        }
        if let Some(warning) = client.check_room_for_copy(spec.pool(), backup.size_bytes).await? {
            observer.note(&warning);
        }
        let volume = client
            .begin_filling(&spec, &partial, Some(backup.snapshot_uuid), |message| {
                observer.note(message)
            })
            .await?;
        let sink = NewVolume {
            volume: &volume,
            observer,
            skips_damage: how.skip_damaged,
            skipped: RefCell::default(),
        };
        let copy = async {
            let copied = repository
                .restore_from(&manifest, &sink, volume.done_bytes())
                .await;
            if matches!(copied, Err(weft_backup::Error::Damaged { .. })) {
                observer
                    .note("with --skip-damaged the rest is restored, and the damaged parts become zeroes");
            }
            copied.map_err(of_repository)
        };
        let fill = async {
            unless_interrupted(observer, copy).await?;
            volume.finish().await
        };
        if let Err(error) = fill.await {
            repository.unlocked().await;
            if volume.stop().await.unwrap_or(true) {
                observer.note(&message!(
                    "restore {} again to resume, name another backup, or run `weft volume delete {partial}`",
                    backup.name
                ));
            }
            return Err(error);
        }
        if let Ok(map) = client.map_with(name).await
            && let Some(restored) = map.volume_named(name)
            && manifest.is_scheduled()
            && map.backup_schedules(restored).is_empty()
        {
            observer.note(&message!(
                "the original had scheduled backups, and no schedule covers volume {name}; add one with `weft backup \
                 schedule set {name}`"
            ));
        }
        Ok(Restored {
            volume: name.to_owned(),
            bytes: spec.size_bytes(),
            backup: backup.name.to_string(),
            skipped: joined(sink.skipped.take()),
            update: None,
        })
    }
}
