//! Adding, listing and removing managed adapters: adapters that clients control over the network.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_proto::nqn::escape;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::adapters::ManagedAdapter;
use weft_state::security::{Role, TrustList};
use weft_state::services::ServiceCommand;

use super::handle::{AdapterHandle, Remote};
use crate::adapter_protocol::{AttachmentStatus, Protocol, Request, Status};
use crate::{Client, Error, Result, validate};

/// How long to wait for one adapter's status, and how many adapters a listing queries at once.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const CALLS_MAX: usize = 128;

/// A managed adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AdapterInfo {
    /// The adapter's name.
    pub name: String,
    /// The adapter's management address.
    pub address: String,
    /// The name of the adapter's credential, in a secure cluster.
    pub credential: Option<String>,
    /// Why the adapter did not report its state. If set, `version`, `socket_directories` and `attachments` are empty.
    pub error: Option<String>,
    /// The adapter's release and commit.
    pub version: Option<String>,
    /// The directories under which the adapter creates sockets.
    pub socket_directories: Vec<PathBuf>,
    /// The adapter's attachments to this cluster's volumes.
    pub attachments: Vec<AdapterSocketInfo>,
}

/// One attachment of a managed adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AdapterSocketInfo {
    /// The volume's name.
    pub volume: String,
    /// The socket on the adapter's server.
    pub socket: PathBuf,
    /// The protocol on that socket.
    pub protocol: Protocol,
    /// Whether a virtual machine is connected.
    pub guest_connected: bool,
    /// The number of paths to the volume.
    pub paths: usize,
    /// The number of paths that accept commands.
    pub usable_paths: usize,
    /// Whether the attachment's traffic with the nodes is encrypted.
    pub encrypted: bool,
}

/// An adapter that is no longer managed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RemovedAdapter {
    /// The adapter's name.
    pub adapter: String,
}

impl AdapterInfo {
    async fn new(client: &Client, name: &str, adapter: &ManagedAdapter, status: Result<Status>) -> Self {
        let attachments = status.iter().flat_map(|status| &status.attachments);
        let scope = Scope {
            uuids: attachments.map(|attachment| attachment.uuid).collect(),
            ..Scope::default()
        };
        // Without a map, the volumes have the names that the adapter knows.
        let map = client.map_of(&scope).await.unwrap_or_default();
        let describe = |attachment: &AttachmentStatus| {
            let volume = map.volumes.values().find(|volume| volume.uuid == attachment.uuid);
            AdapterSocketInfo {
                volume: volume.map_or_else(|| escape(&attachment.volume), |volume| volume.name.clone()),
                socket: attachment.socket.clone(),
                protocol: attachment.protocol,
                guest_connected: attachment.guest_connected,
                paths: attachment.paths.len(),
                usable_paths: attachment.paths.iter().filter(|path| path.usable).count(),
                encrypted: attachment.encrypted,
            }
        };
        let found = status.as_ref().ok();
        let management = found.and_then(|status| status.management.clone());
        Self {
            name: name.to_owned(),
            address: adapter.address.clone(),
            credential: adapter.credential.clone(),
            error: status.as_ref().err().map(Error::to_string),
            version: found.map(|status| escape(&status.version)),
            socket_directories: management.map(|own| own.socket_directories).unwrap_or_default(),
            attachments: found
                .iter()
                .flat_map(|status| &status.attachments)
                .map(describe)
                .collect(),
        }
    }
}

/// The part of the cluster state that is needed to call adapters.
struct Registry<'a> {
    client: &'a Client,
    map: ClusterMap,
    trust: Option<TrustList>,
}

impl Registry<'_> {
    fn named(&self, name: &str) -> Result<&ManagedAdapter> {
        self.map.adapters.get(name).ok_or_else(|| {
            Error::missing("adapter", name).with_hint(message!(
                "see `weft adapter list`, or add it with `weft adapter add`"
            ))
        })
    }

    fn remote(&self, name: &str, address: &str, credential: Option<&str>) -> Result<Remote> {
        Remote::new(
            self.client,
            &self.map,
            self.trust.as_ref(),
            name,
            address,
            credential,
        )
    }

    fn known_remote(&self, name: &str, adapter: &ManagedAdapter) -> Result<Remote> {
        let mut remote = self.remote(name, &adapter.address, adapter.credential.as_deref())?;
        remote.id = Some(adapter.id);
        Ok(remote)
    }

    async fn describe(&self, name: &str, adapter: &ManagedAdapter) -> AdapterInfo {
        let status = async {
            self.known_remote(name, adapter)?
                .call(Request::Status, STATUS_TIMEOUT)
                .await
        };
        AdapterInfo::new(self.client, name, adapter, status.await).await
    }
}

