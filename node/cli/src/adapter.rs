//! `weft adapter`, and attaching volumes to an adapter.

mod managed;
mod secure;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use weft_adapter::ManagementOptions;
use weft_client::adapter_protocol::{AttachmentStatus, Protocol, Request, Status};
use weft_client::{AdapterHandle, AdapterSocket, poll_interval};

use super::attach::{AttachArgs, AttachmentArgs, print_warnings, qemu_text, socket_access};
use super::exit::Exit;
use super::output::table;
use super::{Failure, Result, Session};

pub(crate) use weft_client::adapter_protocol::CONTROL_SOCKET;

/// `weft adapter …`
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AdapterArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AdapterCommand>,
    #[command(flatten)]
    pub(crate) control: ControlArgs,
    /// The directory in which the adapter keeps its attachments.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/weft-adapter")]
    pub(crate) data_dir: PathBuf,
    /// Its name in host NQNs and messages, which is fixed at its first start. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Take over the guests of the running adapter, which then exits.
    #[arg(long)]
    pub(crate) take_over: bool,
    /// The owner of guests' sockets, by name or number. Default: the adapter's user.
    #[arg(long, value_name = "USER")]
    pub(crate) socket_owner: Option<String>,
    /// The group of guests' sockets, by name or number.
    #[arg(long, value_name = "GROUP")]
    pub(crate) socket_group: Option<String>,
    /// The permissions of guests' sockets, in octal.
    #[arg(long, value_name = "MODE", default_value = "0600")]
    pub(crate) socket_mode: String,
    /// The threads that serve the attachments, 1 to 16. Each thread can fill one core.
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 1,
        value_parser = clap::value_parser!(u8).range(1..=i64::from(weft_adapter::THREADS_MAX))
    )]
    pub(crate) threads: u8,
    /// Serve Prometheus metrics at this address.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// Let the administrators of the cluster at --cluster attach and detach volumes through this address. A secure
    /// cluster also needs a read-only --credential for the adapter.
    #[arg(long, value_name = "IP:PORT", requires = "socket_directory")]
    pub(crate) manage_listen: Option<SocketAddr>,
    /// A directory under which administrators may create and remove sockets. May be repeated.
    #[arg(long, value_name = "DIR", requires = "manage_listen")]
    pub(crate) socket_directory: Vec<PathBuf>,
    /// Exit when standard input closes, so that the adapter does not outlive its parent process.
    #[arg(long, hide = true)]
    pub(crate) exit_with_stdin: bool,
}

/// Names an adapter of this server.
#[derive(Debug, Args)]
pub(crate) struct ControlArgs {
    /// The adapter's control socket.
    #[arg(long, value_name = "PATH", default_value = CONTROL_SOCKET)]
    pub(crate) adapter_socket: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdapterCommand {
    /// Show the attachments of this server's adapter, their guests and their paths.
    Status(ControlArgs),
    /// Have the adapter start the binary that is now installed at its path, and pass the guests to the new process.
    Upgrade(ControlArgs),
    /// Give the attachments of this server's adapter the secrets and TLS keys that they lack, while their guests run.
    Secure {
        #[command(flatten)]
        control: ControlArgs,
        /// Add no TLS keys. Attachments that have a key keep their key.
        #[arg(long)]
        no_tls: bool,
    },
    #[command(flatten)]
    Managed(managed::ManagedCommand),
}

/// How long an adapter may take for an upgrade.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn call(socket: &Path, request: Request) -> Result<Status> {
    Ok(AdapterHandle::local(socket).call(request).await?)
}

/// Returns the socket of an attachment that an adapter serves.
pub(super) fn socket_of(args: &AttachmentArgs) -> Option<(Protocol, PathBuf)> {
    let vfio_user = args
        .vfio_user
        .as_ref()
        .filter(|_| args.adapter || args.at.is_some())
        .map(|path| (Protocol::VfioUser, path));
    let (protocol, path) = args
        .vhost_user
        .as_ref()
        .map(|path| (Protocol::VhostUser, path))
        .or(vfio_user)?;
    // Without `.` and repeated slashes, since the path is part of the attachment's identity.
    Some((protocol, path.components().collect()))
}

impl AdapterArgs {
    pub(crate) fn into_options(
        self,
        cluster: Vec<String>,
        credential: Option<PathBuf>,
    ) -> weft_adapter::Options {
        weft_adapter::Options {
            control_socket: self.control.adapter_socket,
            data_dir: self.data_dir,
            name: self.name,
            take_over: self.take_over,
            socket_owner: self.socket_owner,
            socket_group: self.socket_group,
            socket_mode: self.socket_mode,
            threads: self.threads,
            metrics_listen: self.metrics_listen,
            management: self.manage_listen.map(|listen| {
                Box::new(ManagementOptions {
                    listen,
                    socket_directories: self.socket_directory,
                    cluster,
                    credential,
                })
            }),
            exit_with_stdin: self.exit_with_stdin,
        }
    }
}

