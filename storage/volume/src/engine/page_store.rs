//! Stores the page map's blocks as ordinary blocks of internal stripes.
//!
//! Reads of the map never count as background work, because a host may wait for the same block.

use std::rc::{Rc, Weak};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::BlockError;
use weft_buffer::{Bytes, PooledFuture};
use weft_proto::band::BandPurpose;
use weft_proto::units::Lba;

use super::shared::Core;
use super::write::{BlockWork, PageAppend, Target, Work};
use super::{checkpoint, read, write};
use crate::entry::MapEntry;
use crate::format::checksum::block_crc;
use crate::map::{MapBlock, PageStore};

/// After so many reads of single blocks, the map is asked whether filters would pay. Writes do that anyway.
const READS_PER_CHECK: u64 = 256;

/// The map's handle to the engine. It is weak because the engine owns the map.
struct WeakCore(Weak<Core>);

impl PageStore for WeakCore {
    fn append(&self, blocks: Vec<MapBlock>) -> LocalBoxFuture<'static, Result<Vec<MapEntry>, BlockError>> {
        let Some(core) = self.0.upgrade() else {
            return std::future::ready(Err(BlockError::NotReady)).boxed_local();
        };
        let append = PageAppend::new(blocks.len());
        for (index, block) in blocks.into_iter().enumerate() {
            let sequence = write::next_sequence(&core);
            let work = BlockWork {
                lba: block.lba,
                sequence,
                crc: block_crc(core.volume, block.lba, sequence, &block.data),
                data: block.data,
                target: Target::Page(Rc::clone(&append), index),
                abandoned_in: Vec::new(),
            };
            write::enqueue(&core, BandPurpose::Internal, Work::Block(work));
        }
        append.locations().boxed_local()
    }

    fn read(&self, lba: Lba, location: MapEntry) -> LocalBoxFuture<'static, Result<Bytes, BlockError>> {
        let Some(core) = self.0.upgrade() else {
            return std::future::ready(Err(BlockError::NotReady)).boxed_local();
        };
        core.counters.map_reads.add(1);
        if core.counters.map_reads.get().is_multiple_of(READS_PER_CHECK) {
            checkpoint::check_map(&core);
        }
        async move {
            let read = core
                .scheduler
                .run_as(None, read::read_entry(&core, lba, location));
            read.await.map_err(|error| error.to_block(lba))
        }
        .boxed_local()
    }

    fn read_many(&self, blocks: Vec<(Lba, MapEntry)>) -> LocalBoxFuture<'static, Vec<Option<Bytes>>> {
        let Some(core) = self.0.upgrade() else {
            return std::future::ready(vec![None; blocks.len()]).boxed_local();
        };
        async move {
            core.scheduler
                .run_as(None, read::read_scattered(&core, &blocks))
                .await
        }
        .boxed_local()
    }

    fn give_way(&self) -> PooledFuture<()> {
        match self.0.upgrade() {
            // In a full pool the map does not yield: a merge stores it twice, and emptied bands wait for their
            // checkpoint.
            Some(core) if !core.space.is_wanted() => core.deps.env.give_way(),
            _ => PooledFuture::new(async {}),
        }
    }
}

/// Returns the store that the page map reads and writes its blocks through.
pub(crate) fn for_engine(core: &Rc<Core>) -> Rc<dyn PageStore> {
    Rc::new(WeakCore(Rc::downgrade(core)))
}
