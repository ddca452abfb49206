//! The page map's blocks, as ordinary blocks of internal stripes.

use std::rc::{Rc, Weak};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use weft_block::BlockError;
use weft_buffer::{Bytes, PooledFuture};
use weft_proto::band::BandPurpose;
use weft_proto::units::Lba;

use super::Core;
use super::work::{BlockWork, PageAppend, Target, Work};
use crate::entry::MapEntry;
use crate::format::checksum::block_crc;
use crate::map::{MapBlock, PageStore};

/// A core that does not keep itself alive through what it owns.
struct WeakCore(Weak<Core>);

impl PageStore for WeakCore {
    fn append(&self, blocks: Vec<MapBlock>) -> LocalBoxFuture<'static, Result<Vec<MapEntry>, BlockError>> {
        let Some(core) = self.0.upgrade() else {
            return std::future::ready(Err(BlockError::NotReady)).boxed_local();
        };
        let append = PageAppend::new(blocks.len());
        for (index, block) in blocks.into_iter().enumerate() {
            let sequence = core.next_sequence();
            let work = BlockWork {
                lba: block.lba,
                sequence,
                crc: block_crc(core.volume, block.lba, sequence, &block.data),
                data: block.data,
                target: Target::Page(Rc::clone(&append), index),
                was_in: Vec::new(),
            };
            core.enqueue(BandPurpose::Internal, Work::Block(work));
        }
        append.places().boxed_local()
    }

    fn read(&self, lba: Lba, place: MapEntry) -> LocalBoxFuture<'static, Result<Bytes, BlockError>> {
        let Some(core) = self.0.upgrade() else {
            return std::future::ready(Err(BlockError::NotReady)).boxed_local();
        };
        async move {
            core.read_entry(lba, place)
                .await
                .map_err(|error| error.to_block(lba))
        }
        .boxed_local()
    }

    fn give_way(&self) -> PooledFuture<()> {
        match self.0.upgrade() {
            // In a full pool the map goes first: a merge holds it twice, and emptied bands wait for their checkpoint.
            Some(core) if !core.space.is_wanted() => core.seams.env.give_way(),
            _ => PooledFuture::new(async {}),
        }
    }
}

impl Core {
    /// The store handle that the page map keeps.
    pub(crate) fn page_store(self: &Rc<Self>) -> Rc<dyn PageStore> {
        Rc::new(WeakCore(Rc::downgrade(self)))
    }
}
