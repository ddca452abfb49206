//! Receives long PDUs without copying them.
//!
//! A read into a shared buffer takes whatever the socket holds. The PDU that it cuts off has to be moved, and the data of the
//! others is not aligned for a drive. So while long PDUs arrive, each read ends just after the next header, and the data goes
//! into an aligned buffer of its own. That costs up to one more read for each PDU.

use weft_buffer::{BUFFER_ALIGN, BytesMut};

use super::{Direction, Frame, Framer};

/// Data of a long PDU. Copying that much takes longer than a read of the socket.
const LONG_BYTES: usize = 32 << 10;

/// What a read takes beyond a long PDU: the next header, and a few responses or commands before it.
const LOOKAHEAD_BYTES: usize = 512;

/// Short PDUs in a row after which no long one is expected any more.
const SHORT_PDUS_MAX: u8 = 4;

impl<D: Direction> Framer<D> {
    /// As [`Framer::buffer`], for a caller that appends only what fits. There is always room, but it may be far less than
    /// `bytes`.
    #[inline]
    pub fn socket_buffer(&mut self, bytes: usize) -> &mut BytesMut {
        let received = self.received.len();
        match self.peek().and_then(|common| self.check_common(&common).ok()) {
            Some(frame) if frame.data_len >= LONG_BYTES => {
                let end = frame.plen.max(received);
                if self.received.capacity() <= end {
                    self.move_to_private(frame.data_start, end + LOOKAHEAD_BYTES);
                }
            }
            None if self.short_pdus < SHORT_PDUS_MAX => {
                if !self.is_private || self.received.spare().is_empty() {
                    self.move_to_private(0, received + LOOKAHEAD_BYTES);
                }
            }
            _ => return self.buffer(bytes),
        }
        &mut self.received
    }

    /// Goes on in a buffer of exactly `capacity` bytes, of which the one at `aligned` is aligned for direct I/O.
    fn move_to_private(&mut self, aligned: usize, capacity: usize) {
        let mut next = BytesMut::with_capacity(aligned.wrapping_neg() % BUFFER_ALIGN + capacity);
        next.align(aligned, capacity);
        self.move_to(next, true);
    }

    #[inline]
    pub(super) fn count_pdu(&mut self, frame: &Frame) {
        self.short_pdus = match frame.data_len {
            LONG_BYTES.. => 0,
            _ => self.short_pdus.saturating_add(1),
        };
    }
}
