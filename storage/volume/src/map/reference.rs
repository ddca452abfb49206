//! References: records of blocks that lie in a snapshot of the pool's store (`docs/design/dedup.md`).
//!
//! A reference is stored as an entry in a band that does not exist. So merges, differences and counts treat it as data,
//! and only a lookup tells it apart.

use std::ops::Range;
use std::rc::Rc;

use weft_proto::id::{BandId, Sequence};
use weft_proto::units::Lba;

use super::PageMap;
use super::layers::Layer;
use super::slot::Cell;
use super::store::MapError;
use super::tree::DISCARDED;
use crate::entry::{ColumnSet, MapEntry};
use crate::format::packing::Packing;

/// Bands are numbered from 1.
const BAND: BandId = BandId(0);
const COLUMN: u8 = u8::MAX;

/// The row of the entry has so many bits of the block's address in the store, and the skipped columns the next 24.
const ROW_BITS: u32 = 16;

/// Most records of a [`RecordPage`]. It exceeds the number of layers, so a page has at least one LBA.
const PAGE_RECORDS: usize = 4096;

/// Records of one layer that are looked at for one page.
const VISITS_MAX: usize = if cfg!(test) { 100 } else { 1 << 16 };

/// A block that lies in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// That of the host's write, as in every copy.
    pub sequence: Sequence,
    /// Its address in the store.
    pub store_lba: Lba,
    /// [`payload_crc`](crate::format::checksum::payload_crc) of its contents.
    pub crc: u32,
}

impl Reference {
    /// Returns the entry that stands for it in the map.
    pub(crate) fn entry(self) -> MapEntry {
        debug_assert!(self.store_lba.0 < weft_proto::dedup::STORE_DATA_BLOCKS);
        MapEntry {
            band: BAND,
            row: self.store_lba.0 as u16 as u32,
            column: COLUMN,
            start: 0,
            w: 1,
            skipped: ColumnSet((self.store_lba.0 >> ROW_BITS) as u32),
            sequence: self.sequence,
            crc: self.crc,
            packing: Packing { offset: 0, units: 0 },
        }
    }

    /// Returns the reference that `entry` stands for, unless it is the place of a block.
    #[inline]
    pub(crate) fn of(entry: &MapEntry) -> Option<Self> {
        (entry.band == BAND && entry.column == COLUMN).then(|| Self {
            sequence: entry.sequence,
            store_lba: Lba(u64::from(entry.skipped.0) << ROW_BITS | u64::from(entry.row)),
            crc: entry.crc,
        })
    }
}

/// Some of the live records of blocks and references.
pub(crate) struct RecordPage {
    /// Ascending by LBA and sequence.
    pub(crate) records: Vec<(Lba, MapEntry)>,
    /// Where the next page begins, unless this is the last.
    pub(crate) next: Option<Lba>,
}

/// The records that a [`RecordPage`] is taken from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Versions {
    /// Those that hosts read.
    Current,
    /// Those of snapshots too.
    All,
}

impl PageMap {
    /// Estimates the number of live references.
    pub(crate) fn shared_blocks(&self) -> u64 {
        self.live_estimate(BAND)
    }

    /// Whether any record may be a reference, be it a superseded one.
    pub(crate) fn may_have_references(&self) -> bool {
        self.record_references(BAND) > 0
    }

    /// Returns the first page of the records `within` that are `wanted`. It has every such record that is live throughout
    /// the call.
    pub(crate) async fn records(
        &self,
        versions: Versions,
        within: Range<u64>,
        wanted: &dyn Fn(&MapEntry) -> bool,
    ) -> Result<RecordPage, MapError> {
        loop {
            let prunings = self.prunings();
            let mut records = Vec::new();
            let mut end = within.end;
            for layers in self.layers_with(versions) {
                end = self
                    .collect(layers, within.start..end, wanted, &mut records)
                    .await?;
                records.sort_by_key(|(lba, entry)| (*lba, entry.sequence));
                end = records.get(PAGE_RECORDS).map_or(end, |(lba, _)| end.min(lba.0));
                records.retain(|(lba, _)| lba.0 < end);
            }
            if self.prunings() == prunings {
                let next = (end < within.end).then_some(Lba(end));
                return Ok(RecordPage { records, next });
            }
        }
    }

    /// Returns the groups of layers within which only one version of a block is live.
    fn layers_with(&self, versions: Versions) -> Vec<Rc<[Rc<Layer>]>> {
        let layers = self.current_layers();
        match versions {
            Versions::Current => vec![Rc::clone(&layers.chain)],
            Versions::All => {
                let in_tree = layers.all.range(DISCARDED + 1..);
                in_tree.map(|(_, layer)| Rc::from([Rc::clone(layer)])).collect()
            }
        }
    }

    /// Adds up to a page of records, and returns the LBA before which it has added all.
    async fn collect(
        &self,
        layers: Rc<[Rc<Layer>]>,
        within: Range<u64>,
        wanted: &dyn Fn(&MapEntry) -> bool,
        records: &mut Vec<(Lba, MapEntry)>,
    ) -> Result<u64, MapError> {
        let mut sweep = self.sweep_layers(layers, within.end, within.start);
        let full = records.len() + PAGE_RECORDS;
        let mut visits = 0;
        while let Some(extent) = sweep.next().await?.filter(|extent| extent.start < within.end) {
            if records.len() == full || visits == VISITS_MAX {
                return Ok(extent.start);
            }
            visits += 1;
            if let Some(Cell::Data(entry)) = extent.cell
                && wanted(&entry)
            {
                records.push((Lba(extent.start), entry));
            }
        }
        Ok(within.end)
    }
}
