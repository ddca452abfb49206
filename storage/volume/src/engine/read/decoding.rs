//! Verifies, decrypts and decompresses the blocks of large reads on other threads, while this one is saturated.
//!
//! These functions return `None` if this thread has to do the work: also for bad data, which only it can repair.

use weft_block::jobs::{Loan, lend};
use weft_buffer::{AlignedBuf, Bytes, List};
use weft_proto::id::Sequence;
use weft_proto::units::{BLOCK_BYTES, Lba};

use crate::engine::encryption::JobCipher;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::format::checksum::block_crc;
use crate::format::compressed::expand;

/// So many blocks take much longer than handing them over. Guessed.
const LARGE_BLOCKS: usize = 16;
const LARGE_COMPRESSED_BLOCKS: usize = 4;

/// Most blocks that one job decompresses.
const JOB_BLOCKS: usize = 32;

/// A block's verified bytes as they are stored, and its sequence. `None` stands for zeroes.
pub(super) type Verified = Option<(Bytes, Sequence)>;

/// What a job borrows, and its results.
struct Decoding<T> {
    input: T,
    cipher: JobCipher,
    /// `None` if the contents are the input.
    contents: Option<AlignedBuf>,
    is_good: bool,
}

impl<T> Decoding<T> {
    fn new(input: T, cipher: JobCipher, contents: Option<AlignedBuf>) -> Self {
        Self {
            input,
            cipher,
            contents,
            is_good: false,
        }
    }

    /// Returns the contents, if the job has succeeded. `as_stored` returns them if it has made none.
    fn finish(self, core: &Core, as_stored: impl FnOnce(T) -> Bytes) -> Option<Bytes> {
        core.encryption.end_job(self.cipher);
        let contents = self.contents.map(AlignedBuf::freeze);
        self.is_good
            .then(|| contents.unwrap_or_else(|| as_stored(self.input)))
    }
}

/// Returns the room for each block's contents.
fn rooms_in(contents: &mut Option<AlignedBuf>) -> impl Iterator<Item = &mut [u8]> {
    contents.iter_mut().flat_map(|all| all.chunks_mut(BLOCK_BYTES))
}

/// Whether an extent of so many uncompressed blocks should go to [`decode_extent`].
#[inline]
pub(super) fn takes_extent(core: &Core, blocks: usize) -> bool {
    core.deps.env.hands_over(blocks >= LARGE_BLOCKS)
}

/// Returns the contents of the uncompressed host blocks from `start` on, which are `stored`.
pub(super) async fn decode_extent(
    core: &Core,
    start: Lba,
    entries: &[MapEntry],
    stored: Bytes,
) -> Option<Bytes> {
    let cipher = core.encryption.for_job()?;
    let contents = cipher.is_some().then(|| AlignedBuf::new(stored.len()));
    let volume = core.volume;
    let versions = Vec::from_iter(entries.iter().map(|entry| (entry.sequence, entry.crc)));
    let (job, loan) = lend(Decoding::new(stored, cipher, contents), |this| {
        let stored = &this.input[..];
        let mut rooms = rooms_in(&mut this.contents);
        let cipher = &mut this.cipher;
        let is_good = &mut this.is_good;
        Box::new(move || {
            let mut blocks = (start.0..).zip(versions).zip(stored.chunks(BLOCK_BYTES));
            *is_good = blocks.all(|((lba, (sequence, crc)), block)| {
                let is_intact = block_crc(volume, Lba(lba), sequence, block) == crc;
                if let Some((cipher, room)) = cipher.as_ref().zip(rooms.next()) {
                    cipher.decrypt(sequence, block, room);
                }
                is_intact
            });
        })
    });
    core.deps.env.hand_over(job);
    loan.await.finish(core, |stored| stored)
}

/// Whether a range with so many compressed blocks should go to [`expand_blocks`].
pub(super) fn takes_compressed(core: &Core, blocks: usize) -> bool {
    core.deps.env.hands_over(blocks >= LARGE_COMPRESSED_BLOCKS)
}

/// Returns the contents of consecutive blocks, any of which may be compressed.
pub(super) async fn expand_blocks(core: &Core, blocks: &[Verified]) -> Option<Bytes> {
    let loans = blocks
        .chunks(JOB_BLOCKS)
        .map(|blocks| hand_over_expansion(core, blocks));
    let mut parts = List::new();
    for loan in loans.collect::<Option<List<_>>>()? {
        parts.push(
            loan.await
                .finish(core, |_| unreachable!("it has room for contents"))?,
        );
    }
    Some(match &parts[..] {
        [only] => only.clone(),
        parts => AlignedBuf::gather(parts).freeze(),
    })
}

fn hand_over_expansion(core: &Core, blocks: &[Verified]) -> Option<Loan<Decoding<List<Verified>>>> {
    let contents = AlignedBuf::new(blocks.len() * BLOCK_BYTES);
    let decoding = Decoding::new(List::from(blocks), core.encryption.for_job()?, Some(contents));
    let (job, loan) = lend(decoding, |this| {
        let blocks = this.input.iter().map(Option::as_ref);
        let blocks =
            Vec::from_iter(blocks.map(|block| block.map(|(stored, sequence)| (&stored[..], *sequence))));
        let cipher = &mut this.cipher;
        let is_good = &mut this.is_good;
        let rooms = rooms_in(&mut this.contents);
        Box::new(move || {
            let mut scratch = [0; BLOCK_BYTES];
            *is_good = rooms.zip(blocks).all(|(room, block)| {
                let Some((mut stored, sequence)) = block else {
                    room.fill(0);
                    return true;
                };
                if let Some(cipher) = cipher {
                    cipher.decrypt(sequence, stored, &mut scratch[..stored.len()]);
                    stored = &scratch[..stored.len()];
                }
                if stored.len() == BLOCK_BYTES {
                    room.copy_from_slice(stored);
                }
                stored.len() == BLOCK_BYTES || expand(stored, room)
            });
        })
    });
    core.deps.env.hand_over(job);
    Some(loan)
}
