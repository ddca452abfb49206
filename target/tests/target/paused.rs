//! A target that was paused knows only what its runtime saw before the pause, so it has to ask the kernel.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};
use weft_block::stream::{ByteStream, Stream};
use weft_buffer::BytesMut;
use weft_target::accept::{Accepted, serve_stream};

use crate::common::*;

/// Longer than the gap between two reads after which the target suspects a pause.
const PAUSE: Duration = Duration::from_millis(50);

/// The target's end of a connection. It can pause the thread between a read and the start of the commands in it.
struct PausingStream {
    socket: TcpStream,
    /// The host's end. If it is set, the next read is followed by a pause, during which the host closes it.
    host: Rc<Cell<Option<std::net::TcpStream>>>,
}

impl PausingStream {
    fn pause_and_close(&mut self, cx: &mut Context<'_>, host: &std::net::TcpStream) {
        host.shutdown(Shutdown::Write).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.socket.is_closed_by_peer(cx, true) {
            assert!(Instant::now() < deadline, "the close does not arrive");
            std::thread::yield_now();
        }
        std::thread::sleep(PAUSE);
    }
}

impl ByteStream for PausingStream {
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_receive_ready(cx)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        let received = ready!(self.socket.poll_receive(cx, buffer));
        if let Some(host) = self.host.take() {
            self.pause_and_close(cx, &host);
            assert!(
                !self.socket.is_closed_by_peer(cx, false),
                "the runtime has seen the close"
            );
        }
        Poll::Ready(received)
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        self.socket.is_drained(cx)
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.socket.is_closed_by_peer(cx, ask_kernel)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        ByteStream::poll_send(&mut self.socket, cx, slices)
    }

    fn close_write(&mut self) {
        self.socket.close_write();
    }

    fn abort(&mut self) {
        self.socket.abort();
    }
}

#[test]
fn a_write_is_not_started_if_its_connection_was_closed_during_a_pause() {
    run(async {
        let (target, _) = memory_target().await;
        let identity = Identity::default();
        let (_admin, cntlid) = identity.admin(target.address).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let host = Rc::new(Cell::new(None));
        let serve = async {
            let (socket, peer) = listener.accept().await.unwrap();
            let host = Rc::clone(&host);
            let accepted = Accepted {
                stream: Stream::Layered(Box::new(PausingStream { socket, host })),
                authorizer: None,
            };
            serve_stream(accepted, peer, Rc::clone(&target.registry)).await;
        };
        let write_twice = async {
            let (mut io, connected) = identity.queue(address, 1, cntlid).await;
            connected.ok();
            let write = |cid| inline(write_sqe(cid, 0, 1, false), 4096);
            io.execute(write(1), &[7; 4096]).await.ok();
            host.set(Some(io.stream.as_fd().try_clone_to_owned().unwrap().into()));
            io.execute(write(2), &[8; 4096]).await
        };
        let ((), completion) = tokio::join!(serve, write_twice);
        assert_eq!(completion.status, ANA_TRANSITION);
        let mut other = Identity::hostid(0xb2).connect(target.address).await;
        let read = other.io.execute(read_sqe(1, 0, 1), &[]).await.ok();
        assert!(read.data == [7; 4096]);
    });
}
