//! `weft snapshot`, and the clones under `weft volume`.

use clap::{Args, Subcommand};
use serde_json::json;
use weft_client::{ByteRange, Reference, SnapshotInfo, format_bytes, format_count};
use weft_message::message;
use weft_state::labels::Selector;

use weft_state::model::Cause;

use super::exit::Exit;
use super::options::{FlattenArgs, NewVolumeArgs, warn};
use super::output::{self, or_dash, timestamp};
use super::snapshot_schedule::ScheduleCommand;
use super::wait::{Progress, Wait, WaitArgs};
use super::{Failure, Result, Session};

/// One snapshot.
#[derive(Debug, Args)]
pub(crate) struct SnapshotName {
    /// Volume name, or VOLUME@SNAPSHOT.
    pub(crate) volume: String,
    /// Snapshot name: up to 128 letters, digits, `-`, `_` and `.`.
    pub(crate) name: Option<String>,
}

/// One hold.
#[derive(Debug, Args)]
pub(crate) struct HoldName {
    /// The snapshot.
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    snapshot: String,
    /// The name of the hold, such as its reason.
    #[arg(default_value = "keep")]
    hold: String,
}

impl HoldName {
    fn split(&self) -> Result<(&str, &str)> {
        self.snapshot
            .split_once('@')
            .ok_or_else(|| Failure::new(Exit::Usage, "name the snapshot as VOLUME@SNAPSHOT"))
    }
}

/// `weft snapshot …`
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot. A snapshot copies nothing, and holds every write that was acknowledged before.
    Create(SnapshotName),
    /// Take a snapshot of several volumes at one consistent point.
    Group {
        /// The name of the snapshot on each volume.
        name: String,
        /// Up to 64 volumes.
        #[arg(required_unless_present = "selector")]
        volumes: Vec<String>,
        /// The volumes with these labels, such as app=db.
        #[arg(long, short = 'l', conflicts_with = "volumes")]
        selector: Option<Selector>,
    },
    /// List the snapshots of a volume with the data that only each snapshot holds, or the snapshots of all volumes.
    List {
        /// Volume name.
        volume: Option<String>,
    },
    /// Delete a snapshot. Its space returns in the background.
    Delete {
        #[command(flatten)]
        snapshot: SnapshotName,
        /// Further snapshots of the same volume.
        #[arg(value_name = "NAME")]
        further: Vec<String>,
        /// Delete the snapshot even if hosts are attached.
        #[arg(long)]
        force: bool,
        /// Delete nothing, and show how much data only these snapshots hold.
        #[arg(long)]
        dry_run: bool,
    },
    /// Keep a snapshot and its volume from being deleted, also by a schedule or with --force.
    Hold(HoldName),
    /// Remove a hold. An export or a backup that loses its hold fails.
    Release(HoldName),
    /// Give a detached volume the contents of a snapshot. What was written since its newest snapshot is lost.
    Revert(SnapshotName),
    /// List the ranges that were written or trimmed between two snapshots, without reading data.
    Diff {
        /// Volume name.
        volume: String,
        /// A snapshot.
        from: String,
        /// Another snapshot. Default: the volume's present contents.
        to: Option<String>,
    },
    /// Take snapshots periodically, and delete the oldest.
    #[command(subcommand)]
    Schedule(ScheduleCommand),
}

/// `weft volume clone …`
#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    /// The snapshot.
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    pub(crate) source: String,
    /// Name of the new volume.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) new: NewVolumeArgs,
    #[command(flatten)]
    pub(crate) flatten: FlattenArgs,
}

impl SnapshotName {
    /// Returns the names of the volume and the snapshot, in either notation.
    fn split(&self) -> Result<(&str, &str)> {
        let reference = Reference::parse(&self.volume)?;
        match (reference.snapshot, self.name.as_deref()) {
            (Some(name), None) | (None, Some(name)) => Ok((reference.volume, name)),
            _ => Err(Failure::new(
                Exit::Usage,
                "name the snapshot once: VOLUME NAME, or VOLUME@NAME",
            )),
        }
    }
}

