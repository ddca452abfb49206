//! Receive buffers, shared by all connections of a thread.
//!
//! A connection needs one only while something comes. Were each to keep its own, thousands of idle connections would hold
//! a third of a MiB apiece, and busy ones would take turns in reading into memory that has left the processor's caches.

use std::cell::RefCell;

use weft_buffer::{BUFFER_ALIGN, BytesMut};

/// Buffers kept for whoever is next. A guess: one is enough for all connections that give back what they have received at
/// once, and a queue of 128 blocks that are held while others come takes two or three more.
const KEPT_MAX: usize = 16;

thread_local! {
    /// The one that was given back last is the last.
    static KEPT: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// An empty buffer with room for so many bytes: the last one that was given back and of which nothing is lent any more, or
/// that has room for `least` beside what is.
pub(super) fn take(bytes: usize, least: usize) -> BytesMut {
    let kept = KEPT.with_borrow_mut(|kept| {
        let has_room = |buffer: &mut BytesMut| buffer.try_reclaim(bytes) || buffer.capacity() >= least;
        let found = kept.iter_mut().rposition(has_room);
        found.map(|at| kept.remove(at))
    });
    // With room for the beginning of a PDU that the next read ends: what was all given back is filled from its start
    // again.
    kept.unwrap_or_else(|| BytesMut::with_capacity((bytes + bytes / 4).next_multiple_of(BUFFER_ALIGN)))
}

/// Gives a buffer back. Parts of it may still be lent.
pub(super) fn give(mut buffer: BytesMut) {
    if buffer.capacity() == 0 {
        return;
    }
    buffer.clear();
    KEPT.with_borrow_mut(|kept| {
        if kept.len() == KEPT_MAX {
            kept.remove(0);
        }
        kept.push(buffer);
    });
}
