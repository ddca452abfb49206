//! Moves the contents of volumes in and out of a cluster, for the command line and the management API: raw images
//! ([`import`], [`export`]) and [`backup`]s.
//!
//! Nothing is left half done under its final name. The futures are not `Send`.

pub mod backup;
pub mod export;
pub mod import;

/// Learns how a transfer is going.
pub trait Observer {
    /// The transfer has reached `position` of `total` bytes.
    fn progress(&self, position: u64, total: Option<u64>);

    /// The user should know of `message`.
    fn note(&self, message: &str);
}

/// Reads or writes in flight.
const DEPTH: usize = 8;

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROES.len())
        .all(|part| *part == ZEROES[..part.len()])
}
