//! Gives each column of each recovered band one chunk.
//!
//! A column that was moved may be found more than once, and its old copy may lie where another band is now. A column
//! that was never written, or is on a missing drive, is not found at all.

mod presumed;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use weft_proto::band::{Band, ChunkAddress, ChunkSize, FoundChunk, WINDOW_ROWS_DEFAULT};
use weft_proto::id::{BandId, DriveId, DriveUuid};
use weft_state::map::{Domain, DomainLevel};
use weft_state::space::{DriveSpace, SLAB_MIB};
use weft_volume::seams::Env;

use super::FoundDrive;
use super::topology::Topology;
pub(super) use presumed::chunks_in_doubt;

/// Copies of one column that are considered, best first.
const COPIES_MAX: usize = 4;

/// One copy of a column.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Copy {
    at: ChunkAddress,
    /// Its offset in the drive's chunk area, and the room from there on.
    relative_mib: u32,
    room_mib: u32,
    /// The only chunk size of its drive, if that is zoned.
    zoned_size: Option<ChunkSize>,
    /// Higher for more intact shards, and then for the place that the root lists.
    score: u64,
    /// Whether no copy of its column is much better, and nothing seems to have written over it.
    is_sound: bool,
}

impl Copy {
    /// One sound copy outweighs the remains of several, which all lack the same first stripes.
    fn weight(&self) -> u64 {
        self.score * if self.is_sound { 4 } else { 1 }
    }

    fn fits(&self, size: ChunkSize) -> bool {
        self.relative_mib.is_multiple_of(size.mib())
            && self.room_mib >= size.mib()
            && self
                .zoned_size
                .map_or(size <= ChunkSize::Mib64, |own| own == size)
    }

    fn slab(&self) -> (DriveId, u32) {
        (self.at.drive, self.relative_mib / SLAB_MIB)
    }
}

/// A band whose chunks are not decided yet.
#[derive(Clone)]
pub(super) struct Draft {
    /// With the columns that the root lists. Without any, its chunk size is a lower bound.
    pub(super) band: Band,
    /// The columns that some stripe has a shard on, bit c for column c.
    used: u32,
    /// The columns that have had to take a copy with fewer shards than another, likewise.
    damaged: u32,
    /// By column, best first.
    copies: Vec<Vec<Copy>>,
    chosen: Vec<Option<Copy>>,
    /// The listed chunks whose copies are only [presumed].
    unscanned: Vec<(DriveUuid, Range<u32>)>,
    /// The root is not enough to go by.
    is_doubted: bool,
}

impl Draft {
    /// Returns the draft of a band that a root lists.
    pub(super) fn listed(topology: &Topology, band: &Band, found: &[(DriveId, &FoundChunk)]) -> Self {
        let mut copies = vec![Vec::new(); usize::from(band.geometry.n())];
        let mut used = 0;
        for (drive, chunk) in found {
            used |= chunk.columns_used;
            let area = topology.drive(*drive).expect("a drive that was scanned");
            let at = ChunkAddress {
                drive: *drive,
                offset_mib: chunk.offset_mib,
            };
            let column = usize::from(chunk.column);
            let (Some(relative_mib), Some(copies)) =
                (at.offset_mib.checked_sub(area.start_mib), copies.get_mut(column))
            else {
                continue;
            };
            // The count alone could mislead, since an old copy has shards of abandoned stripes that a rebuilt one lacks.
            // But the next user of a chunk overwrites it from the start.
            let starts_earlier = |(_, other): &(DriveId, &FoundChunk)| {
                other.column == chunk.column && other.first_stripe < chunk.first_stripe
            };
            let shards = u64::from(chunk.shards) * if found.iter().any(starts_earlier) { 1 } else { 2 };
            copies.push(Copy {
                at,
                relative_mib,
                room_mib: area.end_mib.saturating_sub(at.offset_mib),
                zoned_size: area.zones.map(|zones| zones.chunk_size),
                score: 2 * shards + 1 + u64::from(band.columns.get(column) == Some(&at)),
                is_sound: !topology
                    .overwritten
                    .contains(&(area.uuid, at.offset_mib, chunk.band)),
            });
        }
        for copies in &mut copies {
            // Within a column the score decides. Nearly as good will do, since a rebuilt copy lacks abandoned stripes.
            if let Some(best) = copies.iter().max_by_key(|copy| copy.score).copied() {
                copies
                    .iter_mut()
                    .for_each(|copy| copy.is_sound &= best.is_sound && copy.score * 10 >= best.score * 9);
            }
        }
        let mut draft = Self {
            band: band.clone(),
            used,
            damaged: 0,
            copies,
            chosen: Vec::new(),
            unscanned: Vec::new(),
            is_doubted: false,
        };
        draft.choose();
        draft
    }

