//! `weft share`.

mod serve;

use std::net::Ipv4Addr;

use clap::{Args, Subcommand};
use weft_client::{ShareAccess, ShareInfo, ShareState, VolumeSpec, format_bytes, parse};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_proto::nqn::escape;
use weft_state::hosts::Network;

use self::serve::ServeArgs;
use super::options::{GuaranteeArgs, RoomArgs};
use super::output::or_dash;
use super::values::{one_of, parse_geometry, parse_size};
use super::volume::{CODECS, LabelArgs};
use super::{Result, Session};

/// `weft share …`
#[derive(Debug, Subcommand)]
pub(crate) enum ShareCommand {
    /// Create a file system that is served over NFS, and print the line that mounts it. The share's space is guaranteed by default.
    Create(CreateArgs),
    /// List the shares.
    List,
    /// Show a share's server, clients and mount command.
    Show {
        /// Share name.
        name: String,
    },
    /// Let machines mount a share, or change their rights.
    Allow {
        /// Share name.
        name: String,
        /// IPv4 addresses or networks, such as 10.0.0.7 or 10.0.0.0/24.
        #[arg(value_name = "NETWORK", required = true, value_delimiter = ',')]
        networks: Vec<Network>,
        #[command(flatten)]
        rights: RightsArgs,
    },
    /// Take addresses or networks off a share's list. Programs on those machines wait, and lose their locks.
    Deny {
        /// Share name.
        name: String,
        /// Entries of the list.
        #[arg(value_name = "NETWORK", required = true, value_delimiter = ',')]
        networks: Vec<Network>,
    },
    /// Give a share its address: a clone, a restored share, a replica, or a share that is stopped.
    Set {
        /// Share name.
        name: String,
        /// An unused IPv4 address in a network of the servers.
        #[arg(long, value_parser = parse::share_address)]
        address: Ipv4Addr,
    },
    /// Grow a share while it is in use.
    Resize {
        /// Share name.
        name: String,
        /// The new size, a multiple of 1 MiB.
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Have another node serve a share. Clients pause, and keep their files and locks.
    Move {
        /// Share name.
        name: String,
        /// The node's name.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Take a share out of service, as for a revert or a demotion. The address and the clients are kept.
    Stop {
        /// Share name.
        name: String,
        /// Stop the share even if machines are connected. Programs on those machines wait until the next start.
        #[arg(long)]
        force: bool,
    },
    /// Put a stopped share back into service.
    Start {
        /// Share name.
        name: String,
    },
    /// Stop and delete a share. A pool with a trash keeps the share for a while.
    Delete {
        /// Share name.
        name: String,
        /// Delete the share even if machines are connected, or if snapshots would be lost because the pool has no trash.
        #[arg(long)]
        force: bool,
    },
    /// Serve this node's shares, in the foreground. On SIGTERM the service moves them to other nodes, then exits. Needs root.
    Serve(ServeArgs),
}

/// What allowed machines may do.
#[derive(Debug, Args)]
pub(crate) struct RightsArgs {
    /// Let the machines only read.
    #[arg(long)]
    read_only: bool,
    /// Let the machines' root user be root on the share, as Proxmox VE needs. Otherwise that user is nobody.
    #[arg(long)]
    trust_root: bool,
}

impl RightsArgs {
    fn of(self, networks: Vec<Network>) -> ShareAccess {
        ShareAccess {
            networks,
            read_only: self.read_only,
            trust_root: self.trust_root,
        }
    }
}

/// `weft share create`
#[derive(Debug, Args)]
#[command(mut_arg("read_only", |arg| arg.requires("allow")), mut_arg("trust_root", |arg| arg.requires("allow")))]
pub(crate) struct CreateArgs {
    /// Share name: up to 128 letters, digits, `-`, `_` and `.`. The share's volume has the same name.
    name: String,
    /// Size, such as 200GiB; a multiple of 1 MiB, and at least 300 MiB.
    #[arg(long, value_parser = parse_size)]
    size: u64,
    /// An unused IPv4 address in a network of the servers. It moves with the share.
    #[arg(long, value_parser = parse::share_address)]
    address: Ipv4Addr,
    /// The IPv4 addresses or networks that may mount the share, separated by commas. Default: none.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    allow: Vec<Network>,
    #[command(flatten)]
    rights: RightsArgs,
    /// Pool name.
    #[arg(long, default_value = "default")]
    pool: String,
    /// Erasure code, such as 4+2. Default: the pool's.
    #[arg(long, value_name = "K+M", value_parser = parse_geometry)]
    ec: Option<Geometry>,
    /// Encrypt the share's data on the drives. The traffic of NFS is not encrypted.
    #[arg(long)]
    encrypt: bool,
    /// Compress the share's data with this codec. Default: the pool's.
    #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
    compression: Option<Compression>,
    #[command(flatten)]
    guarantee: GuaranteeArgs,
    #[command(flatten)]
    room: RoomArgs,
    #[command(flatten)]
    labels: LabelArgs,
}

impl Session {
    pub(super) async fn share(&self, command: ShareCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        let share = match command {
            ShareCommand::Serve(args) => return serve::run(args).await,
            ShareCommand::List => {
                let header = ["NAME", "STATE", "SIZE", "USED", "ADDRESS", "SERVER", "CONNECTED"];
                output.rows(&header, &client.shares().await?, row);
                return Ok(());
            }
            ShareCommand::Delete { name, force } => {
                output.one(
                    &client.delete_share(&name, force).await?,
                    |deleted| match &deleted.trash {
                        Some(trashed) => format!(
                            "share {name} deleted; the trash keeps it {}\n",
                            super::trash::kept_text(trashed)
                        ),
                        None => format!("share {name} deleted\n"),
                    },
                );
                return Ok(());
            }
            ShareCommand::Create(args) => self.create_share(args).await?,
            ShareCommand::Show { name } => client.share(&name).await?,
            ShareCommand::Allow {
                name,
                networks,
                rights,
            } => client.allow_share_clients(&name, &rights.of(networks)).await?,
            ShareCommand::Deny { name, networks } => {
                let share = client.deny_share_clients(&name, &networks).await?;
                warn_of_remaining_access(&share, &networks);
                share
            }
            ShareCommand::Set { name, address } => client.set_share_address(&name, address).await?,
            ShareCommand::Resize { name, size } => client.resize_share(&name, size).await?,
            ShareCommand::Move { name, to } => client.move_share(&name, &to).await?,
            ShareCommand::Stop { name, force } => client.set_share_stopped(&name, true, force).await?,
            ShareCommand::Start { name } => client.set_share_stopped(&name, false, false).await?,
        };
        output.one(&share, describe);
        Ok(())
    }

    async fn create_share(&self, args: CreateArgs) -> Result<ShareInfo> {
        let mut spec = VolumeSpec::new(args.name, args.size);
        spec.options.pool = Some(args.pool);
        spec.options.geometry = args.ec;
        spec.options.encrypt = args.encrypt;
        spec.options.compression = args.compression;
        spec.options.guarantee = args.guarantee.guarantee;
        spec.options.room = args.room.room;
        spec.options.labels.extend(args.labels.label);
        Ok(self
            .client
            .create_share(&spec, args.address, &args.rights.of(args.allow))
            .await?
            .0)
    }
}

fn warn_of_remaining_access(share: &ShareInfo, denied: &[Network]) {
    for remaining in share
        .clients
        .iter()
        .filter_map(|client| client.network.parse::<Network>().ok())
    {
        if let Some(network) = denied.iter().find(|network| remaining.covers(**network)) {
            eprintln!("weft: warning: {network} may still mount the share, as part of {remaining}");
        }
    }
}

fn row(share: &ShareInfo) -> Vec<String> {
    vec![
        share.name.clone(),
        share.state.label().to_owned(),
        format_bytes(share.size_bytes),
        or_dash(share.used_bytes.map(format_bytes)),
        or_dash(share.address),
        or_dash(share.server.as_ref()),
        share.connected.len().to_string(),
    ]
}

fn describe(share: &ShareInfo) -> String {
    let name = &share.name;
    let state = match (share.state, &share.problem) {
        (state, Some(problem)) => format!("{}: {}", state.label(), escape(problem)),
        (ShareState::Idle, _) if share.address.is_some() => {
            format!("idle until `weft share allow {name} NETWORK`")
        }
        (ShareState::Idle, _) if share.port.is_some() => "idle until a pod uses it".to_owned(),
        (ShareState::Idle, _) => {
            format!("idle until a pod uses it, or `weft share set {name} --address ADDRESS`")
        }
        (ShareState::Stopped, _) => format!("stopped until `weft share start {name}`"),
        (state, None) => state.label().to_owned(),
    };
    let used = share
        .used_bytes
        .map(|bytes| format!(", {} used", format_bytes(bytes)));
    let clients = share.clients.iter().map(|client| {
        let rights = [
            (client.read_only, " (read-only)"),
            (client.trust_root, " (root trusted)"),
        ];
        let rights = String::from_iter(rights.into_iter().filter_map(|(has, text)| has.then_some(text)));
        format!("{}{rights}", client.network)
    });
    let list = |items: Vec<String>| Some(items.join(", ")).filter(|text| !text.is_empty());
    let lines = [
        ("share", Some(name.clone())),
        ("state", Some(state)),
        (
            "size",
            Some(format!(
                "{} {}{}, in pool {}",
                format_bytes(share.size_bytes),
                if share.guarantee { "guaranteed" } else { "thin" },
                used.unwrap_or_default(),
                share.pool
            )),
        ),
        ("server", share.server.clone()),
        ("standbys", list(share.standbys.clone())),
        ("port", share.port.map(|port| port.to_string())),
        ("allowed", list(clients.collect())),
        (
            "connected",
            list(share.connected.iter().map(ToString::to_string).collect()),
        ),
        ("mount", share.mount.clone()),
    ];
    lines
        .into_iter()
        .filter_map(|(title, value)| Some(format!("{title:10} {}\n", value?)))
        .collect()
}
