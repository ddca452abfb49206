//! The commands for hosts and guests: `weft volume attach`, `weft volume detach`, `weft host` and `weft vm`.

use weft_client::qemu::{self, Drive};
use weft_client::{Detachment, GuestSpec, HostAttachment, Reference, libvirt, parse};
use weft_proto::nqn;
use weft_state::secrets::{Holder, SecretSet};

use super::adapter::socket_of;
use super::exit::Exit;
use super::output::Output;
use super::{Failure, Result, Session};
use crate::args::adapter::DriveSockets;
use crate::args::{AttachArgs, AttachmentArgs, HostCommand, VmCommand};

/// Separates QEMU options, so that they can be pasted into a shell.
const LINE_CONTINUATION: &str = " \\\n";

impl Session {
    pub(super) async fn attach(&self, args: AttachArgs) -> Result<()> {
        let name = &args.attachment.name;
        if args.attachment.host.is_none() && name.contains('@') {
            let message = "a guest cannot use a snapshot; attach a clone of it, from `weft volume clone`";
            return Err(Failure::Error(Exit::Usage, message.to_owned()));
        }
        if let Some((protocol, socket)) = socket_of(&args.attachment) {
            return self.attach_to_adapter(&args, protocol, socket).await;
        }
        match (args.attachment.host, args.attachment.vfio_user) {
            (Some(host), _) => {
                let host = parse::nqn(&host).map_err(usage_error)?;
                let attached = match Reference::parse(name)? {
                    Reference {
                        volume,
                        snapshot: Some(snapshot),
                    } => self.client.attach_snapshot(volume, snapshot, &host).await?,
                    _ => self.client.attach_host(name, &host).await?,
                };
                let secrets = self.secrets_to_print(&attached).await;
                self.output.one(&attached, |attached| {
                    format!(
                        "volume {name} attached to {host}; run on that host:\n{}\n",
                        attached.commands(&secrets).join("\n")
                    )
                });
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

    /// Returns the secrets for the commands of a text result. A caller who may not read them gets variables instead.
    async fn secrets_to_print(&self, attached: &HostAttachment) -> SecretSet {
        if self.output.json || attached.secrets.is_empty() {
            return SecretSet::new();
        }
        let host = &attached.host;
        match self.client.reveal_secrets(&Holder::Host(host.clone())).await {
            Ok(revealed) => {
                super::secret::warn(&revealed.summary);
                revealed.secrets
            }
            Err(error) => {
                let reason = error.message();
                eprintln!(
                    "note: cannot read the secrets ({reason}); set the variables from `weft host secret show {host}`"
                );
                SecretSet::new()
            }
        }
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
                    _ => self.client.detach_host_named(name, host).await?,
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

    pub(super) async fn host(&self, command: HostCommand) -> Result<()> {
        if let HostCommand::Secret(command) = command {
            return self.host_secret(command).await;
        }
        self.output
            .rows(&["HOST", "VOLUMES"], &self.client.hosts().await?, |access| {
                vec![access.host.to_string(), access.volumes.join(",")]
            });
        Ok(())
    }

    pub(super) fn vm(&self, command: VmCommand) -> Result<()> {
        match command {
            VmCommand::Qemu { drives, memory_mib } => {
                let options = qemu::options_for(&drives_of(drives), memory_mib)?;
                self.output.one(&options, |options| qemu_text(&options.arguments));
                print_warnings(self.output, &options.warnings);
            }
            VmCommand::Libvirt(drives) => {
                let domain = libvirt::domain(&drives_of(drives))?;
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
    Failure::Error(Exit::Usage, format!("--host: {message}"))
}

fn detachment_text(detached: &Detachment) -> String {
    let Detachment { volume, host, .. } = detached;
    let mut text = match &detached.kept {
        None => format!("volume {volume} detached from {host}\n"),
        Some(reason) => format!(
            "volume {volume} detached from this guest; {host} keeps its access, because {reason}. \
             Revoke it with `weft volume detach {volume} --host {host}`\n"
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
