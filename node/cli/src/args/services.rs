//! The arguments of `weft snapshot`, `weft trash` and `weft key`, and of the data services under `weft volume`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use weft_client::parse::duration as parse_duration;
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;

use super::WaitArgs;
use super::values::{one_of, parse_budget, parse_rate_limit, parse_size, parse_volume_geometry};

/// One snapshot.
#[derive(Debug, Args)]
pub(crate) struct SnapshotName {
    /// Volume name, or VOLUME@SNAPSHOT.
    pub(crate) volume: String,
    /// Snapshot name: up to 128 letters, digits, `-`, `_` and `.`.
    pub(crate) name: Option<String>,
}

/// `weft snapshot …`
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot. It copies nothing, and holds every write that was acknowledged before.
    Create(SnapshotName),
    /// Take a snapshot of several volumes at one consistent point.
    Group {
        /// The name of the snapshot on each volume.
        name: String,
        /// Up to 64 volumes.
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// List the snapshots of a volume with the data that each alone holds, or those of all volumes.
    List {
        /// Volume name.
        volume: Option<String>,
    },
    /// Delete a snapshot. Its space returns in the background.
    Delete {
        #[command(flatten)]
        snapshot: SnapshotName,
        /// Delete it even if hosts are attached to it.
        #[arg(long)]
        force: bool,
    },
    /// Give a detached volume the contents of a snapshot. What was written since its newest snapshot is lost.
    Revert(SnapshotName),
    /// List the ranges that were written or trimmed between two snapshots, without reading data.
    Diff {
        /// Volume name.
        volume: String,
        /// A snapshot.
        from: String,
        /// Another snapshot. Default: the volume as it is.
        to: Option<String>,
    },
    /// Take snapshots periodically, and delete the oldest.
    #[command(subcommand)]
    Schedule(ScheduleCommand),
}

/// `weft snapshot schedule …`
#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Add a schedule, or change how many snapshots the one with this interval keeps.
    Set {
        /// Volume name.
        volume: String,
        /// The interval, such as 1h or 7d. Intervals count from midnight UTC.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        every: Duration,
        /// The number of its snapshots that stay, 1 to 1000.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
        keep: u32,
    },
    /// Remove a schedule. Its snapshots stay.
    Remove {
        /// Volume name.
        volume: String,
        /// Its interval.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        every: Duration,
    },
    /// List the schedules of a volume, or of all volumes.
    List {
        /// Volume name.
        volume: Option<String>,
    },
}

/// The values of `--compression`.
pub(super) const CODECS: [(&str, Compression); 3] = [
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
    ("off", Compression::Off),
];

/// What a clone or an import can be given.
#[derive(Debug, Args)]
pub(crate) struct NewVolumeArgs {
    /// Size, if it is to be larger than its source; a multiple of 1 MiB.
    #[arg(long, value_parser = parse_size)]
    pub(crate) size: Option<u64>,
    /// Pool name. Default: that of a clone's source, otherwise `default`.
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Erasure code, such as 4+2. Default: that of a clone's source in its pool, otherwise the pool's.
    #[arg(long, value_name = "K+M", value_parser = parse_volume_geometry)]
    pub(crate) ec: Option<Geometry>,
    /// Allow --ec K+0 (RAID 0), for scratch data: the loss of any one of its drives destroys the volume.
    #[arg(long, requires = "ec")]
    pub(crate) no_redundancy: bool,
    /// Encrypt its data on the drives. A clone of an encrypted volume always is.
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Compress its data. Default: as a clone's source does, otherwise the pool's.
    #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
    pub(crate) compression: Option<Compression>,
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
}

/// `weft volume import …`
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// A raw image or a block device, or - for standard input.
    pub(crate) file: PathBuf,
    /// Name of the new volume.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) new: NewVolumeArgs,
    /// Logical block size that hosts see. Most images of operating systems need 512.
    #[arg(long, value_name = "BYTES", default_value_t = 512)]
    #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
    pub(crate) block_bytes: u32,
    /// Import the bytes as they are, even if they look like a qcow2, VMDK or VHDX file.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `weft volume export …`
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// The volume or its snapshot. An attached volume is exported from a temporary snapshot.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) source: String,
    /// The raw image to write, as a sparse file, or - for standard output.
    pub(crate) file: PathBuf,
    /// Overwrite a file or block device that exists.
    #[arg(long)]
    pub(crate) force: bool,
}

/// The limits under `weft volume set`.
#[derive(Debug, Args)]
pub(crate) struct QosArgs {
    /// Most commands per second over all paths, at least 10, or off.
    #[arg(long, value_name = "COUNT", value_parser = parse_budget)]
    pub(crate) max_iops: Option<u64>,
    /// Most bytes read and written per second, such as 200MiB/s, or off.
    #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
    pub(crate) max_bandwidth: Option<u64>,
    /// For how long unused allowance is saved for a burst, from 10ms to 1h. At first 100ms.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) burst: Option<Duration>,
    /// Share beside other busy volumes of the same owner, 1 to 10000. At first 100.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) weight: Option<u32>,
}

/// `weft trash …`
#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List the deleted volumes that can be brought back.
    List,
    /// Bring a volume back, with its snapshots and without hosts.
    Restore {
        /// Its former name, or its entry in the trash.
        name: String,
        /// Give it another name.
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Delete a volume for good, and free its space.
    Purge {
        /// Its former name, or its entry in the trash.
        name: String,
    },
}

/// `weft key …`
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Show which cluster keys the volumes need, and which each node finds.
    Status,
    /// Wrap the keys of all encrypted volumes with the first key of the nodes' sources. No data is rewritten.
    Rotate {
        /// Rotate even if some nodes are down or find no key.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}
