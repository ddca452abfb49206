//! The band directory: the bands of each volume, and the allocated chunks of each drive.
//!
//! Only Raft members hold the directory. A chunk is free, held by exactly one band, granted to one attempt of a rebuild, or
//! in quarantine. A chunk goes into quarantine if it is freed while a write of its former writer may still be in flight. The
//! chunk is not reused until that incarnation is fenced on the drive, or has proved that its writes have ended
//! (`docs/design/overview.md`, invariant 3).

pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::band::{Band, ChunkAddress, ChunkSize, DriveClass, Replacement, RootPointer};
use weft_proto::id::{BandId, Epoch, IncarnationId, StripeNumber};

use crate::defaults::is_default;
use crate::space::{Area, DriveSpace};
use usage::VolumeUsage;

/// The bands and the root of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeLayout {
    /// The last published root.
    pub root: Option<RootPointer>,
    /// Counts published roots.
    pub root_version: u64,
    /// Every band granted and not freed.
    pub bands: BTreeMap<BandId, BandRecord>,
    /// The stripe number at which each earlier epoch ended, for the epochs that still have bands and for the last ended
    /// epoch.
    pub ended: Vec<(Epoch, StripeNumber)>,
    /// The requests for bands that were granted in the current epoch, each with its bands, oldest first.
    #[serde(rename = "answered")]
    pub recent_grants: Vec<(u64, Vec<BandId>)>,
    /// Fresh chunks granted to rebuilds of the current epoch and not installed yet; at most one for each column.
    #[serde(default)]
    pub replacements: Vec<GrantedReplacement>,
    /// `root` was found on the drives by a recovery, and no owner has published a root since.
    #[serde(default)]
    pub root_from_drives: bool,
    /// The volume's space usage, once a root has reported it. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<VolumeUsage>,
    /// The owner has been granted bands for a relocation, and has not published the root that frees the source bands. Level
    /// 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_relocating: bool,
    /// The drive space that the volume holds outside its own pool. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spread: BandSpread,
    /// The epoch to recover, if the owner of that epoch has surrendered it. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub surrendered: Option<Epoch>,
}

/// A fresh chunk that an attempt to rebuild a column may write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedReplacement {
    /// The replacement, as it was granted.
    pub replacement: Replacement,
    /// The size of the chunk.
    pub size: ChunkSize,
    /// The only incarnation that was ever allowed to write to the chunk.
    pub writer: IncarnationId,
}

/// A band, its writer, and the state of its writes and rebuilds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandRecord {
    /// The band as it was granted, but with the current chunk of each column.
    pub band: Band,
    /// The only incarnation that was ever allowed to write to the band, apart from the replaced columns.
    pub writer: IncarnationId,
    /// Whether the writer has confirmed that all its writes to the band have completed, apart from the columns in
    /// `in_doubt`.
    #[serde(rename = "settled")]
    pub drained: bool,
    /// The columns with writes in doubt: a write may still reach these columns although `drained` is set.
    #[serde(default)]
    #[serde(rename = "unsettled")]
    pub in_doubt: BTreeSet<u8>,
    /// Columns that a rebuild has replaced.
    #[serde(default)]
    pub replaced: BTreeMap<u8, Replaced>,
    /// The request IDs of the latest rebuild attempts that were aborted or returned at the band's present version, oldest
    /// first.
    ///
    /// These requests are not granted again: late copies of the grant and of its installation could install an empty chunk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aborted: Vec<u64>,
}

/// The last installation of a rebuilt chunk in a column. Every write to the chunk had completed by then, because an attempt
/// with a write in doubt is not installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// The only incarnation that was ever allowed to write to the chunk.
    pub writer: IncarnationId,
    /// The installed replacement, by which a repeated command is recognised.
    pub installed: Replacement,
}

impl BandRecord {
    /// Returns the incarnation that may still have a write to `column`'s chunk in flight, or `None` if all writes are known
    /// to have completed.
    pub(super) fn writer_in_doubt(&self, column: u8) -> Option<IncarnationId> {
        let completed =
            self.drained && !self.in_doubt.contains(&column) || self.replaced.contains_key(&column);
        (!completed).then_some(self.writer)
    }

    /// The only incarnation that was ever allowed to write to `column`'s chunk.
    pub(super) fn writer_of(&self, column: u8) -> IncarnationId {
        self.replaced
            .get(&column)
            .map_or(self.writer, |replaced| replaced.writer)
    }
}

