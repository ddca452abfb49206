//! The commands for this server's adapter: `weft adapter status` and `upgrade`, and attaching volumes to it.

mod secure;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::net::UnixStream;
use weft_adapter::control::{self, AttachmentStatus, Reply, Request, Status};
use weft_adapter::record::{Protocol, Record};
use weft_client::qemu::{self, Drive};
use weft_client::{AdapterSpec, ErrorKind, validate};

use super::attach::{AttachArgs, AttachmentArgs, print_warnings, qemu_text, socket_access};
use super::exit::Exit;
use super::output::table;
use super::{Failure, Result, Session};

/// Where an adapter takes commands unless it is told otherwise.
pub(crate) const CONTROL_SOCKET: &str = "/run/weft-adapter/control.sock";

/// `weft adapter …`
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AdapterArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AdapterCommand>,
    #[command(flatten)]
    pub(crate) control: ControlArgs,
    /// The directory in which it keeps its attachments.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/weft-adapter")]
    pub(crate) data_dir: PathBuf,
    /// Its name in host NQNs and messages, which is fixed at its first start. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Take the guests of the adapter that is running over. That one exits.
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
    /// The threads that serve the attachments, 1 to 16. Each can fill one core.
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
    /// Have the adapter start the program that is installed at its path now, and pass its guests on to it.
    Upgrade(ControlArgs),
    /// Give the attachments of this server's adapter the secrets and TLS keys that they lack, while their guests run.
    Secure {
        #[command(flatten)]
        control: ControlArgs,
        /// Add no TLS keys. Attachments that have one keep it.
        #[arg(long)]
        no_tls: bool,
    },
}

/// How long an adapter may take for a request, and for an upgrade.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn call(socket: &Path, request: &Request) -> Result<Status> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        control::send(&mut stream, request).await?;
        control::receive::<Reply>(&mut stream).await
    };
    match tokio::time::timeout(TIMEOUT, exchange)
        .await
        .map_err(Into::into)
        .flatten()
    {
        Ok(reply) => reply.map_err(|message| Failure::Error(Exit::Refused, message)),
        Err(error) => Err(Failure::Error(
            Exit::Unreachable,
            format!(
                "no adapter responds at {} ({error}); run this on the virtual machine's server, as the user of its \
                 `weft adapter`, or give --adapter-socket",
                socket.display()
            ),
        )),
    }
}

/// Returns the socket of an attachment that an adapter serves.
pub(super) fn socket_of(args: &AttachmentArgs) -> Option<(Protocol, PathBuf)> {
    let vfio_user = args
        .vfio_user
        .as_ref()
        .filter(|_| args.adapter)
        .map(|path| (Protocol::VfioUser, path));
    let (protocol, path) = args
        .vhost_user
        .as_ref()
        .map(|path| (Protocol::VhostUser, path))
        .or(vfio_user)?;
    // Without `.` and repeated slashes, since the path is part of the attachment's identity.
    Some((protocol, path.components().collect()))
}

fn spec(adapter: &Status, socket: &Path) -> Result<AdapterSpec> {
    let path = validate::path(socket)?;
    if !socket.is_absolute() {
        return Err(Failure::Error(
            Exit::Failed,
            format!("socket {path} is not an absolute path"),
        ));
    }
    let digest = Sha256::new()
        .chain_update(adapter.id.0)
        .chain_update(path)
        .finalize();
    Ok(AdapterSpec::new(
        &adapter.name,
        *digest.first_chunk().expect("it has 32 bytes"),
    ))
}

fn attachment_at<'a>(adapter: &'a Status, socket: &Path) -> Option<&'a AttachmentStatus> {
    adapter
        .attachments
        .iter()
        .find(|attachment| attachment.socket == socket)
}

fn other_volume(known: &AttachmentStatus, remedy: &str) -> Failure {
    Failure::Error(
        Exit::Refused,
        format!(
            "{} serves volume {}; {remedy}",
            known.socket.display(),
            known.volume
        ),
    )
}

impl AdapterArgs {
    pub(crate) fn into_options(self) -> weft_adapter::Options {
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
            exit_with_stdin: self.exit_with_stdin,
        }
    }
}

