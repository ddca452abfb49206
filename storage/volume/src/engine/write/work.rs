//! Queued work: blocks and zero records, and the operations that they belong to.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll};

use weft_block::BlockError;
use weft_block::reply::Oneshot;
use weft_buffer::{Bytes, Shared};
use weft_proto::band::RootPointer;
use weft_proto::id::{Sequence, StripeNumber};
use weft_proto::units::{Lba, LbaRange};

use crate::band::BandState;
use crate::engine::compaction::LiveBlock;
use crate::entry::MapEntry;

/// Blocks from which a host write may bypass the fast tier: 128 KiB, the largest command of many hosts.
const LARGE_PARTS: usize = 32;

/// How the stripes that hold only an operation's blocks go to their drives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delivery {
    /// Like the stripes of hosts.
    Direct,
    /// As background commands.
    Yielding,
    /// As background commands, of which each waits for the one before.
    ShardByShard,
}

/// An operation of a host, recovery or compaction. It completes once all its parts are durable and in the map.
pub(crate) struct Op {
    remaining: Cell<usize>,
    /// A part was refused for lack of space.
    refused: Cell<bool>,
    /// It has at least [`LARGE_PARTS`] parts.
    is_large: bool,
    /// Its copies must not wait for others to fill their segment.
    is_flushed: Cell<bool>,
    /// A part is in a stripe, and so may be on the drives.
    is_sent: Cell<bool>,
    pub(crate) delivery: Cell<Delivery>,
    reply: Oneshot<Result<(), BlockError>>,
}

impl Op {
    /// Creates an operation of `parts` parts. With no parts it is already complete.
    pub(crate) fn new(parts: usize) -> Shared<Self> {
        let op = Shared::new(Self {
            remaining: Cell::new(parts),
            refused: Cell::new(false),
            is_large: parts >= LARGE_PARTS,
            is_flushed: Cell::new(false),
            is_sent: Cell::new(false),
            delivery: Cell::new(Delivery::Direct),
            reply: Oneshot::default(),
        });
        if parts == 0 {
            op.reply.complete(Ok(()));
        }
        op
    }

    /// Waits for the result. Supports one waiter.
    pub(crate) async fn wait(&self) -> Result<(), BlockError> {
        self.reply.wait().await
    }

    /// Has its queued copies written now, with padding if necessary. The caller wakes the append loop.
    pub(crate) fn flush(&self) {
        self.is_flushed.set(true);
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.is_flushed.get()
    }

    pub(crate) fn note_sent(&self) {
        self.is_sent.set(true);
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.is_sent.get()
    }

    pub(crate) fn poll_result(&self, context: &mut Context<'_>) -> Poll<Result<(), BlockError>> {
        self.reply.poll(context)
    }

    /// Records that a part is durable and visible.
    pub(crate) fn part_done(&self) {
        let remaining = self.remaining.get() - 1;
        self.remaining.set(remaining);
        if remaining == 0 {
            let refused = self.refused.get().then_some(BlockError::CapacityExceeded);
            self.reply.complete(refused.map_or(Ok(()), Err));
        }
    }

    /// Records that a part will not be written. The first error becomes the result. An error with an unknown outcome
    /// completes the operation at once. Capacity Exceeded promises that nothing takes effect later, so it waits for all
    /// other parts.
    pub(crate) fn fail(&self, error: BlockError) {
        if error == BlockError::CapacityExceeded {
            self.refused.set(true);
            self.part_done();
        } else {
            self.reply.complete(Err(error));
        }
    }
}

/// Map blocks that were appended together.
pub(crate) struct PageAppend {
    entries: Vec<Cell<Option<MapEntry>>>,
    remaining: Cell<usize>,
    reply: Oneshot<Result<Vec<MapEntry>, BlockError>>,
    /// Pins the bands that hold written blocks, because the map counts the blocks only once all are written.
    pins: RefCell<Vec<Rc<()>>>,
}

impl PageAppend {
    pub(crate) fn new(blocks: usize) -> Rc<Self> {
        let reply = Oneshot::default();
        if blocks == 0 {
            reply.complete(Ok(Vec::new()));
        }
        Rc::new(Self {
            entries: vec![Cell::new(None); blocks],
            remaining: Cell::new(blocks),
            reply,
            pins: RefCell::default(),
        })
    }

    /// Waits for the locations of the blocks. None of their bands is freed before the caller has the result.
    pub(crate) async fn locations(self: Rc<Self>) -> Result<Vec<MapEntry>, BlockError> {
        self.reply.wait().await
    }

    fn done(&self, index: usize, entry: MapEntry, band: &BandState) {
        self.pins.borrow_mut().push(Rc::clone(&band.pin));
        self.entries[index].set(Some(entry));
        let remaining = self.remaining.get() - 1;
        self.remaining.set(remaining);
        if remaining == 0 {
            self.reply
                .complete(Ok(self.entries.iter().filter_map(Cell::get).collect()));
        }
    }
}