/// The chunks of one drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveChunks {
    /// The allocator.
    pub space: DriveSpace,
    /// Freed chunks that wait for the fencing of their writer, by offset in MiB.
    pub quarantine: BTreeMap<u32, Quarantined>,
    /// No grant on this drive has a higher serial number. Counts from level 3 on.
    #[serde(default)]
    pub last_serial: u64,
    /// The highest write mark that was durable on the drive. 0 before the first write mark.
    #[serde(default)]
    pub write_mark: u64,
    /// The state of the drive's scan set, once a scan set has been prepared. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan: Option<ScanState>,
}

/// A freed chunk that must not be reused yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// The size of the chunk.
    pub size: ChunkSize,
    /// The incarnation whose write may still be in flight.
    pub writer: IncarnationId,
    /// Identifies this quarantine of the chunk, so that a late release cannot end a later quarantine. 0 below level 2.
    #[serde(default)]
    pub ticket: u64,
}

impl DriveChunks {
    /// Returns the total size of the chunks in quarantine, in MiB.
    #[must_use]
    pub fn quarantined_mib(&self) -> u64 {
        self.quarantine
            .values()
            .map(|chunk| u64::from(chunk.size.mib()))
            .sum()
    }

    /// Frees the chunks that are in quarantine because of `writer`.
    pub(super) fn release_quarantine(&mut self, writer: IncarnationId) {
        let due: Vec<(u32, ChunkSize)> = self
            .quarantine
            .iter()
            .filter(|(_, chunk)| chunk.writer == writer)
            .map(|(&offset, chunk)| (offset, chunk.size))
            .collect();
        for (offset, size) in due {
            self.quarantine.remove(&offset);
            self.space.release(offset, size);
        }
    }
}

impl VolumeLayout {
    /// Records that the owner of `epoch` has stopped. All writes to the epoch's bands have completed, except that writes to
    /// the chunks in `but` may still be in flight.
    pub(super) fn mark_drained(&mut self, epoch: Epoch, but: &[ChunkAddress]) {
        for record in self
            .bands
            .values_mut()
            .filter(|record| record.band.epoch == epoch)
        {
            record.drained = true;
            record.in_doubt = (0u8..)
                .zip(&record.band.columns)
                .filter(|(_, chunk)| but.contains(chunk))
                .map(|(column, _)| column)
                .collect();
        }
    }
}

/// What the state knows of a drive's scan set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScanState {
    /// The numbers of the last set that was prepared, and of the last that was confirmed.
    pub(crate) prepared: u64,
    pub(crate) confirmed: u64,
    /// The free space of the prepared set, until that is confirmed.
    pub(crate) pending: Option<Area>,
    /// Where chunks may be granted.
    pub(crate) allowed: Area,
    /// The next set is due when so much more has been granted, or has been covered.
    pub(crate) grants_left_mib: u64,
    pub(crate) covers_left_mib: u64,
    /// The free space that a refused grant needs.
    pub(crate) needed_mib: u64,
}

impl ScanState {
    pub(crate) fn prepare(&mut self, free_mib: u64, area: Area, spare_mib: u64, is_first: bool) {
        // A drive without a set is scanned whole.
        if is_first {
            self.allowed = area.clone();
        }
        self.allowed.retain(|slab, bits| {
            *bits &= area.get(slab).unwrap_or(&0);
            *bits != 0
        });
        self.grants_left_mib = (spare_mib.min(free_mib) / 2).max(1);
        self.covers_left_mib = spare_mib;
        self.needed_mib = 0;
        self.prepared += 1;
        self.pending = Some(area);
    }

    /// Returns whether another set is due.
    pub(crate) fn confirm(&mut self, number: u64) -> bool {
        let Some(area) = self.pending.take().filter(|_| number == self.prepared) else {
            // Two agents may have written at once, so the prepared set is in doubt too.
            self.allowed.clear();
            self.confirmed = 0;
            return true;
        };
        (self.allowed, self.confirmed) = (area, number);
        self.grants_left_mib == 0 || self.covers_left_mib == 0
    }
}

/// The drive space that a volume holds outside its own pool, in MiB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BandSpread {
    /// In its fast pool.
    pub fast_mib: u64,
    /// In displaced bands, by the class of the chunk's drive. No entry is 0.
    pub displaced_mib: BTreeMap<DriveClass, u64>,
}

impl BandSpread {
    /// Returns all of it.
    #[must_use]
    pub fn total_mib(&self) -> u64 {
        self.fast_mib + self.displaced_mib.values().sum::<u64>()
    }
}
