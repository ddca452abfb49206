//! When a takeover or a rebuild waits for drives that may hold the only shards of acknowledged writes
//! (`docs/design/drives.md`, "Outdated drives").

use std::collections::BTreeSet;

use weft_proto::band::Band;
use weft_proto::id::{BandId, DriveId, VolumeId};

use crate::map::{Drive, DriveState, Origin, Phase, Volume};
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Feature};

fn may_return(drive: &Drive) -> bool {
    !matches!(drive.state, DriveState::Failed | DriveState::Removed)
}

impl ClusterMap {
    fn columns<'a>(&'a self, band: &'a Band) -> impl Iterator<Item = &'a Drive> + Clone {
        band.columns
            .iter()
            .filter_map(|chunk| self.drives.get(&chunk.drive))
    }

    /// Whether an operator has accepted that `volume` loses the writes which only `drive` holds.
    fn has_given_up(&self, volume: VolumeId, drive: &Drive) -> bool {
        if !self.supports(Feature::GivenUpDrives) {
            return drive.out == Some(Origin::Operator) || !may_return(drive);
        }
        let volume = self.volumes.get(&volume);
        volume.is_some_and(|volume| volume.salvage.given_up.contains(&drive.id))
    }

    /// To a scan, a write that an outdated drive has lost looks like one that was never acknowledged. So outdated and `unread`
    /// drives together must not exceed m. Only unread drives that are `worth_waiting_for` count.
    fn awaits_drives(
        &self,
        band: &Band,
        unread: &BTreeSet<DriveId>,
        worth_waiting_for: fn(&Drive) -> bool,
    ) -> bool {
        let (mut unread, read): (Vec<_>, Vec<_>) =
            self.columns(band).partition(|drive| unread.contains(&drive.id));
        let outdated = read
            .iter()
            .filter(|drive| drive.unverified_volumes.contains(&band.volume))
            .count();
        if outdated + unread.len() <= usize::from(band.geometry.m) {
            return false;
        }
        // The band is plainly unreadable, and nothing takes its blocks for older ones.
        if outdated == 0 {
            unread.retain(|drive| may_return(drive) && drive.out != Some(Origin::Operator));
        }
        unread
            .into_iter()
            .any(|drive| worth_waiting_for(drive) && !self.has_given_up(band.volume, drive))
    }

    /// Whether a rebuild of `band` without the `unread` drives could miss a stripe, and so make its loss final. A failed drive is
    /// not waited for: such blocks fail their reads anyway, and the band's other stripes need their redundancy back.
    #[must_use]
    pub fn rebuild_waits(&self, band: &Band, unread: &BTreeSet<DriveId>) -> bool {
        self.awaits_drives(band, unread, may_return)
    }
}

impl ClusterState {
    pub(crate) fn bands_of_volume(&self, volume: VolumeId) -> impl Iterator<Item = &Band> {
        let layout = self.layouts.get(&volume).into_iter();
        layout.flat_map(|layout| layout.bands.values().map(|record| &record.band))
    }

    /// Whether a takeover of `volume` could serve older contents if it went on without the `unread` drives of `band`.
    fn takeover_waits(&self, volume: &Volume, band: &Band, unread: &BTreeSet<DriveId>) -> bool {
        let map = &self.map;
        // A recovery may have given a column an empty or outdated chunk, so every drive that it has found is needed.
        let needs_all = map.has(OldFeature::ScanSets)
            && self
                .layouts
                .get(&volume.id)
                .is_some_and(|layout| layout.root_from_drives);
        let is_found_and_unread = |drive: &Drive| {
            unread.contains(&drive.id) && may_return(drive) && !map.has_given_up(volume.id, drive)
        };
        matches!(volume.phase, Phase::Recovering { recover, .. } if recover == Some(band.epoch))
            && (map.awaits_drives(band, unread, |_| true)
                || needs_all && map.columns(band).any(is_found_and_unread))
    }

    /// Returns a band that keeps the takeover of `volume` waiting: first one that the pending salvage does not cover, and
    /// then one that is not plainly unreadable.
    pub(super) fn awaited_band(&self, volume: VolumeId, unread: &BTreeSet<DriveId>) -> Option<BandId> {
        let volume = self.map.volumes.get(&volume)?;
        let rank = |band: &&Band| {
            let columns = band.columns.iter().map(|chunk| chunk.drive);
            let lacking = BTreeSet::from_iter(columns.filter(|drive| unread.contains(drive)));
            let request = volume.salvage.pending.as_ref();
            let is_covered = request.is_some_and(|request| lacking.is_subset(&request.drives));
            (
                is_covered,
                is_covered && lacking.len() > usize::from(band.geometry.m),
            )
        };
        let awaited = self
            .bands_of_volume(volume.id)
            .filter(|band| self.takeover_waits(volume, band, unread));
        awaited.min_by_key(rank).map(|band| band.id)
    }

    pub(super) fn awaited_rebuild(
        &self,
        volume: VolumeId,
        id: BandId,
        unread: &BTreeSet<DriveId>,
    ) -> Option<BandId> {
        let band = &self.layouts.get(&volume)?.bands.get(&id)?.band;
        self.map.rebuild_waits(band, unread).then_some(id)
    }

    /// Returns those of the `missing` drives that may hold the only shards of writes to `volume`, although its bands look
    /// readable. It visits bands only after a recovery, and while a drive is outdated.
    pub fn awaited_drives(&self, volume: &Volume, missing: &BTreeSet<DriveId>) -> BTreeSet<DriveId> {
        let is_in_doubt = || {
            let mut drives = self.map.drives.values();
            self.layouts
                .get(&volume.id)
                .is_some_and(|layout| layout.root_from_drives)
                || drives.any(|drive| drive.unverified_volumes.contains(&volume.id))
        };
        if missing.is_empty() || !self.map.supports(Feature::GivenUpDrives) || !is_in_doubt() {
            return BTreeSet::new();
        }
        let waits = |band: &&Band| {
            self.takeover_waits(volume, band, missing) || self.map.rebuild_waits(band, missing)
        };
        let columns = self
            .bands_of_volume(volume.id)
            .filter(waits)
            .flat_map(|band| &band.columns);
        columns
            .map(|chunk| chunk.drive)
            .filter(|drive| missing.contains(drive))
            .collect()
    }
}

/// While the drives, the bands and the takeover stay as they are, only a salvage ends a wait for a drive.
pub(crate) fn only_a_salvage_ends_a_wait(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let facts = |state: &ClusterState| {
        let drives = state.map.drives.values();
        Vec::from_iter(drives.map(|drive| (drive.id, drive.state, drive.unverified_volumes.clone())))
    };
    let drives = before.map.drives.values();
    let missing = drives.filter(|drive| !before.map.in_service(drive));
    let missing = BTreeSet::from_iter(missing.map(|drive| drive.id));
    let has_ended = |old: &&Volume| {
        let awaited = before.awaited_drives(old, &missing);
        !awaited.is_empty()
            && after.map.volumes.get(&old.id).is_some_and(|new| {
                new.phase == old.phase
                    && new.salvage.completed == old.salvage.completed
                    && facts(before) == facts(after)
                    && before.bands_of_volume(old.id).eq(after.bands_of_volume(old.id))
                    && !awaited.is_subset(&after.awaited_drives(new, &missing))
            })
    };
    let ended = before.map.volumes.values().filter(has_ended);
    ended
        .map(|volume| format!("{} has given up a drive without a salvage", volume.id))
        .collect()
}
