//! Backups, in the repositories of this agent's configuration. A request names one, and never gives a path or a URL.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_client::{Error, Reference, VolumeOptions};
use weft_transfer::backup::{Backups, Choice, RestoreOptions, Selection};

use super::backup_schedules::RetentionRules;
use super::volumes::with_volume_options;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Operation};
use crate::paging::Paging;
use crate::tasks::Task;
use crate::values::{Bounded, INTEGER_MAX, Name};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /repositories",
            "listRepositories",
            &[],
            "List the backup repositories of this agent",
            async |call, paging: Paging| {
                let names = (call.service.repositories)()
                    .into_keys()
                    .map(|name| Repository { name });
                Ok(paging.of(names, |repository| repository.name.clone()))
            },
        ),
        Operation::new(
            "GET /repositories/{repository}/backups",
            "listBackups",
            &["backup list"],
            "List backups",
            async |call, paging: Paging| {
                let backups = open(&call).await?.list(None).await?;
                Ok(paging.of(backups, |backup| {
                    format!("{}@{} {}", backup.volume, backup.name, backup.state)
                }))
            },
        ),
        Operation::new(
            "POST /repositories/{repository}/backups",
            "createBackup",
            &["backup create"],
            "Back a volume or a snapshot up, or resume that",
            create,
        ),
        Operation::new(
            "POST /repositories/{repository}/restore",
            "restoreBackup",
            &["backup restore"],
            "Create a volume from a backup, restore one in place, or resume that",
            restore,
        ),
        Operation::new(
            "POST /repositories/{repository}/verify",
            "verifyBackups",
            &["backup verify"],
            "Read backups to find damage",
            verify,
        ),
        Operation::new(
            "POST /repositories/{repository}/prune",
            "pruneBackups",
            &["backup prune"],
            "Delete backups, and the data that no other one needs",
            prune,
        ),
    ]
}

#[derive(Serialize, JsonSchema)]
struct Repository {
    name: String,
}

fn choice<'a>(backup: Option<&'a str>, origin: Option<&'a str>) -> weft_client::Result<Choice<'a>> {
    Ok(Choice {
        source: backup.map(Reference::parse).transpose()?,
        origin,
        until: None,
    })
}

async fn open(call: &Call) -> Result<Backups> {
    // A repository holds the data of all pools, and the cluster does not guard it.
    call.caller.require_administrator("use backups").await?;
    let name = &call["repository"];
    let missing =
        || Error::missing("repository", name).with_hint("add it under [[api.repository]] of this agent");
    Ok((call.service.repositories)().get(name).ok_or_else(missing)?()?)
}

#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewBackup {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    source: String,
    /// Default: the snapshot's name, or the time.
    name: Option<Name>,
    /// Read and store all data again.
    #[serde(default)]
    full: bool,
    /// Create the repository if it does not exist, although the cluster's volumes have backups in some repository.
    #[serde(default)]
    new_repository: bool,
}

async fn create(call: Call, new: NewBackup) -> Result<Task> {
    let mut backups = open(&call).await?;
    let NewBackup {
        source,
        name,
        full,
        new_repository,
    } = new.clone();
    backups.expected = weft_transfer::backup::Expected::of_configured(
        call.client(),
        &call["repository"],
        &source,
        new_repository,
    )
    .await?;
    call.client().contents(&source).await?;
    call.service.jobs.start(
        &call,
        ("backup", &new.source),
        &(&call["repository"], &new),
        async move |client, progress| {
            Ok(backups
                .create(client, &source, name.map(|name| name.0), full, progress)
                .await?)
        },
    )
}

