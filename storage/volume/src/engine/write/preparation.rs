//! Compresses, encrypts and checksums host blocks on other threads, while the engine's thread is saturated.
//!
//! A block is assigned its sequence before it enters this stage, and blocks leave in sequence order, so a delayed job changes
//! no outcome. To keep that order, all host work passes through this stage while the stage holds any work.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use weft_block::BlockError;
use weft_block::jobs::{Job, Loan, lend};
use weft_buffer::{AlignedBuf, Bytes, List};
use weft_proto::compression::Compression;
use weft_proto::id::{Sequence, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::cut::enqueue_or_hold;
use super::work::{BlockWork, Work};
use crate::engine::encryption::JobCipher;
use crate::engine::shared::Core;
use crate::format::checksum::block_crc;
use crate::format::compressed::compress;

/// Host work whose blocks are not in their stored form yet.
#[derive(Default)]
pub(super) struct Preparation {
    /// The closed batches, in sequence order.
    batches: RefCell<VecDeque<Batch>>,
    /// Work that follows the batches, and is not yet enough for a job.
    open: RefCell<List<Work>>,
    /// Whether the task that polls the batches is running. The task runs as long as the stage holds any work.
    is_active: Cell<bool>,
    /// The sequences of the last work that has entered the stage, and of the last work that has left.
    entered: Cell<Option<Sequence>>,
    left: Cell<Option<Sequence>>,
    /// Unless the next stripe is full, it waits for the work up to this sequence.
    awaited: Cell<Option<Sequence>>,
}

struct Batch {
    work: List<Work>,
    /// `None` if the batch's blocks are already in their stored form.
    loan: Option<Loan<Conversion>>,
}

/// The data that the job of a batch borrows, and the job's results.
struct Conversion {
    plain: List<(Lba, Sequence, Bytes)>,
    cipher: JobCipher,
    /// The output buffer, with 4 KiB for each block. `None` if the volume neither compresses nor encrypts.
    stored: Option<AlignedBuf>,
    results: Vec<Converted>,
}

struct Converted {
    /// The length of the stored form, or `None` if the block is stored unchanged.
    stored_bytes: Option<usize>,
    crc: u32,
}

/// Returns the number of blocks in one job. Such a job takes some tens of microseconds, or a hundred with zstd.
fn job_blocks(core: &Core) -> usize {
    match core.compression.get() {
        Compression::Zstd => 8,
        Compression::Off | Compression::Lz4 => 32,
    }
}

impl Preparation {
    pub(super) fn is_empty(&self) -> bool {
        !self.is_active.get()
    }

    pub(super) fn len(&self) -> usize {
        let batches = self.batches.borrow();
        self.open.borrow().len() + batches.iter().map(|batch| batch.work.len()).sum::<usize>()
    }

    pub(super) fn any(&self, predicate: impl Fn(&Work) -> bool) -> bool {
        let batches = self.batches.borrow();
        let mut batched = batches.iter().flat_map(|batch| &batch.work);
        batched.any(&predicate) || self.open.borrow().iter().any(&predicate)
    }

    /// Whether a stripe that is not full should wait for work in this stage. The stripe does not wait for work that enters
    /// after the first call.
    pub(super) fn is_worth_waiting_for(&self) -> bool {
        if self.is_empty() {
            return false;
        }
        let awaited = self.awaited.get().or(self.entered.get());
        self.awaited.set(awaited);
        self.left.get() < awaited
    }

    /// Records that the stripe waits no longer.
    pub(super) fn stop_waiting(&self) {
        self.awaited.set(None);
    }

    pub(super) fn fail_all(&self) {
        let batched = self.batches.take().into_iter().flat_map(|batch| batch.work);
        for work in batched.chain(self.open.take()) {
            work.fail(BlockError::NotReady);
        }
    }
}

/// Whether a host command of `parts` parts has to go through [`add`].
#[inline]
pub(super) fn takes(core: &Core, parts: usize) -> bool {
    let is_large = || parts > 1 || !core.write.host.is_idle();
    !core.write.preparation.is_empty() || core.deps.env.hands_over(is_large())
}

/// Adds host work to this stage. If the work is a block, its data is still as the host wrote it.
pub(super) fn add(core: &Rc<Core>, work: Work) {
    let preparation = &core.write.preparation;
    preparation.entered.set(Some(work.sequence()));
    preparation.open.borrow_mut().push(work);
    if preparation.open.borrow().len() >= job_blocks(core) {
        close_batch(core);
    }
    if !preparation.is_active.replace(true) {
        core.spawn_with(async |core| poll_fn(|context| poll_batches(&core, context)).await);
    }
}

/// Converts a block to its stored form and computes its checksum, on this thread.
#[inline]
pub(super) fn prepare(core: &Core, work: &mut Work) {
    if let Work::Block(block) = work {
        block.data = core.to_stored(block.sequence, std::mem::take(&mut block.data));
        block.crc = block_crc(core.volume, block.lba, block.sequence, &block.data);
    }
}

fn blocks(work: &mut [Work]) -> impl Iterator<Item = &mut BlockWork> {
    work.iter_mut().filter_map(|work| match work {
        Work::Block(block) => Some(block),
        Work::Zeroes(_) => None,
    })
}

/// Closes the open work as a batch, and either hands the conversion to another thread or converts the blocks here.
fn close_batch(core: &Core) {
    let mut work = core.write.preparation.open.take();
    if work.is_empty() {
        return;
    }
    let count = blocks(&mut work).count();
    let is_wanted = count > 0 && core.deps.env.hands_over(count * 2 >= job_blocks(core));
    let loan = match is_wanted.then(|| core.encryption.for_job()).flatten() {
        Some(cipher) => {
            let compression = core.compression.get();
            let changes_blocks = cipher.is_some() || !compression.is_off();
            let conversion = Conversion {
                plain: blocks(&mut work)
                    .map(|block| (block.lba, block.sequence, block.data.clone()))
                    .collect(),
                cipher,
                stored: changes_blocks.then(|| AlignedBuf::new(count * BLOCK_BYTES)),
                results: Vec::with_capacity(count),
            };
            let (job, loan) = conversion.lend(core.volume, compression);
            core.deps.env.hand_over(job);
            Some(loan)
        }
        None => {
            work.iter_mut().for_each(|work| prepare(core, work));
            None
        }
    };
    let mut batches = core.write.preparation.batches.borrow_mut();
    batches.push_back(Batch { work, loan });
}

/// Moves the finished batches at the front to the write queue. Ready when no batch is left.
fn poll_batches(core: &Rc<Core>, context: &mut Context<'_>) -> Poll<()> {
    let preparation = &core.write.preparation;
    close_batch(core);
    loop {
        let mut batches = preparation.batches.borrow_mut();
        let Some(batch) = batches.front_mut() else { break };
        if let Some(loan) = &mut batch.loan {
            std::task::ready!(loan.poll_unpin(context)).apply(core, &mut batch.work);
        }
        let done = batches.pop_front();
        drop(batches);
        for work in done.into_iter().flat_map(|batch| batch.work) {
            let sequence = Some(work.sequence());
            let former = preparation.left.replace(sequence);
            assert!(former < sequence, "work is queued in the order of its sequences");
            enqueue_or_hold(core, work);
        }
    }
    preparation.is_active.set(false);
    core.write.wake();
    core.changed.notify();
    Poll::Ready(())
}

impl Conversion {
    fn lend(self, volume: VolumeId, compression: Compression) -> (Job, Loan<Self>) {
        lend(self, |this| {
            let blocks = this.plain.iter();
            let blocks = Vec::from_iter(blocks.map(|(lba, sequence, plain)| (*lba, *sequence, &plain[..])));
            let mut rooms = this.stored.iter_mut().flat_map(|all| all.chunks_mut(BLOCK_BYTES));
            let cipher = &mut this.cipher;
            let results = &mut this.results;
            Box::new(move || {
                for (lba, sequence, plain) in blocks {
                    let stored = rooms
                        .next()
                        .and_then(|room| convert(compression, cipher, sequence, plain, room));
                    results.push(Converted {
                        stored_bytes: stored.map(<[u8]>::len),
                        crc: block_crc(volume, lba, sequence, stored.unwrap_or(plain)),
                    });
                }
            })
        })
    }

    fn apply(self, core: &Core, work: &mut [Work]) {
        core.encryption.end_job(self.cipher);
        let stored = self.stored.map(AlignedBuf::freeze).unwrap_or_default();
        assert_eq!(
            self.results.len(),
            self.plain.len(),
            "a job converts all its blocks"
        );
        for (index, (block, result)) in blocks(work).zip(self.results).enumerate() {
            block.crc = result.crc;
            if let Some(bytes) = result.stored_bytes {
                block.data = stored.slice(index * BLOCK_BYTES..index * BLOCK_BYTES + bytes);
            }
        }
    }
}

/// Like [`Core::to_stored`], but writes into `room`. Returns `None` if the block is stored unchanged.
fn convert<'a>(
    compression: Compression,
    cipher: &JobCipher,
    sequence: Sequence,
    plain: &[u8],
    room: &'a mut [u8],
) -> Option<&'a [u8]> {
    let compressed = compress(compression, plain);
    let source = compressed.as_deref().unwrap_or(plain);
    let stored = &mut room[..source.len()];
    match cipher {
        Some(cipher) => cipher.encrypt(sequence, source, stored),
        None => stored.copy_from_slice(compressed.as_deref()?),
    }
    Some(stored)
}
