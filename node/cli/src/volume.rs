//! `weft volume`, except for `attach` and `detach`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weft_client::{
    ChangedVolume, QosChange, VolumeChange, VolumeDetails, VolumeInfo, VolumeSpec, format_bytes, format_count,
};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_proto::nqn::Nqn;
use weft_state::labels::{self, Labels, Selector};
use weft_state::model::Cause;
use weft_state::redundancy::VolumeHealth;
use weft_state::services::Qos;

use super::attach::{AttachArgs, AttachmentArgs};
use super::mount::{MapArgs, MountArgs, UnmapArgs, UnmountArgs};
use super::options::{ConsentArgs, FlattenArgs, GuaranteeArgs, RoomArgs, warn};
use super::output::{or_dash, table};
use super::salvage::SalvageArgs;
use super::snapshot::CloneArgs;
use super::transfer::{ExportArgs, ImportArgs};
use super::values::{one_of, parse_budget, parse_rate_limit, parse_size, parse_volume_geometry};
use super::wait::{Progress, Wait, WaitArgs};
use super::{Exit, Failure, Result, Session};

/// The values of `--compression`.
pub(super) const CODECS: [(&str, Compression); 3] = [
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
    ("off", Compression::Off),
];

/// The options of `weft volume set` for I/O limits and weight.
#[derive(Debug, Args)]
pub(crate) struct QosArgs {
    /// Limit on commands per second over all paths, at least 10, or off.
    #[arg(long, value_name = "COUNT", value_parser = parse_budget)]
    pub(crate) max_iops: Option<u64>,
    /// Limit on bytes read and written per second, such as 200MiB/s, or off.
    #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
    pub(crate) max_bandwidth: Option<u64>,
    /// How long unused allowance is saved for a burst, from 10ms to 1h. A new volume has 100ms.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) burst: Option<Duration>,
    /// Share relative to other busy volumes of the same owner, 1 to 10000. A new volume has 100.
    #[arg(long, value_parser = clap::value_parser!(u32).range(*Qos::WEIGHT.start() as i64..=*Qos::WEIGHT.end() as i64))]
    pub(crate) weight: Option<u32>,
}

/// The option that sets a volume's labels.
#[derive(Debug, Args)]
pub(crate) struct LabelArgs {
    /// Set a label on the volume. Repeat the option, or separate several labels with commas.
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = labels::parse_label)]
    pub(crate) label: Vec<(String, String)>,
}

