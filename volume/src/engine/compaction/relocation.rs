//! Emptying bands: what lives in them goes to full stripes elsewhere. And repair, which is the same for one block.
//!
//! A copy keeps its sequence and is entered only if the map still means the copy it was made from. A band is empty once
//! nothing that the map could mean is left in it. Who may still live is told by the band, whose stripe headers list their
//! blocks, or by the map, which tells it of many bands in one pass ([`crate::map::PageMap::residents`]) but would be long
//! about it for few bands of a large volume.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use weft_buffer::{Bytes, Shared};
use weft_proto::band::BandPurpose;
use weft_proto::units::Lba;

use super::copies::{Copy, Live};
use super::scan::Walk;
use super::work::{BlockWork, Op, Target, Work};
use super::{Core, Life};
use crate::band::BandState;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::map::{HOST_LBA_END, Mapping, PageState, is_map_lba};

/// Candidates looked up before hosts' work has its turn: some microseconds.
const LOOKUPS_PER_TURN: usize = 16;
/// The same of those that are asked about together, each for a fraction of a lookup.
const SORTED_OUT_PER_TURN: usize = 128;

/// What the map says of a candidate.
enum Verdict {
    Live(Live),
    Dead,
    Pending,
}

impl Core {
    /// Moves what lives in a band, as its headers have it. `false` when a block of the map may be in a run that is being
    /// written.
    pub(super) async fn evacuate(self: &Rc<Self>, band: &Rc<BandState>) -> Result<bool, VolumeError> {
        let walk = Walk {
            wary: true,
            ..Walk::for_headers(0, band.rows)
        };
        let stripes = self.while_serving(self.scan_band(band, walk)).await??;
        let mut candidates: Vec<(Lba, MapEntry)> = Vec::new();
        for found in stripes.values() {
            for (index, record) in found.header.blocks.iter().enumerate() {
                if let Some(entry) = found.entry(index)
                    && (record.lba < HOST_LBA_END || is_map_lba(record.lba))
                {
                    candidates.push((record.lba, entry));
                }
            }
        }
        drop(stripes);
        // Neighbours are found in the same blocks of the map.
        candidates.sort_by_cached_key(|(lba, _)| *lba);
        let mut perhaps_live = Vec::new();
        for batch in candidates.chunks(SORTED_OUT_PER_TURN) {
            self.seams.env.give_way().await;
            perhaps_live.extend(self.map().perhaps_live(batch));
        }
        self.move_live(&perhaps_live).await
    }

    /// Moves what lives in these bands, which the map tells of all of them in one pass. `false` if it could not.
    pub(super) async fn evacuate_together(
        self: &Rc<Self>,
        bands: &[Rc<BandState>],
    ) -> Result<bool, VolumeError> {
        let ids = bands.iter().map(|band| band.id).collect();
        let Some(residents) = self.while_serving(self.map().residents(&ids)).await?? else {
            return Ok(false);
        };
        if !self.move_live(&residents).await? {
            return Ok(false);
        }
        for band in bands {
            self.emptied(band);
        }
        Ok(true)
    }

