//! The NVMe listeners: the ports for hosts, and the fabric addresses with their TCP and UDP sockets.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use tokio::net::{TcpListener, TcpStream};
use weft_common::config::fabric::Transport;
use weft_common::supervisor;
use weft_proto::fabrics::rdma::Token;
use weft_rdma::{Fabric as _, Verbs};
use weft_security::Denial;
use weft_target::accept::{Accepted, Acceptor, RdmaAccepted, serve_rdma, serve_stream, serve_with};
use weft_transport::{ALPN_QUIC, ALPN_RDMA, ALPN_TCP, ALPN_TLS, hello, quic, tls};

use super::Network;
use super::gate::{Gate, Party, deny};
use super::locked_memory::WithinLockedMemory;
use crate::data::host_tls::HostAcceptor;
use crate::data::shard::Shard;

/// Interval at which a fabric address is tried again that this machine does not have.
const BIND_RETRY: Duration = Duration::from_secs(2);

/// The acceptor of one TCP listener.
#[derive(Clone)]
struct Port {
    network: Rc<Network>,
    gate: Rc<Gate>,
    serves_members: bool,
    /// The handshake of hosts, if it serves them.
    hosts: Option<Rc<HostAcceptor>>,
}

fn spawn_listener(listener: TcpListener, shard: &Shard, port: Port) {
    let serving = serve_with(listener, Rc::clone(&shard.registry), Rc::new(port));
    supervisor::spawn_local("nvme-listener", async {
        if let Err(error) = serving.await {
            supervisor::fail("nvme-listener", error);
        }
    });
}

impl Network {
    /// Starts to accept connections on the thread of `shard`, the first. `hosts` gets every connection to `nvme` and `discovery` that is no member's, with all
    /// its bytes unread.
    ///
    /// # Errors
    /// An address is in use, or this machine has none of the fabric addresses.
    pub(in crate::data) async fn serve(
        self: &Rc<Self>,
        shard: &Rc<Shard>,
        nvme: TcpListener,
        discovery: TcpListener,
        hosts: Rc<HostAcceptor>,
    ) -> anyhow::Result<()> {
        let is_shared = self.config.listen.is_empty();
        if is_shared {
            let address = nvme.local_addr()?;
            self.serve_quic(shard, address)
                .with_context(|| format!("listen for QUIC on UDP {address} (nvme_listen)"))?;
        }
        let mut absent = Vec::new();
        for &address in &self.config.listen {
            match self.serve_fabric(shard, address).await {
                // One network may be down while the server starts.
                Err(error)
                    if error.kind() == io::ErrorKind::AddrNotAvailable
                        && absent.len() + 1 < self.config.listen.len() =>
                {
                    tracing::error!(%address, %error, "cannot listen on a fabric address; retrying");
                    absent.push(address);
                }
                served => served.with_context(|| format!("listen on {address} (fabric.listen)"))?,
            }
        }
        for address in absent {
            let (this, shard) = (Rc::clone(self), Rc::clone(shard));
            tokio::task::spawn_local(async move {
                while this.serve_fabric(&shard, address).await.is_err() {
                    tokio::time::sleep(BIND_RETRY).await;
                }
                tracing::info!(%address, "listening on the fabric address");
            });
        }
        if let Some(address) = self.rdma {
            self.serve_rdma(shard, address, Rc::clone(&hosts))
                .with_context(|| format!("rdma_listen = \"{address}\": cannot listen"))?;
        }
        for (listener, serves_members) in [(nvme, is_shared), (discovery, false)] {
            let port = Port {
                network: Rc::clone(self),
                serves_members,
                gate: Rc::clone(&shard.gate),
                hosts: Some(Rc::clone(&hosts)),
            };
            spawn_listener(listener, shard, port);
        }
        Ok(())
    }

    /// A request with a ticket is a node's. Any other is a host's.
    fn serve_rdma(
        self: &Rc<Self>,
        shard: &Shard,
        address: SocketAddr,
        hosts: Rc<HostAcceptor>,
    ) -> io::Result<()> {
        let network = Rc::clone(self);
        let gate = Rc::clone(&shard.gate);
        let acceptor = move |from, token: Option<Token>| {
            let redeemed = token.and_then(|token| network.tickets.borrow_mut().redeem(token, Instant::now()));
            let (member, proof) = redeemed.unzip();
            let party = member.unwrap_or_else(|| Party::Host(Arc::new(hosts.without_tls(from))));
            let authorizer = Some(WithinLockedMemory::around(gate.authorizer(from, party)));
            RdmaAccepted { authorizer, proof }
        };
        let serving = serve_rdma(
            Verbs.listen(address)?,
            Rc::clone(&shard.registry),
            Box::new(acceptor),
        );
        supervisor::spawn_local("rdma-listener", serving);
        Ok(())
    }