/// `weft volume …`
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes.
    List {
        /// List only the volumes with these labels, such as app=db,tier!=test.
        #[arg(long, short = 'l')]
        selector: Option<Selector>,
    },
    /// Create a volume. It is thin unless it is given --guarantee.
    Create {
        /// Volume name: up to 128 letters, digits, `-`, `_` and `.`.
        name: String,
        /// Size, such as 100GiB, 100G or 1.5TiB; a multiple of 1 MiB.
        #[arg(long, value_parser = parse_size)]
        size: u64,
        /// Pool name.
        #[arg(long, default_value = "default")]
        pool: String,
        /// Erasure code, such as 4+2: K data shards (1 to 16) and M parity shards (1 to 4). Default: the pool's.
        #[arg(long, value_name = "K+M", value_parser = parse_volume_geometry)]
        ec: Option<Geometry>,
        /// Allow --ec K+0 (RAID 0), for scratch data: the loss of any one of the volume's drives destroys the volume.
        /// After a crash, damage to the last writes can return older data without an error.
        #[arg(long, requires = "ec")]
        no_redundancy: bool,
        /// Logical block size that hosts see.
        #[arg(long, value_name = "BYTES", default_value_t = 4096)]
        #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
        block_bytes: u32,
        /// Encrypt the volume's data on the drives, with a key for this volume alone. Every node needs the cluster key.
        #[arg(long)]
        encrypt: bool,
        /// Compress the volume's data with this codec. Default: the pool's codec.
        #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
        compression: Option<Compression>,
        #[command(flatten)]
        guarantee: GuaranteeArgs,
        #[command(flatten)]
        room: RoomArgs,
        #[command(flatten)]
        labels: LabelArgs,
        #[command(flatten)]
        filters: crate::filter::FilterArgs,
        /// Succeed if the volume exists with this size, pool, block size, encryption and filters, and with the erasure
        /// code, compression, guarantee, room and labels if they are given.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Create a volume that starts with the contents of a snapshot. Nothing is copied, unless the clone has more parity than the snapshot or is encrypted while the snapshot is not: Weft then flattens the clone in the background.
    Clone(CloneArgs),
    /// Make a clone independent of its snapshot, by copying the blocks that the clone still reads from the snapshot.
    Flatten {
        /// Volume name.
        name: String,
        /// Stop flattening. The clone keeps its snapshot, and the blocks that were already copied. If Weft had started the flattening, Weft does not start it again.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Create or update a volume from a raw, qcow2 or VMDK image, and print its checksums.
    Import(ImportArgs),
    /// Write a volume or a snapshot to a raw image, and print its checksums.
    Export(ExportArgs),
    /// Show a volume with its owner, its allowed and connected hosts, and `nvme connect` commands.
    Show {
        /// Volume name.
        name: String,
    },
    /// Attach a volume to an NVMe-oF host and print the host's commands, or to a virtual machine and
    /// print the QEMU options.
    Attach(AttachArgs),
    /// Detach a volume from a host or a virtual machine, and close that user's connections.
    Detach(AttachmentArgs),
    /// Attach a volume to this machine, and mount the volume's file system. Needs root.
    Mount(MountArgs),
    /// Undo `weft volume mount`.
    #[command(visible_alias = "umount")]
    Unmount(UnmountArgs),
    /// Attach a volume to this machine as the raw block device /dev/weft/NAME. Needs root.
    ///
    /// Repeat the command to make the device take on a new size or new secrets.
    Map(MapArgs),
    /// Undo `weft volume map`, unless the device is open.
    Unmap(UnmapArgs),
    /// Transfer ownership of a volume to another node, and pin the volume there until `weft volume set --unpin`. No data
    /// is copied.
    Move {
        /// Volume name.
        name: String,
        /// Name of the new owner.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Change a volume's pool, erasure code, compression, guarantee, room, limits, weight or labels, or remove its pin. Hosts keep
    /// using the volume.
    Set(VolumeSetArgs),
    /// Grow a volume.
    Resize {
        /// Volume name.
        name: String,
        /// New size, such as 20GiB; a multiple of 1 MiB. Volumes cannot shrink.
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Rename a volume. The NQN does not change, and hosts and virtual machines keep using the volume.
    Rename {
        /// Volume name.
        name: String,
        /// New name: up to 128 letters, digits, `-`, `_` and `.`.
        new_name: String,
    },
    /// Open a volume that has lost more drives than it has parity shards. The lost blocks are listed, and each
    /// read of a lost block fails until the block is written again.
    Salvage(SalvageArgs),
    /// Delete a volume and its data. The volume goes to the trash if its pool has a trash, or as long as the volume has
    /// clones or is being exported or backed up.
    Delete {
        /// Volume name.
        name: String,
        /// Delete the volume even if hosts or virtual machines are attached, or the volume has snapshots.
        #[arg(long)]
        force: bool,
    },
}

/// `weft volume set …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("change").args(["ec", "pool", "cancel_move", "unpin", "compression", "max_iops", "max_bandwidth", "burst", "weight", "label", "unlabel", "no_flatten", "guarantee", "room"]).required(true).multiple(true)))]
#[command(group(clap::ArgGroup::new("moves_data").args(["ec", "pool", "cancel_move"]).multiple(true)))]
#[command(mut_arg("wait", |wait| wait.requires("moves_data")))]
pub(crate) struct VolumeSetArgs {
    /// Volume name.
    pub(crate) name: String,
    /// New erasure code: K data shards (1 to 16) and M parity shards (1 to 4). The data is re-encoded in the background.
    #[arg(long, value_name = "K+M", value_parser = parse_volume_geometry)]
    pub(crate) ec: Option<Geometry>,
    /// Allow --ec K+0 (RAID 0), for scratch data: the loss of any one of the volume's drives destroys the volume.
    /// After a crash, damage to the last writes can return older data without an error.
    #[arg(long, requires = "ec")]
    pub(crate) no_redundancy: bool,
    /// Move the volume and its snapshots to this pool, in the background. Without --ec, the volume gets the pool's
    /// erasure code.
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Cancel a move to another pool: the volume returns to its former pool and erasure code.
    #[arg(long, conflicts_with_all = ["pool", "ec"])]
    pub(crate) cancel_move: bool,
    /// Let the cluster choose the volume's owner again after `weft volume move`.
    #[arg(long)]
    pub(crate) unpin: bool,
    /// Compression of later writes. Data that is already stored does not change.
    #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
    pub(crate) compression: Option<Compression>,
    #[command(flatten)]
    pub(crate) qos: QosArgs,
    #[command(flatten)]
    pub(crate) labels: LabelArgs,
    /// Remove a label. Repeat the option, or separate several keys with commas.
    #[arg(long, value_name = "KEY", value_delimiter = ',')]
    pub(crate) unlabel: Vec<String>,
    #[command(flatten)]
    pub(crate) flatten: FlattenArgs,
    #[command(flatten)]
    pub(crate) guarantee: GuaranteeArgs,
    #[command(flatten)]
    pub(crate) room: RoomArgs,
    #[command(flatten)]
    pub(crate) consent: ConsentArgs,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
}

impl Session {
    pub(super) async fn volume(&self, command: VolumeCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        match command {
            VolumeCommand::List { selector } => self.list_volumes(selector.as_ref()).await?,
            VolumeCommand::Create {
                name,
                size,
                pool,
                ec,
                no_redundancy,
                block_bytes,
                encrypt,
                compression,
                guarantee,
                room,
                labels,
                filters,
                if_not_exists,
            } => {
                let mut spec = VolumeSpec::new(&name, size);
                spec.options.pool = Some(pool);
                spec.options.geometry = ec;
                spec.options.no_redundancy = no_redundancy;
                spec.options.block_bytes = Some(block_bytes);
                spec.options.encrypt = encrypt;
                spec.options.compression = compression;
                spec.options.guarantee = guarantee.guarantee;
                spec.options.room = room.room;
                spec.options.labels.extend(labels.label);
                spec.options.filters = filters.filter;
                self.create_volume(&spec, if_not_exists).await?;
            }
            VolumeCommand::Clone(args) => self.clone_volume(args).await?,
            VolumeCommand::Flatten { name, cancel: true, .. } => self.cancel_flatten(&name).await?,
            VolumeCommand::Flatten { name, wait, .. } => self.flatten(&name, wait).await?,
            VolumeCommand::Import(args) => self.import(args).await?,
            VolumeCommand::Export(args) => self.export(args).await?,
            VolumeCommand::Show { name } => output.one(&client.volume(&name).await?, details_text),
            VolumeCommand::Attach(args) => self.attach(args).await?,
            VolumeCommand::Mount(args) => self.mount(args).await?,
            VolumeCommand::Unmount(args) => self.unmount(args).await?,
            VolumeCommand::Map(args) => self.map_volume(args).await?,
            VolumeCommand::Unmap(args) => self.unmap_volume(args).await?,
            VolumeCommand::Detach(args) => self.detach(args).await?,
            VolumeCommand::Move { name, to } => output.one(&client.move_volume(&name, &to).await?, |_| {
                format!("volume {name} is owned by {to}, and pinned there until `weft volume set {name} --unpin`\n")
            }),
            VolumeCommand::Salvage(args) => self.salvage(args).await?,
            VolumeCommand::Set(args) => self.set_volume(args).await?,
            VolumeCommand::Resize { name, size } => output
                .one(&client.resize_volume(&name, size).await?, |_| {
                    format!("volume {name} resized to {}\n", format_bytes(size))
                }),
            VolumeCommand::Rename { name, new_name } => {
                let renamed = client.rename_volume(&name, &new_name).await?;
                warn(&renamed.warnings);
                output.one(&renamed, |renamed| {
                    format!("volume {name} renamed to {new_name}; its NQN stays {}\n", renamed.subnqn)
                });
            }
            VolumeCommand::Delete { name, force } => output
                .one(&client.delete_volume(&name, force).await?, |deleted| match &deleted.trash {
                    None => format!("volume {name} deleted\n"),
                    Some(trashed) => format!(
                        "volume {name} deleted, and kept {}; `weft trash restore {name}` brings it back\n",
                        super::trash::kept_text(trashed)
                    ),
                }),
        }
        Ok(())
    }

    async fn list_volumes(&self, selector: Option<&Selector>) -> Result<()> {
        let volumes = self.client.selected_volumes(selector).await?;
        let mut header = vec![
            "VOLUME",
            "ID",
            "POOL",
            "SIZE",
            "DATA",
            "ALLOCATED",
            "EC",
            "STATE",
            "HEALTH",
            "SPARE",
            "OWNER",
            "EPOCH",
            "HOSTS",
        ];
        let has_labels = volumes.iter().any(|details| !details.info.labels.is_empty());
        header.extend(has_labels.then_some("LABELS"));
        self.output.rows(&header, &volumes, |details| {
            let mut row = list_row(details);
            row.extend(has_labels.then(|| or_dash(labels_text(&details.info.labels))));
            row
        });
        Ok(())
    }

    async fn create_volume(&self, spec: &VolumeSpec, if_not_exists: bool) -> Result<()> {
        let (name, size) = (&spec.name, format_bytes(spec.size_bytes()));
        let text = |ec: &Option<String>| match ec {
            None => format!("volume {name} already exists with these settings\n"),
            Some(ec) => format!(
                "volume {name} created, {size}, {ec}; allow a host with `weft volume attach {name} --host NQN`\n"
            ),
        };
        if if_not_exists {
            let ensured = self.client.create_volume_if_not_exists(spec).await?;
            self.output.one(&ensured, |ensured| text(&ensured.ec));
        } else {
            self.output
                .one(&self.client.create_volume(spec).await?, |created| {
                    text(&created.ec)
                });
        }
        Ok(())
    }

    async fn set_volume(&self, args: VolumeSetArgs) -> Result<()> {
        let client = &self.client;
        let name = &args.name;
        let change = volume_change(&args);
        // Read the health before the change, because the change itself reopens the volume.
        let is_unavailable = (change.geometry.is_some() || change.pool.is_some())
            && client
                .volume(name)
                .await
                .is_ok_and(|volume| volume.health >= Some(VolumeHealth::Unavailable));
        let changed = args.consent.client(client).change_volume(name, &change).await?;
        self.output.note(&change_text(&change, &changed));
        warn(&changed.warnings);
        if change.geometry.is_some() || change.pool.is_some() || change.no_flatten.is_some() {
            self.warn_of_gaps(&changed.volume).await;
        }
        if is_unavailable {
            eprintln!(
                "weft: warning: volume {name} is unavailable, and is re-encoded only once it is served again; see `weft health`"
            );
        }
        if args.wait.wait {
            let is_move = change.pool.is_some() || change.cancel_move;
            let work = format!(
                "the {} of volume {name}",
                if is_move { "move" } else { "re-encoding" }
            );
            let mut wait = Wait::start(self.output, &work, args.wait.timeout)?;
            loop {
                let progress = wait.poll(async || client.reencode_progress(name).await).await?;
                if progress.done {
                    drop(wait);
                    let pool = client.volume_after(&changed).await?.info.pool;
                    let destination = changed.destination.as_ref().map(|(pool, _)| pool);
                    if destination
                        .or(change.pool.as_ref())
                        .is_some_and(|wanted| *wanted != pool)
                        || change.geometry.is_some_and(|wanted| wanted != progress.ec)
                    {
                        return Err(Failure::new(
                            Exit::Refused,
                            format!(
                                "another command has replaced {work}; the volume is in pool {pool}, encoded as {}",
                                progress.ec
                            ),
                        ));
                    }
                    let place = if is_move {
                        format!("in pool {pool}, ")
                    } else {
                        String::new()
                    };
                    let exceptions = match progress.elsewhere.as_slice() {
                        [] => String::new(),
                        elsewhere => format!(", except {}", elsewhere.join(", and ")),
                    };
                    self.output.note(&format!(
                        "all data of volume {name} is {place}encoded as {}{exceptions}\n",
                        progress.ec
                    ));
                    break;
                }
                wait.show(Progress::bytes(progress.remaining_bytes).blocked(progress.blocked));
            }
        }
        self.output
            .one(&change_json(&change, &changed), |_| String::new());
        Ok(())
    }
}

fn volume_change(args: &VolumeSetArgs) -> VolumeChange {
    let mut change = VolumeChange {
        geometry: args.ec,
        ..VolumeChange::default()
    };
    change.pool.clone_from(&args.pool);
    change.cancel_move = args.cancel_move;
    change.no_redundancy = args.no_redundancy;
    change.compression = args.compression;
    change.unpin = args.unpin;
    change.no_flatten = args.flatten.no_flatten;
    change.guarantee = args.guarantee.guarantee;
    change.room.clone_from(&args.room.room);
    change.qos.max_iops = args.qos.max_iops;
    change.qos.max_bytes_per_second = args.qos.max_bandwidth.map(|mib| mib << 20);
    change.qos.burst_ms = args
        .qos
        .burst
        .map(|burst| burst.as_millis().try_into().unwrap_or(u64::MAX));
    change.qos.weight = args.qos.weight;
    change
        .labels
        .extend(args.unlabel.iter().map(|key| (key.clone(), None)));
    let labels = args.labels.label.iter().cloned();
    change
        .labels
        .extend(labels.map(|(key, value)| (key, Some(value))));
    change
}

/// Returns the JSON result of `weft volume set`, which has only the settings that were given.
fn change_json(change: &VolumeChange, changed: &ChangedVolume) -> Value {
    let mut result = json!({ "volume": changed.volume });
    if let Some(ec) = change.geometry {
        result["ec"] = json!(ec.to_string());
        result["previous_ec"] = json!(changed.previous_ec.to_string());
    }
    if change.pool.is_some() || change.cancel_move {
        result["pool"] = json!(
            changed
                .destination
                .as_ref()
                .map_or(&changed.previous_pool, |(pool, _)| pool)
        );
        result["previous_pool"] = json!(changed.previous_pool);
    }
    if let Some((_, ec)) = changed.destination {
        result["ec"] = json!(ec.to_string());
        result["previous_ec"] = json!(changed.previous_ec.to_string());
    }
    if change.unpin {
        result["unpinned_from"] = json!(changed.unpinned_from);
    }
    if change.qos != QosChange::default() {
        result["qos"] = json!(changed.qos);
    }
    if let Some(compression) = change.compression {
        result["compression"] = json!(compression);
    }
    if !change.labels.is_empty() {
        result["labels"] = json!(changed.labels);
    }
    for (field, value) in [("no_flatten", change.no_flatten), ("guarantee", change.guarantee)] {
        if let Some(value) = value {
            result[field] = value.into();
        }
    }
    if let Some(room) = &change.room {
        result["room"] = json!(Some(room).filter(|room| !room.is_empty()));
    }
    if !changed.warnings.is_empty() {
        result["warnings"] = json!(changed.warnings);
    }
    result
}

fn labels_text(labels: &Labels) -> Option<String> {
    (!labels.is_empty()).then(|| labels::format(labels))
}

fn change_text(change: &VolumeChange, changed: &ChangedVolume) -> String {
    let name = &changed.volume;
    let mut text = String::new();
    if change.qos != QosChange::default() {
        text += &format!("volume {name} has {}\n", changed.qos);
    }
    if let Some(compression) = change.compression {
        text += &format!("later writes to volume {name} get compression {compression}\n");
    }
    let former = &changed.previous_pool;
    text += &match &changed.destination {
        Some((pool, _)) => format!("volume {name} moves from pool {former} to {pool} in the background\n"),
        None if change.cancel_move => {
            format!("volume {name} has no move to cancel, and stays in pool {former}\n")
        }
        None if change.pool.is_some() => format!("volume {name} has pool {former} already\n"),
        None => String::new(),
    };
    if let Some(ec) = changed
        .destination
        .as_ref()
        .map(|(_, ec)| *ec)
        .or(change.geometry)
    {
        text += &geometry_text(name, changed.previous_ec, ec);
    }
    if !change.labels.is_empty() {
        text += &match labels_text(&changed.labels) {
            Some(labels) => format!("volume {name} has the labels {labels}\n"),
            None => format!("volume {name} has no labels\n"),
        };
    }
    if let Some(no_flatten) = change.no_flatten {
        let verb = if no_flatten {
            "does not flatten"
        } else {
            "may flatten"
        };
        text += &format!("Weft {verb} volume {name} to close a gap in its protection\n");
        if no_flatten {
            text += &format!(
                "a flattening that runs for another reason goes on until `weft volume flatten {name} --cancel`\n"
            );
        }
    }
    if let Some(guarantee) = change.guarantee {
        let state = if guarantee {
            "has guaranteed space"
        } else {
            "is thin"
        };
        text += &format!("volume {name} {state}\n");
    }
    match change.room.as_deref() {
        Some("") => text += &format!("volume {name} prefers no room\n"),
        Some(room) => text += &format!("volume {name} prefers an owner in room {room}\n"),
        None => {}
    }
    if change.unpin {
        text += &match &changed.unpinned_from {
            Some(node) => format!("volume {name} is no longer pinned to {node}\n"),
            None => format!("volume {name} is not pinned\n"),
        };
    }
    text
}

fn geometry_text(volume: &str, previous_ec: Geometry, ec: Geometry) -> String {
    if ec == previous_ec {
        return format!("volume {volume} keeps its erasure code {ec}\n");
    }
    let mut text = format!(
        "volume {volume} changes from {previous_ec} to {ec}; its data is re-encoded in the background\n"
    );
    if ec.m == 0 {
        text += "warning: it will have no redundancy; the loss of any one of its drives destroys it\n";
    } else if ec.m < previous_ec.m {
        text += &format!(
            "warning: it will survive {} instead of {}\n",
            format_count(ec.m, "failure"),
            previous_ec.m
        );
    }
    text
}

fn list_row(details: &VolumeDetails) -> Vec<String> {
    let volume = &details.volume;
    vec![
        volume.name.clone(),
        volume.id.to_string(),
        details.info.pool.clone(),
        format_bytes(volume.size_bytes),
        data_text(details),
        or_dash(details.allocated_bytes.map(format_bytes)),
        geometry_state(details),
        details.state.to_string(),
        or_dash(details.health),
        or_dash(details.failures_to_spare),
        owner_text(details),
        volume.epoch.to_string(),
        volume.allowed_hosts.len().to_string(),
    ]
}

/// Formats the data that hosts have stored. Falls back to an upper bound if the owner's release reports nothing else.
fn data_text(details: &VolumeDetails) -> String {
    let bound = details
        .live_bytes
        .map(|bytes| bytes.min(details.volume.size_bytes));
    or_dash(details.info.logical_bytes.or(bound).map(format_bytes))
}

fn compression_text(info: &VolumeInfo) -> String {
    match (info.logical_bytes, info.stored_bytes) {
        (Some(logical), Some(stored @ 1..)) => format!(
            "{}; {} logical, {} stored, ratio {:.2}",
            info.compression,
            format_bytes(logical),
            format_bytes(stored),
            logical as f64 / stored as f64
        ),
        _ => info.compression.to_string(),
    }
}

fn geometry_state(details: &VolumeDetails) -> String {
    let geometry = details.volume.geometry;
    let mut gaps = details
        .info
        .protection
        .iter()
        .flat_map(|protection| &protection.gaps);
    match gaps.find(|gap| gap.at_risk).map(|gap| gap.cause) {
        Some(Cause::WeakerBase) => return format!("{geometry} (weaker base)"),
        Some(Cause::WeakerStore) => return format!("{geometry} (weaker store)"),
        _ => {}
    }
    match (details.volume.next_geometry, details.reencode_bytes) {
        (Some(next), _) => format!("{geometry} (changing to {next})"),
        (None, 0) => geometry.to_string(),
        (None, bytes) if details.volume.tiers.is_displaced => {
            format!("{geometry} ({} to move)", format_bytes(bytes))
        }
        (None, bytes) => format!("{geometry} ({} to re-encode)", format_bytes(bytes)),
    }
}

fn owner_text(details: &VolumeDetails) -> String {
    let owner = or_dash(details.owner.as_ref());
    match &details.pinned_to {
        None if let Some(room) = &details.info.room => format!("{owner} (prefers room {room})"),
        None => owner,
        Some(node) if *node == owner => format!("{owner} (pinned)"),
        Some(node) => format!("{owner} (pinned to {node})"),
    }
}

/// Returns one line for each connected host, and one line for the nodes that did not report their connections.
fn connections_text(info: &VolumeInfo) -> Vec<String> {
    let hosts = info.connected_hosts.iter();
    let mut lines: Vec<String> = hosts
        .map(|connected| format!("{} through {}", connected.host, connected.nodes.join(", ")))
        .collect();
    if !info.connections_unknown.is_empty() {
        lines.push(format!("unknown for {}", info.connections_unknown.join(", ")));
    }
    if lines.is_empty() {
        lines.push("none".to_owned());
    }
    lines
}

fn details_text(details: &VolumeDetails) -> String {
    let volume = &details.volume;
    let hosts: Vec<String> = volume.allowed_hosts.iter().map(Nqn::to_string).collect();
    let mut rows = vec![
        vec!["name".into(), volume.name.clone()],
        vec!["id".into(), volume.id.to_string()],
        vec!["size".into(), format_bytes(volume.size_bytes)],
        vec!["data".into(), data_text(details)],
        vec![
            "allocated".into(),
            or_dash(details.allocated_bytes.map(format_bytes)),
        ],
        vec!["pool".into(), details.info.pool.clone()],
        vec!["erasure code".into(), geometry_state(details)],
        vec!["block size".into(), volume.block_bytes.to_string()],
        vec!["subsystem".into(), volume.subnqn.to_string()],
        vec!["state".into(), details.state.to_string()],
        vec!["health".into(), or_dash(details.health)],
        vec!["failures to spare".into(), or_dash(details.failures_to_spare)],
        vec!["may fail".into(), or_dash(details.info.may_fail)],
        vec!["owner".into(), owner_text(details)],
        vec!["epoch".into(), volume.epoch.to_string()],
        vec!["hosts".into(), hosts.join(", ")],
    ];
    let (info, services) = (&details.info, &volume.services);
    let flattening = if services.cloned_from().is_some_and(|base| base.is_flattening) {
        " (being flattened)"
    } else {
        ""
    };
    let protection = info.protection.as_ref();
    let plain = if protection.is_some_and(|protection| !protection.encrypted) {
        "; inherited data is not encrypted"
    } else {
        ""
    };
    let used = [
        (
            "data in pools",
            protection
                .filter(|protection| protection.pools != [info.pool.clone()])
                .map(|protection| protection.pools.join(", ")),
        ),
        (
            "damage",
            protection
                .filter(|protection| protection.damaged)
                .map(|_| "some blocks cannot be read; see `weft health`".to_owned()),
        ),
        (
            "shared blocks",
            (info.shared_bytes > 0).then(|| format_bytes(info.shared_bytes)),
        ),
        ("space", volume.is_guaranteed().then(|| "guaranteed".to_owned())),
        ("fast pool", info.fast_pool.clone()),
        (
            "moving",
            info.moving_from.as_ref().map(|from| format!("from pool {from}")),
        ),
        (
            "snapshots",
            (info.snapshots > 0).then(|| info.snapshots.to_string()),
        ),
        (
            "clone of",
            info.clone_of.as_ref().map(|base| format!("{base}{flattening}")),
        ),
        (
            "encryption",
            services
                .own_key()
                .map(|key| format!("AES-256-XTS, under cluster key {}{plain}", key.cluster_key)),
        ),
        (
            "compression",
            services.was_compressed.then(|| compression_text(info)),
        ),
        (
            "limits",
            (info.qos != Default::default()).then(|| info.qos.to_string()),
        ),
        ("labels", labels_text(&info.labels)),
        (
            "filters",
            (!info.filters.is_empty()).then(|| info.filters.join(" ")),
        ),
        ("reservation", info.reservation.map(str::to_owned)),
    ];
    rows.extend(
        used.into_iter()
            .filter_map(|(field, value)| Some(vec![field.into(), value?])),
    );
    let gaps = protection.iter().flat_map(|protection| &protection.gaps);
    rows.extend(gaps.map(|gap| vec!["gap".into(), format!("{}; {}", gap.message, gap.action)]));
    rows.extend(info.registrants.iter().map(|registrant| {
        let field = if registrant.holder { "holder" } else { "registrant" };
        vec![
            field.into(),
            format!("host ID {}, key {}", registrant.hostid, registrant.key),
        ]
    }));
    rows.extend(
        connections_text(&details.info)
            .into_iter()
            .map(|line| vec!["connected".into(), line]),
    );
    let mut text = table(&["FIELD", "VALUE"], &rows);
    text += &super::salvage::salvage_text(volume);
    for line in &details.connect {
        text += &format!("{line}\n");
    }
    if details.has_host_with_secret {
        text += "a host with a secret needs the lines of `weft volume attach` instead\n";
    }
    text
}
