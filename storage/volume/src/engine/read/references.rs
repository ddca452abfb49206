//! Reads shared blocks from the snapshot of the store, and verifies them.
//!
//! A reference is valid in the snapshot that the volume had during its lookup. A read that outlasts that snapshot looks
//! its blocks up again.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, join, join_all, select};
use weft_block::BlockError;
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::range::{given_up, read_own, recover_block};
use crate::engine::shared::Core;
use crate::error::VolumeError;
use crate::format::checksum::payload_crc;
use crate::map::{Mapping, Reference};
use crate::seams::{BASE_READ_BLOCKS, Base};

/// Does [`super::read_mapped`] for a range that has references. Poll it right after the lookup.
pub(super) async fn read_with_references(
    core: &Rc<Core>,
    start: Lba,
    mappings: &[Mapping],
) -> Result<Bytes, VolumeError> {
    let references = Vec::from_iter(
        (start.0..)
            .zip(mappings)
            .filter_map(|(lba, mapping)| match mapping {
                Mapping::Shared(reference) => Some((Lba(lba), *reference)),
                Mapping::Data(_) | Mapping::Zero(_) | Mapping::Unwritten => None,
            }),
    );
    let own = async {
        if references.len() == mappings.len() {
            return Ok(None);
        }
        read_own(core, start, mappings).await.map(Some)
    };
    let (shared, own) = join(read_or_look_again(core, &references), own).await;
    let mut shared = shared?;
    let own = own?;
    if mappings.len() == 1 {
        return Ok(shared.remove(0));
    }
    let mut bytes = AlignedBuf::new(mappings.len() * BLOCK_BYTES);
    if let Some(own) = own {
        bytes.copy_from_slice(&own);
    }
    for ((lba, _), block) in references.iter().zip(shared) {
        bytes[(lba.0 - start.0) as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(&block);
    }
    Ok(bytes.freeze())
}

async fn read_or_look_again(
    core: &Rc<Core>,
    references: &[(Lba, Reference)],
) -> Result<Vec<Bytes>, VolumeError> {
    if let Some(blocks) = wait_for_store(core, references).await? {
        return Ok(blocks);
    }
    let reads = references.iter().map(async |(lba, reference)| {
        match Box::pin(recover_block(core, *lba, reference.entry())).await? {
            (stored, Some(version)) => core.to_contents(*lba, version, stored),
            (zeroes, None) => Ok(zeroes),
        }
    });
    join_all(reads).await.into_iter().collect()
}

/// Returns the contents of `references`, and waits while the store does not respond. Returns `None` if the volume has
/// left their snapshot meanwhile.
pub(super) async fn wait_for_store(
    core: &Core,
    references: &[(Lba, Reference)],
) -> Result<Option<Vec<Bytes>>, VolumeError> {
    let switches = core.sharing.switches();
    while core.sharing.switches() == switches {
        let switched = core.sharing.switched();
        match select(pin!(read_references(core, references)), switched).await {
            Either::Left((Ok(blocks), _)) => return Ok(Some(blocks)),
            Either::Left((Err(VolumeError::StoreUnavailable), _)) => {
                core.check_running()?;
                core.sleep(core.settings.retry).await;
            }
            Either::Left((Err(error), _)) if core.sharing.switches() == switches => return Err(error),
            Either::Left(_) | Either::Right(_) => {}
        }
    }
    Ok(None)
}

/// Asks the store once for the contents of `references`.
pub(crate) async fn read_references(
    core: &Core,
    references: &[(Lba, Reference)],
) -> Result<Vec<Bytes>, VolumeError> {
    let store = core.sharing.reader()?;
    let places = Vec::from_iter(references.iter().map(|(_, reference)| reference.store_lba));
    let read = read_store(&*store, &places).await?;
    let verified = references.iter().zip(read).map(|((lba, reference), block)| {
        let block = block.ok_or_else(|| given_up(*lba))?;
        if payload_crc(&block) != reference.crc {
            tracing::error!(
                volume = %core.volume, %lba, store_lba = %reference.store_lba,
                "a shared block does not match its checksum; restore it from a backup"
            );
            return Err(given_up(*lba));
        }
        Ok(block)
    });
    verified.collect()
}

/// Reads blocks of the store, neighbours with one command. Returns `None` for each block of a command that met a lost one.
pub(crate) async fn read_store(store: &dyn Base, places: &[Lba]) -> Result<Vec<Option<Bytes>>, VolumeError> {
    let neighbours = places.chunk_by(|one, next| one.0 + 1 == next.0);
    let ranges = neighbours
        .flat_map(|run| run.chunks(BASE_READ_BLOCKS as usize))
        .map(|run| LbaRange {
            start: run[0],
            count: run.len() as u64,
        });
    let mut blocks = Vec::with_capacity(places.len());
    for (range, read) in join_all(ranges.map(async |range| (range, store.read(range).await))).await {
        match read {
            Ok(mut bytes) if bytes.len() == range.count as usize * BLOCK_BYTES => {
                blocks.extend((0..range.count).map(|_| Some(bytes.split_to(BLOCK_BYTES))));
            }
            Err(BlockError::Unrecovered { .. }) => blocks.extend((0..range.count).map(|_| None)),
            Ok(_) | Err(_) => return Err(VolumeError::StoreUnavailable),
        }
    }
    Ok(blocks)
}
