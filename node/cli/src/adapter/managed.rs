//! `weft adapter list`, `show`, `add` and `remove`.

use clap::Subcommand;
use weft_client::{AdapterInfo, AdapterSocketInfo};
use weft_proto::nqn::escape;

use crate::exit::Exit;
use crate::output::table;
use crate::{Failure, Result, Session};

#[derive(Debug, Subcommand)]
pub(crate) enum ManagedCommand {
    /// List the adapters that the cluster's administrators manage over the network.
    List,
    /// Show the attachments of a managed adapter.
    Show {
        /// Adapter name.
        name: String,
    },
    /// Record the address of an adapter that runs with --manage-listen, or its new address.
    Add {
        /// Adapter name.
        name: String,
        /// Its management address.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        address: String,
        /// The name of the credential that the adapter must present in a secure cluster. Default: the adapter's name.
        #[arg(long, value_name = "NAME")]
        credential_name: Option<String>,
    },
    /// Forget a managed adapter. Its guests keep their volumes.
    Remove {
        /// Adapter name.
        name: String,
    },
}

fn parse_address(text: &str) -> Result<String, String> {
    crate::values::parse_address(text)
        .map_err(|_| format!("`{text}` is not an address: use HOST:PORT, such as hv1:7421"))
}

impl Session {
    pub(super) async fn managed_adapters(&self, command: ManagedCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        match command {
            ManagedCommand::List => {
                let adapters = client.adapters().await?;
                output.rows(
                    &["ADAPTER", "ADDRESS", "STATE", "VERSION", "VOLUMES", "GUESTS"],
                    &adapters,
                    row,
                );
                for error in adapters
                    .iter()
                    .filter_map(|adapter| adapter.error.as_ref())
                    .filter(|_| !output.json)
                {
                    eprintln!("warning: {error}");
                }
            }
            ManagedCommand::Show { name } => {
                let adapter = client.adapter(&name).await?;
                if let Some(error) = adapter.error {
                    return Err(Failure::new(Exit::Unreachable, error));
                }
                output.one(&adapter, details_text);
            }
            ManagedCommand::Add {
                name,
                address,
                credential_name,
            } => {
                let added = client
                    .add_adapter(&name, &address, credential_name.as_deref())
                    .await?;
                output.one(&added, |added| {
                    format!(
                        "adapter {name} added; it creates sockets under {}\n",
                        directories(added)
                    )
                });
            }
            ManagedCommand::Remove { name } => output.one(&client.remove_adapter(&name).await?, |_| {
                format!("adapter {name} removed; its guests keep their volumes\n")
            }),
        }
        Ok(())
    }
}

fn row(adapter: &AdapterInfo) -> Vec<String> {
    let guests = adapter
        .attachments
        .iter()
        .filter(|attachment| attachment.guest_connected);
    let state = match &adapter.version {
        Some(version) => [
            "up",
            version,
            &adapter.attachments.len().to_string(),
            &guests.count().to_string(),
        ]
        .map(str::to_owned),
        None => ["unknown", "-", "-", "-"].map(str::to_owned),
    };
    [adapter.name.clone(), adapter.address.clone()]
        .into_iter()
        .chain(state)
        .collect()
}

fn directories(adapter: &AdapterInfo) -> String {
    let all = adapter
        .socket_directories
        .iter()
        .map(|directory| directory.display().to_string());
    escape(&Vec::from_iter(all).join(", "))
}

fn details_text(adapter: &AdapterInfo) -> String {
    let row = |attachment: &AdapterSocketInfo| {
        vec![
            attachment.volume.clone(),
            attachment.protocol.label().to_owned(),
            escape(&attachment.socket.display().to_string()),
            if attachment.guest_connected {
                "connected"
            } else {
                "none"
            }
            .to_owned(),
            format!("{} of {}", attachment.usable_paths, attachment.paths),
            if attachment.encrypted { "yes" } else { "no" }.to_owned(),
        ]
    };
    let rows = Vec::from_iter(adapter.attachments.iter().map(row));
    format!(
        "adapter {} at {}, version {}, with sockets under {}\n{}",
        adapter.name,
        adapter.address,
        adapter.version.as_deref().unwrap_or("-"),
        directories(adapter),
        table(&["VOLUME", "PROTOCOL", "SOCKET", "GUEST", "PATHS", "TLS"], &rows)
    )
}
