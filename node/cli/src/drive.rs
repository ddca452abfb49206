//! `weft drive`.

mod check;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use weft_client::{DriveDetails, DriveFlag, DriveSource, DriveSpec, DriveStatus, Target, format_bytes};
use weft_proto::band::DriveClass;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;

use super::drain::DrainArgs;
use super::output::table;
use super::secret::{ChapFiles, DriveSecretCommand, read_secrets, warn};
use super::values::{one_of, parse_address, parse_target};
use super::wait::{Progress, Wait};
use super::{Result, Session};

/// The values of `--class`.
pub(super) const CLASSES: [(&str, DriveClass); 5] = [
    ("scm", DriveClass::Scm),
    ("tlc", DriveClass::Tlc),
    ("qlc", DriveClass::Qlc),
    ("hdd", DriveClass::Hdd),
    ("zoned", DriveClass::Zoned),
];

/// `weft drive …`
#[derive(Debug, Subcommand)]
pub(crate) enum DriveCommand {
    /// List drives.
    List,
    /// Add a local drive with --path, or a namespace of an external NVMe/TCP target with --nvme-tcp.
    Add(DriveAddArgs),
    /// Test whether a block device of this server, or a namespace of an NVMe-oF target, can be a drive. The command needs no
    /// cluster, and only reads unless --write is given. Exits with 1 if a test fails.
    Check(check::CheckArgs),
    /// Show a drive.
    Show {
        /// Drive name.
        drive: String,
    },
    /// Manage the secrets with which agents authenticate to external targets.
    #[command(subcommand)]
    Secret(DriveSecretCommand),
    /// Stop waiting for a drive that is missing: its data is rebuilt on other drives now.
    Out {
        /// Drive name.
        drive: String,
    },
    /// Use a drive again after `out` or `drain`.
    In {
        /// Drive name.
        drive: String,
    },
    /// Move all data off a drive, without lowering redundancy, so that the drive can be removed.
    Drain {
        /// Drive name.
        drive: String,
        #[command(flatten)]
        args: DrainArgs,
    },
    /// Remove a drive. Drain the drive first, or mark a lost drive out.
    Remove {
        /// Drive name.
        drive: String,
        /// Also overwrite the drive with zeroes, and wait for that. Works for a drive that has been removed already, but
        /// not for external drives.
        #[arg(long)]
        erase: bool,
        /// Absolute path of the drive to erase, if the path has changed since the drive was in service.
        #[arg(long, requires = "erase")]
        path: Option<PathBuf>,
    },
}

/// `weft drive add …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("source").args(["path", "nvme_tcp", "nvme_rdma"]).required(true)))]
pub(crate) struct DriveAddArgs {
    /// Control address of the agent on the drive's server; required with --path. For an external drive, the agent that tests
    /// the drive, by default the first address of --cluster.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    pub(crate) agent: Option<String>,
    /// Absolute path of a block device or file on the agent's server.
    #[arg(long, requires = "agent", conflicts_with_all = ["subnqn", "nsid", "target_name", "dhchap_secret_file", "dhchap_ctrl_secret_file"])]
    pub(crate) path: Option<PathBuf>,
    /// Address of an external NVMe/TCP target. Requires --subnqn and --nsid.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["subnqn", "nsid"], value_parser = parse_target)]
    pub(crate) nvme_tcp: Option<String>,
    /// Address of an external target for NVMe over RDMA. Every agent must reach the target. Requires --subnqn and --nsid.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["subnqn", "nsid"], value_parser = parse_target)]
    pub(crate) nvme_rdma: Option<String>,
    /// Subsystem NQN on the external target.
    #[arg(long, value_name = "NQN", value_parser = weft_client::parse::nqn)]
    pub(crate) subnqn: Option<Nqn>,
    /// Namespace ID on the external target.
    #[arg(long)]
    pub(crate) nsid: Option<u32>,
    /// Failure domain of an external drive; give drives that fail together the same name. Default: the target's IP
    /// address or host name.
    #[arg(long = "box", value_name = "NAME")]
    pub(crate) target_name: Option<String>,
    #[command(flatten)]
    pub(crate) secrets: ChapFiles,
    /// Media class of the drive, by which pools choose their drives. Default: the class in the agent's configuration, or else zoned for a drive with zones, hdd for a rotating drive, and otherwise tlc.
    #[arg(long, value_parser = one_of(CLASSES))]
    pub(crate) class: Option<DriveClass>,
    /// The unit in which the drive maps its blocks, from 4KiB to 256KiB. Default: the unit that the drive reports.
    #[arg(long, value_name = "SIZE")]
    pub(crate) indirection_unit: Option<weft_proto::media::IndirectionUnit>,
    /// Accept a LUN that cannot be reserved. Let its array admit only this server, because any other could overwrite it.
    #[arg(long, requires = "path")]
    pub(crate) allow_unreserved: bool,
    /// Overwrite a drive that is not empty. Destroys file systems, data of other clusters and any other data.
    #[arg(long)]
    pub(crate) force: bool,
}

