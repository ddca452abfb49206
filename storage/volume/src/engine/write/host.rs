//! Queues host writes, and acknowledges them once they are durable and the lease is valid.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;
use weft_block::{BlockError, Io};
use weft_buffer::{Bytes, Shared};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::Sequence;
use weft_proto::units::{Lba, LbaRange};

use super::cut::enqueue_or_hold;
use super::work::{BlockWork, Delivery, Op, Target, Work, ZeroWork};
use super::{next_sequence, preparation};
use crate::engine::lease;
use crate::engine::shared::{Core, ZERO_BLOCK};
use crate::seams::Timestamp;

/// One part of a host command.
pub(crate) enum Part {
    Block(Lba, Bytes),
    Zeroes(LbaRange),
}

impl Part {
    /// Returns the part for one block: a zero record if the block is all zeroes.
    pub(crate) fn of(lba: Lba, block: Bytes) -> Self {
        if block[..] == ZERO_BLOCK {
            Self::Zeroes(LbaRange { start: lba, count: 1 })
        } else {
            Self::Block(lba, block)
        }
    }
}

fn count_write(core: &Core, user_bytes: u64, arrived: Timestamp, now: Timestamp) {
    core.write.group_commit.acknowledged();
    let counters = &core.counters;
    counters.user_bytes.add(user_bytes);
    let latency = now.since(arrived);
    if user_bytes > 0 {
        counters.writes.record(latency);
        core.scheduler.note_completion(now, latency);
    } else {
        counters.zeroes.record(latency);
    }
}

/// Queues the parts of one host command, which carries `user_bytes` of data. Sequences are assigned here, so
/// overlapping writes take effect in order of arrival.
pub(crate) fn submit<P>(core: &Rc<Core>, user_bytes: u64, parts: P) -> Io<()>
where
    P: IntoIterator<Item = Part, IntoIter: ExactSizeIterator>,
{
    if !core.takes_commands() {
        return Io::ready(Err(BlockError::NotReady));
    }
    let parts = parts.into_iter();
    if parts.len() == 0 {
        return Io::ready(Ok(()));
    }
    let arrived = core.deps.env.recent();
    if user_bytes > 0 {
        core.scheduler.note_arrival(arrived, user_bytes);
    }
    core.write.group_commit.arrived();
    let op = Op::new(parts.len());
    if core.scheduler.current().is_some() {
        op.delivery.set(Delivery::Yielding);
    }
    let is_prepared_later = preparation::takes(core, parts.len());
    for part in parts {
        let sequence = next_sequence(core);
        if planted(Bug::TrimInMemoryOnly)
            && let Part::Zeroes(range) = part
        {
            core.map().zero_range(range, sequence);
            op.part_done();
            continue;
        }
        if matches!(part, Part::Zeroes(_)) {
            core.checkpoint.zero_record_queued(sequence);
        }
        let mut work = part_to_work(part, sequence, &op);
        if is_prepared_later {
            preparation::add(core, work);
        } else {
            preparation::prepare(core, &mut work);
            enqueue_or_hold(core, work);
        }
    }
    Io::running(WriteCompletion::Waiting {
        core: Rc::clone(core),
        op,
        user_bytes,
        arrived,
    })
}

/// Returns work whose block is still to be [prepared](preparation).
fn part_to_work(part: Part, sequence: Sequence, op: &Shared<Op>) -> Work {
    match part {
        Part::Block(lba, data) => Work::Block(BlockWork {
            lba,
            sequence,
            crc: 0,
            data,
            target: Target::Host(Shared::clone(op)),
            abandoned_in: Vec::new(),
        }),
        Part::Zeroes(range) => Work::Zeroes(ZeroWork {
            range,
            sequence,
            op: Shared::clone(op),
            abandoned_in: Vec::new(),
        }),
    }
}

/// Returns the error for a write of which a part was sent. Not Ready would promise that the write was not executed, but
/// the next epoch's replay may find that part.
fn of_sent_write(error: BlockError) -> BlockError {
    match error {
        BlockError::NotReady => BlockError::Unknown,
        error => error,
    }
}

/// The future of a host write. Hundreds are in flight at once, so it is kept small.
enum WriteCompletion {
    Waiting {
        core: Rc<Core>,
        op: Shared<Op>,
        user_bytes: u64,
        arrived: Timestamp,
    },
    /// The write is durable and waits for the lease.
    Unleased(LocalBoxFuture<'static, Result<(), BlockError>>),
}

impl Future for WriteCompletion {
    type Output = Result<(), BlockError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (core, op, user_bytes, arrived) = match &mut *self {
            Self::Waiting {
                core,
                op,
                user_bytes,
                arrived,
            } => (core, op, *user_bytes, *arrived),
            Self::Unleased(wait) => return wait.as_mut().poll(context),
        };
        ready!(op.poll_result(context))
            .map_err(|error| if op.is_sent() { of_sent_write(error) } else { error })?;
        // All writes of a stripe share one clock read. A later read would guarantee no more, since the process can be
        // paused after any of them.
        let durable = core.write.completed_at.get();
        if core.is_serving() && lease::is_valid_at(core, durable) {
            count_write(core, user_bytes, arrived, durable);
            return Poll::Ready(Ok(()));
        }
        let core = Rc::clone(core);
        *self = Self::Unleased(Box::pin(async move {
            lease::wait_until_valid(&core)
                .await
                .map_err(|error| of_sent_write(error.to_block(Lba(0))))?;
            count_write(&core, user_bytes, arrived, core.deps.env.now());
            Ok(())
        }));
        self.poll(context)
    }
}