impl Session {
    async fn delete_snapshots(
        &self,
        first: &SnapshotName,
        further: &[String],
        force: bool,
        dry_run: bool,
    ) -> Result<()> {
        let Self { client, output, .. } = self;
        let is_full = |name: &String| name.contains('@');
        let names_several =
            !further.is_empty() || is_full(&first.volume) && first.name.as_ref().is_some_and(is_full);
        if !dry_run && !names_several {
            let (volume, name) = first.split()?;
            let deleted = client.delete_snapshot(volume, name, force).await?;
            output.one(&deleted, |_| format!("snapshot {volume}@{name} deleted\n"));
            return Ok(());
        }
        let Reference { volume, snapshot } = Reference::parse(&first.volume)?;
        let prefix = format!("{volume}@");
        let others = first
            .name
            .iter()
            .chain(further)
            .map(|name| name.strip_prefix(&prefix).unwrap_or(name));
        let names = Vec::from_iter(snapshot.into_iter().chain(others));
        let deleted = client.delete_snapshots(volume, &names, force, dry_run).await?;
        output.one(&deleted, |deleted| {
            let count = format_count(deleted.snapshots.len(), "snapshot");
            match deleted.freed_bytes {
                Some(bytes) => format!(
                    "deleting {count} of {volume} would free {}\n",
                    format_bytes(bytes)
                ),
                None => format!("{count} of {volume} deleted\n"),
            }
        });
        Ok(())
    }

    pub(super) async fn snapshot(&self, command: SnapshotCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        match command {
            SnapshotCommand::Create(snapshot) => {
                let (volume, name) = snapshot.split()?;
                for created in client.create_snapshots(&[volume], name).await? {
                    output.one(&created, |_| format!("snapshot {volume}@{name} created\n"));
                }
            }
            SnapshotCommand::Group {
                name,
                mut volumes,
                selector,
            } => {
                if let Some(selector) = &selector {
                    volumes = client.select(selector).await?;
                }
                output.one(&client.create_snapshots(&volumes, &name).await?, |created| {
                    format!(
                        "snapshot {name} created on {}, at one point\n",
                        format_count(created.len(), "volume")
                    )
                });
            }
            SnapshotCommand::List { volume } => output.rows(
                &[
                    "VOLUME",
                    "SNAPSHOT",
                    "CREATED",
                    "SIZE",
                    "EXCLUSIVE",
                    "STATE",
                    "CLONES",
                    "HOSTS",
                    "HOLDS",
                ],
                &client.snapshots(volume.as_deref()).await?,
                list_row,
            ),
            SnapshotCommand::Delete {
                snapshot,
                further,
                force,
                dry_run,
            } => {
                self.delete_snapshots(&snapshot, &further, force, dry_run).await?;
            }
            SnapshotCommand::Hold(args) => {
                let (volume, name) = args.split()?;
                let held = client.hold_snapshot(volume, name, &args.hold).await?;
                output.one(&held, |_| {
                    format!("snapshot {volume}@{name} has the hold {}\n", args.hold)
                });
            }
            SnapshotCommand::Release(args) => {
                let (volume, name) = args.split()?;
                output.one(
                    &client.release_snapshot(volume, name, &args.hold).await?,
                    |released| {
                        format!(
                            "snapshot {volume}@{name} has {} left\n",
                            format_count(released.holds.len(), "hold")
                        )
                    },
                );
            }
            SnapshotCommand::Revert(snapshot) => {
                let (volume, name) = snapshot.split()?;
                let reverted = client.revert_volume(volume, name).await?;
                output.one(&reverted, |_| {
                    format!("volume {volume} reverted to snapshot {name}\n")
                });
            }
            SnapshotCommand::Diff { volume, from, to } => self.diff(&volume, &from, to.as_deref()).await?,
            SnapshotCommand::Schedule(command) => self.snapshot_schedule(command).await?,
        }
        Ok(())
    }

