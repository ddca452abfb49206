//! Copies the state in short slices, between which commands are applied.
//!
//! A part that a command changes is copied again. The slice that finds nothing left to copy completes the copy, which then
//! equals the state at that moment.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{DriveId, VolumeId};

use crate::replay::OldFeature;
use crate::state::journal::Changed;
use crate::{ClusterMap, ClusterState, Touched};

/// The drives, layouts and volumes that a slice copies, beyond as many as have changed since the slice before. Measured: a
/// layout of 100 bands takes some 50 µs.
const SLICE_PARTS: usize = 32;

/// A copy in progress. It is meant to be serialized, and lacks what a state derives.
#[derive(Debug, Default)]
pub struct StateCopy {
    /// The parts that the copy has when it is complete.
    pub parts: Touched,
    /// Whether those are all parts.
    pub is_whole: bool,
    /// The copied parts.
    pub state: ClusterState,
    left_drives: BTreeSet<DriveId>,
    left_layouts: BTreeSet<VolumeId>,
    /// The volumes of the map that are left, or `None` before the copy includes the map.
    left_volumes: Option<BTreeSet<VolumeId>>,
    /// The number of changes since the last slice.
    changes: usize,
}

/// Copies the entries `left`, as far as `budget` goes.
fn copy_entries<K: Ord, V: Clone>(
    from: &BTreeMap<K, V>,
    to: &mut BTreeMap<K, V>,
    left: &mut BTreeSet<K>,
    budget: &mut usize,
) {
    while *budget > 0
        && let Some(key) = left.pop_first()
    {
        *budget -= 1;
        match from.get(&key) {
            Some(value) => to.insert(key, value.clone()),
            None => to.remove(&key),
        };
    }
}

impl StateCopy {
    /// Begins a copy of `parts`, and of all parts that change meanwhile.
    #[must_use]
    pub fn of(parts: Touched) -> Self {
        Self {
            left_drives: parts.drives.clone(),
            left_layouts: parts.volumes.clone(),
            parts,
            ..Self::default()
        }
    }

    /// Begins a copy of all of `state`.
    #[must_use]
    pub fn whole(state: &ClusterState) -> Self {
        let parts = Touched {
            map: true,
            drives: state.chunks.keys().copied().collect(),
            volumes: state.layouts.keys().copied().collect(),
            history: state.map.has(OldFeature::History),
            events: state.history.unordered().map(|event| event.sequence).collect(),
        };
        Self {
            is_whole: true,
            ..Self::of(parts)
        }
    }

    /// Notes what a command has changed.
    pub fn note(&mut self, touched: &Touched, changed: &Changed) {
        self.parts.merge(touched);
        self.left_drives.extend(&touched.drives);
        self.left_layouts.extend(&touched.volumes);
        self.left_volumes
            .iter_mut()
            .for_each(|left| left.extend(&changed.volumes));
        self.changes += touched.drives.len() + touched.volumes.len() + changed.volumes.len();
    }

    /// Copies one slice, and returns whether the copy is complete.
    pub fn advance(&mut self, from: &ClusterState) -> bool {
        let mut budget = SLICE_PARTS + std::mem::take(&mut self.changes);
        copy_entries(
            &from.chunks,
            &mut self.state.chunks,
            &mut self.left_drives,
            &mut budget,
        );
        copy_entries(
            &from.layouts,
            &mut self.state.layouts,
            &mut self.left_layouts,
            &mut budget,
        );
        if self.parts.map {
            let left = self
                .left_volumes
                .get_or_insert_with(|| from.map.volumes.keys().copied().collect());
            copy_entries(&from.map.volumes, &mut self.state.map.volumes, left, &mut budget);
        }
        if budget > 0 {
            self.copy_small_parts(from);
        }
        budget > 0
    }

    fn copy_small_parts(&mut self, from: &ClusterState) {
        // No `..`: a new part of the state needs a place here.
        let ClusterState {
            map,
            next,
            history,
            retired_nqns,
            security,
            secrets,
            chunks: _,
            layouts: _,
            touched: _,
            journal: _,
            drafts: _,
            sums: _,
            shapes: _,
        } = from;
        let to = &mut self.state;
        to.map.level = map.level;
        if self.parts.map {
            to.map = ClusterMap {
                volumes: std::mem::take(&mut to.map.volumes),
                ..map.without_volumes()
            };
            to.next = *next;
            to.retired_nqns = retired_nqns.clone();
            to.security = security.clone();
            to.secrets = secrets.clone();
        }
        if self.is_whole {
            to.history = history.clone();
            return;
        }
        to.history.head = history.head.clone();
        for event in self
            .parts
            .events
            .iter()
            .filter_map(|sequence| history.get(*sequence))
        {
            to.history.insert(event.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::tests::{Checked, geometry};

    #[test]
    fn a_copy_equals_the_state_although_commands_change_the_copied_parts() {
        let mut cluster = Checked::cluster(3, 256, geometry(1, 1));
        let volumes =
            Vec::from_iter((0..SLICE_PARTS * 3).map(|number| cluster.volume(&format!("v{number}"))));
        let mut copy = StateCopy::whole(&cluster.state);
        let mut slices = 0;
        while !copy.advance(&cluster.state) {
            let volume = volumes[slices];
            cluster.state.take_touched();
            if slices % 2 == 0 {
                cluster.begin(volume, 1).unwrap();
            } else {
                cluster.accept(Command::DeleteVolume { volume });
            }
            let mut changed = Changed::default();
            cluster.state.note_last_changes(&mut changed);
            copy.note(&cluster.state.take_touched(), &changed);
            slices += 1;
        }
        assert!(slices >= 5, "{slices}");
        assert_eq!(copy.state, cluster.state);
    }
}