impl Session {
    pub(super) async fn adapter(&self, command: AdapterCommand) -> Result<()> {
        match command {
            AdapterCommand::Status(control) => self.output.one(
                &call(&control.adapter_socket, Request::Status).await?,
                status_text,
            ),
            AdapterCommand::Managed(command) => self.managed_adapters(command).await?,
            AdapterCommand::Secure { control, no_tls } => {
                return self.secure_adapter(&control.adapter_socket, !no_tls).await;
            }
            AdapterCommand::Upgrade(control) => {
                self.output.one(&upgrade(&control.adapter_socket).await?, |new| {
                    let guests = new
                        .attachments
                        .iter()
                        .filter(|attachment| attachment.guest_connected)
                        .count();
                    format!(
                        "adapter {} runs {} now, as process {}; guests taken over: {guests}\n",
                        new.name, new.version, new.process
                    )
                })
            }
        }
        Ok(())
    }

    async fn adapter_of(&self, args: &AttachmentArgs) -> Result<AdapterHandle> {
        Ok(match &args.at {
            Some(name) => self.client.managed_adapter(name).await?,
            None => AdapterHandle::local(&args.adapter_socket),
        })
    }

    pub(super) async fn attach_to_adapter(
        &self,
        args: &AttachArgs,
        protocol: Protocol,
        socket: PathBuf,
    ) -> Result<()> {
        let name = &args.attachment.name;
        let mut wanted = AdapterSocket::new(&socket, protocol);
        wanted.map_doorbells = args.map_doorbells;
        wanted.shared = args.shared || args.incoming;
        wanted.agent.clone_from(&args.attachment.agent);
        wanted.no_tls = args.no_tls;
        wanted.transport = args.transport;
        wanted.digests = args.digests;
        let adapter = self.adapter_of(&args.attachment).await?;
        let mut attached = self.client.attach_to_adapter(&adapter, name, &wanted).await?;
        if args.attachment.at.is_none() {
            attached.warnings.extend(socket_access::warning(&socket));
        }
        let kind = match protocol {
            Protocol::VfioUser => "an NVMe drive",
            Protocol::VhostUser => "a virtio disk",
        };
        self.output.one(&attached, |attached| {
            format!(
                "volume {name} is {kind} at {}; start QEMU 10.1 or later with:\n{}",
                socket.display(),
                qemu_text(&attached.qemu)
            )
        });
        print_warnings(self.output, &attached.warnings);
        Ok(())
    }

    pub(super) async fn detach_from_adapter(&self, args: &AttachmentArgs, socket: PathBuf) -> Result<()> {
        let adapter = self.adapter_of(args).await?;
        let detached = self
            .client
            .detach_from_adapter(&adapter, &args.name, &socket)
            .await?;
        self.output.one(&detached, |detached| {
            let warning = if detached.guest_was_connected {
                "warning: its guest was still connected, and has been cut off\n"
            } else {
                ""
            };
            format!(
                "volume {} detached from {}\n{warning}",
                args.name,
                socket.display()
            )
        });
        Ok(())
    }
}

/// Returns the status of the successor.
async fn upgrade(socket: &Path) -> Result<Status> {
    let old = call(socket, Request::Upgrade).await?;
    let began = Instant::now();
    loop {
        let now = call(socket, Request::Status).await?;
        let reason = match now.upgrade_error {
            _ if now.process != old.process => return Ok(now),
            Some(reason) => reason,
            None if began.elapsed() > TIMEOUT => "the new program has not asked for them".to_owned(),
            None => {
                tokio::time::sleep(poll_interval(began.elapsed())).await;
                continue;
            }
        };
        return Err(Failure::new(
            Exit::Refused,
            format!("the running adapter keeps its guests: {reason}"),
        ));
    }
}

fn status_text(adapter: &Status) -> String {
    let row = |attachment: &AttachmentStatus| {
        let usable = attachment.paths.iter().filter(|path| path.usable).count();
        let guest = match (attachment.guest_connected, attachment.listening) {
            (true, _) => "connected",
            (false, true) => "none",
            (false, false) => "no socket",
        };
        vec![
            attachment.volume.clone(),
            attachment.protocol.label().to_owned(),
            attachment.socket.display().to_string(),
            guest.to_owned(),
            format!("{usable} of {}", attachment.paths.len()),
            attachment.outstanding.to_string(),
            if attachment.encrypted { "yes" } else { "no" }.to_owned(),
        ]
    };
    let rows: Vec<_> = adapter.attachments.iter().map(row).collect();
    let mut text = format!(
        "adapter {}, version {}, process {}\n",
        adapter.name, adapter.version, adapter.process
    );
    if let Some(management) = &adapter.management {
        let state = management.error.as_deref().unwrap_or("ready");
        text += &format!("management at {}: {state}\n", management.address);
    }
    text += &table(
        &[
            "VOLUME",
            "PROTOCOL",
            "SOCKET",
            "GUEST",
            "PATHS",
            "IN FLIGHT",
            "TLS",
        ],
        &rows,
    );
    for attachment in &adapter.attachments {
        if attachment.monitor_waits {
            text += &format!(
                "{}: QEMU is pausing or resetting its guest, and does not respond until the volume completes its \
                 commands; see `weft status`\n",
                attachment.volume
            );
        }
        for path in attachment.paths.iter().filter(|path| !path.usable) {
            text += &format!("{}: path {}: {}\n", attachment.volume, path.address, path.state);
        }
    }
    text
}
