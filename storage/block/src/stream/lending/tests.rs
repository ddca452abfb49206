use std::future::poll_fn;
use std::io::{IoSlice, Read as _, Write as _};
use std::net::TcpListener;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Barrier};

use tokio::net::TcpStream;
use tokio::runtime::LocalRuntime;
use weft_buffer::{Bytes, BytesMut};
use weft_proto::tcp::{Encoder, FromHost};

use super::*;
use crate::jobs::{Crew, Policy};
use crate::stream::{ByteStream, Portable};

/// A socket whose borrower meets a barrier twice: before it sends, and after it has received.
struct Pausing(TcpStream, Arc<Barrier>);

impl Pausing {
    fn pause(&self) {
        self.1.wait();
        self.1.wait();
    }
}

impl ByteStream for Pausing {
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_receive_ready(cx)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        self.0.poll_receive(cx, buffer)
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        self.0.is_drained(cx)
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.0.is_closed_by_peer(cx, ask_kernel)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.pause();
        ByteStream::poll_send(&mut self.0, cx, slices)
    }

    fn close_write(&mut self) {
        self.0.close_write();
    }

    fn abort(&mut self) {
        self.0.abort();
    }

    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        Some(self)
    }
}

impl Portable for Pausing {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.0.descriptor()
    }

    fn poll_receive_into(&mut self, cx: &mut Context<'_>, spare: &mut [u8]) -> Poll<io::Result<usize>> {
        let received = self.0.poll_receive_into(cx, spare);
        self.pause();
        received
    }
}

/// One end of a connection on a thread that hands everything over, and the other end.
struct Pair {
    crew: Arc<Crew>,
    stream: LendingStream,
    queue: TransmitQueue,
    framer: Framer<FromHost>,
    peer: std::net::TcpStream,
}

impl Pair {
    /// Runs an iteration, and returns what it has received.
    fn iterate(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let received = self.stream.poll_receive(cx, &mut self.framer, 4096);
        let _ = self.stream.poll_send(cx, &mut self.queue);
        self.stream.hand_over(cx, &mut self.queue, &mut self.framer, 4096);
        received.map(Result::unwrap)
    }

    /// Runs iterations until there is a job, and starts that on another thread.
    async fn start_job(&mut self) -> std::thread::JoinHandle<()> {
        let job = poll_fn(|cx| {
            assert!(self.iterate(cx).is_pending());
            self.crew.take_job(0).map_or(Poll::Pending, Poll::Ready)
        });
        let job = job.await;
        std::thread::spawn(|| job.run())
    }

    fn push(&mut self, data: Vec<u8>) {
        Encoder::default().capsule_cmd(&mut self.queue, &[0; 64], [Bytes::from(data)]);
    }
}

fn with_pair(layer: impl FnOnce(TcpStream) -> Stream + Send, test: impl AsyncFnOnce(Pair) + Send) {
    let run = || {
        LocalRuntime::new().unwrap().block_on(async {
            let crew = Crew::new(2);
            crew.join(0, Policy::Always);
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut stream = LendingStream::new(layer(socket), Kind::Target);
            stream.allow_lending();
            let pair = Pair {
                crew,
                stream,
                queue: TransmitQueue::new(),
                framer: Framer::new(),
                peer: listener.accept().unwrap().0,
            };
            test(pair).await;
        });
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

fn with_pausing_pair(test: impl AsyncFnOnce(Pair, &Barrier) + Send) {
    let barrier = Arc::new(Barrier::new(2));
    let layer = |socket| Stream::Layered(Box::new(Pausing(socket, Arc::clone(&barrier))));
    with_pair(layer, async |pair| test(pair, &barrier).await);
}

#[test]
fn what_does_not_fit_the_socket_is_sent_later_and_in_order() {
    const BYTES: usize = 24 << 20;
    with_pair(Stream::Tcp, async |mut pair| {
        pair.push(vec![1; BYTES]);
        pair.start_job().await.join().unwrap();
        assert!(pair.queue.is_empty() && pair.stream.unsent_bytes() > BYTES);
        pair.push(vec![2; BYTES]);
        let mut peer = pair.peer.try_clone().unwrap();
        let reader = std::thread::spawn(move || {
            let mut all = vec![0; 2 * (72 + BYTES)];
            peer.read_exact(&mut all).map(|()| all).unwrap()
        });
        poll_fn(|cx| {
            assert!(pair.iterate(cx).is_pending());
            match pair.queue.len() + pair.stream.unsent_bytes() {
                0 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        })
        .await;
        for (pdu, byte) in reader.join().unwrap().chunks(72 + BYTES).zip(1..) {
            assert!(pdu[72..] == vec![byte; BYTES]);
        }
    });
}

#[test]
fn a_paused_job_sends_nothing_after_the_connection_was_aborted() {
    with_pausing_pair(async |mut pair, barrier| {
        pair.push(vec![7; 4096]);
        let borrower = pair.start_job().await;
        barrier.wait();
        pair.stream.abort();
        let read = pair.peer.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(read, Err(io::ErrorKind::ConnectionReset), "while it is paused");
        barrier.wait();
        borrower.join().unwrap();
        assert!(!matches!(pair.peer.read(&mut [0]), Ok(1)));
    });
}

#[test]
fn what_a_paused_job_has_read_is_unread_and_the_close_behind_it_is_seen() {
    with_pausing_pair(async |mut pair, barrier| {
        pair.peer.write_all(&[4, 0, 72]).unwrap();
        let borrower = pair.start_job().await;
        barrier.wait();
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        assert!(!pair.stream.is_drained(cx) && !pair.stream.is_closed_by_peer(cx, false));
        pair.peer.shutdown(std::net::Shutdown::Write).unwrap();
        while !pair.stream.is_closed_by_peer(cx, false) {
            std::thread::yield_now();
        }
        std::thread::sleep(SLOW);
        barrier.wait();
        borrower.join().unwrap();
        assert!(pair.stream.poll_send(cx, &mut pair.queue).is_pending());
        assert!(!pair.stream.is_drained(cx), "it has returned, with its bytes");
        assert_eq!(pair.iterate(cx), Poll::Ready(3));
        assert!(pair.stream.take_delay().unwrap().elapsed() >= SLOW);
        assert!(pair.stream.is_drained(cx) && pair.framer.pending_bytes() == 3);
        assert_eq!(poll_fn(|cx| pair.iterate(cx)).await, 0, "read by this thread");
    });
}
