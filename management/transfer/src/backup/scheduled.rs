//! The work of a repository's runner. Each step records its outcome in the cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::OnceCell;
use weft_backup::{BackupName, Entry, Manifest, Repository};
use weft_client::{Client, Error, Result, format_names};
use weft_proto::id::{NodeId, VolumeId};
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::services::{BackupOutcome, BackupSchedule, BackupStatus, RepositoryStatus};

use super::create::Job;
use super::{Backups, Expected, of_repository};
use crate::Log;
use crate::pacer::Pacer;

/// A repository's name, and the node that runs its schedules.
pub(super) struct Assignment {
    pub(super) client: Client,
    pub(super) node: NodeId,
    pub(super) name: String,
    /// Each volume's newest backup when the runner began, by the volume's UUID, until the volume has been compared with it.
    pub(super) found_at_start: OnceCell<RefCell<BTreeMap<[u8; 16], Entry>>>,
    /// Shared by all backups to the repository.
    pub(super) pacer: Pacer,
    /// Whether the configuration says that the repository cannot be pruned.
    pub(super) is_append_only: Cell<bool>,
    /// The volumes that have missed their cut and are not backed up yet, each with the reason.
    pub(super) left_out: RefCell<BTreeMap<VolumeId, String>>,
}

/// A repository that takes longer to open is reported as hanging. Opening reads one small file. Guessed.
pub(super) const RESPONSE_MAX: std::time::Duration = std::time::Duration::from_secs(20);

impl Assignment {
    pub(super) fn volumes<'a>(
        &self,
        map: &'a ClusterMap,
    ) -> impl Iterator<Item = (&'a Volume, BackupSchedule, &'a BackupStatus)> {
        let own = map
            .scheduled_backups()
            .filter(|(_, repository, ..)| **repository == self.name);
        own.map(|(volume, _, schedule, status)| (volume, schedule, status))
    }

    /// Returns the volumes whose verification is due.
    pub(super) fn unverified<'a>(&self, map: &'a ClusterMap, now: u64) -> impl Iterator<Item = &'a Volume> {
        self.volumes(map).filter_map(move |(volume, schedule, status)| {
            let age = now.abs_diff(status.verified_at.unwrap_or(status.scheduled_at));
            (status.last_at.is_some() && (1..=age).contains(&schedule.verify_every_seconds)).then_some(volume)
        })
    }

    async fn record(&self, outcome: BackupOutcome) -> Result<()> {
        self.client
            .record_backup_outcome(&self.name, self.node, outcome)
            .await
    }

    /// Opens the repository. Only the first use creates it, so an empty mount point is an error.
    pub(super) async fn open(
        &self,
        configured: &dyn Fn() -> Result<Backups>,
        status: &RepositoryStatus,
    ) -> Result<Repository> {
        let open = async {
            let expected = status.id.clone().map_or(Expected::Nothing, Expected::Id);
            let backups = Backups {
                expected,
                ..configured()?
            };
            self.is_append_only.set(backups.is_append_only);
            backups.open_or_create().await
        };
        let mut open = std::pin::pin!(open);
        let in_time = tokio::time::timeout(RESPONSE_MAX, &mut open).await;
        let has_hung = in_time.is_err();
        let opened = match in_time {
            Ok(opened) => opened,
            Err(_) => {
                let error = format!(
                    "no response for {} s; check the repository's share, disk or server",
                    RESPONSE_MAX.as_secs()
                );
                self.record(BackupOutcome::Opened(Err(error))).await?;
                // A further attempt would leave a further thread waiting in the file system.
                open.await
            }
        };
        if opened.as_ref().is_ok_and(Repository::is_new) {
            tracing::info!(repository = self.name, "backup repository created");
        }
        if opened.is_err() || has_hung || status.id.is_none() || status.error.is_some() {
            self.record(BackupOutcome::Opened(
                opened
                    .as_ref()
                    .map(Repository::short_id)
                    .map_err(Error::to_string),
            ))
            .await?;
        }
        opened
    }
}

