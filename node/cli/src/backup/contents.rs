//! `weft backup restore`, `export` and `mount`, which use the contents of one backup.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use weft_client::parse::{self, Moment};
use weft_client::{ByteRange, format_bytes};
use weft_host::view::Request;
use weft_transfer::backup::{Choice, RestoreOptions, Restored};

use super::{OriginArgs, RepositoryArgs};
use crate::exit::Exit;
use crate::meter::watch;
use crate::options::NewVolumeArgs;
use crate::transfer::{ImageArgs, check_no_options, update_line};
use crate::{Failure, Result, Session, view};

/// Names one backup.
#[derive(Debug, Args)]
struct SourceArgs {
    /// A backup. Default: the volume's newest.
    #[arg(value_name = "VOLUME[@BACKUP]")]
    source: String,
    /// Take the newest backup up to this time: the end of a day such as 2027-01-09, a time such as 2027-01-09T22:00+01:00,
    /// or an age such as 2d. Without an offset it is in UTC.
    #[arg(long, value_name = "TIME", value_parser = parse::moment)]
    at: Option<Moment>,
    #[command(flatten)]
    origin: OriginArgs,
}

impl SourceArgs {
    fn choice(&self) -> Result<Choice<'_>> {
        Ok(Choice {
            until: self.at.map(|at| at.end(weft_client::unix_now())),
            ..self.origin.choose(Some(&self.source))?
        })
    }
}

/// `weft backup restore`
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    backup: SourceArgs,
    /// Name of the new volume.
    #[arg(required_unless_present = "into")]
    name: Option<String>,
    /// Restore into this detached volume, and write only what differs. Its former contents stay as a snapshot.
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["name", "no_filters", "no_labels"])]
    into: Option<String>,
    #[command(flatten)]
    new: NewVolumeArgs,
    /// Store the data of a volume that was encrypted as plaintext.
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
    /// Leave out the filters that the volume had.
    #[arg(long)]
    no_filters: bool,
    /// Leave out the labels that the volume had, and so the schedules that select by those labels.
    #[arg(long)]
    no_labels: bool,
    /// Restore the rest of a damaged backup. Parts that become zeroes are listed, and then the exit code is 1.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    place: RepositoryArgs,
}

/// `weft backup export`
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    backup: SourceArgs,
    #[command(flatten)]
    image: ImageArgs,
    /// Export the rest of a damaged backup. Parts that become zeroes are listed, and then the exit code is 1.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    place: RepositoryArgs,
}

/// `weft backup mount`
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    #[command(flatten)]
    backup: SourceArgs,
    /// The mount point. The directory is created if it does not exist.
    directory: PathBuf,
    /// The partition to mount. Default: the disk's only file system.
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    /// Options for mount(8), separated by commas.
    #[arg(long, short)]
    options: Vec<String>,
    #[command(flatten)]
    place: RepositoryArgs,
}

fn skipped_lines(skipped: &[ByteRange]) -> String {
    let line = |range: &ByteRange| {
        format!(
            "  damaged, and now zeroes: {} at byte {}\n",
            format_bytes(range.length),
            range.offset
        )
    };
    skipped.iter().map(line).collect()
}

fn verdict(skipped: &[ByteRange]) -> Result<()> {
    if skipped.is_empty() {
        Ok(())
    } else {
        Err(Failure::Verdict(Exit::Failed.code()))
    }
}

fn restored_text(restored: &Restored) -> String {
    let text = format!(
        "volume {} restored from backup {}\n",
        restored.volume, restored.backup
    );
    text + &update_line(restored.update.as_ref()) + &skipped_lines(&restored.skipped)
}

impl Session {
    pub(super) async fn restore_backup(&self, args: RestoreArgs) -> Result<()> {
        let client = &self.client;
        let backups = args.place.backups()?;
        let options = args.new.options();
        let choice = args.backup.choice()?;
        let how = RestoreOptions {
            no_encrypt: args.no_encrypt,
            no_filters: args.no_filters,
            no_labels: args.no_labels,
            skip_damaged: args.skip_damaged,
        };
        let restored = if let Some(name) = &args.into {
            check_no_options(&options, "--into")?;
            watch(async |meter| {
                backups
                    .open_backup(choice, meter)
                    .await?
                    .restore_into(client, name, how, meter)
                    .await
            })
            .await?
        } else {
            let name = args.name.unwrap_or_default();
            watch(async |meter| {
                backups
                    .restore_chosen(client, choice, &name, &options, how, meter)
                    .await
            })
            .await?
        };
        self.output.one(&restored, restored_text);
        verdict(&restored.skipped)
    }

    pub(super) async fn export_backup(&self, args: ExportArgs) -> Result<()> {
        let backups = args.place.backups()?;
        let choice = args.backup.choice()?;
        let (target, _hold) = args.image.open()?;
        let (name, (exported, skipped)) = watch(async |meter| {
            let backup = backups.open_backup(choice, meter).await?;
            Ok((
                backup.description().name.to_string(),
                backup.export(target, args.skip_damaged, meter).await?,
            ))
        })
        .await?;
        let result = json!({ "backup": name, "skipped": skipped });
        self.print_export(
            target,
            &format!("backup {name}"),
            &exported,
            result,
            &skipped_lines(&skipped),
        );
        verdict(&skipped)
    }

    pub(super) async fn mount_backup(&self, args: MountArgs) -> Result<()> {
        let choice = args.backup.choice()?;
        if view::start_server(&args.directory)? {
            return Ok(());
        }
        let backups = args.place.backups()?;
        watch(async |meter| {
            let backup = backups.open_backup(choice, meter).await?;
            let name = backup.description().name.to_string();
            let request = Request {
                bytes: backup.description().size_bytes,
                block_bytes: backup.description().block_bytes,
                partition: args.partition,
                directory: args.directory,
                options: args.options,
            };
            let mut reader = backup.into_reader();
            self.serve_view(
                ("backup", &name),
                request,
                async |range| Ok(reader.read(range).await?),
                meter,
            )
            .await
        })
        .await
    }
}
