//! Runs a test of the hand-written host once on each transport.

#![allow(unreachable_pub, reason = "test code")]

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::LocalRuntime;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use weft_block::jobs::{Crew, Policy};
use weft_block::stream::{ByteStream as _, Stream};
use weft_buffer::BytesMut;
use weft_proto::id::{ClusterId, NodeId};
use weft_rdma::Fabric as _;
use weft_security::testing::TestCluster;
use weft_security::{Identity, server_name};
use weft_target::accept::{Accepted, Acceptor, serve_rdma, serve_stream, serve_with};
use weft_transport::{ALPN_QUIC, ALPN_TCP, ALPN_TLS, quic, tls};

use crate::common::{self, Address, Target};
use crate::rdma::host::{MODEL, RdmaStream};

/// Stands for RDMA, which has no handshake.
const NO_ALPN_RDMA: &[u8] = b"rdma";

thread_local! {
    /// The ALPN name of the running test's transport. `None` is plain TCP without a handshake.
    static ALPN: Cell<Option<&'static [u8]>> = const { Cell::new(None) };
    static NODE: Identity = TestCluster::new(ClusterId([1; 16])).node(NodeId(1));
}

pub type Host = common::Host<Piped>;

/// Runs `test` on one thread for each transport, which is named after it. On two of them the thread hands every send and
/// receive to a second one.
pub fn on_each_transport(test: impl AsyncFn() + Sync) {
    let transports = [
        ("plain", None),
        ("tcp", Some(ALPN_TCP)),
        ("tls", Some(ALPN_TLS)),
        ("quic", Some(ALPN_QUIC)),
        ("rdma", Some(NO_ALPN_RDMA)),
        ("plain, lent", None),
        ("tls, lent", Some(ALPN_TLS)),
    ];
    std::thread::scope(|scope| {
        for (name, alpn) in transports {
            let (thread, test) = (std::thread::Builder::new().name(name.to_owned()), &test);
            let run = move || {
                ALPN.set(alpn);
                common::run(async {
                    let _helper = name.ends_with("lent").then(start_helper);
                    test().await;
                });
            };
            thread.spawn_scoped(scope, run).unwrap();
        }
    });
}

/// Has this thread hand over all its jobs, and returns their crew, in which it is the first of two.
pub fn lend_everything() -> Arc<Crew> {
    let crew = Crew::new(2);
    crew.join(0, Policy::Always);
    crew
}

/// Starts a thread that runs the jobs of this one, until the result is dropped.
fn start_helper() -> oneshot::Sender<()> {
    let crew = lend_everything();
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        LocalRuntime::new().unwrap().block_on(async {
            crew.join(1, Policy::Never);
            stopped.await.unwrap_err();
        });
    });
    stop
}

/// Runs `test` on the model of RDMA alone.
pub fn on_rdma(test: impl AsyncFn()) {
    ALPN.set(Some(NO_ALPN_RDMA));
    common::run(test());
}

/// An address at which a target is served by the running test's transport.
#[derive(Clone, Copy)]
pub struct Via(SocketAddr);

struct TlsAcceptor(&'static [u8]);

impl Acceptor for TlsAcceptor {
    fn accept(&self, socket: TcpStream, _: SocketAddr) -> LocalBoxFuture<'static, io::Result<Accepted>> {
        let config = NODE.with(|node| node.server_config(&[self.0]));
        Box::pin(async move { Ok(accepted(tls::accept(socket, config, |_| Ok(())).await?.0)) })
    }
}

fn accepted(stream: Stream) -> Accepted {
    Accepted {
        stream,
        authorizer: None,
    }
}

/// Adds a listener to `target`.
pub async fn via(target: &Target) -> Via {
    let registry = Rc::clone(&target.registry);
    match ALPN.get() {
        None => Via(target.address),
        Some(NO_ALPN_RDMA) => {
            let listener = MODEL
                .with(|model| model.listen("127.0.0.1:0".parse().unwrap()))
                .unwrap();
            let address = listener.address();
            spawn_local(serve_rdma(
                listener,
                registry,
                Box::new(|_, _| Default::default()),
            ));
            Via(address)
        }
        Some(ALPN_QUIC) => {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = socket.local_addr().unwrap();
            let config = NODE.with(|node| node.server_config(&[ALPN_QUIC]));
            let listener = quic::Listener::new(socket, config).unwrap();
            spawn_local(async move {
                while let Some(handshake) = listener.accept().await {
                    let (peer, registry) = (handshake.peer(), Rc::clone(&registry));
                    spawn_local(async move {
                        let (connection, ()) = handshake.complete(|_| Ok(())).await.unwrap();
                        while let Some(stream) = connection.accept().await {
                            spawn_local(serve_stream(accepted(stream), peer, Rc::clone(&registry)));
                        }
                    });
                }
            });
            Via(address)
        }
        Some(alpn) => {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            spawn_local(serve_with(listener, registry, Rc::new(TlsAcceptor(alpn))));
            Via(address)
        }
    }
}

impl Address for Via {
    type Stream = Piped;

    /// Each queue has a QUIC connection of its own here, so that a test can drop one queue alone.
    async fn open(self) -> Piped {
        let config = |alpn| NODE.with(|node| node.client_config(&[alpn], None));
        let (stream, client) = match ALPN.get() {
            None => (self.0.open().await.into(), None),
            Some(NO_ALPN_RDMA) => (Stream::Layered(Box::new(RdmaStream::connect(self.0).await)), None),
            Some(ALPN_QUIC) => {
                let client = quic::Client::connect(self.0, config(ALPN_QUIC), &server_name()).await;
                let client = client.unwrap();
                (client.open().await.unwrap(), Some(client))
            }
            Some(alpn) => {
                let stream = tls::connect(self.0.open().await, config(alpn), server_name()).await;
                (stream.unwrap(), None)
            }
        };
        Piped {
            stream,
            received: BytesMut::new(),
            _client: client,
        }
    }
}

/// A [`Stream`] with the interface of a socket.
pub struct Piped {
    stream: Stream,
    received: BytesMut,
    _client: Option<quic::Client>,
}

impl AsyncRead for Piped {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, received, .. } = self.get_mut();
        if received.is_empty() {
            *received = BytesMut::with_capacity(4096);
            ready!(stream.poll_receive(cx, received))?;
        }
        buffer.put_slice(&received.split_to(received.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Piped {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().stream.poll_send(cx, &[IoSlice::new(bytes)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.close_write();
        Poll::Ready(Ok(()))
    }
}
