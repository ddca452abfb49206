//! Attaching volumes to an adapter, and detaching them: the access in the cluster, and the socket at the adapter.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use weft_message::message;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;

use super::{AdapterHandle, AdapterSpec};
use crate::adapter_protocol::{AttachmentStatus, Protocol, Record, Request, Status};
use crate::qemu::{self, Drive};
use crate::{Client, Error, ErrorKind, Result, validate};

/// The socket that an adapter is to serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterSocket {
    /// An absolute path on the adapter's server.
    pub path: PathBuf,
    /// The protocol on it.
    pub protocol: Protocol,
    /// As [`Record::map_doorbells`].
    pub map_doorbells: bool,
    /// As [`AdapterSpec::shared`].
    pub shared: bool,
    /// As [`AdapterSpec::agent`].
    pub agent: Option<String>,
    /// Leave the traffic with the nodes of a secure cluster unencrypted.
    pub no_tls: bool,
    /// By default that of the attachment if it exists, and otherwise TCP.
    pub transport: Option<TransportType>,
    /// The digests of paths without TLS. By default those of the attachment if it exists, and otherwise both.
    pub digests: Option<Digests>,
}

impl AdapterSocket {
    /// Returns a socket for the only guest of its volume.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>, protocol: Protocol) -> Self {
        Self {
            path: path.into(),
            protocol,
            map_doorbells: false,
            shared: false,
            agent: None,
            no_tls: false,
            transport: None,
            digests: None,
        }
    }
}

/// A volume that an adapter serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AdapterAttachment {
    /// The volume's name.
    pub volume: String,
    /// The adapter's name.
    pub adapter: String,
    /// The host NQN with which the adapter connects.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The socket, if the volume is an NVMe drive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vfio_user: Option<PathBuf>,
    /// The socket, if the volume is a virtio disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost_user: Option<PathBuf>,
    /// The options for QEMU.
    pub qemu: Vec<String>,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

/// A volume that an adapter no longer serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AdapterDetachment {
    /// The volume's name.
    pub volume: String,
    /// The host NQN that has lost its access.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// Whether a guest has been cut off.
    pub guest_was_connected: bool,
}

/// Removes `.` and repeated slashes, since the path is part of the attachment's identity.
fn normalised(socket: &Path) -> PathBuf {
    socket.components().collect()
}

