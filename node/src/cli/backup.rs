//! `weft backup`, and those of its commands that need no cluster.

mod create;
mod restore;

use serde_json::{Value, json};
use weft_backup::{Entry, Error, Repository, Verified};
use weft_client::{Reference, format_bytes, format_count};
use weft_encryption::ClusterKey;
use weft_proto::nqn::escape;

use super::exit::Exit;
use super::output::{or_dash, table, timestamp};
use super::transfer::Meter;
use super::{Failure, Result, Session};
use crate::args::backup::{BackupCommand, RepositoryArgs};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (exit, hint) = match &error {
            Error::NotFound(_) => (Exit::NotFound, ""),
            Error::Refused(_) => (Exit::Refused, ""),
            Error::Damaged { .. } => (Exit::Failed, "; see `weft backup verify`"),
            Error::Volume(error) => {
                let kind = error
                    .downcast_ref::<weft_client::Error>()
                    .map(weft_client::Error::kind);
                (kind.map_or(Exit::Failed, Exit::from), "")
            }
            Error::Invalid(_) | Error::Store(_) => (Exit::Failed, ""),
        };
        Self::Error(exit, escape(&format!("{error}{hint}")))
    }
}

fn of_volume(error: weft_client::Error) -> Error {
    Error::Volume(error.into())
}

impl RepositoryArgs {
    fn keys(&self) -> Result<Vec<ClusterKey>> {
        let Some(file) = &self.key_file else {
            return Ok(Vec::new());
        };
        let keys = crate::agent::cluster_keys::read(file).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
        keys.map_err(|error| {
            Failure::Error(
                Exit::Failed,
                escape(&format!("--key-file {}: {error:#}", file.display())),
            )
        })
    }

    async fn open(&self) -> Result<Repository> {
        Ok(Repository::open(&self.repository, &self.keys()?).await?)
    }
}

/// Returns those of `entries` that `VOLUME[@BACKUP]` names, which are at least one, or for `None` all.
fn named<'a>(
    entries: impl Iterator<Item = &'a Entry> + Clone,
    source: Option<Reference<'_>>,
) -> Result<Vec<&'a Entry>, Error> {
    let Some(Reference { volume, snapshot }) = source else {
        return Ok(entries.collect());
    };
    let is_named =
        |entry: &&Entry| entry.name.volume == volume && snapshot.is_none_or(|name| entry.name.name == name);
    let found: Vec<&Entry> = entries.filter(is_named).collect();
    if found.is_empty() {
        let what = snapshot.map_or(format!("of volume {volume}"), |name| format!("{volume}@{name}"));
        return Err(Error::NotFound(format!(
            "there is no backup {what}; see `weft backup list`"
        )));
    }
    Ok(found)
}

fn info(entry: &Entry) -> Value {
    let manifest = entry.manifest.as_ref();
    let description = manifest.map(|manifest| &manifest.description);
    json!({
        "volume": entry.name.volume,
        "name": entry.name.name,
        "state": state(entry),
        "created_at": description.map(|found| found.created_at),
        "size_bytes": description.map(|found| found.size_bytes),
        "encrypted_volume": description.map(|found| found.encrypted),
        "parent": manifest.and_then(|manifest| Some(&manifest.parent.as_ref()?.name)),
        "read_bytes": manifest.map(|manifest| manifest.read_bytes),
        "added_bytes": manifest.map(|manifest| manifest.added_bytes),
    })
}

fn state(entry: &Entry) -> &'static str {
    match (&entry.manifest, entry.is_complete) {
        (None, _) => "damaged",
        (Some(_), true) => "complete",
        (Some(_), false) => "incomplete",
    }
}

fn list_row(entry: &Entry) -> Vec<String> {
    let manifest = entry.manifest.as_ref();
    vec![
        escape(&entry.name.volume),
        escape(&entry.name.name),
        or_dash(manifest.map(|manifest| timestamp(manifest.description.created_at))),
        or_dash(manifest.map(|manifest| format_bytes(manifest.description.size_bytes))),
        or_dash(manifest.map(|manifest| format_bytes(manifest.added_bytes))),
        state(entry).to_owned(),
    ]
}

