//! The commands for hosts and guests: `weft volume attach`, `weft volume detach`, `weft host` and `weft vm`.

mod apparmor;
pub(super) mod socket_access;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_client::qemu::{self, Drive};
use weft_client::{
    Authentication, Detachment, GuestSpec, HostAttachment, HostSpec, ProofKind, Reference, libvirt, parse,
};
use weft_message::message;
use weft_message::shell_word;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn;
use weft_proto::tcp::Digests;
use weft_state::Scope;
use weft_state::hosts::Network;
use weft_state::secrets::Holder;

use super::adapter::{CONTROL_SOCKET, socket_of};
use super::exit::Exit;
use super::host::ProofArgs;
use super::output::Output;
use super::values::{TRANSPORTS, one_of, parse_address};
use super::{Failure, Result, Session};

/// `weft vm …`
#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Print the options for QEMU 10.1 or later to use or boot from attached volumes.
    Qemu {
        #[command(flatten)]
        drives: DriveSockets,
        /// Guest memory in MiB.
        #[arg(long, value_name = "MIB", default_value_t = weft_client::qemu::DEFAULT_MEMORY_MIB)]
        memory_mib: u32,
    },
    /// Print the elements of a libvirt domain that give its guest attached volumes.
    Libvirt {
        #[command(flatten)]
        drives: DriveSockets,
        /// Whether the first NVMe drive comes before or after the domain's own disks and kernel in the boot order. Default:
        /// first if --vhost-user is given too, otherwise last.
        #[arg(long, value_name = "PLACE", value_parser = one_of([("first", true), ("last", false)]))]
        nvme_boots: Option<bool>,
        /// Print only the disk of one --vhost-user socket, for `virsh attach-device`. NAME is a target that the domain
        /// does not have yet, such as vdb.
        #[arg(long, value_name = "NAME", conflicts_with = "nvme_boots")]
        hot_plug: Option<String>,
    },
    /// Print the QMP commands that hot-plug an attached volume into a running guest. The guest needs a free port,
    /// created with `-device pcie-root-port,id=PORT,chassis=1`.
    Qmp {
        /// The volume's socket.
        path: PathBuf,
        /// ID of the `pcie-root-port` to plug the drive into.
        #[arg(long)]
        port: String,
        /// The volume was attached with --vhost-user.
        #[arg(long)]
        vhost_user: bool,
    },
}

/// A guest's drives.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct DriveSockets {
    /// The vfio-user sockets, one for each volume, in boot order.
    pub(crate) paths: Vec<PathBuf>,
    /// A vhost-user socket. May be repeated; these drives come after the others.
    #[arg(long, value_name = "PATH")]
    pub(crate) vhost_user: Vec<PathBuf>,
}