fn spec(adapter: &Status, socket: &Path) -> Result<AdapterSpec> {
    let path = validate::path(socket)?;
    if !socket.is_absolute() {
        return Err(Error::invalid(format!("socket {path} is not an absolute path")));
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

fn other_volume(known: &AttachmentStatus, remedy: &str) -> Error {
    Error::refused(format!(
        "{} serves volume {}",
        known.socket.display(),
        known.volume
    ))
    .with_hint(remedy)
}

/// Returns the access that `wanted` needs, at the socket `path`.
fn spec_to_attach(
    handle: &AdapterHandle,
    adapter: &Status,
    wanted: &AdapterSocket,
    path: &Path,
) -> Result<AdapterSpec> {
    let mut spec = spec(adapter, path)?;
    spec.shared = wanted.shared;
    spec.is_remote = handle.is_remote();
    let management = adapter.management.as_ref().filter(|_| spec.is_remote);
    spec.agent = wanted.agent.clone().or_else(|| management?.agent.clone());
    spec.tls = adapter.supports_tls && !wanted.no_tls;
    let known_transport = attachment_at(adapter, path).map(|known| known.transport);
    spec.transport = wanted.transport.or(known_transport).unwrap_or_default();
    if !spec.transport.is_tcp() && !adapter.supports_rdma {
        return Err(Error::invalid("this adapter's release has no RDMA")
            .with_hint(message!("run `weft adapter upgrade`")));
    }
    // The adapter would refuse it, but only after other adapters have lost their access.
    if let Some(management) = management {
        management
            .check_socket(path)
            .map_err(|reason| Error::refused(message!("adapter {}: {reason}", adapter.name)))?;
    }
    Ok(spec)
}

impl Client {
    /// Gives an adapter access to a volume, and has it serve the volume at a socket. Repeating it renews the attachment's
    /// secrets and addresses.
    ///
    /// # Errors
    /// As [`Client::allow_adapter`] and [`AdapterHandle::call`]. `Refused` if the socket serves another volume.
    pub async fn attach_to_adapter(
        &self,
        handle: &AdapterHandle,
        name: &str,
        wanted: &AdapterSocket,
    ) -> Result<AdapterAttachment> {
        let socket = normalised(&wanted.path);
        let adapter = handle.call(Request::Status).await?;
        let spec = spec_to_attach(handle, &adapter, wanted, &socket)?;
        if let Some(known) = attachment_at(&adapter, &socket)
            && known.uuid != self.volume(name).await?.volume.uuid
        {
            let remedy = if known.volume == name {
                "that is an earlier volume of this name; detach it first"
            } else {
                "detach it first, or choose another path"
            };
            return Err(other_volume(known, remedy));
        }
        let drive = match wanted.protocol {
            Protocol::VfioUser => Drive::VfioUser(socket.clone()),
            Protocol::VhostUser => Drive::VhostUser(socket.clone()),
        };
        let options = qemu::options_for(&[drive], qemu::DEFAULT_MEMORY_MIB)?;
        let access = self.allow_adapter(name, &spec).await?;
        let mut warnings = [access.warnings, options.warnings].concat();
        if !adapter.supports_tls && !wanted.no_tls && !access.secrets.is_empty() {
            warnings.push(
                "this adapter's release cannot encrypt its traffic; run `weft adapter upgrade`, then `weft adapter secure`".to_owned(),
            );
        }
        let record = Record {
            socket: socket.clone(),
            protocol: wanted.protocol,
            map_doorbells: wanted.map_doorbells,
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
            digests: wanted.digests,
            addresses: access.addresses,
            local: access.local,
            confined_to: Vec::new(),
        };
        if let Err(error) = handle.call(Request::Attach(Box::new(record))).await {
            if !access.was_allowed && self.disallow_adapter(access.volume.uuid, &spec).await?.is_none() {
                return Err(super::attached_meanwhile(name));
            }
            return Err(error);
        }
        let socket_if = |protocol| (wanted.protocol == protocol).then(|| socket.clone());
        Ok(AdapterAttachment {
            volume: name.to_owned(),
            adapter: adapter.name,
            host: access.host,
            vfio_user: socket_if(Protocol::VfioUser),
            vhost_user: socket_if(Protocol::VhostUser),
            qemu: options.arguments,
            warnings,
        })
    }

    /// Removes an adapter's socket, and takes its access to the volume away.
    ///
    /// # Errors
    /// As [`AdapterHandle::call`]. `Refused` if the socket serves another volume, or none.
    pub async fn detach_from_adapter(
        &self,
        handle: &AdapterHandle,
        name: &str,
        socket: &Path,
    ) -> Result<AdapterDetachment> {
        let socket = normalised(socket);
        let adapter = handle.call(Request::Status).await?;
        let spec = spec(&adapter, &socket)?;
        let known = attachment_at(&adapter, &socket);
        // The volume may have been renamed or deleted since it was attached.
        let uuid = match (self.volume(name).await.map(|found| found.volume.uuid), known) {
            (Ok(uuid), Some(known)) if known.uuid == uuid || known.volume == name => known.uuid,
            (Err(error), Some(known)) if error.kind() == ErrorKind::NotFound && known.volume == name => {
                known.uuid
            }
            (Ok(_), Some(known)) => return Err(other_volume(known, "name that volume")),
            (found, _) => found?,
        };
        handle
            .call(Request::Detach {
                socket: socket.clone(),
            })
            .await?;
        // Access without an attachment is left by an interrupted detach, which this completes.
        let revoked = self.disallow_adapter(uuid, &spec).await?;
        let Some(host) = revoked.or(known.map(|known| known.host.clone())) else {
            let message = format!("adapter {} has no volume at {}", adapter.name, socket.display());
            let command = if handle.is_remote() {
                format!("show {}", adapter.name)
            } else {
                "status".to_owned()
            };
            return Err(Error::refused(message).with_hint(message!("see `weft adapter {command}`")));
        };
        Ok(AdapterDetachment {
            volume: name.to_owned(),
            host,
            guest_was_connected: known.is_some_and(|known| known.guest_connected),
        })
    }
}
