//! Keeps every chunk that no root covers within its drive's scan set (`docs/design/recovery.md`, "Scan sets").
//!
//! An agent [prepares](ScanSetCommand::Prepare) a set, writes it to the drive, and [confirms](ScanSetCommand::Confirm) it. In
//! between the drive may have either set, so chunks are granted only from the free space that both have.

#[cfg(test)]
mod tests;

use weft_proto::band::{ChunkAddress, ChunkSize, RootUpdate};
use weft_proto::id::{DriveId, IncarnationId};
use weft_proto::scan_set::{RANGES_MAX, ScanSet};

use crate::hash::mix;
use crate::layout::DriveChunks;
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterState, Command, Refusal, Reply};

pub use crate::command::drives::ScanSetCommand;
pub use crate::layout::ScanState;

/// The most free space that an agent can ask for.
pub const SPARE_MIB_MAX: u64 = 16 << 10;

/// A set is renewed when it offers fewer chunks of a size than this, and a new one would offer more.
const CHUNKS_MIN: u64 = 3;

impl From<ScanSetCommand> for Command {
    fn from(command: ScanSetCommand) -> Self {
        Self::ScanSet(command)
    }
}

impl DriveChunks {
    /// Whether the drive has free chunks of `size`, and fewer than `count` of them can be granted before its next set.
    pub fn awaits_scan_set(&self, size: ChunkSize, count: usize) -> bool {
        let count = count.min(self.space.available(size) as usize);
        self.scan
            .as_ref()
            .is_some_and(|scan| self.space.free_within(&scan.allowed, size).take(count).count() < count)
    }
}

impl ClusterState {
    pub(crate) fn change_scan_set(&mut self, command: &ScanSetCommand) -> Result<Reply, Refusal> {
        let (ScanSetCommand::Request { drive, .. }
        | ScanSetCommand::Prepare { drive, .. }
        | ScanSetCommand::Confirm { drive, .. }) = *command;
        let (generation, next_band) = (self.generation(), self.next.band);
        let may_be_whole = self.map.has(OldFeature::WholeScanSets);
        let DriveChunks { space, scan, .. } = self.chunks_mut(drive).ok_or(Refusal::NoSuchDrive(drive))?;
        let before = scan.clone();
        let is_due = match (command, &mut *scan) {
            (ScanSetCommand::Prepare { spare_mib, .. }, scan) => {
                let is_first = scan.is_none();
                let scan = scan.get_or_insert_default();
                let spare_mib = space.spare_mib((*spare_mib).clamp(1, SPARE_MIB_MAX).max(scan.needed_mib));
                // A drive that lacks that much free space would need a new set for every few chunks that are freed.
                let is_whole =
                    may_be_whole && space.free_mib() < spare_mib && space.capacity_mib() <= SPARE_MIB_MAX;
                let (area, spare_mib) = if is_whole {
                    (space.whole_area(), space.capacity_mib())
                } else {
                    (space.choose_area(spare_mib, &scan.allowed), spare_mib)
                };
                let ranges = space.scanned_with(&area).at_most(RANGES_MAX);
                scan.prepare(space.mib_of(&area), area, spare_mib, is_first);
                let set = ScanSet {
                    generation,
                    number: scan.prepared,
                    previous: scan.confirmed,
                    next_band,
                    ranges,
                };
                self.set_scan_set_due(drive, true);
                return Ok(Reply::ScanSet(set));
            }
            (_, None) => true,
            (ScanSetCommand::Request { needed_mib, .. }, Some(scan)) => {
                scan.needed_mib = scan.needed_mib.max(space.capacity_mib().min(*needed_mib));
                true
            }
            (ScanSetCommand::Confirm { number, .. }, Some(scan))
                if *number == scan.confirmed && *number > 0 =>
            {
                return Ok(Reply::Unchanged);
            }
            (ScanSetCommand::Confirm { number, .. }, Some(scan)) => scan.confirm(*number),
        };
        let has_changed = *scan != before;
        Ok(if self.set_scan_set_due(drive, is_due) || has_changed {
            Reply::Applied
        } else {
            Reply::Unchanged
        })
    }

    /// Returns whether that is a change.
    fn set_scan_set_due(&mut self, drive: DriveId, is_due: bool) -> bool {
        let due = &mut self.map.scan_sets_due;
        let has_changed = if is_due {
            due.insert(drive)
        } else {
            due.remove(&drive)
        };
        if has_changed {
            due.retain(|drive| self.chunks.contains_key(drive));
            self.map_changed();
        }
        has_changed
    }

