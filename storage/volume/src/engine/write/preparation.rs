//! Compresses, encrypts and checksums the hosts' blocks on other threads, while this one is saturated.
//!
//! A block has its sequence before it comes here, and leaves in the order of sequences. So a job that is delayed changes no
//! outcome. All host work passes through here while any is here.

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
    /// In the order of sequences.
    batches: RefCell<VecDeque<Batch>>,
    /// The work behind them, which is too little for a job so far.
    open: RefCell<List<Work>>,
    /// Its task is running. It does as long as there is any work.
    is_active: Cell<bool>,
    /// The sequences of the last work that has come, and that has left.
    entered: Cell<Option<Sequence>>,
    left: Cell<Option<Sequence>>,
    /// The next stripe waits for the work up to this sequence, unless it is full.
    awaited: Cell<Option<Sequence>>,
}

struct Batch {
    work: List<Work>,
    /// `None` if its blocks have their stored form.
    loan: Option<Loan<Conversion>>,
}

/// What the job of a batch borrows, and its results.
struct Conversion {
    plain: List<(Lba, Sequence, Bytes)>,
    cipher: JobCipher,
    /// One block of room for each, unless they are stored as they are.
    stored: Option<AlignedBuf>,
    results: Vec<Converted>,
}

struct Converted {
    /// `None` if the block is stored as it is.
    stored_bytes: Option<usize>,
    crc: u32,
}

/// Returns the blocks of one job. It then takes some tens of microseconds, or a hundred with zstd.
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

    /// Whether a stripe that is not full should wait for work that is here. It does not wait for what comes meanwhile.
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

/// Takes work whose block, if it has one, holds what the host has written.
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

/// Gives a block its stored form and its checksum, on this thread.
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

/// Makes a batch of the open work, and hands its job over or does it.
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

/// Queues the batches at the front that are done. Ready when none is left.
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

/// Does [`Core::to_stored`] into `room`. Returns `None` if the block is stored as it is.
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