/// `weft volume attach …` and `weft volume detach …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("user").args(["host", "vfio_user", "vhost_user"]).required(true)))]
#[command(group(clap::ArgGroup::new("socket").args(["vfio_user", "vhost_user"])))]
#[command(group(clap::ArgGroup::new("adapted").args(["adapter", "vhost_user", "at"]).multiple(true)))]
#[command(group(clap::ArgGroup::new("guest").multiple(true)))]
pub(crate) struct AttachmentArgs {
    /// Volume name, or with --host VOLUME@SNAPSHOT, which is read-only.
    pub(crate) name: String,
    /// The host's NQN (on Linux: /etc/nvme/hostnqn). Surrounding white space is ignored.
    #[arg(long, value_name = "NQN", conflicts_with = "guest")]
    pub(crate) host: Option<String>,
    /// Absolute path of the socket at which the virtual machine finds the volume as an NVMe drive.
    #[arg(long, value_name = "PATH", group = "guest")]
    pub(crate) vfio_user: Option<PathBuf>,
    /// Absolute path of the socket at which the virtual machine finds the volume as a virtio disk, which allows live
    /// migration. This server's `weft adapter` serves the socket.
    #[arg(long, value_name = "PATH", group = "guest")]
    pub(crate) vhost_user: Option<PathBuf>,
    /// Have this server's `weft adapter` serve the vfio-user socket instead of an agent. Recommended.
    #[arg(long, requires = "socket", group = "guest")]
    pub(crate) adapter: bool,
    /// Have the managed adapter with this name serve the socket, on its own server.
    #[arg(
        long,
        value_name = "ADAPTER",
        requires = "socket",
        group = "guest",
        conflicts_with = "adapter_socket"
    )]
    pub(crate) at: Option<String>,
    /// The adapter's control socket.
    #[arg(long, value_name = "PATH", default_value = CONTROL_SOCKET, requires = "adapted")]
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
    /// The transport of the commands for a host, or of an adapter's paths. RDMA is not encrypted. Default: tcp.
    #[arg(long, value_parser = one_of(TRANSPORTS))]
    pub(crate) transport: Option<TransportType>,
    #[command(flatten)]
    pub(crate) proof: ProofArgs,
    /// Map the NVMe doorbells into the guest, which saves guests other than Linux a VM exit for each command. The agent
    /// or adapter polls the doorbells instead, which occupies one CPU core while the guest runs.
    #[arg(long, requires = "vfio_user", conflicts_with = "vhost_user", group = "guest")]
    pub(crate) map_doorbells: bool,
    /// The checksums on NVMe/TCP paths without TLS, in the commands for a host or on an adapter's paths. Give a hypervisor
    /// `header`, because a guest that changes a buffer during a write gets I/O errors from data digests. Default: all.
    #[arg(long, value_parser = one_of(Digests::CHOICES))]
    pub(crate) digests: Option<Digests>,
    /// Attach even if another host or guest may write the volume. Only for cluster file systems, failover clusters and
    /// live migrations.
    #[arg(long)]
    pub(crate) shared: bool,
    /// Attach for a guest that is about to be migrated to this server. Detach the volume on the other server afterwards.
    #[arg(long, requires = "vhost_user", conflicts_with = "vfio_user", group = "guest")]
    pub(crate) incoming: bool,
    /// In a secure cluster, leave the traffic between the adapter and the nodes unencrypted, which saves CPU time. The
    /// adapter still authenticates.
    #[arg(long, requires = "adapted", group = "guest")]
    pub(crate) no_tls: bool,
}

/// Separates QEMU options, so that they can be pasted into a shell.
const LINE_CONTINUATION: &str = " \\\n";

impl Session {
    pub(super) async fn attach(&self, args: AttachArgs) -> Result<()> {
        let name = &args.attachment.name;
        if args.attachment.host.is_none() && name.contains('@') {
            let message =
                message!("a guest cannot use a snapshot; attach a clone of it, from `weft volume clone`");
            return Err(Failure::new(Exit::Usage, message));
        }
        let authentication = args.proof.chosen()?;
        if args.attachment.host.is_none() && authentication != Authentication::Secret {
            let message = "--from and --no-authentication are for a --host; a guest needs neither";
            return Err(Failure::new(Exit::Usage, message));
        }
        if let Some((protocol, socket)) = socket_of(&args.attachment) {
            return self.attach_to_adapter(&args, protocol, socket).await;
        }
        match (args.attachment.host, args.attachment.vfio_user) {
            (Some(host), _) => {
                let host = parse::nqn(&host).map_err(usage_error)?;
                let reference = Reference::parse(name)?;
                let transport = args.transport.unwrap_or_default();
                self.client
                    .check_transport(reference.volume, &host, transport)
                    .await?;
                let spec = HostSpec {
                    authentication,
                    shared: Some(args.shared),
                    digests: args.digests.unwrap_or(Digests::ALL),
                    ..HostSpec::from(&host)
                };
                let attached = self.client.attach_host(name, spec.clone()).await?.over(transport);
                self.output.one(&attached, |attached| {
                    // The whole output can be piped into the shell of a host with a proof.
                    let comment = if attached.proof.proof == ProofKind::None {
                        ""
                    } else {
                        "# "
                    };
                    format!(
                        "{comment}volume {name} attached to {}; run on that host, as root:\n{}\n",
                        attached.host,
                        attached.commands_with(&attached.revealed).join("\n")
                    )
                });
                self.explain_proof(&attached, &spec.authentication).await?;
            }
            (None, Some(_)) if args.transport.is_some() || args.digests.is_some() => {
                let message = "a socket of an agent has no --transport or --digests; add --adapter, or leave the option out";
                return Err(Failure::new(Exit::Usage, message));
            }
            (None, Some(socket)) => {
                let mut guest = GuestSpec::new(socket);
                guest.agent = args.attachment.agent;
                guest.map_doorbells = args.map_doorbells;
                guest.shared = args.shared;
                self.output
                    .one(&self.client.attach_guest(name, &guest).await?, |attached| {
                        format!(
                            "volume {name} is an NVMe drive at {}; start QEMU 10.1 or later with:\n{}\n",
                            attached.socket.display(),
                            attached.qemu.join(LINE_CONTINUATION)
                        )
                    });
                print_warnings(self.output, &[qemu::MIGRATION_WARNING.to_owned()]);
            }
            (None, None) => unreachable!("clap requires a host or a socket"),
        }
        Ok(())
    }

