//! The adapters that are managed over the network, and their volumes.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::adapter_protocol::Protocol;
use weft_client::{AdapterAttachment, AdapterSocket};
use weft_proto::fabrics::TransportType;

use super::hosts::Socket;
use super::of_given_address;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::Name;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /adapters",
            "listAdapters",
            &["adapter list"],
            "List the managed adapters, with their attachments",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().adapters().await?, |adapter| adapter.name.clone()))
            },
        ),
        Operation::new(
            "POST /adapters",
            "addAdapter",
            &["adapter add"],
            "Record an adapter's management address, or its new one",
            async |call, new: NewAdapter| {
                let credential = new.credential.map(|name| name.0);
                let added = call
                    .client()
                    .add_adapter(&new.name.0, &new.address, credential.as_deref())
                    .await;
                Ok(Json(added.map_err(of_given_address)?))
            },
        ),
        Operation::new(
            "GET /adapters/{adapter}",
            "getAdapter",
            &["adapter show"],
            "One managed adapter",
            async |call, _: Nothing| Ok(Json(call.client().adapter(&call["adapter"]).await?)),
        ),
        Operation::new(
            "DELETE /adapters/{adapter}",
            "removeAdapter",
            &["adapter remove"],
            "Forget a managed adapter; its guests keep their volumes",
            async |call, _: Nothing| Ok(Json(call.client().remove_adapter(&call["adapter"]).await?)),
        ),
        Operation::new(
            "POST /adapters/{adapter}/volumes",
            "attachToAdapter",
            &["volume attach"],
            "Have a managed adapter serve a volume at a socket",
            attach,
        ),
        Operation::new(
            "DELETE /adapters/{adapter}/volumes/{volume}",
            "detachFromAdapter",
            &["volume detach"],
            "Remove that socket, and the adapter's access to the volume",
            async |call, given: Socket| {
                let client = call.client();
                let adapter = client.managed_adapter(&call["adapter"]).await?;
                Ok(Json(
                    client
                        .detach_from_adapter(&adapter, &call["volume"], &given.socket)
                        .await?,
                ))
            },
        ),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewAdapter {
    /// The adapter's name.
    name: Name,
    /// Its `--manage-listen`, as `HOST:PORT`.
    address: String,
    /// The name of the credential that it has to prove in a secure cluster. Default: the adapter's name.
    credential: Option<Name>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewAdapterSocket {
    /// The volume's name.
    volume: Name,
    /// The absolute path of the socket to create, under one of the adapter's socket directories.
    socket: PathBuf,
    /// `vfio-user` for an NVMe drive, or `vhost-user` for a virtio disk.
    protocol: Protocol,
    /// Map an NVMe drive's doorbells into the guest. The adapter then polls them, which occupies a CPU core.
    #[serde(default)]
    map_doorbells: bool,
    /// Attach even if another server has a guest of the volume: for a live migration, or a cluster file system.
    #[serde(default)]
    shared: bool,
    /// In a secure cluster, leave the traffic between the adapter and the nodes unencrypted.
    #[serde(default)]
    no_tls: bool,
    /// Reach the nodes over RDMA, which is not encrypted.
    rdma: Option<bool>,
}

async fn attach(call: Call, new: NewAdapterSocket) -> Result<Json<AdapterAttachment>> {
    let mut socket = AdapterSocket::new(new.socket, new.protocol);
    socket.map_doorbells = new.map_doorbells && new.protocol == Protocol::VfioUser;
    socket.shared = new.shared;
    socket.no_tls = new.no_tls;
    socket.transport = new.rdma.map(|is_rdma| {
        if is_rdma {
            TransportType::Rdma
        } else {
            TransportType::Tcp
        }
    });
    let adapter = call.client().managed_adapter(&call["adapter"]).await?;
    Ok(Json(
        call.client()
            .attach_to_adapter(&adapter, &new.volume.0, &socket)
            .await?,
    ))
}
