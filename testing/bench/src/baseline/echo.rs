//! The baseline of a target: an echo server that transfers the same bytes and does nothing else. This module uses plain
//! sockets, and `echo_uring` uses io_uring.
//!
//! Reads are served from a table as large as the area under test, at the requested offset, so the baseline has the same
//! cache misses as the target. Written data is received and dropped.
//!
//! The server parses only the length of a request and whether it is a read. It batches like the target and polls while
//! it is measured. Between its windows it sleeps, so that it takes no CPU time from the subject.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{JoinHandle, Thread};

use weft_block::huge::HugeMemory;
use weft_buffer::Bytes;

use crate::baseline::echo_common::{Signals, response};
use crate::baseline::echo_uring;
use crate::load::payload::noise_in_huge_pages;
use crate::load::wire::{Incoming, Outgoing};
use crate::machine::Cores;

/// How an echo server does its network I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    /// One read and one vectored write per connection: best for a few busy connections.
    Sockets,
    /// One system call for all connections: best for many connections with little traffic each.
    Ring,
}

/// The data that reads return. Several echo servers can share one table.
#[derive(Clone)]
pub(crate) struct Table(Arc<HugeMemory>);

impl Table {
    /// Allocates `bytes` and touches every page.
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(noise_in_huge_pages(bytes)))
    }
}

impl AsRef<[u8]> for Table {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A running echo server for one set of connections.
pub(crate) struct Echo {
    pub(crate) address: SocketAddr,
    signals: Signals,
    thread: Thread,
    join: Option<JoinHandle<()>>,
}

impl Echo {
    /// Starts a server for `connections` connections, which must all be made before it is first activated.
    pub(crate) fn start(
        cores: Cores,
        backend: Backend,
        connections: usize,
        table: Table,
    ) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let signals = Signals::default();
        let thread_signals = signals.clone();
        let join = std::thread::Builder::new().name("echo".into()).spawn(move || {
            // An error closes the connections, which the load generator reports.
            let _ = serve(
                cores,
                &listener,
                backend,
                connections,
                &Bytes::from_owner(table),
                &thread_signals,
            );
        })?;
        Ok(Self {
            address,
            signals,
            thread: join.thread().clone(),
            join: Some(join),
        })
    }

    /// Makes the server poll, or sleep.
    pub(crate) fn set_active(&self, active: bool) {
        self.signals.set_active(active);
        self.thread.unpark();
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.signals.end();
        self.thread.unpark();
        if let Some(join) = self.join.take() {
            // If the thread panicked, the load generator has already reported it.
            let _ = join.join();
        }
    }
}

struct Peer {
    stream: TcpStream,
    incoming: Incoming,
    outgoing: Outgoing,
}

fn serve(
    cores: Cores,
    listener: &TcpListener,
    backend: Backend,
    connections: usize,
    table: &Bytes,
    signals: &Signals,
) -> anyhow::Result<()> {
    cores.pin_to_subject()?;
    let mut streams = Vec::new();
    for _ in 0..connections {
        let (stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        streams.push(stream);
    }
    match backend {
        Backend::Sockets => serve_sockets(streams, table, signals),
        Backend::Ring => echo_uring::serve(streams, table, signals),
    }
}

fn serve_sockets(streams: Vec<TcpStream>, table: &Bytes, signals: &Signals) -> anyhow::Result<()> {
    let mut peers = Vec::new();
    for stream in streams {
        stream.set_nonblocking(true)?;
        peers.push(Peer {
            stream,
            incoming: Incoming::new(),
            outgoing: Outgoing::new(table.clone()),
        });
    }
    while signals.wait() {
        for peer in &mut peers {
            if peer.incoming.read(&peer.stream)? {
                while let Some(request) = peer.incoming.next_pdu() {
                    let (header, data) = response(&request);
                    peer.outgoing.push(&header, data.start, data.len());
                }
            }
            if !peer.outgoing.is_empty() {
                peer.outgoing.flush(&peer.stream)?;
            }
        }
    }
    Ok(())
}
