//! The commands for hosts and guests: `weft volume attach`, `weft volume detach`, `weft host` and `weft vm`.

use weft_client::{GuestSpec, qemu};

use super::{Result, Session};
use crate::args::{AttachArgs, AttachmentArgs, HostCommand, VmCommand};

/// Separates QEMU options, so that they can be pasted into a shell.
const LINE_CONTINUATION: &str = " \\\n";

impl Session {
    pub(super) async fn attach(&self, args: AttachArgs) -> Result<()> {
        let name = &args.attachment.name;
        match (args.attachment.host, args.attachment.vfio_user) {
            (Some(host), _) => self
                .output
                .one(&self.client.attach_host(name, &host).await?, |attached| {
                    format!(
                        "volume {name} attached to {host}; run on that host:\n{}\n",
                        attached.connect.join("\n")
                    )
                }),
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
            }
            (None, None) => unreachable!("clap requires --host or --vfio-user"),
        }
        Ok(())
    }

    pub(super) async fn detach(&self, args: AttachmentArgs) -> Result<()> {
        let name = &args.name;
        let detached = match (&args.host, &args.vfio_user) {
            (Some(host), _) => self.client.detach_host(name, host).await?,
            (None, Some(socket)) => {
                self.client
                    .detach_guest(name, socket, args.agent.as_deref())
                    .await?
            }
            (None, None) => unreachable!("clap requires --host or --vfio-user"),
        };
        let host = &detached.host;
        self.output.one(&detached, |detached| match &detached.kept {
            None => format!("volume {name} detached from {host}\n"),
            Some(reason) => format!(
                "volume {name} detached from this guest; {host} keeps its access, because {reason}. \
                 Revoke it with `weft volume detach {name} --host {host}`\n"
            ),
        });
        Ok(())
    }

    pub(super) async fn host(&self, command: HostCommand) -> Result<()> {
        let HostCommand::List = command;
        self.output
            .rows(&["HOST", "VOLUMES"], &self.client.hosts().await?, |access| {
                vec![access.host.to_string(), access.volumes.join(",")]
            });
        Ok(())
    }

    pub(super) fn vm(&self, command: VmCommand) -> Result<()> {
        match command {
            VmCommand::Qemu { paths, memory_mib } => {
                self.output.one(&qemu::options(&paths, memory_mib)?, |options| {
                    format!("{}\n", options.arguments.join(LINE_CONTINUATION))
                })
            }
            VmCommand::Qmp { path, port } => {
                self.output.one(&qemu::hot_plug(&path, &port)?, |plug| {
                    format!("{}\n", plug.command)
                });
            }
        }
        Ok(())
    }
}
