//! What every transport owes the rules against ghost writes, and what its handshake agrees on.

#![allow(clippy::unwrap_used, reason = "test code")]

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use weft_block::stream::{ByteStream as _, Stream};
use weft_buffer::BytesMut;
use weft_proto::id::{ClusterId, NodeId};
use weft_security::testing::TestCluster;
use weft_security::{Identity, server_name};
use weft_transport::{ALPN_QUIC, ALPN_TCP, ALPN_TLS, hello, quic, tls};

const TIMEOUT: Duration = Duration::from_secs(120);

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, test).await.expect("the test hangs") });
}

fn node() -> Identity {
    TestCluster::new(ClusterId([1; 16])).node(NodeId(1))
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

async fn tls_pair(
    (client, server): (TcpStream, TcpStream),
    offered: &[&[u8]],
    accepted: &[&[u8]],
) -> io::Result<(Stream, Stream)> {
    let node = node();
    let accept = async {
        assert!(hello::is_member(&server).await.unwrap());
        tls::accept(server, node.server_config(accepted), |_| Ok(())).await
    };
    let connect = tls::connect(client, node.client_config(offered, None), server_name());
    let (client, server) = tokio::join!(connect, accept);
    Ok((client?, server?.0))
}

fn quic_listener(node: &Identity) -> (quic::Listener, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let listener = quic::Listener::new(socket, node.server_config(&[ALPN_QUIC])).unwrap();
    (listener, address)
}

async fn quic_client(node: &Identity, address: SocketAddr) -> io::Result<quic::Client> {
    quic::Client::connect(address, node.client_config(&[ALPN_QUIC], None), &server_name()).await
}

/// A client's and a server's stream on each transport, and the QUIC connection.
async fn pairs() -> (Vec<(&'static str, Stream, Stream)>, quic::Client) {
    let mut pairs = Vec::new();
    for (name, alpn) in [("tcp", ALPN_TCP), ("tls", ALPN_TLS)] {
        let (client, server) = tls_pair(sockets().await, &[alpn], &[alpn]).await.unwrap();
        pairs.push((name, client, server));
    }
    let node = node();
    let (listener, address) = quic_listener(&node);
    let accept = async { listener.accept().await.unwrap().complete(|_| Ok(())).await };
    let (connection, accepted) = tokio::join!(quic_client(&node, address), accept);
    let connection = connection.unwrap();
    let mut client = connection.open().await.unwrap();
    // A stream exists for the server from its first byte on.
    send(&mut client, b"x").await;
    let mut server = accepted.unwrap().0.accept().await.unwrap();
    assert_eq!(receive(&mut server, 1, 64).await, b"x");
    pairs.push(("quic", client, server));
    (pairs, connection)
}

async fn send(stream: &mut Stream, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let (head, tail) = bytes.split_at(bytes.len().min(72));
        let slices = [IoSlice::new(head), IoSlice::new(tail)];
        bytes = &bytes[poll_fn(|cx| stream.poll_send(cx, &slices)).await.unwrap()..];
    }
    poll_fn(|cx| stream.poll_flush(cx)).await.unwrap();
}

/// Receives at least `len` bytes into buffers with `room` bytes each.
async fn receive(stream: &mut Stream, len: usize, room: usize) -> Vec<u8> {
    let mut received = Vec::new();
    while received.len() < len {
        let mut buffer = BytesMut::with_capacity(room);
        let taken = buffer.spare().len() - room;
        buffer.filled(taken);
        assert_ne!(
            poll_fn(|cx| stream.poll_receive(cx, &mut buffer)).await.unwrap(),
            0
        );
        received.extend_from_slice(&buffer[taken..]);
    }
    received
}

/// Waits while no task and no event queue runs, as in a process that has just been resumed.
fn without_the_runtime(what: &str, mut condition: impl FnMut(&mut Context<'_>) -> bool) {
    let deadline = Instant::now() + TIMEOUT / 4;
    while !condition(&mut Context::from_waker(Waker::noop())) {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::yield_now();
    }
}

#[test]
fn bytes_arrive_in_order_whatever_the_size_of_the_buffers() {
    run(async {
        let bytes: Vec<u8> = (0..5_000_000_u32).map(|index| (index % 251) as u8).collect();
        let (pairs, _connection) = pairs().await;
        for (name, mut client, mut server) in pairs {
            for room in [1000, 16 << 10, 20_000, 1 << 20] {
                let ((), received) =
                    tokio::join!(send(&mut client, &bytes), receive(&mut server, bytes.len(), room));
                assert!(received == bytes, "{name} with {room} bytes of room");
                std::mem::swap(&mut client, &mut server);
            }
        }
    });
}

#[test]
fn unread_bytes_are_seen_in_the_kernel_and_in_every_layer() {
    run(async {
        let (pairs, _connection) = pairs().await;
        for (name, mut client, mut server) in pairs {
            without_the_runtime(name, |cx| server.is_drained(cx));
            send(&mut client, &[7; 100]).await;
            without_the_runtime(name, |cx| !server.is_drained(cx));
            receive(&mut server, 99, 99).await;
            assert!(
                !server.is_drained(&mut Context::from_waker(Waker::noop())),
                "{name}"
            );
            receive(&mut server, 1, 64).await;
            without_the_runtime(name, |cx| server.is_drained(cx));
        }
    });
}

#[test]
fn a_close_is_seen_behind_unread_bytes_before_any_task_has_run() {
    run(async {
        let (pairs, _connection) = pairs().await;
        for (name, mut client, mut server) in pairs {
            // More than QUIC's congestion window, which no acknowledgement opens.
            let cx = &mut Context::from_waker(Waker::noop());
            for _ in 0..8 {
                let _ = client.poll_send(cx, &[IoSlice::new(&[7; 64 << 10])]);
                let _ = client.poll_flush(cx);
            }
            without_the_runtime(name, |cx| !server.is_closed_by_peer(cx, true));
            client.abort();
            drop(client);
            without_the_runtime(name, |cx| server.is_closed_by_peer(cx, true));
        }
    });
}

/// Returns a server's TLS stream, the socket that leads to it, and its client's first record, which has 100 bytes of data.
async fn withheld_record() -> (Stream, TcpStream, [u8; 122]) {
    let ((client, mut near), (mut far, server)) = (sockets().await, sockets().await);
    let (mut client, server) = tokio::select! {
        pair = tls_pair((client, server), &[ALPN_TLS], &[ALPN_TLS]) => pair.unwrap(),
        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => panic!("the relay has ended"),
    };
    send(&mut client, &[7; 100]).await;
    // Header, data, content type and tag.
    let mut record = [0; 5 + 100 + 1 + 16];
    near.read_exact(&mut record).await.unwrap();
    (server, far, record)
}

#[test]
fn an_incomplete_tls_record_is_unread_and_an_altered_one_ends_the_stream() {
    run(async {
        let (mut server, mut far, record) = withheld_record().await;
        far.write_all(&record[..121]).await.unwrap();
        let mut buffer = BytesMut::with_capacity(4096);
        poll_fn(|cx| server.poll_receive_ready(cx)).await.unwrap();
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(server.poll_receive(cx, &mut buffer).is_pending());
        assert!(!server.is_drained(cx));
        far.write_all(&[!record[121]]).await.unwrap();
        let error = poll_fn(|cx| server.poll_receive(cx, &mut buffer))
            .await
            .unwrap_err();
        assert_eq!((error.kind(), buffer.len()), (io::ErrorKind::InvalidData, 0));
    });
}

#[test]
fn a_tls_record_with_another_type_or_an_excessive_length_ends_the_stream() {
    run(async {
        for (index, byte) in [(0, 20), (0, 21), (0, 22), (0, 0), (3, 0xff)] {
            let (mut server, mut far, mut record) = withheld_record().await;
            record[index] = byte;
            far.write_all(&record).await.unwrap();
            let mut buffer = BytesMut::with_capacity(4096);
            let received = poll_fn(|cx| server.poll_receive(cx, &mut buffer)).await;
            let outcome = (received.unwrap_err().kind(), buffer.len());
            assert_eq!(outcome, (io::ErrorKind::InvalidData, 0), "{byte} at {index}");
        }
    });
}

#[test]
fn a_standard_tls_client_may_vary_its_records_update_its_keys_and_close() {
    run(async {
        let bytes: Vec<u8> = (0..400_000_u32).map(|index| (index % 251) as u8).collect();
        for room in [7, 512, 16_383, 16_384, 16_385, 40_000, 1 << 20] {
            let (node, (client, server)) = (node(), sockets().await);
            let connector = TlsConnector::from(node.client_config(&[ALPN_TLS], None));
            let (client, server) = tokio::join!(
                connector.connect(server_name(), client),
                tls::accept(server, node.server_config(&[ALPN_TLS]), |_| Ok(()))
            );
            let (mut client, mut server) = (client.unwrap(), server.unwrap().0);
            assert_eq!(client.read_u8().await.unwrap(), 0, "the verdict");
            let write = async {
                for part in bytes.chunks(100_000) {
                    let mut rest = part;
                    for len in [1, 16_384, 24, 16_383, 4120, 3, 40_000, 23_085] {
                        client.write_all(rest.split_off(..len).unwrap()).await.unwrap();
                    }
                    client.get_mut().1.refresh_traffic_keys().unwrap();
                }
                client.shutdown().await.unwrap();
            };
            let ((), received) = tokio::join!(write, receive(&mut server, bytes.len(), room));
            assert!(received == bytes, "{room} bytes of room");
            let mut buffer = BytesMut::with_capacity(64);
            let end = poll_fn(|cx| server.poll_receive(cx, &mut buffer)).await;
            assert_eq!(end.unwrap(), 0);
            send(&mut server, b"x").await;
            assert_eq!(client.read_u8().await.unwrap(), b'x');
        }
    });
}

/// The framer receives a long PDU in two steps: its header, and then the rest with the next header.
#[test]
fn each_step_of_a_long_pdu_takes_one_receive_over_tls() {
    run(async {
        let (client, server) = sockets().await;
        let socket = server.as_fd().try_clone_to_owned().unwrap();
        let pair = tls_pair((client, server), &[ALPN_TLS], &[ALPN_TLS]).await;
        let (mut client, mut server) = pair.unwrap();
        send(&mut client, &vec![7; 3 * 16_384]).await;
        let unread = || rustix::io::ioctl_fionread(&socket).unwrap();
        without_the_runtime("three records arrive", |_| unread() == 3 * (5 + 16_384 + 1 + 16));
        for room in [512, 33_000] {
            let (stream, mut spare) = (server.as_portable().unwrap(), vec![0; room]);
            let received = poll_fn(|cx| stream.poll_receive_into(cx, &mut spare)).await;
            assert_eq!(received.unwrap(), room);
        }
    });
}

#[test]
fn bytes_are_plain_only_if_both_sides_ask_for_it() {
    run(async {
        let (tcp, tls): (&[&[u8]], &[&[u8]]) = (&[ALPN_TCP, ALPN_TLS], &[ALPN_TLS]);
        for (offered, accepted, is_plain) in [(tcp, tcp, true), (tcp, tls, false), (tls, tcp, false)] {
            let (client, server) = tls_pair(sockets().await, offered, accepted).await.unwrap();
            for stream in [client, server] {
                assert_eq!(matches!(stream, Stream::Tcp(_)), is_plain);
            }
        }
        assert!(tls_pair(sockets().await, &[ALPN_TCP], tls).await.is_err());
    });
}

#[test]
fn a_refused_client_gets_no_stream_and_is_told_why() {
    run(async {
        let node = node();
        let (client, server) = sockets().await;
        let (connected, _) = tokio::join!(
            tls::connect(client, node.client_config(&[ALPN_TLS], None), server_name()),
            tls::accept::<()>(server, node.server_config(&[ALPN_TLS]), |_| Err(
                "no\nentry".into()
            ))
        );
        assert_eq!(connected.err().unwrap().to_string(), "refused: no\\nentry");
        let (listener, address) = quic_listener(&node);
        let refuse = async {
            let handshake = listener.accept().await.unwrap();
            handshake.complete::<()>(|_| Err("no\nentry".into())).await
        };
        let (connected, _) = tokio::join!(quic_client(&node, address), refuse);
        assert_eq!(connected.unwrap_err().to_string(), "refused: no\\nentry");
    });
}

#[test]
fn a_closed_udp_port_is_noticed_without_a_timeout() {
    run(async {
        // A connected socket receives from its peer alone, so the port is closed for all others and stays this test's.
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        socket.connect(address).unwrap();
        let error = quic_client(&node(), address).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    });
}

/// An agent that is fenced stops its data threads in any order.
#[test]
fn a_moved_stream_can_be_closed_after_the_thread_that_accepted_it_has_ended() {
    let first = tokio::runtime::LocalRuntime::new().unwrap();
    let (pairs, connection) = first.block_on(pairs());
    let (clients, servers): (Vec<_>, Vec<_>) = pairs
        .into_iter()
        .map(|(_, client, server)| (client, server.into_detached().unwrap()))
        .unzip();
    let second = tokio::runtime::LocalRuntime::new().unwrap();
    let mut moved = second.block_on(async {
        let moved = Vec::from_iter(servers.into_iter().map(|attach| attach().unwrap()));
        tokio::task::yield_now().await;
        moved
    });
    drop(first);
    second.block_on(async {
        for server in &mut moved {
            server.abort();
        }
        let quic = moved.last_mut().unwrap();
        assert!(quic.is_closed_by_peer(&mut Context::from_waker(Waker::noop()), true));
    });
    // Without any runtime.
    drop((second, moved, clients, connection));
}