impl Client {
    async fn adapter_registry(&self) -> Result<Registry<'_>> {
        let map = self.map_without_volumes().await?;
        let mut trust = None;
        if !map.security.is_open() {
            let list = self.explain(self.metadata.trust_list().await).await?;
            // Each adapter checks the role too, but a listing would then show one refusal per adapter instead of failing.
            let own = self.identity().presented();
            let mut grants = list.credentials.values();
            if !grants
                .any(|grant| Some(&grant.holder.key) == own.as_ref() && grant.role == Role::Administrator)
            {
                return Err(Error::denied(
                    "forbidden",
                    "only an administrator may manage adapters",
                ));
            }
            trust = Some(list);
        }
        Ok(Registry {
            client: self,
            map,
            trust,
        })
    }

    /// Lists the managed adapters, and queries the state of each.
    pub async fn adapters(&self) -> Result<Vec<AdapterInfo>> {
        let registry = self.adapter_registry().await?;
        let calls = Vec::from_iter(
            registry
                .map
                .adapters
                .iter()
                .map(|(name, adapter)| registry.describe(name, adapter)),
        );
        Ok(stream::iter(calls).buffered(CALLS_MAX).collect().await)
    }

    /// Returns one managed adapter.
    pub async fn adapter(&self, name: &str) -> Result<AdapterInfo> {
        let registry = self.adapter_registry().await?;
        Ok(registry.describe(name, registry.named(name)?).await)
    }

    /// Returns a handle for calls to a managed adapter.
    pub async fn managed_adapter(&self, name: &str) -> Result<AdapterHandle> {
        let registry = self.adapter_registry().await?;
        Ok(registry.known_remote(name, registry.named(name)?)?.into_handle())
    }

    /// Records or changes the management address of an adapter. In a secure cluster the adapter must authenticate with
    /// the credential named `credential`, which defaults to `name`.
    ///
    /// # Errors
    /// `Unreachable` if the adapter does not respond. `Refused` if it is not called `name`, or another adapter is.
    pub async fn add_adapter(
        &self,
        name: &str,
        address: &str,
        credential: Option<&str>,
    ) -> Result<AdapterInfo> {
        validate::name("adapter name", name)?;
        validate::address(address)?;
        let registry = self.adapter_registry().await?;
        if credential.is_some() && registry.trust.is_none() {
            return Err(Error::refused(
                "the cluster is open, so it would not check the adapter's credential",
            )
            .with_hint(message!(
                "run `weft security enable` first, or leave out --credential-name"
            )));
        }
        let credential = registry.trust.as_ref().map(|_| credential.unwrap_or(name));
        let status = registry
            .remote(name, address, credential)?
            .call(Request::Status, STATUS_TIMEOUT)
            .await?;
        if status.name != name {
            let message = format!("the adapter at {address} is named {}, not {name}", status.name);
            return Err(Error::refused(message).with_hint("check the address, or give that name"));
        }
        let adapter = ManagedAdapter {
            address: address.to_owned(),
            id: status.id,
            credential: credential.map(str::to_owned),
        };
        let info = AdapterInfo::new(self, name, &adapter, Ok(status)).await;
        self.set_adapter(name, Some(adapter)).await.map(|()| info)
    }

    /// Removes an adapter's management address from the cluster. The adapter keeps its attachments.
    pub async fn remove_adapter(&self, name: &str) -> Result<RemovedAdapter> {
        self.adapter_registry().await?.named(name)?;
        self.set_adapter(name, None).await?;
        Ok(RemovedAdapter {
            adapter: name.to_owned(),
        })
    }

    async fn set_adapter(&self, name: &str, adapter: Option<ManagedAdapter>) -> Result<()> {
        let name = name.to_owned();
        self.propose(ServiceCommand::SetAdapter { name, adapter }.into())
            .await
            .map(drop)
    }
}