fn verdict(found: &Verified) -> String {
    let name = escape(&found.name.to_string());
    if found.damaged == 0 {
        return format!("{name} is intact, {} of data\n", format_bytes(found.data_bytes));
    }
    let problems: String = found
        .problems
        .iter()
        .map(|problem| format!("  {problem}\n"))
        .collect();
    format!(
        "{name} has {}\n{problems}",
        format_count(found.damaged as usize, "damaged object")
    )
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

impl Session {
    pub(super) async fn backup(&self, command: BackupCommand) -> Result<()> {
        match command {
            BackupCommand::Create {
                source,
                name,
                full,
                place,
            } => self.create_backup(&source, name, full, &place).await,
            BackupCommand::Restore {
                source,
                name,
                new,
                no_encrypt,
                place,
            } => self.restore_backup(&source, &name, new, no_encrypt, &place).await,
            BackupCommand::List { volume, place } => {
                let entries = place.open().await?.list(volume.as_deref()).await?;
                let header = ["VOLUME", "BACKUP", "CREATED", "SIZE", "ADDED", "STATE"];
                let rows: Vec<_> = entries.iter().map(list_row).collect();
                self.output
                    .one(&entries.iter().map(info).collect::<Vec<_>>(), |_| {
                        table(&header, &rows)
                    });
                Ok(())
            }
            BackupCommand::Verify { source, place } => self.verify_backups(source.as_deref(), &place).await,
            BackupCommand::Prune {
                source,
                keep,
                dry_run,
                place,
            } => self.prune_backups(source.as_deref(), keep, dry_run, &place).await,
        }
    }

    async fn verify_backups(&self, source: Option<&str>, place: &RepositoryArgs) -> Result<()> {
        let (source, repository) = (source.map(Reference::parse).transpose()?, place.open().await?);
        let entries = repository.list(source.map(|source| source.volume)).await?;
        let chosen = named(entries.iter().filter(|entry| entry.is_complete), source)?;
        let (chosen, mut meter): (Vec<Entry>, _) = (chosen.into_iter().cloned().collect(), Meter::new(None));
        let results = repository.verify(&chosen, |bytes| meter.set(bytes)).await?;
        drop(meter);
        self.output
            .one(&results, |results| results.iter().map(verdict).collect());
        if results.iter().any(|found| found.damaged > 0) {
            self.output
                .note("`weft backup create VOLUME --full` stores again what the volume still has\n");
            return Err(Failure::Verdict(Exit::Failed.code()));
        }
        Ok(())
    }

    async fn prune_backups(
        &self,
        source: Option<&str>,
        keep: Option<usize>,
        dry_run: bool,
        place: &RepositoryArgs,
    ) -> Result<()> {
        let source = source.map(Reference::parse).transpose()?;
        let usage = |message: &str| Err(Failure::Error(Exit::Usage, message.to_owned()));
        match (source.map(|source| source.snapshot), keep) {
            (Some(Some(_)), Some(_)) => return usage("name one backup or give --keep, not both"),
            (Some(None), None) => {
                return usage("say how many of the volume's backups stay with --keep, or name one");
            }
            (None, Some(0)) => return usage("--keep 0 would delete every backup; name a volume"),
            _ => {}
        }
        let repository = place.open().await?;
        let pruned = repository.prune(
            |entries| match (source, keep) {
                (None, None) => Ok(Vec::new()),
                (_, None) => named(entries.iter(), source),
                (_, Some(keep)) => Ok(surplus(named(entries.iter(), source)?, keep)),
            },
            dry_run,
        );
        self.output.one(&pruned.await?, |pruned| {
            let (deleted, freed) = if dry_run {
                ("would delete", "would free")
            } else {
                ("deleted", "freed")
            };
            let lines = pruned
                .deleted
                .iter()
                .map(|name| format!("{deleted} {}\n", escape(&name.to_string())));
            lines
                .chain([format!("{freed} {}\n", format_bytes(pruned.freed_bytes))])
                .collect()
        });
        Ok(())
    }
}