    /// Returns the draft of a band that is known by its headers only. `found` is not empty.
    pub(super) fn inferred(topology: &Topology, found: &[(DriveId, &FoundChunk)]) -> Self {
        let chunk = found[0].1;
        let rows = found.iter().map(|(_, chunk)| chunk.rows).max().unwrap_or(0);
        let fitting = [ChunkSize::Mib1, ChunkSize::Mib8]
            .into_iter()
            .find(|size| size.rows() >= rows);
        let zones = found.iter().find_map(|(drive, _)| topology.drive(*drive)?.zones);
        let band = Band {
            id: chunk.band,
            volume: chunk.volume,
            layer: chunk.layer,
            epoch: chunk.epoch,
            geometry: chunk.geometry,
            chunk_size: zones
                .map(|zones| zones.chunk_size)
                .or(fitting)
                .unwrap_or(ChunkSize::Mib64),
            window_rows: topology
                .catalog
                .cluster
                .settings
                .window_rows
                .max(WINDOW_ROWS_DEFAULT)
                .saturating_mul(topology.window_factor()),
            version: 0,
            columns: Vec::new(),
        };
        Self::listed(topology, &band, found)
    }

    /// Returns the band with the best copy of each column. The other columns are on a drive that does not exist.
    pub(super) fn for_reading(self) -> Band {
        let nowhere = ChunkAddress {
            drive: DriveId(u32::MAX),
            offset_mib: 1,
        };
        let columns = self
            .chosen
            .iter()
            .map(|copy| copy.map_or(nowhere, |copy| copy.at));
        Band {
            columns: columns.collect(),
            ..self.band
        }
    }

    /// Returns the drives on which the root lists a column that was found nowhere.
    pub(super) fn drives_not_found(&self) -> impl Iterator<Item = DriveId> {
        let columns = self.band.columns.iter().zip(&self.copies);
        columns
            .filter(|(_, copies)| copies.is_empty())
            .map(|(chunk, _)| chunk.drive)
    }

    /// Chooses the copies, on different drives, that together have the most intact shards.
    fn choose(&mut self) {
        for copies in &mut self.copies {
            copies.retain(|copy| copy.fits(self.band.chunk_size));
            copies.sort_by_key(|copy| Reverse(copy.score));
            copies.truncate(COPIES_MAX);
        }
        let mut best = (0, vec![None; self.copies.len()]);
        search(&self.copies, &mut Vec::new(), &mut best);
        self.chosen = best.1;
    }

    fn is_used(&self, column: usize) -> bool {
        self.used & (1 << column) != 0
    }

    /// Returns the draft without the chosen copy of `column`, and how bad that is: whether it loses shards and then has
    /// more than m columns missing or damaged, and the loss as a share of the fullest column.
    fn without(&self, column: usize) -> (Self, (bool, u64)) {
        let mut other = self.clone();
        other.copies[column].retain(|copy| Some(*copy) != self.chosen[column]);
        other.choose();
        let mut is_worse = false;
        let mut bad_columns = 0;
        for (column, (before, after)) in self.chosen.iter().zip(&other.chosen).enumerate() {
            let shards = |copy: &Option<Copy>| copy.map(|copy| (copy.score - 1) / 2);
            if shards(after) < shards(before) {
                is_worse = true;
                other.damaged |= 1 << column;
            }
            let is_missing = after.is_none() && other.is_used(column);
            bad_columns += u8::from(is_missing || other.damaged & (1 << column) != 0);
        }
        let fullest = self.chosen.iter().flatten().map(|copy| copy.score).max();
        let loss = total(&self.chosen).saturating_sub(total(&other.chosen)) * 1000 / fullest.unwrap_or(1);
        (other, (is_worse && bad_columns > self.band.geometry.m, loss))
    }

    /// Whether the band's chunks may have this size.
    fn may_have(&self, size: ChunkSize) -> bool {
        let may_grow = self.band.columns.is_empty() && self.band.chunk_size.mib() < size.mib();
        self.band.chunk_size == size || may_grow && self.chosen.iter().flatten().all(|copy| copy.fits(size))
    }
}