/// The originator of a block.
#[derive(Clone)]
pub(crate) enum Target {
    /// The host, or recovery.
    Host(Shared<Op>),
    /// The page map.
    Page(Rc<PageAppend>, usize),
    /// Compaction or repair. Behind a pointer, because it is larger than all the rest of a queued host block.
    Copy(Rc<LiveBlock>),
    /// A root. It is not re-appended if its stripe is abandoned: the checkpoint writes another one.
    Root(Rc<Oneshot<Result<RootPointer, BlockError>>>),
}

impl Target {
    /// Whether the block is a superseded copy, which need not be written.
    pub(crate) fn is_superseded(&self) -> bool {
        matches!(self, Self::Copy(live) if live.copy.is_superseded())
    }

    /// Reports to the originator that the block will not be written.
    pub(crate) fn fail(&self, error: BlockError) {
        match self {
            Self::Host(op) => op.fail(error),
            Self::Page(append, _) => append.reply.complete(Err(error)),
            Self::Copy(live) => live.copy.fail(error),
            Self::Root(reply) => reply.complete(Err(error)),
        }
    }

    pub(crate) fn page_done(&self, entry: MapEntry, band: &BandState) {
        if let Self::Page(append, index) = self {
            append.done(*index, entry, band);
        }
    }
}

/// An abandoned stripe. It is closed once each of its parts is in a complete stripe.
pub(crate) struct Abandoned {
    pub(crate) number: StripeNumber,
    pub(crate) band: Rc<BandState>,
    pub(crate) remaining: Cell<usize>,
}

/// A block to be written.
pub(crate) struct BlockWork {
    pub(crate) lba: Lba,
    pub(crate) sequence: Sequence,
    pub(crate) crc: u32,
    pub(crate) data: Bytes,
    pub(crate) target: Target,
    /// Abandoned stripes that held the block. Usually empty.
    pub(crate) abandoned_in: Vec<Rc<Abandoned>>,
}

impl BlockWork {
    /// Returns how the block may go to the drives. A block of an abandoned stripe keeps that stripe open, and so is urgent.
    pub(super) fn delivery(&self) -> Delivery {
        match &self.target {
            _ if !self.abandoned_in.is_empty() => Delivery::Direct,
            Target::Host(op) => op.delivery.get(),
            Target::Copy(live) => live.copy.delivery(),
            Target::Page(..) | Target::Root(_) => Delivery::Direct,
        }
    }
}

/// A range to be zeroed.
pub(crate) struct ZeroWork {
    pub(crate) range: LbaRange,
    pub(crate) sequence: Sequence,
    pub(crate) op: Shared<Op>,
    pub(crate) abandoned_in: Vec<Rc<Abandoned>>,
}

/// One entry of a queue.
pub(crate) enum Work {
    Block(BlockWork),
    Zeroes(ZeroWork),
}

impl Work {
    /// Whether the work comes from an abandoned stripe, which stays open until the work is written again.
    pub(crate) fn is_reappend(&self) -> bool {
        match self {
            Self::Block(block) => !block.abandoned_in.is_empty(),
            Self::Zeroes(zeroes) => !zeroes.abandoned_in.is_empty(),
        }
    }

    pub(super) fn sequence(&self) -> Sequence {
        match self {
            Self::Block(block) => block.sequence,
            Self::Zeroes(zeroes) => zeroes.sequence,
        }
    }

    /// Whether the work is part of a large host command.
    pub(super) fn is_large(&self) -> bool {
        match self {
            Self::Block(block) => matches!(&block.target, Target::Host(op) if op.is_large),
            Self::Zeroes(zeroes) => zeroes.op.is_large,
        }
    }

    /// Returns the stored length of a block, or `None` for a zero record.
    pub(super) fn length(&self) -> Option<usize> {
        match self {
            Self::Block(block) => Some(block.data.len()),
            Self::Zeroes(_) => None,
        }
    }

    /// Reports to the originator that the work will not be written.
    pub(crate) fn fail(&self, error: BlockError) {
        match self {
            Self::Block(block) => block.target.fail(error),
            Self::Zeroes(zeroes) => zeroes.op.fail(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn a_write_refused_for_space_completes_after_its_other_parts() {
        let op = Op::new(3);
        op.part_done();
        op.fail(BlockError::CapacityExceeded);
        assert_eq!(op.wait().now_or_never(), None, "a part is in flight and may land");
        op.part_done();
        assert_eq!(op.wait().now_or_never(), Some(Err(BlockError::CapacityExceeded)));
    }

    #[test]
    fn an_error_of_unknown_outcome_completes_the_operation_at_once() {
        let op = Op::new(2);
        op.fail(BlockError::NotReady);
        assert_eq!(op.wait().now_or_never(), Some(Err(BlockError::NotReady)));
    }
}