/// An open repository, and the map by which its tasks were chosen.
pub(super) struct Work {
    pub(super) assignment: Rc<Assignment>,
    pub(super) repository: Repository,
    pub(super) map: ClusterMap,
    /// The cluster time of `map`.
    pub(super) now: u64,
}

/// Returns the backups of `volume` under any of its names, and those of its name whose manifest is unreadable.
fn backups_of<'a>(entries: &'a [Entry], volume: &Volume) -> impl Iterator<Item = &'a Entry> {
    entries.iter().filter(|entry| {
        entry
            .volume_uuid()
            .map_or(entry.name.volume == volume.name, |uuid| uuid == volume.uuid)
    })
}

fn describe<'a>(damaged: impl Iterator<Item = &'a BackupName>) -> Option<String> {
    let names = Vec::from_iter(damaged.map(BackupName::to_string));
    (!names.is_empty()).then(|| format!("damage in {}", format_names(&names)))
}

impl Work {
    pub(super) async fn back_up(&self, id: VolumeId) -> Result<()> {
        let volume = &self.map.volumes[&id];
        let stored = if volume.services.is_encrypted() && !self.repository.is_encrypted() {
            Err(Error::refused(
                "the volume is encrypted and the repository is not; schedule it to one with a key_file",
            ))
        } else {
            self.store(volume).await
        };
        let outcome = stored
            .as_ref()
            .map(|manifest| manifest.description.created_at)
            .map_err(Error::to_string);
        self.assignment.record(BackupOutcome::Stored(id, outcome)).await?;
        let manifest = stored?;
        tracing::info!(repository = self.assignment.name, backup = %manifest.description.name, manifest.added_bytes, "backup stored");
        let left_out = self.assignment.left_out.borrow_mut().remove(&id);
        if let Some(reason) = left_out {
            // The time of the backup stays recorded, so the warning lasts until the next interval's backup.
            let error = format!(
                "the backup is stored, but is from another time than those of the schedule's other volumes: {reason}"
            );
            self.assignment
                .record(BackupOutcome::Stored(id, Err(error)))
                .await?;
        }
        Ok(())
    }

    async fn store(&self, volume: &Volume) -> Result<Manifest> {
        let Assignment { client, name, .. } = &*self.assignment;
        let rules = self.map.backup_rules(volume, name);
        let mut job = Job::new(client, &self.repository, &self.map, volume, rules, &Log);
        let schedule = self.map.backup_schedules(volume).get(name).copied();
        job.limit = schedule.map(|schedule| (&self.assignment.pacer, schedule.max_bytes_per_second));
        // A rollback restarts the runner, and may have undone a rename.
        let list_all = async || {
            let mut all = self.repository.list(None).await.map_err(of_repository)?;
            all.retain(|entry| entry.is_complete);
            all.sort_by_key(Entry::sequence);
            let by_volume = all
                .into_iter()
                .filter_map(|entry| Some((entry.volume_uuid()?, entry)));
            Ok::<_, Error>(RefCell::new(by_volume.collect()))
        };
        let at_start = self.assignment.found_at_start.get_or_try_init(list_all).await?;
        let newest = at_start.borrow().get(&volume.uuid).cloned();
        job.check_history(&self.map, newest, Some(name)).await?;
        at_start.borrow_mut().remove(&volume.uuid);
        job.run(None, None, false).await
    }

