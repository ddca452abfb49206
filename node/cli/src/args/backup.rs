//! The arguments of `weft backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_backup::Location;

use super::services::NewVolumeArgs;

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
