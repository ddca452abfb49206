//! The leader's index of volumes by owner, so that a round need not visit every volume.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{IncarnationId, VolumeId};
use weft_state::ClusterMap;
use weft_state::map::{Phase, Volume};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Unowned,
    Deleting,
    OwnedBy(IncarnationId),
}

impl Group {
    fn of(volume: &Volume) -> Self {
        match volume.phase {
            Phase::Unowned => Self::Unowned,
            Phase::Deleting { .. } => Self::Deleting,
            Phase::Recovering { owner, .. } | Phase::Serving { owner } => Self::OwnedBy(owner.incarnation),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    groups: BTreeMap<VolumeId, Group>,
    /// No set is empty.
    members: BTreeMap<Group, BTreeSet<VolumeId>>,
}

impl Roster {
    pub(super) fn new(map: &ClusterMap) -> Self {
        let groups = BTreeMap::from_iter(map.volumes.iter().map(|(id, volume)| (*id, Group::of(volume))));
        let mut members = BTreeMap::<Group, BTreeSet<VolumeId>>::new();
        for (id, group) in &groups {
            members.entry(*group).or_default().insert(*id);
        }
        Self { groups, members }
    }

    /// Follows `map`, in which only the `changed` volumes differ.
    pub(super) fn update(&mut self, map: &ClusterMap, changed: &BTreeSet<VolumeId>) {
        for id in changed {
            if let Some(former) = self.groups.remove(id)
                && let Some(members) = self.members.get_mut(&former)
                && members.remove(id)
                && members.is_empty()
            {
                self.members.remove(&former);
            }
            if let Some(group) = map.volumes.get(id).map(Group::of) {
                self.groups.insert(*id, group);
                self.members.entry(group).or_default().insert(*id);
            }
        }
    }

    /// Returns the volumes that have no owner, or an owner that `is_dead`.
    pub(super) fn orphans(&self, is_dead: impl Fn(IncarnationId) -> bool) -> BTreeSet<VolumeId> {
        let groups = self.members.iter().filter(|(group, _)| match group {
            Group::Unowned => true,
            Group::Deleting => false,
            Group::OwnedBy(owner) => is_dead(*owner),
        });
        groups.flat_map(|(_, members)| members).copied().collect()
    }

    pub(super) fn deleting(&self) -> impl Iterator<Item = &VolumeId> {
        self.members.get(&Group::Deleting).into_iter().flatten()
    }

    pub(super) fn count_owned(&self, owner: IncarnationId) -> usize {
        self.members.get(&Group::OwnedBy(owner)).map_or(0, BTreeSet::len)
    }
}