    /// Says where the proof of an attached host is not what was `wanted`, or needs something more.
    async fn explain_proof(&self, attached: &HostAttachment, wanted: &Authentication) -> Result<()> {
        let HostAttachment { host, proof, .. } = attached;
        let word = shell_word(&host.to_string());
        let is_bound = |wanted: &Network| proof.from.iter().any(|bound| bound.covers(*wanted));
        let is_as_wanted = match wanted {
            Authentication::Secret | Authentication::Unchanged => proof.proof != ProofKind::None,
            Authentication::From(networks) => {
                proof.proof == ProofKind::Address && networks.iter().all(is_bound)
            }
            Authentication::Declined => proof.proof == ProofKind::None,
        };
        if !attached.secrets.is_empty() {
            super::secret::warn(&self.client.secret_summary(&Holder::Host(host.clone())).await?);
            if attached.revealed.is_empty() {
                eprintln!(
                    "note: cannot read the secrets; unless the host has stored them, set the variables from `weft host secret show {word}`"
                );
            } else if is_as_wanted && !self.output.json {
                eprintln!(
                    "note: for a kernel without NVMe authentication, such as Debian 12's, repeat this with --from ADDRESS"
                );
            }
        }
        if is_as_wanted {
            return Ok(());
        }
        let map = self.client.map_of(&Scope::default().and_host(host)).await?;
        let warning = match wanted {
            Authentication::From(_) if map.security.is_open() => {
                "--from has no effect in an open cluster; run `weft security enable`".to_owned()
            }
            _ if map.security.is_open() => return Ok(()),
            _ if !map.issues_proofs() && proof.proof == ProofKind::None => {
                format!(
                    "any machine can claim this host's name until `weft upgrade finish` and `weft host secure {word}`"
                )
            }
            _ if proof.proof == ProofKind::None => {
                format!(
                    "this host has no proof, so any machine can claim its name; run `weft host secure {word}`"
                )
            }
            _ => format!(
                "the host keeps its proof ({proof}), which covers all its volumes; `weft host secure` changes that"
            ),
        };
        eprintln!("weft: warning: {warning}");
        Ok(())
    }

    pub(super) async fn detach(&self, args: AttachmentArgs) -> Result<()> {
        if let Some((_, socket)) = socket_of(&args) {
            return self.detach_from_adapter(&args, socket).await;
        }
        let name = &args.name;
        let detached = match (&args.host, &args.vfio_user) {
            (Some(host), _) => {
                // Anything else may name an entry that an earlier release has stored.
                if !nqn::trim(host).starts_with("nqn.") {
                    parse::nqn(host).map_err(usage_error)?;
                }
                match Reference::parse(name)? {
                    Reference {
                        volume,
                        snapshot: Some(snapshot),
                    } => self.client.detach_snapshot(volume, snapshot, host).await?,
                    _ => self.client.detach_host(name, host).await?,
                }
            }
            (None, Some(socket)) => {
                self.client
                    .detach_guest(name, socket, args.agent.as_deref())
                    .await?
            }
            (None, None) => unreachable!("clap requires a host or a socket"),
        };
        self.output.one(&detached, detachment_text);
        Ok(())
    }