impl Session {
    pub(super) async fn adapter(&self, command: AdapterCommand) -> Result<()> {
        match command {
            AdapterCommand::Status(control) => self.output.one(
                &call(&control.adapter_socket, &Request::Status).await?,
                status_text,
            ),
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

    pub(super) async fn attach_to_adapter(
        &self,
        args: &AttachArgs,
        protocol: Protocol,
        socket: PathBuf,
    ) -> Result<()> {
        let AttachmentArgs {
            name,
            adapter_socket,
            agent,
            ..
        } = &args.attachment;
        let adapter = call(adapter_socket, &Request::Status).await?;
        let mut spec = spec(&adapter, &socket)?;
        spec.shared = args.shared || args.incoming;
        spec.agent.clone_from(agent);
        spec.tls = adapter.supports_tls && !args.no_tls;
        let known_transport = attachment_at(&adapter, &socket).map(|known| known.transport);
        spec.transport = args.transport.or(known_transport).unwrap_or_default();
        if !spec.transport.is_tcp() && !adapter.supports_rdma {
            return Err(
                anyhow::anyhow!("this adapter's release has no RDMA; run `weft adapter upgrade`").into(),
            );
        }
        if let Some(known) = attachment_at(&adapter, &socket)
            && known.uuid != self.client.volume(name).await?.volume.uuid
        {
            return Err(other_volume(known, "detach it first, or choose another path"));
        }
        let (drive, kind) = match protocol {
            Protocol::VfioUser => (Drive::VfioUser(socket.clone()), "an NVMe drive"),
            Protocol::VhostUser => (Drive::VhostUser(socket.clone()), "a virtio disk"),
        };
        let options = qemu::options_for(&[drive], qemu::DEFAULT_MEMORY_MIB)?;
        let access = self.client.allow_adapter(name, &spec).await?;
        let mut warnings = [access.warnings, options.warnings].concat();
        if !adapter.supports_tls && !args.no_tls && !access.secrets.is_empty() {
            warnings.push(
                "this adapter's release cannot encrypt its traffic; run `weft adapter upgrade`, then `weft adapter secure`"
                    .to_owned(),
            );
        }
        let record = Record {
            socket: socket.clone(),
            protocol,
            map_doorbells: args.map_doorbells,
            volume: access.volume.name,
            uuid: access.volume.uuid,
            subnqn: access.volume.subnqn,
            size_bytes: access.volume.size_bytes,
            block_bytes: access.volume.block_bytes,
            host: access.host.clone(),
            hostid: access.hostid,
            secrets: access.secrets,
            secrets_are_pending: false,
            transport: spec.transport,
            addresses: access.addresses,
            local: access.local,
        };
        if let Err(failure) = call(adapter_socket, &Request::Attach(Box::new(record))).await {
            if !access.was_allowed {
                self.client.disallow_adapter(access.volume.uuid, &spec).await?;
            }
            return Err(failure);
        }
        warnings.extend(socket_access::warning(&socket));
        let mut result = json!({ "volume": name, "host": access.host, "adapter": adapter.name, "qemu": options.arguments, "warnings": warnings });
        result[protocol.label().replace('-', "_")] = json!(socket);
        self.output.one(&result, |_| {
            format!(
                "volume {name} is {kind} at {}; start QEMU 10.1 or later with:\n{}",
                socket.display(),
                qemu_text(&options.arguments)
            )
        });
        print_warnings(self.output, &warnings);
        Ok(())
    }

    pub(super) async fn detach_from_adapter(&self, args: &AttachmentArgs, socket: PathBuf) -> Result<()> {
        let (name, adapter) = (&args.name, call(&args.adapter_socket, &Request::Status).await?);
        let (spec, known) = (spec(&adapter, &socket)?, attachment_at(&adapter, &socket));
        // The volume may have been renamed or deleted since it was attached.
        let uuid = match (
            self.client.volume(name).await.map(|found| found.volume.uuid),
            known,
        ) {
            (Ok(uuid), Some(known)) if known.uuid == uuid || known.volume == *name => known.uuid,
            (Err(error), Some(known)) if error.kind() == ErrorKind::NotFound && known.volume == *name => {
                known.uuid
            }
            (Ok(_), Some(known)) => return Err(other_volume(known, "name that volume")),
            (found, _) => found?,
        };
        call(
            &args.adapter_socket,
            &Request::Detach {
                socket: socket.clone(),
            },
        )
        .await?;
        // Access without an attachment is left by an interrupted detach, which this completes.
        let revoked = self.client.disallow_adapter(uuid, &spec).await?;
        let Some(host) = revoked.or(known.map(|known| known.host.clone())) else {
            let message = format!(
                "adapter {} has no volume at {}; see `weft adapter status`",
                adapter.name,
                socket.display()
            );
            return Err(Failure::Error(Exit::Refused, message));
        };
        let was_connected = known.is_some_and(|known| known.guest_connected);
        self.output.one(
            &json!({ "volume": name, "host": host, "guest_was_connected": was_connected }),
            |_| {
                let warning = if was_connected {
                    "warning: its guest was still connected, and has been cut off\n"
                } else {
                    ""
                };
                format!("volume {name} detached from {}\n{warning}", socket.display())
            },
        );
        Ok(())
    }
}

/// Returns the status of the successor.
async fn upgrade(socket: &Path) -> Result<Status> {
    let (old, began) = (call(socket, &Request::Upgrade).await?, Instant::now());
    loop {
        let now = call(socket, &Request::Status).await?;
        let reason = match now.upgrade_error {
            _ if now.process != old.process => return Ok(now),
            Some(reason) => reason,
            None if began.elapsed() > TIMEOUT => "the new program has not asked for them".to_owned(),
            None => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        return Err(Failure::Error(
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