    /// Prints each page as it comes: a large volume may have millions of ranges.
    async fn diff(&self, volume: &str, from: &str, to: Option<&str>) -> Result<()> {
        let since = self.client.contents(&format!("{volume}@{from}")).await?;
        let until = self
            .client
            .contents(&to.map_or(volume.to_owned(), |to| format!("{volume}@{to}")))
            .await?;
        let (mut next, mut bytes, mut all) = (Some(0), 0, Vec::new());
        self.output.note(&format!("{:<16}  LENGTH\n", "OFFSET"));
        while let Some(offset) = next.filter(|_| !output::is_closed()) {
            let ranges: Vec<ByteRange>;
            (ranges, next) = until.changes(Some(&since), offset).await?;
            bytes += ranges.iter().map(|range| range.length).sum::<u64>();
            let lines = ranges
                .iter()
                .map(|range| format!("{:<16}  {}\n", range.offset, range.length));
            self.output.note(&lines.collect::<String>());
            all.extend(ranges.into_iter().filter(|_| self.output.json));
        }
        let result =
            json!({ "volume": volume, "from": from, "to": to, "changed_bytes": bytes, "ranges": all });
        self.output
            .one(&result, |_| format!("{} changed\n", format_bytes(bytes)));
        Ok(())
    }

    pub(super) async fn clone_volume(&self, args: CloneArgs) -> Result<()> {
        let CloneArgs {
            source,
            name,
            new,
            flatten,
        } = args;
        let client = &self.client;
        let Reference {
            volume,
            snapshot: Some(snapshot),
        } = Reference::parse(&source)?
        else {
            let source = weft_proto::nqn::escape(&source);
            let message = message!(
                "a clone is made from VOLUME@SNAPSHOT; take one with `weft snapshot create {source} NAME`"
            );
            return Err(Failure::new(Exit::Usage, message));
        };
        let mut spec = client.clone_spec(volume, Some(snapshot), &name).await?;
        spec.options.overlay(&new.options());
        spec.options.no_flatten = flatten.no_flatten;
        self.output
            .one(&client.clone_volume(volume, snapshot, &spec).await?, |cloned| {
                format!(
                    "volume {name} cloned from {source}, {}\n",
                    format_bytes(cloned.bytes)
                )
            });
        self.warn_of_gaps(&name).await;
        Ok(())
    }

    /// Tells the user that data of a volume is less safe than its settings say, and what happens next.
    pub(super) async fn warn_of_gaps(&self, name: &str) {
        // The change has been made, so a failure here is not the command's.
        let gaps = self
            .client
            .protection_of(name)
            .await
            .map(|protection| protection.gaps);
        for gap in gaps.into_iter().flatten() {
            if gap.at_risk || gap.cause == Cause::BaseInOtherPool {
                warn(&[format!("volume {name}: {}; {}", gap.message, gap.action)]);
            }
        }
    }

    pub(super) async fn cancel_flatten(&self, name: &str) -> Result<()> {
        self.output
            .one(&self.client.cancel_flatten(name).await?, |progress| {
                let state = if progress.done {
                    "is independent already"
                } else {
                    "stays a clone"
                };
                format!("volume {name} {state}\n")
            });
        self.warn_of_gaps(name).await;
        Ok(())
    }

    pub(super) async fn flatten(&self, name: &str, args: WaitArgs) -> Result<()> {
        let mut progress = self.client.flatten_volume(name).await?;
        if args.wait {
            let mut wait = Wait::start(
                self.output,
                &format!("the flattening of volume {name}"),
                args.timeout,
            )?;
            while !progress.done {
                if progress.is_stopped {
                    let message = format!("another command has cancelled the flattening of volume {name}");
                    return Err(Failure::new(Exit::Refused, message));
                }
                wait.show(Progress::bytes(progress.remaining_bytes).blocked(progress.blocked));
                progress = wait
                    .poll(async || self.client.flatten_progress(name).await)
                    .await?;
            }
        }
        self.output.one(&progress, |progress| match progress.done {
            true => format!("volume {name} is independent\n"),
            false => format!(
                "volume {name} is being flattened; follow it with `weft volume flatten {name} --wait`\n"
            ),
        });
        Ok(())
    }
}

fn list_row(snapshot: &SnapshotInfo) -> Vec<String> {
    vec![
        snapshot.volume.clone(),
        snapshot.name.clone(),
        timestamp(snapshot.created_at),
        format_bytes(snapshot.size_bytes),
        or_dash(snapshot.exclusive_bytes.map(format_bytes)),
        if snapshot.ready { "ready" } else { "being taken" }.to_owned(),
        snapshot.clones.len().to_string(),
        snapshot.allowed_hosts.len().to_string(),
        or_dash(Some(snapshot.holds.join(",")).filter(|holds| !holds.is_empty())),
    ]
}
