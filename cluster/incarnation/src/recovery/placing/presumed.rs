//! Chunks that were not scanned. They are presumed to hold what a root says, unless something speaks against that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use weft_proto::band::{ChunkAddress, ChunkSize};
use weft_proto::id::{DriveId, DriveUuid};
use weft_volume::map::{Root, RootBandState};

use super::{Copy, Draft};
use crate::recovery::scanning::{ByDrive, Partial};
use crate::recovery::topology::Topology;

/// Returns where a chunk lies, if its drive was found.
fn locate(topology: &Topology, chunk: ChunkAddress, size: ChunkSize) -> Option<(DriveUuid, Range<u32>)> {
    let drive = topology
        .drive(chunk.drive)
        .filter(|_| !topology.missing.contains(&chunk.drive))?;
    Some((
        drive.uuid,
        chunk.offset_mib..chunk.offset_mib.saturating_add(size.mib()),
    ))
}

impl Partial {
    /// Whether the scan sets show that a later root was published: they have let go of a band that `root` has open.
    pub(in crate::recovery) fn is_newer_than(&self, topology: &Topology, root: &Root) -> bool {
        let mut open = root
            .bands
            .iter()
            .filter(|listed| listed.state == RootBandState::Open);
        open.any(|listed| {
            let found = listed
                .band
                .columns
                .iter()
                .filter_map(|chunk| locate(topology, *chunk, listed.band.chunk_size));
            let outside =
                found.filter_map(|(drive, range)| Some(!self.sets.get(&drive)?.ranges.contains(&range)));
            outside.reduce(|all, is_outside| all && is_outside) == Some(true)
        })
    }
}

impl Draft {
    /// Adds a copy for each listed chunk that was not scanned. Returns whether there is any.
    pub(in crate::recovery) fn presume(
        &mut self,
        topology: &Topology,
        partial: &Partial,
        is_sealed: bool,
    ) -> bool {
        for (at, copies) in self.band.columns.iter().zip(&mut self.copies) {
            // A column has moved since the root, so its copies have to be compared.
            self.is_doubted |= !is_sealed || copies.iter().any(|copy| copy.at != *at);
            if let Some((drive, range)) = locate(topology, *at, self.band.chunk_size)
                && partial
                    .scanned
                    .get(&drive)
                    .is_some_and(|scanned| !scanned.contains(&range))
                && let Some(area) = topology.drive(at.drive)
            {
                self.is_doubted |= !copies.is_empty();
                self.unscanned.push((drive, range));
                copies.push(Copy {
                    at: *at,
                    relative_mib: at.offset_mib.saturating_sub(area.start_mib),
                    room_mib: area.end_mib.saturating_sub(at.offset_mib),
                    zoned_size: area.zones.map(|zones| zones.chunk_size),
                    score: 1,
                    is_sound: true,
                });
            }
        }
        self.choose();
        !self.unscanned.is_empty()
    }
}

/// Returns the unscanned chunks of the bands that are doubted, or that have a copy where another band has one.
pub(in crate::recovery) fn chunks_in_doubt(drafts: &[Draft]) -> ByDrive {
    let mut claims: BTreeMap<(DriveId, u32), Vec<(usize, u32)>> = BTreeMap::new();
    for (index, draft) in drafts.iter().enumerate() {
        for copy in draft.copies.iter().flatten() {
            claims
                .entry(copy.slab())
                .or_default()
                .push((index, copy.relative_mib));
        }
    }
    let size = |index: usize| drafts[index].band.chunk_size;
    let mut doubted = BTreeSet::from_iter((0..drafts.len()).filter(|index| drafts[*index].is_doubted));
    for slab in claims.values() {
        let collides = |one: &&(usize, u32)| {
            slab.iter()
                .any(|other| other.0 != one.0 && (other.1 == one.1 || size(other.0) != size(one.0)))
        };
        doubted.extend(slab.iter().filter(collides).map(|(index, _)| index));
    }
    let mut ranges: BTreeMap<DriveUuid, Vec<Range<u32>>> = BTreeMap::new();
    for (drive, range) in doubted.into_iter().flat_map(|index| &drafts[index].unscanned) {
        ranges.entry(*drive).or_default().push(range.clone());
    }
    ranges
        .into_iter()
        .map(|(drive, ranges)| (drive, ranges.into_iter().collect()))
        .collect()
}
