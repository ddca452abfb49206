//! Takes the requests of a cluster's administrators over the network (`docs/design/adapter.md`).
//!
//! Each caller is checked against a trust list that was read after it had connected, so a revocation holds at once.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use axum::serve::Listener as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use weft_block::drive::open_directory_within;
use weft_client::adapter_protocol::{self as protocol, ALPN, ManagementRequest, Request, Status};
use weft_client::{Client, CredentialStore};
use weft_common::listener::{BoundedListener, Connection, Limits};
use weft_proto::id::ClusterId;
use weft_proto::nqn::Nqn;
use weft_security::{Access, Credential, Denial, Identity, denials};
use weft_state::security::Role;

use crate::{Adapter, ManagementOptions};

/// How long a caller may take for its handshake, for its request, and to read the reply.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest request: an attachment with the addresses of the most nodes.
const REQUEST_BYTES_MAX: u32 = 256 << 10;

/// Least time between two readings of the trust list. Callers that are not authenticated yet cause them.
const READING_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How long a reading searches for the leader.
const READING_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which an idle adapter reads the trust list, and renews its credential if that is due.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// What the cluster has last said.
#[derive(Clone)]
struct Cluster {
    id: ClusterId,
    /// Has the trust list of a secure cluster.
    identity: Identity,
}

struct Reading {
    started: Instant,
    cluster: Option<Cluster>,
}

pub(super) struct Management {
    options: ManagementOptions,
    status: RefCell<protocol::Management>,
    reading: Mutex<Option<Reading>>,
}

impl Management {
    /// Checks only the options. A credential that is missing or a cluster that is down must not keep guests from their volumes.
    pub(super) fn new(mut options: ManagementOptions) -> anyhow::Result<Rc<Self>> {
        Client::new(&options.cluster)?;
        for directory in &mut options.socket_directories {
            ensure!(
                directory.is_absolute() && directory.parent().is_some(),
                "--socket-directory is {}, expected an absolute path other than /",
                directory.display()
            );
            *directory = directory.components().collect();
        }
        let status = protocol::Management {
            address: options.listen,
            socket_directories: options.socket_directories.clone(),
            agent: None,
            error: None,
        };
        Ok(Rc::new(Self {
            options,
            status: RefCell::new(status),
            reading: Mutex::default(),
        }))
    }

    pub(super) fn status(&self) -> protocol::Management {
        self.status.borrow().clone()
    }

