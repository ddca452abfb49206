//! The arguments of `weft volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;

use super::WaitArgs;
use super::services::{CODECS, CloneArgs, ExportArgs, ImportArgs, QosArgs};
use super::values::{one_of, parse_address, parse_size, parse_volume_geometry};

/// `weft volume …`
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes.
    List,
    /// Create a thin-provisioned volume.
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
        /// Allow --ec K+0 (RAID 0), for scratch data: the loss of any one of its drives destroys the volume.
        #[arg(long, requires = "ec")]
        no_redundancy: bool,
        /// Logical block size that hosts see.
        #[arg(long, value_name = "BYTES", default_value_t = 4096)]
        #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
        block_bytes: u32,
        /// Encrypt its data on the drives, with a key of its own. Every node needs the cluster key.
        #[arg(long)]
        encrypt: bool,
        /// Compress its data. Default: the pool's.
        #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
        compression: Option<Compression>,
        /// Succeed if the volume exists with this size, pool, block size and encryption, and with the erasure code and compression if they are given.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Create a volume that starts with the contents of a snapshot. Nothing is copied.
    Clone(CloneArgs),
    /// Make a clone independent of its snapshot, by copying what it still reads from there.
    Flatten {
        /// Volume name.
        name: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Create a volume from a raw image, and print the SHA-256 of its contents.
    Import(ImportArgs),
    /// Write a volume or a snapshot to a raw image, and print the SHA-256 of its contents.
    Export(ExportArgs),
    /// Show a volume with its owner, its allowed and connected hosts, and `nvme connect` commands.
    Show {
        /// Volume name.
        name: String,
    },
    /// Attach a volume to an NVMe/TCP host and print the `nvme connect` commands, or to a virtual machine and
    /// print the QEMU options.
    Attach(AttachArgs),
    /// Detach a volume from a host or a virtual machine, and close its connections.
    Detach(AttachmentArgs),
    /// Attach a volume to this machine, connect it, and mount its file system. Needs root.
    Mount(super::host::MountArgs),
    /// Undo `weft volume mount`.
    #[command(visible_alias = "umount")]
    Unmount(super::host::UnmountArgs),
    /// Transfer ownership of a volume to another node, and pin it there until `weft volume set --unpin`. No data is
    /// copied.
    Move {
        /// Volume name.
        name: String,
        /// Name of the new owner.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Change a volume's erasure code, compression, limits or weight, or unpin it. Hosts keep using it.
    Set(VolumeSetArgs),
    /// Grow a volume.
    Resize {
        /// Volume name.
        name: String,
        /// New size, such as 20GiB; a multiple of 1 MiB. Volumes cannot shrink.
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Rename a volume. Its NQN stays, and hosts and virtual machines keep using it.
    Rename {
        /// Volume name.
        name: String,
        /// New name: up to 128 letters, digits, `-`, `_` and `.`.
        new_name: String,
    },
    /// Open a volume that has lost more drives than it has parity shards. Its lost blocks are listed, and read as errors
    /// until they are written.
    Salvage(super::SalvageArgs),
    /// Delete a volume and its data. It goes to the trash if its pool has one, or as long as it has clones.
    Delete {
        /// Volume name.
        name: String,
        /// Delete the volume even if hosts or virtual machines are attached, or it has snapshots.
        #[arg(long)]
        force: bool,
    },
}

/// `weft volume set …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("change").args(["ec", "unpin", "compression", "max_iops", "max_bandwidth", "burst", "weight"]).required(true).multiple(true)))]
#[command(mut_arg("wait", |wait| wait.requires("ec")))]
pub(crate) struct VolumeSetArgs {
    /// Volume name.
    pub(crate) name: String,
    /// New erasure code: K data shards (1 to 16) and M parity shards (1 to 4). The data is re-encoded in the background.
    #[arg(long, value_name = "K+M", value_parser = parse_volume_geometry)]
    pub(crate) ec: Option<Geometry>,
    /// Allow --ec K+0 (RAID 0), for scratch data: the loss of any one of its drives destroys the volume.
    #[arg(long, requires = "ec")]
    pub(crate) no_redundancy: bool,
    /// Let the cluster choose the volume's owner again after `weft volume move`.
    #[arg(long)]
    pub(crate) unpin: bool,
    /// Compression of later writes. Data that is stored stays as it is.
    #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
    pub(crate) compression: Option<Compression>,
    #[command(flatten)]
    pub(crate) qos: QosArgs,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
}

/// `weft volume attach …` and `weft volume detach …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("user").args(["host", "vfio_user", "vhost_user"]).required(true)))]
#[command(group(clap::ArgGroup::new("socket").args(["vfio_user", "vhost_user"])))]
#[command(group(clap::ArgGroup::new("adapted").args(["adapter", "vhost_user"]).multiple(true)))]
#[command(group(clap::ArgGroup::new("guest").multiple(true)))]
pub(crate) struct AttachmentArgs {
    /// Volume name, or with --host VOLUME@SNAPSHOT, which is read-only.
    pub(crate) name: String,
    /// The host's NQN (on Linux: /etc/nvme/hostnqn). White space around it is ignored.
    #[arg(long, value_name = "NQN", conflicts_with = "guest")]
    pub(crate) host: Option<String>,
    /// Absolute path of the socket at which the virtual machine finds the volume as an NVMe drive.
    #[arg(long, value_name = "PATH", group = "guest")]
    pub(crate) vfio_user: Option<PathBuf>,
    /// Absolute path of the socket at which the virtual machine finds the volume as a virtio disk, with which it can be
    /// migrated. This server's `weft adapter` serves it.
    #[arg(long, value_name = "PATH", group = "guest")]
    pub(crate) vhost_user: Option<PathBuf>,
    /// Have this server's `weft adapter` serve the vfio-user socket instead of an agent. Recommended.
    #[arg(long, requires = "socket", group = "guest")]
    pub(crate) adapter: bool,
    /// The adapter's control socket.
    #[arg(long, value_name = "PATH", default_value = super::adapter::CONTROL_SOCKET, requires = "adapted")]
    pub(crate) adapter_socket: PathBuf,
    /// Control address of the agent on the virtual machine's server. Default: the first address of --cluster, or for an
    /// adapter the node that has an address of this server.
    #[arg(long, value_name = "HOST:PORT", requires = "socket", group = "guest", value_parser = parse_address)]
    pub(crate) agent: Option<String>,
}

/// `weft volume attach`
#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    #[command(flatten)]
    pub(crate) attachment: AttachmentArgs,
    /// Map the NVMe doorbells into the guest, which saves guests other than Linux a VM exit for each command. The agent
    /// or adapter polls the doorbells instead, which occupies one CPU core while the guest runs.
    #[arg(long, requires = "vfio_user", conflicts_with = "vhost_user", group = "guest")]
    pub(crate) map_doorbells: bool,
    /// Attach even if a guest on another server has the volume. Only for cluster file systems.
    #[arg(long, requires = "socket", group = "guest")]
    pub(crate) shared: bool,
    /// Attach for a guest that is about to be migrated to this server. Detach the volume on the other server afterwards.
    #[arg(long, requires = "vhost_user", conflicts_with = "vfio_user", group = "guest")]
    pub(crate) incoming: bool,
}
