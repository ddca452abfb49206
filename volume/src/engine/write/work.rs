//! What waits to be written: blocks and zero records, and what each is for.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use weft_block::BlockError;
use weft_buffer::{Bytes, Shared};
use weft_proto::band::RootPointer;
use weft_proto::id::{Sequence, StripeNumber};
use weft_proto::units::{Lba, LbaRange};

use super::copies::Live;
use crate::band::BandState;
use crate::entry::MapEntry;
use crate::sync::Reply;

/// One operation of the host, of recovery or of compaction: answered once all its parts are durable and in the map.
pub(crate) struct Op {
    remaining: Cell<usize>,
    /// A part was refused for want of space.
    refused: Cell<bool>,
    reply: Reply<Result<(), BlockError>>,
}

impl Op {
    /// Of `parts` parts. One without parts is done at once.
    pub(crate) fn new(parts: usize) -> Shared<Self> {
        let op = Shared::new(Self {
            remaining: Cell::new(parts),
            refused: Cell::new(false),
            reply: Reply::default(),
        });
        if parts == 0 {
            op.reply.give(Ok(()));
        }
        op
    }

    /// Waits for the answer. One waiter only.
    pub(crate) async fn answer(&self) -> Result<(), BlockError> {
        poll_fn(|context| self.poll_answer(context)).await
    }

    pub(crate) fn poll_answer(&self, context: &mut Context<'_>) -> Poll<Result<(), BlockError>> {
        self.reply.poll(context)
    }

    /// A part is durable and visible.
    pub(crate) fn part_done(&self) {
        let remaining = self.remaining.get() - 1;
        self.remaining.set(remaining);
        if remaining == 0 {
            let refused = self.refused.get().then_some(BlockError::CapacityExceeded);
            self.reply.give(refused.map_or(Ok(()), Err));
        }
    }

    /// A part will not be written. The first error is the answer: at once where the outcome is open anyway, and only
    /// when every other part has ended where the answer promises that nothing takes effect after it.
    pub(crate) fn fail(&self, error: BlockError) {
        if error == BlockError::CapacityExceeded {
            self.refused.set(true);
            self.part_done();
        } else {
            self.reply.give(Err(error));
        }
    }
}

/// Map blocks that were appended together.
pub(crate) struct PageAppend {
    pub(crate) entries: Vec<Cell<Option<MapEntry>>>,
    remaining: Cell<usize>,
    reply: Rc<Reply<Result<Vec<MapEntry>, BlockError>>>,
    /// Of the bands that blocks are in already: the map counts them when it has heard of all.
    pins: RefCell<Vec<Rc<()>>>,
}

impl PageAppend {
    pub(crate) fn new(blocks: usize) -> Rc<Self> {
        let reply = Reply::new();
        if blocks == 0 {
            reply.give(Ok(Vec::new()));
        }
        Rc::new(Self {
            entries: vec![Cell::new(None); blocks],
            remaining: Cell::new(blocks),
            reply,
            pins: RefCell::default(),
        })
    }

    /// Where the blocks are. None of their bands is freed before the answer is taken.
    pub(crate) async fn places(self: Rc<Self>) -> Result<Vec<MapEntry>, BlockError> {
        self.reply.wait().await
    }

    fn done(&self, index: usize, entry: MapEntry, band: &BandState) {
        self.pins.borrow_mut().push(Rc::clone(&band.pin));
        self.entries[index].set(Some(entry));
        let remaining = self.remaining.get() - 1;
        self.remaining.set(remaining);
        if remaining == 0 {
            self.reply
                .give(Ok(self.entries.iter().filter_map(Cell::get).collect()));
        }
    }
}

/// Whom a block belongs to.
#[derive(Clone)]
pub(crate) enum Target {
    /// The host, or recovery.
    Host(Shared<Op>),
    /// The page map.
    Page(Rc<PageAppend>, usize),
    /// Compaction or repair. Held apart: it is larger than all else that a host's block takes along.
    Copy(Rc<Live>),
    /// A root. Not re-appended when its stripe is abandoned: the checkpoint writes another one.
    Root(Rc<Reply<Result<RootPointer, BlockError>>>),
}

impl Target {
    /// Whether it need not be written any more.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self, Self::Copy(live) if live.copy.is_dead())
    }

    /// It will never be written.
    pub(crate) fn fail(&self, error: BlockError) {
        match self {
            Self::Host(op) => op.fail(error),
            Self::Page(append, _) => append.reply.give(Err(error)),
            Self::Copy(live) => live.copy.group.borrow().fail(error),
            Self::Root(reply) => reply.give(Err(error)),
        }
    }

    pub(crate) fn page_done(&self, entry: MapEntry, band: &BandState) {
        if let Self::Page(append, index) = self {
            append.done(*index, entry, band);
        }
    }
}

/// An abandoned stripe: closed when each of its parts is in a stripe that is.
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
    /// Stripes it was in before. Empty but for the unlucky.
    pub(crate) was_in: Vec<Rc<Abandoned>>,
}

/// A range to be zeroed.
pub(crate) struct ZeroWork {
    pub(crate) range: LbaRange,
    pub(crate) sequence: Sequence,
    pub(crate) op: Shared<Op>,
    pub(crate) was_in: Vec<Rc<Abandoned>>,
}

/// One entry of a queue.
pub(crate) enum Work {
    Block(BlockWork),
    Zeroes(ZeroWork),
}

impl Work {
    /// Whether it was in a stripe before, which stays open until it is in another one.
    pub(crate) fn is_promised(&self) -> bool {
        match self {
            Self::Block(block) => !block.was_in.is_empty(),
            Self::Zeroes(zeroes) => !zeroes.was_in.is_empty(),
        }
    }

    /// It will never be written.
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
    fn a_write_that_is_refused_for_space_is_answered_when_its_other_parts_have_ended() {
        let op = Op::new(3);
        op.part_done();
        op.fail(BlockError::CapacityExceeded);
        assert_eq!(
            op.answer().now_or_never(),
            None,
            "a part is in flight and may land"
        );
        op.part_done();
        assert_eq!(
            op.answer().now_or_never(),
            Some(Err(BlockError::CapacityExceeded))
        );
    }

    #[test]
    fn an_error_of_unknown_outcome_is_answered_at_once() {
        let op = Op::new(2);
        op.fail(BlockError::NotReady);
        assert_eq!(op.answer().now_or_never(), Some(Err(BlockError::NotReady)));
    }
}