/// Returns the copies on `drive` in which another band has a header before their first, or a younger band has any.
pub(super) fn overwritten_copies(drive: &FoundDrive) -> Vec<(DriveUuid, u32, BandId)> {
    let block = |chunk: &FoundChunk, row: u32| {
        u64::from(chunk.offset_mib) * u64::from(ChunkSize::Mib1.rows()) + u64::from(row)
    };
    let first_headers = BTreeMap::from_iter(
        drive
            .chunks
            .iter()
            .map(|chunk| (block(chunk, chunk.first_row), chunk.band)),
    );
    let is_overwritten = |chunk: &&FoundChunk| {
        let mut within = first_headers.range(block(chunk, 0)..block(chunk, chunk.rows));
        within.any(|(at, band)| *at < block(chunk, chunk.first_row) || *band > chunk.band)
    };
    drive
        .chunks
        .iter()
        .filter(is_overwritten)
        .map(|chunk| (drive.uuid, chunk.offset_mib, chunk.band))
        .collect()
}

fn total(chosen: &[Option<Copy>]) -> u64 {
    chosen.iter().flatten().map(|copy| copy.score).sum()
}

/// Extends `partial` by branch and bound. The first complete choice is nearly always the best.
fn search(copies: &[Vec<Copy>], partial: &mut Vec<Option<Copy>>, best: &mut (u64, Vec<Option<Copy>>)) {
    let rest = &copies[partial.len()..];
    let heaviest = rest
        .iter()
        .filter_map(|copies| copies.iter().map(Copy::weight).max());
    let bound = partial.iter().flatten().map(Copy::weight).chain(heaviest).sum();
    if bound <= best.0 {
        return;
    }
    let Some(options) = rest.first() else {
        *best = (bound, partial.clone());
        return;
    };
    for option in options.iter().copied().map(Some).chain([None]) {
        let shares_a_drive = |other: &Copy| option.is_some_and(|copy| copy.at.drive == other.at.drive);
        if !partial.iter().flatten().any(shares_a_drive) {
            partial.push(option);
            search(copies, partial, best);
            partial.pop();
        }
    }
}

/// The chosen copies in each slab, as the index of the draft, the column and the offset.
type Claims = BTreeMap<(DriveId, u32), Vec<(usize, usize, u32)>>;

/// Changes drafts until no two claim the same chunk, or one slab for chunks of different sizes.
fn resolve_conflicts(drafts: &mut [Draft]) {
    loop {
        let mut claims = Claims::new();
        for (index, draft) in drafts.iter().enumerate() {
            for (column, copy) in draft.chosen.iter().enumerate() {
                if let Some(copy) = copy {
                    claims
                        .entry(copy.slab())
                        .or_default()
                        .push((index, column, copy.relative_mib));
                }
            }
        }
        // The claims of a draft that has changed are outdated until the next round.
        let mut changed = BTreeSet::new();
        for slab in claims.values() {
            for (position, one) in slab.iter().enumerate() {
                for other in &slab[position + 1..] {
                    let size = |index: usize| drafts[index].band.chunk_size;
                    let collides = one.2 == other.2 || size(one.0) != size(other.0);
                    if collides && !changed.contains(&one.0) && !changed.contains(&other.0) {
                        changed.insert(resolve(drafts, &claims, *one, *other));
                    }
                }
            }
        }
        if changed.is_empty() {
            return;
        }
    }
}

/// Changes one of two drafts whose claims collide, and returns its index.
fn resolve(
    drafts: &mut [Draft],
    claims: &Claims,
    one: (usize, usize, u32),
    other: (usize, usize, u32),
) -> usize {
    // All chunks of a slab have one size, so a neighbour may show that an inferred size is too small.
    for (smaller, larger) in [(one.0, other.0), (other.0, one.0)] {
        let size = drafts[larger].band.chunk_size;
        let slabs = drafts[smaller].chosen.iter().flatten().map(Copy::slab);
        let mut neighbours = slabs.filter_map(|slab| claims.get(&slab)).flatten();
        let is_smaller = drafts[smaller].band.chunk_size.mib() < size.mib();
        if one.2 != other.2 && is_smaller && neighbours.all(|(index, ..)| drafts[*index].may_have(size)) {
            drafts[smaller].band.chunk_size = size;
            drafts[smaller].choose();
            return smaller;
        }
    }
    // One copy is stale. Its band has a better one, or has its real one on a missing drive: either way it can do
    // without. If both can, the choice costs no data.
    let options = [one, other].map(|(index, column, _)| (index, drafts[index].without(column)));
    let loser = options
        .into_iter()
        .min_by_key(|(_, (draft, cost))| (*cost, draft.band.id));
    let (index, (draft, _)) = loser.expect("there are two options");
    drafts[index] = draft;
    index
}

