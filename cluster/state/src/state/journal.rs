//! What a command has changed of the drives and volumes, so that the work that follows it does not grow with the map.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{DriveId, VolumeId};

use super::{ClusterState, Violation};
use crate::map::{ClusterMap, Drive, Volume};

/// Part of a state that follows from the rest or from its past. It is not stored, and does not count in a comparison.
#[derive(Clone, Debug, Default)]
pub(crate) struct Derived<T>(pub(crate) T);

impl<T> PartialEq for Derived<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Derived<T> {}

/// The entries that the last command may have changed, as they were before it. `None` for one that did not exist.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    pub(crate) drives: BTreeMap<DriveId, Option<Drive>>,
    pub(crate) volumes: BTreeMap<VolumeId, Option<Volume>>,
}

impl ClusterState {
    /// Adds what the last [`Self::apply`] may have changed to `changed`.
    pub fn note_last_changes(&self, changed: &mut Changed) {
        changed.drives.extend(self.journal.0.drives.keys());
        changed.volumes.extend(self.journal.0.volumes.keys());
    }

    /// Call it before a volume is added, changed or removed.
    pub(crate) fn will_change_volume(&mut self, id: VolumeId) {
        let before = || self.map.volumes.get(&id).cloned();
        self.journal.0.volumes.entry(id).or_insert_with(before);
        self.sums.0.stale_volumes.insert(id);
    }

    /// Call it before a drive is added or changed.
    pub(crate) fn will_change_drive(&mut self, id: DriveId) {
        let before = || self.map.drives.get(&id).cloned();
        self.journal.0.drives.entry(id).or_insert_with(before);
        self.sums.0.stale_drives.insert(id);
    }

    /// Returns a volume in any phase.
    pub(crate) fn any_volume_mut(&mut self, id: VolumeId) -> Option<&mut Volume> {
        self.will_change_volume(id);
        self.map.volumes.get_mut(&id)
    }

    pub(crate) fn drive_mut(&mut self, id: DriveId) -> Option<&mut Drive> {
        self.will_change_drive(id);
        self.map.drives.get_mut(&id)
    }

    /// Changes the drives that are `chosen`, and returns them.
    pub(crate) fn change_drives(
        &mut self,
        chosen: impl Fn(&Drive) -> bool,
        mut change: impl FnMut(&mut Drive),
    ) -> Vec<DriveId> {
        let drives = self.map.drives.values().filter(|drive| chosen(drive));
        let ids: Vec<DriveId> = drives.map(|drive| drive.id).collect();
        for id in &ids {
            self.drive_mut(*id).map(&mut change);
        }
        ids
    }
}

/// Between the states before and after one command: the journal has every entry that differs, as it was.
#[must_use]
pub fn the_journal_has_every_change(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let (journal, changed) = (&after.journal.0, Changed::between(&before.map, &after.map));
    let lacks_drive =
        |id: &&DriveId| journal.drives.get(id).map(Option::as_ref) != Some(before.map.drives.get(id));
    let lacks_volume =
        |id: &&VolumeId| journal.volumes.get(id).map(Option::as_ref) != Some(before.map.volumes.get(id));
    let drives = changed.drives.iter().filter(lacks_drive).map(ToString::to_string);
    let volumes = changed
        .volumes
        .iter()
        .filter(lacks_volume)
        .map(ToString::to_string);
    drives
        .chain(volumes)
        .map(|id| format!("{id} has changed without an entry in the journal"))
        .collect()
}

/// The drives and volumes that may differ between two maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Added or changed.
    pub drives: BTreeSet<DriveId>,
    /// Added, changed or removed.
    pub volumes: BTreeSet<VolumeId>,
}

impl Changed {
    /// Compares all entries of two maps.
    #[must_use]
    pub fn between(old: &ClusterMap, new: &ClusterMap) -> Self {
        Self {
            drives: differing(&old.drives, &new.drives).into_iter().copied().collect(),
            volumes: differing(&old.volumes, &new.volumes)
                .into_iter()
                .copied()
                .collect(),
        }
    }
}

pub(crate) fn differing<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> Vec<&'a K> {
    let (mut keys, mut old) = (Vec::new(), old.iter().peekable());
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(known, _)| *known < key) {
            keys.push(removed);
        }
        if old
            .next_if(|(known, _)| *known == key)
            .is_none_or(|(_, known)| known != value)
        {
            keys.push(key);
        }
    }
    keys.extend(old.map(|(removed, _)| removed));
    keys
}