const REMOVE_FROM_CONFIGURATION: &str = "if its agent's configuration lists it, remove it there too";

impl Session {
    pub(super) async fn drive(&self, command: DriveCommand) -> Result<()> {
        match command {
            DriveCommand::List => self.output.rows(
                &[
                    "DRIVE",
                    "ID",
                    "STATE",
                    "CLASS",
                    "SIZE",
                    "ALLOCATED",
                    "DOMAIN",
                    "IU",
                    "DWPD",
                ],
                &self.client.drives().await?,
                |drive| {
                    vec![
                        drive.name.clone(),
                        drive.id.to_string(),
                        state_text(drive.state, &drive.flags),
                        drive.class.to_string(),
                        format_bytes(drive.bytes),
                        format_bytes(drive.allocated_bytes),
                        drive.domain.clone(),
                        format_bytes(drive.info.indirection_unit_bytes),
                        writes_per_day(&drive.info),
                    ]
                },
            ),
            DriveCommand::Show { drive } => self.output.one(&self.client.drive(&drive).await?, details_text),
            DriveCommand::Add(args) => self.add_drive(&spec(args)?).await?,
            DriveCommand::Check(args) => self.check_drive(args).await?,
            DriveCommand::Secret(command) => self.drive_secret(command).await?,
            DriveCommand::Out { drive } => self.mark_out(Target::Drive(&drive)).await?,
            DriveCommand::In { drive } => self.mark_in(Target::Drive(&drive)).await?,
            DriveCommand::Drain { drive, args } => self.drain(Target::Drive(&drive), args).await?,
            DriveCommand::Remove {
                drive,
                erase: true,
                path,
            } => self.erase(&drive, path.as_deref()).await?,
            DriveCommand::Remove { drive, .. } => {
                self.output.one(&self.client.remove_drive(&drive).await?, |_| {
                    format!("drive {drive} removed; {REMOVE_FROM_CONFIGURATION}\n")
                });
            }
        }
        Ok(())
    }

    async fn add_drive(&self, spec: &DriveSpec) -> Result<()> {
        let added = self.client.add_drive(spec).await?;
        self.output.one(&added, |added| {
            let size = format_bytes(added.bytes);
            format!("drive {} ({}) added, {size}\n", added.name, added.drive)
        });
        if !spec.secrets.is_empty()
            && let Ok(target) = self.client.target_of_drive(&added.name).await
            && let Ok(summary) = self.client.secret_summary(&target).await
        {
            warn(&summary);
        }
        Ok(())
    }

