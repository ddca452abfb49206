//! The transports between the agents of a secure cluster, as [byte streams](weft_block::stream) for NVMe/TCP's PDUs.
//!
//! - [`tls`]: a mutual TLS 1.3 handshake over TCP, followed by TLS records or, if both sides ask for it, by plain bytes
//!   or the ticket for an RDMA connection;
//! - [`quic`]: one connection for an association, and one stream for each queue pair;
//! - [`hello`]: tells a member's handshake from a host's connection on a shared port;
//! - [`probe`]: checks the way to a data port.
//!
//! In TLS 1.3 the client finishes before the server has judged its certificate. So the server states its verdict after
//! every handshake, and the client sends nothing before that. There is no 0-RTT data, which could be replayed.
//!
//! Architecture invariant: this crate never decides who is trusted. Callers supply the rustls configurations and judge
//! the peer's certificate. `docs/design/transports.md` has the reasons for the design.

pub mod hello;
pub mod probe;
pub mod quic;
pub mod tls;

use std::io;

use rustls::pki_types::CertificateDer;

/// ALPN name of PDUs in TLS records.
pub const ALPN_TLS: &[u8] = b"weft-fabric-tls/1";

/// ALPN name of plain PDUs after the TLS handshake.
pub const ALPN_TCP: &[u8] = b"weft-fabric-tcp/1";

/// ALPN name of PDUs in QUIC streams.
pub const ALPN_QUIC: &[u8] = b"weft-fabric-quic/1";

/// ALPN name of a connection that only carries the ticket for one RDMA queue pair.
pub const ALPN_RDMA: &[u8] = b"weft-fabric-rdma/1";

/// The certificates that a client presented, if any.
pub type PeerCertificates<'a> = Option<&'a [CertificateDer<'static>]>;

/// Longest reason for a refusal that a client reads.
const REASON_BYTES_MAX: usize = 256;

/// The error of a handshake whose client the server has refused, on both sides.
fn refused(reason: &[u8]) -> io::Error {
    let reason = String::from_utf8_lossy(&reason[..reason.len().min(REASON_BYTES_MAX)]);
    let message = format!("refused: {}", reason.escape_debug());
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}
