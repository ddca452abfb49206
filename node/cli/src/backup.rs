//! `weft backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_backup::{Location, Verified};
use weft_client::{Reference, format_bytes, format_count};
use weft_encryption::ClusterKey;
use weft_proto::nqn::escape;
use weft_transfer::backup::{BackupInfo, Backups, Selection};

use super::exit::Exit;
use super::output::{or_dash, timestamp};
use super::snapshot::NewVolumeArgs;
use super::transfer::Meter;
use super::{Failure, Result, Session};

/// Where the backups are.
#[derive(Debug, Args)]
pub(crate) struct RepositoryArgs {
    /// A directory, or s3://BUCKET/PREFIX with the usual AWS_ variables in the environment.
    #[arg(long, short, value_name = "LOCATION")]
    pub(crate) repository: Location,
    /// The key of an encrypted repository, as from `openssl rand -hex 32`. With it a new repository is encrypted.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
}

/// `weft backup …`
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Store what has changed since the last backup. Run it again to resume after an interruption.
    Create {
        /// A volume, of which a snapshot is taken and kept until its next backup, or one of its snapshots.
        #[arg(value_name = "VOLUME[@SNAPSHOT]")]
        source: String,
        /// The name of the backup. Default: that of the snapshot, or the time.
        #[arg(long)]
        name: Option<String>,
        /// Read and store all data again, which also repairs the backups that share it.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// List the backups of a volume, or of all volumes. It needs no cluster.
    List {
        /// Volume name.
        volume: Option<String>,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Create a volume from a backup, in any cluster. Run it again to resume after an interruption.
    Restore {
        /// A backup. Default: the volume's newest.
        #[arg(value_name = "VOLUME[@BACKUP]")]
        source: String,
        /// Name of the new volume.
        name: String,
        #[command(flatten)]
        new: NewVolumeArgs,
        /// Store the data of a volume that was encrypted as plaintext.
        #[arg(long, conflicts_with = "encrypt")]
        no_encrypt: bool,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Read backups and compare them with their checksums. Exits with 1 if any is damaged. It needs no cluster.
    Verify {
        /// Default: all backups.
        #[arg(value_name = "VOLUME[@BACKUP]")]
        source: Option<String>,
        #[command(flatten)]
        place: RepositoryArgs,
    },
    /// Delete one backup or the older ones, and the data that no other backup needs. It needs no cluster.
    Prune {
        /// One backup, or the volume that --keep applies to. Default: all volumes.
        #[arg(value_name = "VOLUME[@BACKUP]")]
        source: Option<String>,
        /// Keep so many of each volume's newest backups.
        #[arg(long, value_name = "COUNT")]
        keep: Option<usize>,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        place: RepositoryArgs,
    },
}

impl RepositoryArgs {
    fn backups(self) -> Result<Backups> {
        let read = |file: &std::path::Path| {
            let keys =
                weft_agent::cluster_keys::read(file).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
            keys.map_err(|error| {
                Failure::Error(
                    Exit::Failed,
                    escape(&format!("--key-file {}: {error:#}", file.display())),
                )
            })
        };
        Ok(Backups {
            keys: self
                .key_file
                .as_deref()
                .map(read)
                .transpose()?
                .unwrap_or_default(),
            location: self.repository,
        })
    }
}

fn list_row(backup: &BackupInfo) -> Vec<String> {
    vec![
        backup.volume.clone(),
        backup.name.clone(),
        or_dash(backup.created_at.map(timestamp)),
        or_dash(backup.size_bytes.map(format_bytes)),
        or_dash(backup.added_bytes.map(format_bytes)),
        backup.state.to_owned(),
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
                place,
            } => {
                let stored = place
                    .backups()?
                    .create(client, &source, name, full, &Meter::default())
                    .await?;
                let [read, added] =
                    [stored.read_bytes, stored.added_bytes].map(|bytes| format_bytes(bytes.unwrap_or(0)));
                output.one(&stored, |stored| {
                    format!(
                        "backup {}@{} stored: read {read}, added {added}\n",
                        stored.volume, stored.name
                    )
                });
            }
            BackupCommand::Restore {
                source,
                name,
                new,
                no_encrypt,
                place,
            } => {
                let (backups, options) = (place.backups()?, new.options());
                let restored = backups
                    .restore(client, &source, &name, &options, no_encrypt, &Meter::default())
                    .await?;
                output.one(&restored, |restored| {
                    format!("volume {name} restored from backup {}\n", restored.backup)
                });
            }
            BackupCommand::List { volume, place } => {
                let header = ["VOLUME", "BACKUP", "CREATED", "SIZE", "ADDED", "STATE"];
                output.rows(
                    &header,
                    &place.backups()?.list(volume.as_deref()).await?,
                    list_row,
                );
            }
            BackupCommand::Verify { source, place } => self.verify_backups(source.as_deref(), place).await?,
            BackupCommand::Prune {
                source,
                keep,
                dry_run,
                place,
            } => {
                self.prune_backups(source.as_deref(), keep, dry_run, place)
                    .await?
            }
        }
        Ok(())
    }

    async fn verify_backups(&self, source: Option<&str>, place: RepositoryArgs) -> Result<()> {
        let source = source.map(Reference::parse).transpose()?;
        let results = place.backups()?.verify(source, &Meter::default()).await?;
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
        place: RepositoryArgs,
    ) -> Result<()> {
        let selection = Selection::new(source.map(Reference::parse).transpose()?, keep);
        let selection = selection.map_err(|error| Failure::Error(Exit::Usage, error.to_string()))?;
        let pruned = place.backups()?.prune(selection, dry_run).await?;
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