    async fn erase(&self, name: &str, path: Option<&Path>) -> Result<()> {
        let removed = self.client.remove_drive_to_erase(name, path).await?;
        let mut wait = Wait::start(self.output, &format!("the erasure of drive {name}"), None)?;
        let erasure = loop {
            let erasure = wait.poll_once(self.client.erase_drive(&removed)).await?;
            if erasure.erased {
                break erasure;
            }
            wait.show(Progress::bytes(
                erasure.total_bytes.saturating_sub(erasure.erased_bytes),
            ));
        };
        drop(wait);
        self.output.one(&erasure, |erasure| {
            let size = format_bytes(erasure.total_bytes);
            format!(
                "drive {name} removed, and {size} erased at {}; {REMOVE_FROM_CONFIGURATION}\n",
                erasure.path
            )
        });
        Ok(())
    }
}

fn spec(args: DriveAddArgs) -> Result<DriveSpec> {
    let transport = if args.nvme_rdma.is_some() {
        TransportType::Rdma
    } else {
        TransportType::Tcp
    };
    let source = match (
        args.agent,
        args.path,
        args.nvme_tcp.or(args.nvme_rdma),
        args.subnqn,
        args.nsid,
    ) {
        (Some(agent), Some(path), ..) => DriveSource::Local { agent, path },
        (agent, None, Some(address), Some(subnqn), Some(nsid)) => {
            DriveSource::external(agent, address, subnqn, nsid, args.target_name)
        }
        _ => unreachable!("clap requires --path and --agent, or a target with --subnqn and --nsid"),
    };
    let mut spec = DriveSpec::new(source);
    spec.transport = transport;
    spec.class = args.class.unwrap_or(spec.class);
    spec.detects_class = args.class.is_none();
    spec.indirection_unit = args.indirection_unit;
    spec.force = args.force;
    spec.allow_unreserved = args.allow_unreserved;
    spec.secrets = read_secrets(args.secrets, None)?;
    Ok(spec)
}

fn state_text(status: DriveStatus, flags: &[DriveFlag]) -> String {
    flags
        .iter()
        .fold(status.to_string(), |text, flag| format!("{text}, {flag}"))
}

fn writes_per_day(drive: &weft_client::DriveInfo) -> String {
    let ratio = drive
        .written_bytes_per_day
        .map(|bytes| bytes as f64 / drive.size_bytes.max(1) as f64);
    super::output::or_dash(ratio.map(|ratio| format!("{ratio:.2}")))
}

fn zones_text(zones: &weft_client::ZonesInfo) -> String {
    format!(
        "{} each, {} open at most; chunks of {} leave {} unused",
        format_bytes(zones.zone_bytes),
        zones.open_max,
        format_bytes(zones.chunk_bytes),
        format_bytes(zones.unused_bytes)
    )
}

fn details_text(details: &DriveDetails) -> String {
    let drive = &details.drive;
    table(
        &["FIELD", "VALUE"],
        &[
            vec!["name".into(), drive.name.clone()],
            vec!["id".into(), drive.id.to_string()],
            vec!["uuid".into(), drive.uuid.to_string()],
            vec!["state".into(), state_text(details.status, &details.flags)],
            vec!["errors".into(), drive.errors.to_string()],
            vec!["domain".into(), details.domain.clone()],
            vec![
                "device".into(),
                super::output::or_dash(details.info.device.as_deref().map(weft_proto::nqn::escape)),
            ],
            vec!["class".into(), drive.media().class.to_string()],
            vec!["indirection unit".into(), drive.indirection_unit.to_string()],
            vec!["size".into(), format_bytes(drive.capacity_mib() << 20)],
            vec![
                "zones".into(),
                super::output::or_dash(details.info.zones.as_ref().map(zones_text)),
            ],
            vec![
                "array".into(),
                super::output::or_dash(drive.array.as_ref().map(|array| &array.target)),
            ],
            vec!["drive writes per day".into(), writes_per_day(&details.info)],
            vec!["registered".into(), details.info.registered_nodes.join(", ")],
        ],
    )
}
