//! `weft backup`.

mod contents;
mod repository;

use clap::{Args, Subcommand};
use weft_backup::Verified;
use weft_client::{Reference, format_bytes, format_count};
use weft_proto::nqn::escape;
use weft_transfer::backup::{BackupInfo, Choice, Expected, Selection};

use self::contents::{ExportArgs, MountArgs, RestoreArgs};
use self::repository::RepositoryArgs;
use super::backup_schedule::{BackupScheduleCommand, RetentionArgs};
use super::exit::Exit;
use super::meter::{Meter, watch};
use super::output::{or_dash, timestamp};
use super::{Failure, Result, Session};

/// Tells volumes of one name apart.
#[derive(Debug, Args)]
pub(crate) struct OriginArgs {
    /// Only backups of this origin, as shown by `weft backup list`, or of this cluster.
    #[arg(long)]
    origin: Option<String>,
}

impl OriginArgs {
    fn choose<'a>(&'a self, source: Option<&'a str>) -> Result<Choice<'a>> {
        Ok(Choice {
            source: source.map(Reference::parse).transpose()?,
            origin: self.origin.as_deref(),
            until: None,
        })
    }
}

/// `weft backup …`
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Store what has changed since the last backup. Run the command again to resume after an interruption.
    Create {
        /// A volume, of which a snapshot is taken and kept until its next backup, or one of its snapshots.
        #[arg(value_name = "VOLUME[@SNAPSHOT]")]
        source: String,
        /// The name of the backup. Default: that of the snapshot, or the time.
        #[arg(long)]
        name: Option<String>,
        /// Read and store all data again, which also repairs the backups that share the data.
        #[arg(long)]
        full: bool,
        /// Create a repository in S3 without a key, so that the service can read the data.
        #[arg(long, conflicts_with = "key_file")]
        no_encrypt: bool,
        /// Create the repository although the volume has backups elsewhere, or a configured repository is missing.
        #[arg(long)]
        new_repository: bool,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// List the backups of a volume, or of all volumes. The command needs no cluster.
    List {
        /// Volume name.
        volume: Option<String>,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Create a volume from a backup, or restore one in place, in any cluster. Run the command again to resume after an interruption.
    Restore(RestoreArgs),
    /// Write a backup to a raw image, and print its checksums. The command needs no cluster.
    Export(ExportArgs),
    /// Mount the file system of a backup read-only, until `umount`. Only what is read is fetched. The command needs root, and no cluster.
    Mount(MountArgs),
    /// Read backups and compare them with their checksums. Exits with 1 if a backup is damaged, and with 3 if there is no backup. The command needs no cluster.
    Verify {
        /// Default: all backups.
        #[arg(value_name = "VOLUME[@BACKUP]")]
        source: Option<String>,
        #[command(flatten)]
        origin: OriginArgs,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Delete one backup or all older backups, and the data that no other backup needs. The command needs no cluster.
    Prune {
        /// One backup, or the volume that --keep applies to. Default: all volumes.
        #[arg(value_name = "VOLUME[@BACKUP]")]
        source: Option<String>,
        #[command(flatten)]
        origin: OriginArgs,
        #[command(flatten)]
        retention: RetentionArgs,
        /// Give up all backups whose manifests are missing, and free their data.
        #[arg(long)]
        forget_missing: bool,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Have the cluster make, prune and verify backups by itself.
    #[command(subcommand)]
    Schedule(BackupScheduleCommand),
}

fn list_row(backup: &BackupInfo) -> Vec<String> {
    vec![
        backup.volume.clone(),
        backup.name.clone(),
        or_dash(backup.created_at.map(timestamp)),
        or_dash(backup.size_bytes.map(format_bytes)),
        or_dash(backup.added_bytes.map(format_bytes)),
        backup.state.to_owned() + if backup.in_doubt { ", in doubt" } else { "" },
        or_dash(backup.origin.clone()),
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

impl Session {
    pub(super) async fn backup(&self, command: BackupCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        match command {
            BackupCommand::Create {
                source,
                name,
                full,
                no_encrypt,
                new_repository,
                place,
            } => {
                let (mut backups, configured) = place.resolve()?;
                backups.no_encrypt |= no_encrypt;
                if let Some(name) = configured {
                    backups.expected =
                        Expected::of_configured(client, &name, &source, new_repository).await?;
                } else if !new_repository {
                    let map = client.map_with(&source).await?;
                    let (volume, _) = Reference::parse(&source)?.resolve(&map)?;
                    backups.expected = Expected::of_location(&map, volume);
                }
                let stored =
                    watch(async |meter| backups.create(client, &source, name, full, meter).await).await?;
                let [read, added] =
                    [stored.read_bytes, stored.added_bytes].map(|bytes| format_bytes(bytes.unwrap_or(0)));
                output.one(&stored, |stored| {
                    format!(
                        "backup {}@{} stored: read {read}, added {added}\n",
                        stored.volume, stored.name
                    )
                });
            }
            BackupCommand::Restore(args) => self.restore_backup(args).await?,
            BackupCommand::Export(args) => self.export_backup(args).await?,
            BackupCommand::Mount(args) => self.mount_backup(args).await?,
            BackupCommand::List { volume, place } => {
                let header = ["VOLUME", "BACKUP", "CREATED", "SIZE", "ADDED", "STATE", "ORIGIN"];
                let backups = place.backups()?.list(volume.as_deref()).await?;
                if let Some(volume) = volume.filter(|_| backups.is_empty()) {
                    let message = format!(
                        "the repository has no backup of a volume called {}; leave the name out to see all backups",
                        escape(&volume)
                    );
                    return Err(Failure::new(Exit::NotFound, message));
                }
                output.rows(&header, &backups, list_row);
            }
            BackupCommand::Verify {
                source,
                origin,
                place,
            } => {
                self.verify_backups(origin.choose(source.as_deref())?, place)
                    .await?
            }
            BackupCommand::Prune {
                source,
                origin,
                retention,
                forget_missing,
                dry_run,
                place,
            } => {
                let selection =
                    Selection::with_retention(origin.choose(source.as_deref())?, retention.rules());
                let selection = selection.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
                self.prune_backups(selection.forgetting_missing(forget_missing), dry_run, place)
                    .await?
            }
            BackupCommand::Schedule(command) => self.backup_schedule(command).await?,
        }
        Ok(())
    }

    async fn verify_backups(&self, choice: Choice<'_>, place: RepositoryArgs) -> Result<()> {
        let results = place.backups()?.verify_chosen(choice, &Meter::default()).await?;
        self.output
            .one(&results, |results| results.iter().map(verdict).collect());
        if results.iter().any(|found| found.damaged > 0) {
            self.output
                .note(if results.iter().any(|found| found.is_unrecorded) {
"the damage cannot be recorded in the repository; repair it with `weft backup create VOLUME --full`\n" } else {
"the next `weft backup create VOLUME` stores again what the volume still has\n" });
            return Err(Failure::Verdict(Exit::Failed.code()));
        }
        Ok(())
    }

    async fn prune_backups(
        &self,
        selection: Selection<'_>,
        dry_run: bool,
        place: RepositoryArgs,
    ) -> Result<()> {
        let backups = place.backups()?;
        let pruned = watch(async |meter| backups.prune(selection, dry_run, meter).await).await?;
        for name in &pruned.damaged {
            eprintln!("weft: warning: backup {name} is damaged; see `weft backup verify`");
        }
        if let Some(obstacle) = &pruned.obstacle {
            eprintln!("weft: warning: no space is freed yet, because {obstacle}");
        }
        self.output.one(&pruned, |pruned| {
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
