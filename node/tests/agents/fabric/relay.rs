//! A network between agents on loopback: relays for TCP and UDP that watch the traffic and can drop it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Runtime};

/// The pattern that the relays look for. Repeated, it is whole in any piece of twice its length.
pub(super) const MARKER: &[u8] = b"a host's secret.";

const PACKET_BYTES_MAX: usize = 64 << 10;

pub(super) struct Network {
    runtime: Runtime,
    wire: Arc<Wire>,
}

#[derive(Default)]
struct Wire {
    is_down: AtomicBool,
    is_dropping_udp: AtomicBool,
    carried_bytes: AtomicUsize,
    saw_marker: AtomicBool,
}

impl Network {
    pub(super) fn new() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Self {
            runtime: runtime.unwrap(),
            wire: Arc::default(),
        }
    }

    /// Returns an address that leads to `target`, by TCP and by UDP.
    pub(super) fn relay_to(&self, target: SocketAddr) -> SocketAddr {
        let address = SocketAddr::new(target.ip(), target.port() + 100);
        self.runtime.block_on(async {
            let (tcp, udp) = (TcpListener::bind(address).await, UdpSocket::bind(address).await);
            tokio::spawn(Arc::clone(&self.wire).relay_tcp(tcp.unwrap(), target));
            tokio::spawn(Arc::clone(&self.wire).relay_udp(Arc::new(udp.unwrap()), target));
        });
        address
    }

    /// A network that is down passes nothing on, not even the end of a connection.
    pub(super) fn set_down(&self, is_down: bool) {
        self.wire.is_down.store(is_down, SeqCst);
    }

    pub(super) fn set_dropping_udp(&self, is_dropping: bool) {
        self.wire.is_dropping_udp.store(is_dropping, SeqCst);
    }

    pub(super) fn carried_bytes(&self) -> usize {
        self.wire.carried_bytes.load(SeqCst)
    }

    pub(super) fn saw_marker(&self) -> bool {
        self.wire.saw_marker.load(SeqCst)
    }
}

impl Wire {
    fn carries(&self, bytes: &[u8]) -> bool {
        if self.is_down.load(SeqCst) {
            return false;
        }
        let mut starts = bytes.iter().enumerate().filter(|(_, byte)| **byte == MARKER[0]);
        let has_marker = starts.any(|(start, _)| bytes[start..].starts_with(MARKER));
        self.saw_marker.fetch_or(has_marker, SeqCst);
        self.carried_bytes.fetch_add(bytes.len(), SeqCst);
        true
    }

    async fn relay_tcp(self: Arc<Self>, listener: TcpListener, target: SocketAddr) {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(target).await else {
                continue;
            };
            let [(near_read, near_write), (far_read, far_write)] = [near, far].map(|socket| {
                socket.set_nodelay(true).unwrap();
                socket.into_split()
            });
            tokio::spawn(Arc::clone(&self).pump(near_read, far_write));
            tokio::spawn(Arc::clone(&self).pump(far_read, near_write));
        }
    }

    async fn pump(self: Arc<Self>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let mut bytes = vec![0; PACKET_BYTES_MAX];
        loop {
            let len = from.read(&mut bytes).await.unwrap_or(0);
            if !self.carries(&bytes[..len]) {
                return std::future::pending().await;
            }
            if len == 0 || to.write_all(&bytes[..len]).await.is_err() {
                return;
            }
        }
    }

    async fn relay_udp(self: Arc<Self>, near: Arc<UdpSocket>, target: SocketAddr) {
        let (mut clients, mut bytes) = (BTreeMap::new(), vec![0; PACKET_BYTES_MAX]);
        while let Ok((len, client)) = near.recv_from(&mut bytes).await {
            if self.is_dropping_udp.load(SeqCst) || !self.carries(&bytes[..len]) {
                continue;
            }
            let far = clients.entry(client).or_insert_with(|| {
                let far = std::net::UdpSocket::bind((target.ip(), 0)).unwrap();
                far.set_nonblocking(true).unwrap();
                let far = Arc::new(UdpSocket::from_std(far).unwrap());
                tokio::spawn(Arc::clone(&self).relay_replies(Arc::clone(&far), Arc::clone(&near), client));
                far
            });
            // A datagram may be lost.
            let _ = far.send_to(&bytes[..len], target).await;
        }
    }

    async fn relay_replies(self: Arc<Self>, far: Arc<UdpSocket>, near: Arc<UdpSocket>, client: SocketAddr) {
        let mut bytes = vec![0; PACKET_BYTES_MAX];
        while let Ok(len) = far.recv(&mut bytes).await {
            if self.carries(&bytes[..len]) {
                let _ = near.send_to(&bytes[..len], client).await;
            }
        }
    }
}