    pub(super) async fn serve(self: Rc<Self>, adapter: Rc<Adapter>) {
        let failed = |error| self.status.borrow_mut().error = Some(error);
        let listener = crate::listen_when_free(self.options.listen, "management", failed).await;
        let mut listener = BoundedListener::new(vec![listener], Limits::ADAPTER);
        let accepting = async {
            loop {
                let (connection, peer) = listener.accept().await;
                tokio::task::spawn_local(Rc::clone(&self).serve_connection(
                    Rc::clone(&adapter),
                    connection,
                    peer,
                ));
            }
        };
        let renewing = async {
            loop {
                self.cluster().await;
                sleep(RENEWAL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = accepting => {}
            () = renewing => {}
        }
    }

    /// Returns what the cluster says after this call has begun, unless it cannot be asked.
    async fn cluster(&self) -> Option<Cluster> {
        let asked = Instant::now();
        let mut reading = self.reading.lock().await;
        match &*reading {
            Some(last) if last.started >= asked => return last.cluster.clone(),
            Some(last) => sleep_until(last.started + READING_INTERVAL_MIN).await,
            None => {}
        }
        let started = Instant::now();
        let result = self.read_cluster().await;
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(error) = error
            .as_ref()
            .filter(|error| self.status.borrow().error.as_ref() != Some(error))
        {
            tracing::warn!("management requests are refused: {error}");
        }
        self.status.borrow_mut().error = error;
        reading
            .insert(Reading {
                started,
                cluster: result.ok(),
            })
            .cluster
            .clone()
    }

    async fn read_cluster(&self) -> anyhow::Result<Cluster> {
        // Read each time, so that the operator can replace the file.
        let store = self
            .options
            .credential
            .as_deref()
            .map(|path| CredentialStore::open(Some(path)));
        let store = store.transpose()?.unwrap_or_default();
        let client = Client::new(&self.options.cluster)?
            .with_identity(store.identity())
            .with_timeout(READING_TIMEOUT);
        let (map, trust) = client.map_and_trust().await?;
        if store.is_renewal_due(&client)
            && let Err(error) = store.renew(&client).await
        {
            tracing::warn!(%error, "cannot renew the adapter's credential");
        }
        self.status.borrow_mut().agent =
            weft_client::local_node(&map).map(|node| node.control_address.clone());
        let identity = Identity::default();
        if let Some(trust) = trust {
            let own = client
                .identity()
                .credentials()
                .pop()
                .context("the cluster is secure; give a --credential")?;
            let grant = trust
                .credentials
                .values()
                .find(|grant| grant.holder.key == own.claims().key);
            ensure!(
                !grant.is_some_and(|grant| matches!(grant.role, Role::VolumeOperator(_))),
                "a volume operator does not see who is an administrator; give the adapter a read-only credential"
            );
            identity.install(own, trust);
        }
        let id = map.cluster.context("the cluster has not been created")?.id;
        Ok(Cluster { id, identity })
    }

    async fn serve_connection(
        self: Rc<Self>,
        adapter: Rc<Adapter>,
        connection: Connection,
        peer: SocketAddr,
    ) {
        let cluster = self.cluster().await;
        let Some(path) = &self.options.credential else {
            return self
                .exchange(&adapter, connection, peer, cluster, Ok(Access::Open))
                .await;
        };
        // Without the trust list the handshake only serves to tell the caller so.
        let own = || Credential::load(path).ok().map(Identity::of_credential);
        let Some(identity) = cluster
            .as_ref()
            .map(|cluster| cluster.identity.clone())
            .or_else(own)
        else {
            return;
        };
        let handshake = TlsAcceptor::from(identity.server_config(ALPN)).accept(connection);
        match timeout(STEP_TIMEOUT, handshake)
            .await
            .map_err(Into::into)
            .flatten()
        {
            Ok(stream) => {
                let access = identity
                    .authenticate(stream.get_ref().1.peer_certificates())
                    .map(Access::Peer);
                self.exchange(&adapter, stream, peer, cluster, access).await;
            }
            // The nodes' health probes connect and close.
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {}
            Err(error) => denials::record("adapter", peer, &Denial::Handshake(error.to_string())),
        }
    }

    async fn exchange(
        &self,
        adapter: &Adapter,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: SocketAddr,
        cluster: Option<Cluster>,
        access: Result<Access, Denial>,
    ) {
        let Ok(Ok(request)) = timeout(
            STEP_TIMEOUT,
            protocol::receive_within(&mut stream, REQUEST_BYTES_MAX),
        )
        .await
        else {
            return;
        };
        let reply = async {
            let cluster = cluster.context(
                "it cannot ask its cluster who may call; `weft adapter status` on its server, and its log, say why",
            )?;
            let access = access.and_then(|access| {
                let is_administrator = |peer: &weft_security::Peer| peer.role() == Some(&Role::Administrator);
                access
                    .require(is_administrator, "manage adapters")
                    .map(|()| access)
            });
            let access = access.inspect_err(|denial| denials::record("adapter", peer, denial))?;
            let request = serde_json::from_value(request)
                .map_err(|error| anyhow!("it does not understand the request ({error}); upgrade it"))?;
            self.perform(adapter, cluster.id, request, access.credential_name(), peer)
                .await
        };
        let reply = reply.await.map_err(|error| format!("{error:#}"));
        let _ = timeout(STEP_TIMEOUT, protocol::send(&mut stream, &reply)).await;
    }

    async fn perform(
        &self,
        adapter: &Adapter,
        cluster: ClusterId,
        request: ManagementRequest,
        credential: Option<&str>,
        peer: SocketAddr,
    ) -> anyhow::Result<Status> {
        ensure!(
            request.cluster == cluster,
            "it is managed by another cluster; check its --cluster"
        );
        ensure!(
            request.adapter.is_none_or(|id| id == adapter.identity.id),
            "another adapter, {}, has this address now; correct it with `weft adapter remove` and `weft adapter add`",
            adapter.identity.name
        );
        // One adapter may serve the volumes of several clusters.
        let is_own = |host: &Nqn| host.as_str().contains(&format!(":{cluster}:adapter:"));
        let check_socket = async |socket: &Path| {
            self.status().check_socket(socket).map_err(anyhow::Error::msg)?;
            let records = adapter.records().await?;
            let is_foreign = records
                .iter()
                .any(|known| known.socket == socket && !is_own(&known.host));
            ensure!(
                !is_foreign,
                "socket {} serves a volume of another cluster",
                socket.display()
            );
            Ok(())
        };
        match request.request {
            Request::Status => {}
            Request::Attach(mut record) => {
                let _turn = adapter.turn.lock().await;
                check_socket(&record.socket).await?;
                self.check_resolved(&record.socket).await?;
                tracing::info!(%peer, credential, volume = ?record.volume, socket = ?record.socket, "attach requested");
                record.confined_to.clone_from(&self.options.socket_directories);
                adapter.attach(*record).await?;
            }
            Request::Detach { socket } => {
                let _turn = adapter.turn.lock().await;
                check_socket(&socket).await?;
                tracing::info!(%peer, credential, ?socket, "detach requested");
                adapter.detach(&socket).await?;
            }
            _ => bail!("it takes that request only on its own server"),
        }
        let mut status = adapter.status().await?;
        status.attachments.retain(|attachment| is_own(&attachment.host));
        Ok(status)
    }

    /// Refuses a socket whose directory is missing, or leads elsewhere by a symbolic link. Binding it checks that again.
    async fn check_resolved(&self, socket: &Path) -> anyhow::Result<()> {
        let directory = socket.parent().unwrap_or(socket).to_owned();
        let context = format!("cannot open the directory {}", directory.display());
        let allowed = self.options.socket_directories.clone();
        let opened = tokio::task::spawn_blocking(move || open_directory_within(&directory, &allowed)).await?;
        opened
            .context(context)?
            .map(drop)
            .with_context(|| self.status().outside(socket))
    }
}
