//! Probes of a node's data port, which tell a closed port, a silent agent and lost large frames apart.
//!
//! A probe is a marker, followed by padding if it is a long one. The agent reads it all and returns one byte. It needs no
//! certificate, since it reveals and changes nothing.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// No PDU and no TLS record begins like these.
const SHORT: &[u8; 8] = b"WEFTPING";
const LONG: &[u8; 8] = b"WEFTLONG";
/// More than one jumbo frame, and less than TCP's initial window of standard frames.
const LONG_BYTES: usize = 10_000;
const BULK: &[u8; 8] = b"WEFTBULK";
/// The length of a probe that measures bandwidth: a quarter of a second at 1 Gb/s.
pub const BULK_BYTES: usize = 32 << 20;
/// The bytes of a probe that are read or written at a time.
const BUFFER_BYTES: usize = 256 << 10;
const REPLY: u8 = b'W';

/// Sends a probe, and waits for its reply.
pub async fn send(socket: &mut TcpStream, is_long: bool) -> io::Result<()> {
    let (marker, bytes) = if is_long {
        (LONG, LONG_BYTES)
    } else {
        (SHORT, SHORT.len())
    };
    send_padded(socket, marker, bytes).await
}

/// Sends a probe of [`BULK_BYTES`], and waits for its reply.
pub async fn send_bulk(socket: &mut TcpStream) -> io::Result<()> {
    send_padded(socket, BULK, BULK_BYTES).await
}

async fn send_padded(socket: &mut TcpStream, marker: &[u8; 8], bytes: usize) -> io::Result<()> {
    let mut buffer = vec![0; bytes.min(BUFFER_BYTES)];
    buffer[..marker.len()].copy_from_slice(marker);
    socket.set_nodelay(true)?;
    for _ in 0..bytes / buffer.len() {
        socket.write_all(&buffer).await?;
    }
    match socket.read_u8().await? {
        REPLY => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Replies if the peer has sent a probe, and returns whether it has. Otherwise all bytes stay in the socket.
pub async fn reply(socket: &mut TcpStream) -> io::Result<bool> {
    let mut marker = [0; 8];
    socket.peek(&mut marker).await?;
    let bytes = match &marker {
        SHORT => SHORT.len(),
        LONG => LONG_BYTES,
        BULK => BULK_BYTES,
        _ => return Ok(false),
    };
    let mut buffer = vec![0; bytes.min(BUFFER_BYTES)];
    for _ in 0..bytes / buffer.len() {
        socket.read_exact(&mut buffer).await?;
        // The caller's thread also serves hosts.
        tokio::task::yield_now().await;
    }
    socket.write_u8(REPLY).await?;
    Ok(true)
}