    pub(super) fn vm(&self, command: VmCommand) -> Result<()> {
        match command {
            VmCommand::Qemu { drives, memory_mib } => {
                let options = qemu::options_for(&drives_of(drives), memory_mib)?;
                self.output.one(&options, |options| qemu_text(&options.arguments));
                print_warnings(self.output, &options.warnings);
            }
            VmCommand::Libvirt {
                drives,
                nvme_boots,
                hot_plug,
            } => {
                let domain = libvirt_elements(drives, nvme_boots, hot_plug.as_deref())?;
                self.output.one(&domain, |domain| domain.xml.clone());
                print_warnings(self.output, &domain.warnings);
            }
            VmCommand::Qmp {
                path,
                port,
                vhost_user,
            } => {
                let plug = if vhost_user {
                    qemu::hot_plug_vhost_user
                } else {
                    qemu::hot_plug
                };
                self.output.one(&plug(&path, &port)?, |plug| {
                    plug.before
                        .iter()
                        .chain([&plug.command])
                        .map(|command| format!("{command}\n"))
                        .collect()
                });
                if !vhost_user {
                    print_warnings(self.output, &[qemu::MIGRATION_WARNING.to_owned()]);
                }
            }
        }
        Ok(())
    }
}

fn libvirt_elements(
    sockets: DriveSockets,
    nvme_boots: Option<bool>,
    hot_plug: Option<&str>,
) -> Result<libvirt::Domain> {
    let drives = drives_of(sockets);
    let mut domain = match (hot_plug, drives.as_slice()) {
        (Some(name), [Drive::VhostUser(socket)]) => libvirt::hot_plug(socket, name)?,
        (Some(_), _) => {
            let message = "--hot-plug takes exactly one socket, with --vhost-user; libvirt cannot hot-plug an NVMe drive";
            return Err(Failure::new(Exit::Usage, message));
        }
        (None, _) => match nvme_boots {
            Some(is_first) => libvirt::domain_with_boot_order(&drives, is_first)?,
            None => libvirt::domain(&drives)?,
        },
    };
    for drive in &drives {
        let (Drive::VfioUser(socket) | Drive::VhostUser(socket)) = drive;
        domain.warnings.extend(socket_access::warning(socket));
        domain.warnings.extend(apparmor::warning(socket));
    }
    Ok(domain)
}

fn drives_of(sockets: DriveSockets) -> Vec<Drive> {
    let virtio = sockets.vhost_user.into_iter().map(Drive::VhostUser);
    sockets
        .paths
        .into_iter()
        .map(Drive::VfioUser)
        .chain(virtio)
        .collect()
}

pub(super) fn qemu_text(arguments: &[String]) -> String {
    format!("{}\n", arguments.join(LINE_CONTINUATION))
}

/// Prints to standard error, so that the result can be pasted into a command.
pub(super) fn print_warnings(output: Output, warnings: &[String]) {
    for warning in warnings.iter().filter(|_| !output.json) {
        eprintln!("warning: {warning}");
    }
}

/// Reports a malformed `--host`. It is not parsed by clap, whose message would repeat control characters unescaped.
fn usage_error(message: String) -> Failure {
    Failure::new(Exit::Usage, format!("--host: {message}"))
}

fn detachment_text(detached: &Detachment) -> String {
    let Detachment { volume, host, .. } = detached;
    let mut text = match &detached.kept {
        None => format!("volume {volume} detached from {host}\n"),
        Some(reason) => format!(
            "volume {volume} detached from this guest; {host} keeps its access, because {reason}. \
             Revoke it with `weft volume detach {volume} --host {}`\n",
            shell_word(&host.to_string())
        ),
    };
    if !detached.disconnected_from.is_empty() {
        let nodes = detached.disconnected_from.join(", ");
        text += &format!("warning: it was still connected through {nodes}, and has been cut off\n");
    } else if !detached.connections_unknown.is_empty() {
        let nodes = detached.connections_unknown.join(", ");
        text += &format!(
            "warning: it may have been connected through {nodes}, which did not report connections\n"
        );
    }
    text
}
