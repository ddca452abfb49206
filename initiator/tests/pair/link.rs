//! A network link between host and target that is slow, or that breaks so that only the host notices.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify};

/// Bytes that a connection sends in its turn on the link.
const PACKET_BYTES: usize = 8 << 10;

/// A proxy whose connections share one link.
#[derive(Default)]
pub struct Link {
    /// How long each packet occupies the link.
    pub packet_time: Cell<Duration>,
    /// Bytes that have crossed the link, in both directions.
    pub carried: Cell<usize>,
    /// While this is set, what hosts send stays in the network.
    pub is_delaying: Cell<bool>,
    /// Bytes that have stayed in the network.
    pub delayed: Cell<usize>,
    /// Connections that were broken, and that the target has not closed yet.
    pub half_open: Cell<usize>,
    wire: Mutex<()>,
    broken: Notify,
    delivered: Notify,
}

impl Link {
    /// Returns the link, and the address at which hosts reach `target` through it.
    pub async fn start(target: SocketAddr) -> (Rc<Self>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let link = Rc::new(Self::default());
        let accepting = Rc::clone(&link);
        tokio::task::spawn_local(async move {
            while let Ok((near, _)) = listener.accept().await {
                let far = TcpStream::connect(target).await.unwrap();
                tokio::task::spawn_local(Rc::clone(&accepting).carry(near, far));
            }
        });
        (link, address)
    }

    /// Closes the hosts' ends of the present connections. The target's ends stay open.
    pub fn break_connections(&self) {
        self.is_delaying.set(false);
        self.broken.notify_waiters();
    }

    /// Gives the target what stayed in the network when the connections broke.
    pub fn deliver_late(&self) {
        self.delivered.notify_waiters();
    }

    async fn carry(self: Rc<Self>, mut near: TcpStream, mut far: TcpStream) {
        near.set_nodelay(true).unwrap();
        far.set_nodelay(true).unwrap();
        let mut late = Vec::new();
        let ((from_host, to_host), (from_target, to_target)) = (near.split(), far.split());
        tokio::select! {
            () = self.pump(from_host, to_target, Some(&mut late)) => return,
            () = self.pump(from_target, to_host, None) => return,
            () = self.broken.notified() => drop(near),
        }
        self.half_open.set(self.half_open.get() + 1);
        self.delivered.notified().await;
        // Both fail if the target has reset the connection.
        let _ = far.write_all(&late).await;
        let _ = far.read_to_end(&mut Vec::new()).await;
        self.half_open.set(self.half_open.get() - 1);
    }

    async fn pump(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut late: Option<&mut Vec<u8>>) {
        let mut packet = vec![0; PACKET_BYTES];
        while let Ok(len @ 1..) = from.read(&mut packet).await {
            if let Some(late) = late.as_mut().filter(|_| self.is_delaying.get()) {
                late.extend_from_slice(&packet[..len]);
                self.delayed.set(self.delayed.get() + len);
                continue;
            }
            if !self.packet_time.get().is_zero() {
                let _wire = self.wire.lock().await;
                tokio::time::sleep(self.packet_time.get()).await;
            }
            self.carried.set(self.carried.get() + len);
            if to.write_all(&packet[..len]).await.is_err() {
                return;
            }
        }
    }
}