with_volume_options!(
    struct Restore {
        /// `VOLUME@BACKUP`, or `VOLUME` for its newest backup.
        backup: String,
        /// Only backups of this origin, as the list shows it, or of this cluster.
        origin: Option<String>,
        /// Take the newest backup up to this time, in seconds since 1970.
        at: Option<Bounded<0, INTEGER_MAX>>,
        /// The name of the volume.
        name: Name,
        /// Restore into the existing volume, which must be detached. Its former contents stay as a snapshot.
        #[serde(default)]
        into: bool,
        /// Do not encrypt it, even if the original was encrypted.
        #[serde(default)]
        no_encrypt: bool,
        /// Leave out the filters that the volume had.
        #[serde(default)]
        no_filters: bool,
        /// Leave out the labels that the volume had, and so the schedules that select by them.
        #[serde(default)]
        no_labels: bool,
        /// Restore the rest of a damaged backup. The result lists under `skipped` the ranges that became zeroes.
        #[serde(default)]
        skip_damaged: bool,
    }
);

async fn restore(call: Call, given: Restore) -> Result<Task> {
    let backups = open(&call).await?;
    let options = given.options()?;
    let until = given.at.map(|at| at.0);
    let is_in_place = given.into;
    if is_in_place && (options != VolumeOptions::default() || given.no_filters || given.no_labels) {
        return Err(Failure::invalid(
            "with `into` the volume keeps its settings; leave out those of a new volume",
        ));
    }
    let backup = given.backup.clone();
    let origin = given.origin.clone();
    let name = given.name.0.clone();
    let how = RestoreOptions {
        no_encrypt: given.no_encrypt,
        no_filters: given.no_filters,
        no_labels: given.no_labels,
        skip_damaged: given.skip_damaged,
    };
    call.service.jobs.start(
        &call,
        ("restore", &given.name.0),
        &(&call["repository"], &given),
        async move |client, progress| {
            let choice = Choice {
                until,
                ..choice(Some(&backup), origin.as_deref())?
            };
            Ok(if is_in_place {
                backups
                    .open_backup(choice, progress)
                    .await?
                    .restore_into(client, &name, how, progress)
                    .await?
            } else {
                backups
                    .restore_chosen(client, choice, &name, &options, how, progress)
                    .await?
            })
        },
    )
}

#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Verify {
    /// `VOLUME` or `VOLUME@BACKUP`. Default: all backups.
    backup: Option<String>,
    /// Only backups of this origin, as the list shows it, or of this cluster.
    origin: Option<String>,
}

async fn verify(call: Call, given: Verify) -> Result<Task> {
    let backups = open(&call).await?;
    let Verify { backup, origin } = given.clone();
    call.service.jobs.start(
        &call,
        ("verify", &call["repository"]),
        &given,
        async move |_, progress| {
            Ok(backups
                .verify_chosen(choice(backup.as_deref(), origin.as_deref())?, progress)
                .await?)
        },
    )
}

#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Prune {
    /// `VOLUME@BACKUP` to delete, or the `VOLUME` that `keep` applies to.
    backup: Option<String>,
    /// Only backups of this origin, as the list shows it, or of this cluster.
    origin: Option<String>,
    /// The number of each volume's newest backups that stay.
    keep: Option<Bounded<0, 1_000_000>>,
    /// Further rules for the backups that stay.
    retention: Option<RetentionRules>,
    /// Give up all backups whose manifests are missing, and free their data.
    #[serde(default)]
    forget_missing: bool,
    /// Only report what would be deleted.
    #[serde(default)]
    dry_run: bool,
}

impl Prune {
    fn selection(&self) -> weft_client::Result<Selection<'_>> {
        let mut rules = self.retention.clone().unwrap_or_default().rules();
        rules.keep = rules.keep.max(self.keep.map_or(0, |keep| keep.0 as u32));
        let rules = (self.keep.is_some() || !rules.is_empty()).then_some(rules);
        let choice = choice(self.backup.as_deref(), self.origin.as_deref())?;
        Ok(Selection::with_retention(choice, rules)?.forgetting_missing(self.forget_missing))
    }
}

async fn prune(call: Call, given: Prune) -> Result<Task> {
    let backups = open(&call).await?;
    given.selection()?;
    call.service.jobs.start(
        &call,
        ("prune", &call["repository"]),
        &given.clone(),
        async move |_, _| {
            Ok(backups
                .prune(given.selection()?, given.dry_run, &weft_transfer::Log)
                .await?)
        },
    )
}
