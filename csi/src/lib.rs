//! The Container Storage Interface driver (`docs/operating/kubernetes.md`, `docs/design/management.md`).
//!
//! The `controller` service calls the cluster through [`weft_client`], and keeps no state of its own. The `node` service
//! needs no credential: it gets a volume's addresses from the controller, and connects with [`weft_host`].

mod calls;
mod changed_blocks;
mod controller;
mod deletion;
mod groups;
mod identity;
mod inspection;
mod names;
mod node;
mod parameters;
mod proof;
mod request;
mod shares;
mod snapshots;
mod staging;
mod volumes;

/// The messages, servers and clients of `proto/csi.proto`.
#[expect(missing_docs, unused_qualifications, reason = "generated")]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
}

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use weft_client::Client;
use weft_client::values::Network;
use weft_host::Host;

pub use calls::METRICS;
use calls::Observed;
pub use identity::is_ready;
use proto::controller_server::ControllerServer;
use proto::group_controller_server::GroupControllerServer;
use proto::identity_server::IdentityServer;
use proto::node_server::NodeServer;
use proto::snapshot_metadata_server::SnapshotMetadataServer;

/// The services of one process. The identity service is always there.
pub struct Driver {
    /// The name by which Kubernetes knows the driver.
    pub name: String,
    /// What `weft --version` prints.
    pub version: String,
    /// For the controller service: the cluster.
    pub controller: Option<Client>,
    /// The transport over which the controller has nodes connect.
    pub transport: weft_proto::fabrics::TransportType,
    /// For the node service: the digests of new connections, if an operator has chosen them.
    pub digests: Option<weft_proto::tcp::Digests>,
    /// For the node service: the node's name, and the machine.
    pub node: Option<(String, Host)>,
    /// For a node whose kernel cannot prove a secret: its addresses. Empty for all addresses of the machine.
    pub node_addresses: Vec<Network>,
    /// For the node service: the address from which it mounts shares.
    pub share_address: Option<std::net::Ipv4Addr>,
}

/// The file, beside the socket, with the node's private key. A kubelet keeps that directory over a reboot.
const KEY_FILE: &str = "node-key";

impl Driver {
    /// Serves at a Unix socket until `stop` completes and the calls in progress have ended.
    ///
    /// # Errors
    /// The socket is in use or cannot be created, or the node's name is invalid.
    pub async fn serve(self, socket: &Path, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
        let node = self.node.map(|(name, host)| (name, Arc::new(host)));
        let host = node.as_ref().map(|(_, host)| Arc::clone(host));
        let node = node
            .map(|(name, host)| {
                node::NodeService::new(
                    &name,
                    host,
                    &socket.with_file_name(KEY_FILE),
                    self.node_addresses,
                    self.share_address,
                    self.digests,
                )
            })
            .transpose()?;
        ensure!(
            UnixStream::connect(socket).await.is_err(),
            "another process serves {}",
            socket.display()
        );
        // A killed driver has left it.
        if socket
            .symlink_metadata()
            .is_ok_and(|found| found.file_type().is_socket())
        {
            std::fs::remove_file(socket)?;
        }
        let listener =
            UnixListener::bind(socket).with_context(|| format!("cannot listen at {}", socket.display()))?;
        // Whoever connects can mount and delete volumes.
        std::fs::set_permissions(socket, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        tracing::info!(socket = %socket.display(), "CSI driver is listening");
        let repaired = host.clone().zip(node.as_ref().map(node::NodeService::claims));
        let repairer = async {
            match repaired {
                Some((host, claims)) => tokio::select! {
                    never = shares::keep_following(claims), if self.share_address.is_some() => never,
                    never = node::keep_repairing(Arc::clone(&host)) => never,
                    never = node::keep_trimming(host) => never,
                },
                None => std::future::pending().await,
            }
        };
        let identity = identity::IdentityService {
            name: self.name,
            version: self.version,
            cluster: self.controller.clone(),
            host,
            problem: Default::default(),
        };
        let cluster = self.controller.clone();
        let collector = async {
            match cluster {
                Some(client) => deletion::keep_collecting(client).await,
                None => std::future::pending().await,
            }
        };
        let busy = request::Busy::default();
        let groups = self.controller.clone().map(|client| groups::GroupService {
            client,
            busy: busy.clone(),
        });
        let changed_blocks = self
            .controller
            .clone()
            .map(|client| changed_blocks::ChangedBlocksService { client });
        let server = tonic::transport::Server::builder()
            .add_service(IdentityServer::new(Observed(identity)))
            .add_optional_service(
                self.controller
                    .map(|client| controller::ControllerService::new(client, busy, self.transport))
                    .map(Observed)
                    .map(ControllerServer::new),
            )
            .add_optional_service(groups.map(Observed).map(GroupControllerServer::new))
            .add_optional_service(changed_blocks.map(Observed).map(SnapshotMetadataServer::new))
            .add_optional_service(node.map(Observed).map(NodeServer::new))
            .serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop);
        tokio::select! {
            served = server => Ok(served?),
            never = collector => match never {},
            never = repairer => match never {},
        }
    }
}