    async fn serve_fabric(self: &Rc<Self>, shard: &Rc<Shard>, address: SocketAddr) -> io::Result<()> {
        let listener = TcpListener::bind(address).await?;
        self.serve_quic(shard, address)?;
        let port = Port {
            network: Rc::clone(self),
            serves_members: true,
            gate: Rc::clone(&shard.gate),
            hosts: None,
        };
        spawn_listener(listener, shard, port);
        Ok(())
    }

    /// Does nothing unless this node's transport is QUIC.
    fn serve_quic(self: &Rc<Self>, shard: &Rc<Shard>, address: SocketAddr) -> io::Result<()> {
        if self.config.transport != Transport::Quic {
            return Ok(());
        }
        let config = self.security.server_config(&[ALPN_QUIC]);
        let listener = quic::Listener::new(UdpSocket::bind(address)?, config)?;
        let shard = Rc::clone(shard);
        supervisor::spawn_local("quic-listener", async move {
            while let Some(handshake) = listener.accept().await {
                tokio::task::spawn_local(Self::serve_connection(Rc::clone(&shard), handshake));
            }
            supervisor::fail("quic-listener", format!("{address} is no longer served"));
        });
        Ok(())
    }

    async fn serve_connection(shard: Rc<Shard>, handshake: quic::Handshake) {
        let from = handshake.peer();
        let completed = handshake.complete(|chain| shard.gate.authenticate(from, chain));
        let completed = completed.await.inspect_err(|error| note_failure(from, error));
        let Ok((connection, party)) = completed else {
            return;
        };
        while let Some(stream) = connection.accept().await {
            let authorizer = Some(shard.gate.authorizer(from, party.clone()));
            let accepted = Accepted { stream, authorizer };
            tokio::task::spawn_local(serve_stream(accepted, from, Rc::clone(&shard.registry)));
        }
    }
}

/// Counts a handshake that TLS itself has ended, for example because the peer does not trust this node.
fn note_failure(from: SocketAddr, error: &io::Error) {
    if error.kind() == io::ErrorKind::InvalidData {
        deny(
            from,
            &Denial::Handshake(error.to_string().escape_debug().to_string()),
        );
    }
}

impl Port {
    async fn handshake(self, mut socket: TcpStream, from: SocketAddr) -> io::Result<Accepted> {
        if self.serves_members && weft_transport::probe::reply(&mut socket).await? {
            return Err(io::Error::other("it was another node's probe"));
        }
        let gate = &self.gate;
        let Network { security, config, .. } = &*self.network;
        let (stream, party) = if hello::is_member(&socket).await? {
            // The server's order decides, so plain bytes follow only if both nodes are set to `tcp`.
            let alpn: &[&[u8]] = match config.transport {
                Transport::Tcp => &[ALPN_TCP, ALPN_TLS],
                Transport::Rdma => &[ALPN_RDMA, ALPN_TLS],
                Transport::Tls | Transport::Quic => &[ALPN_TLS],
            };
            let authenticate = |chain: weft_transport::PeerCertificates<'_>| {
                let party = gate.authenticate(from, chain)?;
                let denial =
                    || Denial::Forbidden("this port is for hosts; nodes use the fabric addresses".to_owned());
                self.serves_members
                    .then_some(party)
                    .ok_or_else(|| deny(from, &denial()))
            };
            let issue =
                |party| zerocopy::transmute!(self.network.tickets.borrow_mut().issue(party, Instant::now()));
            let accepted = tls::accept_or_issue(socket, security.server_config(alpn), authenticate, issue);
            let accepted = accepted.await.inspect_err(|error| note_failure(from, error))?;
            accepted.ok_or_else(|| io::Error::other("it has fetched a ticket for RDMA"))?
        } else if let Some(hosts) = &self.hosts {
            let (stream, host) = hosts.accept(socket, from).await?;
            (stream, Party::Host(Arc::new(host)))
        } else {
            (socket.into(), Party::Anonymous)
        };
        let authorizer = Some(gate.authorizer(from, party));
        Ok(Accepted { stream, authorizer })
    }
}

impl Acceptor for Port {
    fn accept(&self, socket: TcpStream, from: SocketAddr) -> LocalBoxFuture<'static, io::Result<Accepted>> {
        Box::pin(self.clone().handshake(socket, from))
    }
}
