//! The echo server on io_uring, which is the baseline for many connections with little traffic each. One system call
//! submits all responses and collects all requests.
//!
//! Responses are copied into one buffer, which at 4 KiB is cheaper than a vectored send. The server polls the ring
//! while it is measured, so that no request waits for a thread to wake up.

#![allow(
    unsafe_code,
    reason = "io_uring entries point into the buffers of this module"
)]

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd as _;

use anyhow::ensure;
use io_uring::{IoUring, opcode, squeue, types};

use crate::baseline::echo_common::{Signals, response};
use crate::load::wire::Incoming;

/// Size of the ring. It must exceed two entries per connection.
const ENTRIES: u32 = 256;

struct Peer {
    stream: TcpStream,
    incoming: Incoming,
    receiving: bool,
    /// The buffer that the kernel is sending. `sent` counts the bytes that are done.
    sending: Vec<u8>,
    sent: usize,
    /// Responses to send next.
    responses: Vec<u8>,
}

/// Which of a connection's two operations has completed.
const RECEIVED: u64 = 0;
const SENT: u64 = 1;

/// Serves the connections until `signals` says to exit.
pub(crate) fn serve(streams: Vec<TcpStream>, table: &[u8], signals: &Signals) -> anyhow::Result<()> {
    ensure!(
        2 * streams.len() < ENTRIES as usize,
        "too many connections for the ring"
    );
    let mut ring = IoUring::builder()
        .setup_coop_taskrun()
        .setup_single_issuer()
        .build(ENTRIES)?;
    let mut peers: Vec<Peer> = streams
        .into_iter()
        .map(|stream| Peer {
            stream,
            incoming: Incoming::new(),
            receiving: false,
            sending: Vec::new(),
            sent: 0,
            responses: Vec::new(),
        })
        .collect();
    let served =
        serve_peers(&mut ring, &mut peers, table, signals).and_then(|()| drain(&mut ring, &mut peers));
    if served.is_err() {
        // The kernel may still write into the peers' buffers.
        std::mem::forget(peers);
    }
    Ok(served?)
}

fn serve_peers(ring: &mut IoUring, peers: &mut [Peer], table: &[u8], signals: &Signals) -> io::Result<()> {
    while signals.wait() {
        for (index, peer) in peers.iter_mut().enumerate() {
            for entry in [peer.receive(), peer.send()].into_iter().flatten() {
                push(ring, entry, index)?;
            }
        }
        // Does not block: pending completions are posted when the system call returns.
        ring.submit_and_wait(0)?;
        reap(ring, peers, table)?;
    }
    Ok(())
}

/// Shuts the connections down and waits until the kernel has released their buffers.
fn drain(ring: &mut IoUring, peers: &mut [Peer]) -> io::Result<()> {
    for peer in peers.iter() {
        // It may be closed already.
        let _ = peer.stream.shutdown(Shutdown::Both);
    }
    while peers
        .iter()
        .any(|peer| peer.receiving || !peer.sending.is_empty())
    {
        ring.submit_and_wait(1)?;
        for (user_data, _) in completions(ring) {
            let peer = &mut peers[(user_data >> 1) as usize];
            match user_data & 1 {
                RECEIVED => peer.receiving = false,
                _ => peer.sending.clear(),
            }
        }
    }
    Ok(())
}

fn push(ring: &mut IoUring, (operation, entry): (u64, squeue::Entry), index: usize) -> io::Result<()> {
    let entry = entry.user_data((index as u64) << 1 | operation);
    // SAFETY: the entry points into a buffer of a peer, which is neither moved nor freed before its completion was
    // seen: `receiving` and `sending` say that the kernel has it, and `serve` leaks the peers after an error.
    unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)
}

fn completions(ring: &mut IoUring) -> Vec<(u64, i32)> {
    ring.completion()
        .map(|completion| (completion.user_data(), completion.result()))
        .collect()
}

fn reap(ring: &mut IoUring, peers: &mut [Peer], table: &[u8]) -> io::Result<()> {
    for completion in ring.completion() {
        let peer = &mut peers[(completion.user_data() >> 1) as usize];
        let bytes = match completion.result() {
            ended @ ..=0 => {
                // A result of 0 is a receive on a closed connection. The kernel has released this buffer, but may still
                // use the others, so the caller leaks them.
                return Err(io::Error::from_raw_os_error(-ended));
            }
            bytes => bytes as usize,
        };
        if completion.user_data() & 1 == RECEIVED {
            peer.receiving = false;
            peer.incoming.received(bytes);
            while let Some(request) = peer.incoming.next_pdu() {
                let (header, data) = response(&request);
                peer.responses.extend_from_slice(&header);
                peer.responses.extend_from_slice(&table[data]);
            }
        } else {
            peer.sent += bytes;
            if peer.sent == peer.sending.len() {
                peer.sending.clear();
            } else {
                // After a short send, the remainder goes out first.
                peer.sending.drain(..peer.sent);
                let next = std::mem::take(&mut peer.responses);
                peer.responses = std::mem::take(&mut peer.sending);
                peer.responses.extend_from_slice(&next);
            }
            peer.sent = 0;
        }
    }
    Ok(())
}

impl Peer {
    fn receive(&mut self) -> Option<(u64, squeue::Entry)> {
        if self.receiving {
            return None;
        }
        self.receiving = true;
        let space = self.incoming.space();
        let socket = types::Fd(self.stream.as_raw_fd());
        let entry = opcode::Recv::new(socket, space.as_mut_ptr(), space.len() as u32).build();
        Some((RECEIVED, entry))
    }

    fn send(&mut self) -> Option<(u64, squeue::Entry)> {
        if !self.sending.is_empty() || self.responses.is_empty() {
            return None;
        }
        std::mem::swap(&mut self.sending, &mut self.responses);
        let socket = types::Fd(self.stream.as_raw_fd());
        let entry = opcode::Send::new(socket, self.sending.as_ptr(), self.sending.len() as u32).build();
        Some((SENT, entry))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_buffer::Bytes;

    use crate::baseline::echo::{Backend, Echo, Table};
    use crate::fixture::target::random;
    use crate::load::host::Host;
    use crate::machine::Cores;

    #[test]
    fn the_socket_echo_completes_reads_and_writes() {
        completes_reads_and_writes(Backend::Sockets);
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn the_ring_echo_completes_reads_and_writes() {
        completes_reads_and_writes(Backend::Ring);
    }

    fn completes_reads_and_writes(backend: Backend) {
        let payload: Bytes = vec![3; 128 << 10].into();
        let workload = |depth| random(50, depth);
        let table = Table::new((workload(1).area.1 * 4096) as usize);
        let echo = Echo::start(Cores::unpinned(), backend, 4, table).unwrap();
        let mut host = Host::to_echo(echo.address, 4, &payload).unwrap();
        echo.set_active(true);
        for depth in [1, 32] {
            let window = host.run(&workload(depth), Duration::from_millis(1)).unwrap();
            assert!(window.latency.count() > 0, "{backend:?} {depth}");
        }
    }
}