    /// Applies to each scheduled backup the retention under which it was taken. With `reports_damage` it also records which of the
    /// remaining ones are damaged, which ends the warning after a repair.
    pub(super) async fn prune(&self, reports_damage: bool) -> Result<()> {
        if self.assignment.is_append_only.get() {
            return self
                .assignment
                .record(BackupOutcome::Pruned { error: None })
                .await;
        }
        let mut outcomes = Vec::new();
        let pruning = self.repository.expire(
            |entries| {
                let mut chosen = Vec::new();
                outcomes.clear();
                for (volume, schedule, status) in self.assignment.volumes(&self.map) {
                    let scheduled = backups_of(entries, volume)
                        .filter(|entry| entry.manifest.as_ref().is_some_and(Manifest::is_scheduled));
                    // An older backup may be the last one with the writes that the volume has lost.
                    let scheduled = scheduled.filter(|_| !volume.services.is_in_doubt());
                    let expired = weft_backup::expired_under_own_rules(
                        &Vec::from_iter(scheduled),
                        &self.map.possible_backup_rules(volume, &self.assignment.name),
                        |rules| {
                            self.map
                                .retention_under(rules, volume, &self.assignment.name, schedule)
                        },
                        weft_client::unix_now(),
                    );
                    let damaged =
                        backups_of(entries, volume).filter(|entry| entry.is_complete && !entry.is_intact());
                    let damage = describe(
                        damaged
                            .map(|entry| &entry.name)
                            .filter(|name| expired.iter().all(|entry| entry.name != **name)),
                    );
                    if reports_damage && damage != status.damage {
                        outcomes.push(BackupOutcome::Checked {
                            volume: volume.id,
                            verified_at: None,
                            damage,
                        });
                    }
                    chosen.extend(expired);
                }
                Ok(chosen)
            },
            false,
        );
        let pruned = pruning.await;
        match &pruned {
            Ok(pruned) => outcomes.push(BackupOutcome::Pruned {
                error: pruned.obstacle.clone().map(String::from),
            }),
            // A backup by hand, or of another cluster.
            Err(error) if error.is_locked() => {}
            Err(error) => outcomes.push(BackupOutcome::Pruned {
                error: Some(error.to_string()),
            }),
        }
        for outcome in outcomes {
            self.assignment.record(outcome).await?;
        }
        for backup in pruned.map_err(of_repository)?.deleted {
            tracing::info!(repository = self.assignment.name, %backup, "backup deleted by its retention");
        }
        Ok(())
    }

    /// Makes a backup due, and overdue, if the repository has lost the one that the cluster knows of.
    async fn check_newest(&self, volume: &Volume, entries: &[Entry]) -> Result<()> {
        let complete = backups_of(entries, volume).filter(|entry| entry.is_complete);
        let newest = complete
            .filter_map(|entry| Some(entry.manifest.as_ref()?.description.created_at))
            .max();
        let repository = &self.assignment.name;
        if volume
            .services
            .backups
            .get(repository)
            .is_some_and(|status| newest < status.last_at)
        {
            tracing::warn!(
                repository,
                volume = volume.name,
                "the newest backup is gone; making another"
            );
            self.assignment
                .record(BackupOutcome::Stored(volume.id, Ok(newest.unwrap_or(0))))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn verify(&self, now: u64) -> Result<()> {
        let entries = self.repository.list(None).await.map_err(of_repository);
        let mut result = Ok(());
        for volume in self.assignment.unverified(&self.map, now) {
            if let Ok(entries) = &entries {
                self.check_newest(volume, entries).await?;
            }
            let read = async {
                let own = backups_of(entries.as_ref().map_err(Error::clone)?, volume)
                    .filter(|entry| entry.is_complete);
                self.repository
                    .verify(&Vec::from_iter(own.cloned()), |_| ())
                    .await
                    .map_err(of_repository)
            };
            let found = read.await;
            let damage = match &found {
                Ok(found) => describe(
                    found
                        .iter()
                        .filter(|backup| backup.damaged > 0)
                        .map(|backup| &backup.name),
                ),
                Err(error) => Some(error.to_string()),
            };
            let verified_at = found.is_ok().then_some(now);
            self.assignment
                .record(BackupOutcome::Checked {
                    volume: volume.id,
                    verified_at,
                    damage,
                })
                .await?;
            result = result.and(found.map(drop));
        }
        result
    }
}
