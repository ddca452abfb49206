//! Moves a connection to another thread, once its Connect has said which subsystem it is for.
//!
//! The new thread parses all bytes again from the start, and drops the replies that have been sent already. So nothing of a
//! queue pair has to cross threads but its stream.

use weft_block::stream::Detached;

/// A connection that sends more before its Connect is not moved. An ICReq and a Connect take 1,224 bytes.
const RECEIVED_BYTES_MAX: usize = 16 << 10;

/// What a connection has exchanged before its first command.
#[derive(Default)]
pub(crate) struct Prelude {
    pub(super) received: Vec<u8>,
    pub(super) sent_bytes: usize,
}

/// A connection on its way to another thread.
pub struct MovedConnection {
    pub(crate) stream: Detached,
    pub(crate) prelude: Prelude,
}

impl Prelude {
    /// Returns it with `bytes` added, or `None` if that would be too much.
    pub(super) fn with_received(mut self, bytes: &[u8]) -> Option<Self> {
        (self.received.len() + bytes.len() <= RECEIVED_BYTES_MAX).then(|| {
            self.received.extend_from_slice(bytes);
            self
        })
    }
}