/// Returns the bands with a chunk for each column.
pub(super) fn place(env: &dyn Env, topology: &mut Topology, mut drafts: Vec<Draft>) -> Vec<Band> {
    resolve_conflicts(&mut drafts);
    let mut space = Space::default();
    space.add_drives(topology);
    for draft in &drafts {
        for copy in draft.chosen.iter().flatten() {
            let is_free = space.take(copy.at, draft.band.chunk_size);
            assert!(is_free, "no two chosen copies collide");
        }
    }
    drafts
        .into_iter()
        .map(|draft| space.complete(env, topology, draft))
        .collect()
}

/// The chunks that are taken, and the failure domain of each drive.
#[derive(Default)]
struct Space(BTreeMap<DriveId, (DriveSpace, Domain)>);

impl Space {
    fn add_drives(&mut self, topology: &Topology) {
        for drive in &topology.catalog.drives {
            let empty = || {
                (
                    DriveSpace::with_zones(drive.start_mib, drive.end_mib, drive.zones),
                    topology.domain(drive, DomainLevel::Node),
                )
            };
            self.0.entry(drive.id).or_insert_with(empty);
        }
    }

    fn take(&mut self, chunk: ChunkAddress, size: ChunkSize) -> bool {
        self.0
            .get_mut(&chunk.drive)
            .is_some_and(|(space, _)| space.take(chunk.offset_mib, size))
    }

    /// Finds chunks for the columns without a copy. One that stripes have used goes to a missing drive if possible, so
    /// that it counts as missing and is rebuilt. Any other is empty, and any free chunk reads as that.
    fn complete(&mut self, env: &dyn Env, topology: &mut Topology, draft: Draft) -> Band {
        let size = draft.band.chunk_size;
        let mut columns: Vec<Option<ChunkAddress>> =
            draft.chosen.iter().map(|copy| copy.map(|copy| copy.at)).collect();
        for (column, listed) in draft.band.columns.iter().enumerate() {
            let is_plausible = !draft.is_used(column) || topology.missing.contains(&listed.drive);
            let is_apart = columns.iter().flatten().all(|other| other.drive != listed.drive);
            if columns[column].is_none() && is_plausible && is_apart && self.take(*listed, size) {
                columns[column] = Some(*listed);
            }
        }
        let mut open: Vec<usize> = (0..columns.len())
            .filter(|column| columns[*column].is_none())
            .collect();
        open.sort_by_key(|column| !draft.is_used(*column));
        for column in open {
            // The last write to a column may never have landed, and more than m missing columns would block the volume.
            let missing = columns
                .iter()
                .flatten()
                .filter(|chunk| topology.missing.contains(&chunk.drive));
            let is_missing = draft.is_used(column) && missing.count() < draft.band.geometry.m.into();
            columns[column] = Some(loop {
                if let Some(chunk) = self.allocate(topology, &columns, size, is_missing) {
                    break chunk;
                }
                topology.add_missing(env, DriveId(topology.next_ids().drive), size);
                self.add_drives(topology);
            });
        }
        Band {
            columns: columns.into_iter().flatten().collect(),
            window_rows: draft.band.window_rows.min(size.rows()),
            ..draft.band
        }
    }

    /// Allocates a chunk on a drive that has none of `others`, in another failure domain if possible.
    fn allocate(
        &mut self,
        topology: &Topology,
        others: &[Option<ChunkAddress>],
        size: ChunkSize,
        prefers_missing: bool,
    ) -> Option<ChunkAddress> {
        let drives: BTreeSet<DriveId> = others.iter().flatten().map(|chunk| chunk.drive).collect();
        let domains: BTreeSet<Domain> = drives.iter().map(|drive| self.0[drive].1.clone()).collect();
        let usable = self
            .0
            .iter_mut()
            .filter(|(drive, (space, _))| !drives.contains(drive) && space.available(size) > 0);
        let (drive, (space, _)) = usable.min_by_key(|(drive, (space, domain))| {
            let (is_missing, is_shared) = (topology.missing.contains(drive), domains.contains(domain));
            (
                is_missing != prefers_missing,
                is_shared,
                Reverse(space.free_mib()),
            )
        })?;
        Some(ChunkAddress {
            drive: *drive,
            offset_mib: space.allocate(size)?,
        })
    }
}
