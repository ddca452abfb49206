//! A root as the payload of a stripe: a header, then either the whole body, or, when that is longer than the engine
//! wants in one stripe, pointers to table blocks that hold the body, and the bands these lie in.
//! `docs/format/checkpoint.md` has the byte tables.

use std::pin::pin;

use futures_util::StreamExt as _;
use weft_buffer::Bytes;
use weft_proto::units::BLOCK_BYTES;

use crate::entry::MapEntry;
use crate::format::header::BLOCKS_MAX;

use super::PageMap;
use super::address::{PageId, TABLE_LEVEL};
use super::block::{FormatError, MapIdentity, PAGE_BODY_BYTES, encode_table, read_table};
use super::index::Child;
use super::root::{Root, RootBand, Spilled};
use super::root_format::{self, Head};
use super::store::{MapBlock, MapError, PageStore};

/// Most payload blocks of a root that is not spilled: with its header short enough for one transfer to any drive.
pub const ROOT_INLINE_MAX: usize = 31;

/// Most payload blocks of a root's stripe: as many as a stripe has. They have room for 11,600 pointers to table blocks, which is
/// 46 MB or more than a million bands: those of a volume of 64 TiB and as much garbage.
pub const ROOT_BLOCKS_MAX: usize = BLOCKS_MAX;
const _: () = assert!(ROOT_BLOCKS_MAX * BLOCK_BYTES <= 1 << 20);

/// Table blocks that are read at once when a volume is opened, while its hosts wait.
const READS: usize = 16;

impl Root {
    /// Lays the root out as whole blocks for the payload of a stripe, at most `blocks_max` of them. Of one that is longer
    /// than `inline_max` the body is appended through the map's store first.
    pub async fn write(
        self,
        map: &PageMap,
        inline_max: usize,
        blocks_max: usize,
    ) -> Result<Vec<Bytes>, MapError> {
        let body = root_format::encode_body(&self);
        self.write_whole(map, &body, inline_max, blocks_max).await
    }

    /// Does [`Self::write`] with the root's encoded `body`.
    pub(super) async fn write_whole(
        mut self,
        map: &PageMap,
        body: &[u8],
        inline_max: usize,
        blocks_max: usize,
    ) -> Result<Vec<Bytes>, MapError> {
        let tables_run = map.next_run()?;
        self.map.run_next = map.run_next.get();
        let whole = root_format::encode_head(&self, body, None);
        if whole.len() <= inline_max * BLOCK_BYTES {
            return Ok(blocks(whole));
        }
        let tables = body.len().div_ceil(PAGE_BODY_BYTES);
        if tables * size_of::<Child>() > blocks_max * BLOCK_BYTES {
            return Err(MapError::RootTooLarge { bytes: body.len() });
        }
        let places = self.append_tables(map, tables_run, 0, body).await?;
        let spilled = Spilled {
            run: tables_run,
            bands: self.bands_of(&places),
            places,
        };
        let head = root_format::encode_head(&self, body, Some(&spilled));
        if head.len() > blocks_max * BLOCK_BYTES {
            return Err(MapError::RootTooLarge { bytes: body.len() });
        }
        Ok(blocks(head))
    }

    /// Appends `bytes` as table blocks of `run` from the position `first` on, and returns their locations.
    pub(super) async fn append_tables(
        &self,
        map: &PageMap,
        run: u32,
        first: usize,
        bytes: &[u8],
    ) -> Result<Vec<MapEntry>, MapError> {
        let mut places = Vec::new();
        for batch in bytes.chunks(PAGE_BODY_BYTES * super::writer::APPEND_BLOCKS) {
            let parts = batch.chunks(PAGE_BODY_BYTES).zip(first + places.len()..);
            let batch = parts.map(|(part, position)| {
                let id = table_id(run, position)?;
                Ok(MapBlock {
                    lba: id.lba(),
                    data: encode_table(self.identity(), id, part),
                })
            });
            let batch = batch.collect::<Result<Vec<_>, MapError>>()?;
            places.extend(map.pages.store.append(batch).await?);
        }
        Ok(places)
    }

    /// The listed bands that `places` lie in.
    pub(super) fn bands_of(&self, places: &[MapEntry]) -> Vec<RootBand> {
        let mut ids: Vec<_> = places.iter().map(|place| place.band).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter()
            .filter_map(|id| self.listed(id).cloned())
            .collect()
    }
}

/// A root's own stripe, checked; its body may lie elsewhere.
#[derive(Clone, Debug)]
pub struct RootHead {
    head: Head,
}

impl RootHead {
    /// Checks the payload of a root's stripe. `identity` is `None` only where drives alone are known.
    pub fn read(payload: &[u8], identity: Option<MapIdentity>) -> Result<Self, MapError> {
        let head = Head::read(payload).map_err(MapError::Root)?;
        if identity.is_some_and(|identity| identity != head.identity) {
            return Err(MapError::Root(FormatError::Identity));
        }
        Ok(Self { head })
    }

    /// Whose root it is.
    #[must_use]
    pub fn identity(&self) -> MapIdentity {
        self.head.identity
    }

    /// Returns [`Root::first_of_epoch`] without reading the body.
    #[must_use]
    pub fn is_first_of_epoch(&self) -> bool {
        self.head.is_first_of_epoch()
    }

    /// The bands one has to know to read the body: empty when the stripe holds it all. A band granted after the
    /// root was captured is missing here, and known to the metadata service.
    #[must_use]
    pub fn bands(&self) -> &[RootBand] {
        self.head.spilled.as_ref().map_or(&[], |spilled| &spilled.bands)
    }

    /// Reads what the stripe does not hold, and returns the root.
    pub async fn load(self, store: &dyn PageStore) -> Result<Root, MapError> {
        let Some(spilled) = &self.head.spilled else {
            return root_format::decode_body(&self.head, &self.head.inline).map_err(MapError::Root);
        };
        let parts = spilled.places.iter().enumerate().map(async |(index, place)| {
            let id = table_id(spilled.run, index)?;
            let block = store.read(id.lba(), *place).await?;
            read_table(&block, self.head.identity, id).map_err(|reason| MapError::damaged(id, reason))
        });
        let mut parts = pin!(futures_util::stream::iter(parts).buffered(READS));
        let mut tables = Vec::with_capacity(self.head.body_bytes);
        while let Some(part) = parts.next().await {
            tables.extend_from_slice(&part?);
        }
        let body = self.head.body_from(tables).map_err(MapError::Root)?;
        root_format::decode_body(&self.head, &body).map_err(MapError::Root)
    }
}

fn table_id(run: u32, index: usize) -> Result<PageId, MapError> {
    Ok(PageId {
        run,
        level: TABLE_LEVEL,
        position: u32::try_from(index).map_err(|_| MapError::Exhausted)?,
    })
}

/// Cuts bytes into zero-padded blocks.
pub(super) fn blocks(mut bytes: Vec<u8>) -> Vec<Bytes> {
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    let bytes = Bytes::from(bytes);
    (0..bytes.len())
        .step_by(BLOCK_BYTES)
        .map(|start| bytes.slice(start..start + BLOCK_BYTES))
        .collect()
}