    /// Takes a chunk within the drive's scan set, for a grant that needs `count` there.
    pub(crate) fn allocate_chunk(
        &mut self,
        drive: DriveId,
        size: ChunkSize,
        count: usize,
    ) -> Result<ChunkAddress, Refusal> {
        let conflict = || Refusal::ProposalConflict { drive };
        let serial = self.next.band;
        let DriveChunks { space, scan, .. } = self.chunks_mut(drive).ok_or_else(conflict)?;
        if space.openable() == 0 {
            return Err(conflict());
        }
        let offset_mib = match scan {
            Some(scan) if space.available(size) > 0 => {
                let needed_mib = count as u64 * u64::from(size.mib());
                // A zone can fail by itself, and first fit would offer its chunk to every attempt of a rebuild.
                let passed = space.zoned_size().map_or(0, |_| mix(serial, 0) % CHUNKS_MIN);
                let first = space
                    .free_within(&scan.allowed, size)
                    .take(passed as usize + 1)
                    .last();
                first
                    .filter(|offset| space.take(*offset, size))
                    .ok_or(Refusal::AwaitsScanSet { drive, needed_mib })?
            }
            _ => space.allocate(size).ok_or_else(conflict)?,
        };
        space.open(offset_mib);
        Ok(ChunkAddress { drive, offset_mib })
    }

    /// Counts a granted chunk towards the drive's next set.
    pub(crate) fn count_granted(&mut self, drive: DriveId, size: ChunkSize) {
        self.count_down(drive, size, |scan| &mut scan.grants_left_mib);
        self.renew_scan_set_if_scarce(drive, size);
    }

    /// Call it after a chunk was taken or freed. A filled drive lives on the chunks that were freed since its last set, and
    /// a grant would otherwise wait for the new sets of its drives one after the other.
    pub(crate) fn renew_scan_set_if_scarce(&mut self, drive: DriveId, size: ChunkSize) {
        let Some(DriveChunks {
            space,
            scan: Some(scan),
            ..
        }) = self.chunks_mut(drive)
        else {
            return;
        };
        let area = scan.pending.as_ref().unwrap_or(&scan.allowed);
        let offered = space.free_within(area, size).take(CHUNKS_MIN as usize).count() as u64;
        if offered < space.free_anywhere(size).min(CHUNKS_MIN) {
            scan.grants_left_mib = 0;
            self.set_scan_set_due(drive, true);
        }
    }

    fn count_down(&mut self, drive: DriveId, size: ChunkSize, counter: fn(&mut ScanState) -> &mut u64) {
        if let Some(left) = self
            .chunks_mut(drive)
            .and_then(|chunks| chunks.scan.as_mut())
            .map(counter)
        {
            *left = left.saturating_sub(size.mib().into());
            if *left == 0 {
                self.set_scan_set_due(drive, true);
            }
        }
    }

    /// Notes the chunks that the root of `update` covers, which `owner` has just published.
    pub(crate) fn cover(&mut self, update: &RootUpdate, owner: IncarnationId) {
        let Some(layout) = self
            .layouts
            .get(&update.volume)
            .filter(|_| self.map.has(OldFeature::ScanSets))
        else {
            return;
        };
        let coverage = &update.coverage;
        let named = coverage.bands.iter().filter_map(|(band, version)| {
            layout
                .bands
                .get(band)
                .filter(|record| record.band.version == *version && *band != update.root.band)
        });
        let all = coverage
            .earlier_epochs
            .then(|| layout.bands.values())
            .into_iter()
            .flatten();
        let earlier = all.filter(|record| record.band.epoch < update.epoch);
        let mut covered = Vec::new();
        for (record, is_named) in named
            .map(|record| (record, true))
            .chain(earlier.map(|record| (record, false)))
        {
            let size = record.band.chunk_size;
            for (column, chunk) in (0..).zip(&record.band.columns) {
                // This owner may have replaced the column after it captured the root.
                let is_listed = is_named
                    || record
                        .replaced
                        .get(&column)
                        .is_none_or(|replaced| replaced.writer != owner);
                let is_new = self
                    .chunks
                    .get(&chunk.drive)
                    .is_some_and(|chunks| chunks.space.is_uncovered(chunk.offset_mib, size));
                covered.extend((is_listed && is_new).then_some((*chunk, size)));
            }
        }
        for (chunk, size) in covered {
            if let Some(chunks) = self.chunks_mut(chunk.drive) {
                chunks.space.cover(chunk.offset_mib, size);
            }
            self.count_down(chunk.drive, size, |scan| &mut scan.covers_left_mib);
        }
    }
}

/// A recovery finds each volume's root by scanning, and also the chunks that rebuilds are writing.
pub(crate) fn roots_are_uncovered(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (volume, layout) in &state.layouts {
        let band = layout
            .root
            .and_then(|root| layout.bands.get(&root.band))
            .map(|record| &record.band);
        let of_root = band
            .into_iter()
            .flat_map(|band| band.columns.iter().map(|chunk| (*chunk, band.chunk_size)));
        let granted = layout
            .replacements
            .iter()
            .map(|granted| (granted.replacement.chunk, granted.size));
        for (chunk, size) in of_root.chain(granted) {
            let is_covered = state
                .chunks
                .get(&chunk.drive)
                .is_some_and(|chunks| !chunks.space.is_uncovered(chunk.offset_mib, size));
            violations.extend(is_covered.then(|| format!("{chunk:?} of {volume} would not be scanned")));
        }
    }
    violations
}