    /// What `work` brings, unless the engine is asked to stop before: drives may be away that it waits for.
    async fn while_serving<T>(&self, work: impl Future<Output = T>) -> Result<T, VolumeError> {
        match select(pin!(work), pin!(self.serves_no_more())).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right(_) => Err(self.alive().err().unwrap_or(VolumeError::Closed)),
        }
    }

    /// Says that nothing of a host lives in `band` any more. `false` if a block of the map does: its move is refused where
    /// its index was rewritten meanwhile.
    pub(super) fn emptied(&self, band: &BandState) -> bool {
        self.map().evacuated(band.id);
        let is_empty = self.map().references(band.id) == 0;
        band.evacuated.set(is_empty);
        is_empty
    }

    /// Moves those of `candidates` that the map refers to. `false` when one may be in a run that is being written.
    async fn move_live(self: &Rc<Self>, candidates: &[(Lba, MapEntry)]) -> Result<bool, VolumeError> {
        for batch in candidates.chunks(self.settings.compaction_blocks.max(1)) {
            if self.life.get() != Life::Serving {
                return Err(VolumeError::Closed);
            }
            if !self.move_blocks(batch).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The same of so many that they are in memory at once.
    async fn move_blocks(self: &Rc<Self>, candidates: &[(Lba, MapEntry)]) -> Result<bool, VolumeError> {
        let group = Op::new(0);
        let mut live: Vec<Live> = Vec::new();
        let mut settled = true;
        for (index, (lba, entry)) in candidates.iter().enumerate() {
            if index % LOOKUPS_PER_TURN == 0 {
                self.seams.env.give_way().await;
            }
            let found = self.live(*lba, entry, &group).await;
            match found {
                Ok(Verdict::Live(found)) => live.push(found),
                Ok(Verdict::Dead) => {}
                Ok(Verdict::Pending) => settled = false,
                Err(error) => {
                    for found in &live {
                        self.copies.unregister(&found.copy);
                    }
                    return Err(error);
                }
            }
        }
        let read = self.read_live(&live).await;
        if let Some(error) = read.iter().find_map(|result| result.as_ref().err()) {
            let error = error.clone();
            for found in &live {
                self.copies.unregister(&found.copy);
            }
            return Err(error);
        }
        let group = Op::new(live.len());
        let moved = live.len() as u64;
        for (found, data) in live.into_iter().zip(read) {
            self.enqueue_copy(found, data?, &group);
        }
        group
            .answer()
            .await
            .map_err(|_| self.alive().err().unwrap_or(VolumeError::Closed))?;
        self.counters.compacted.add(moved);
        Ok(settled)
    }

    /// Whether the map means this copy of `lba`. A live one is registered before it is looked up.
    async fn live(
        self: &Rc<Self>,
        lba: Lba,
        entry: &MapEntry,
        group: &Shared<Op>,
    ) -> Result<Verdict, VolumeError> {
        let map = self.map();
        let seen = map.generation();
        if is_map_lba(lba) {
            return Ok(match map.page_state(lba, entry).await? {
                PageState::Live(seen) => Verdict::Live(Live {
                    copy: Copy::new(lba, group), // superseded by merges, which `relocate_page` notices
                    expected: *entry,
                    seen,
                }),
                PageState::Dead => Verdict::Dead,
                PageState::Pending => Verdict::Pending,
            });
        }
        let copy = self.copies.register(lba, group);
        match map.lookup(lba).await {
            Ok(Mapping::Data(found)) if found.same_place(entry) && found.sequence == entry.sequence => {
                copy.sequence.set(Some(found.sequence));
                Ok(Verdict::Live(Live {
                    copy,
                    expected: found,
                    seen,
                }))
            }
            Ok(_) => {
                self.copies.unregister(&copy);
                Ok(Verdict::Dead)
            }
            Err(error) => {
                self.copies.unregister(&copy);
                Err(error.into())
            }
        }
    }

    fn enqueue_copy(self: &Rc<Self>, found: Live, data: Bytes, group: &Shared<Op>) {
        *found.copy.group.borrow_mut() = Shared::clone(group);
        let work = BlockWork {
            lba: found.copy.lba,
            sequence: found.expected.sequence,
            crc: found.expected.crc,
            data,
            target: Target::Copy(Rc::new(found)),
            was_in: Vec::new(),
        };
        self.enqueue(BandPurpose::Internal, Work::Block(work));
    }

    /// Re-appends a block whose copy on its drive is damaged, in the background. Not before the volume is open: there
    /// may be no map yet, and an opening that has written nothing may be tried again. Whoever reads the block next
    /// repairs it.
    pub(crate) fn repair(self: &Rc<Self>, lba: Lba, entry: MapEntry, data: Bytes) {
        if self.life.get() != Life::Serving {
            return;
        }
        let core = Rc::clone(self);
        self.spawn(async move {
            let group = Op::new(1);
            match core.live(lba, &entry, &group).await {
                Ok(Verdict::Live(found)) => {
                    core.enqueue_copy(found, data, &group);
                    if group.answer().await.is_ok() {
                        core.counters.repaired.add(1);
                    }
                }
                Ok(Verdict::Dead | Verdict::Pending) => {}
                Err(error) => {
                    tracing::warn!(volume = %core.volume, %lba, %error, "not repaired");
                }
            }
        });
    }
}
