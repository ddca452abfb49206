//! The last changes that have led to a copy of the map, so that its followers need not compare all volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_proto::id::VolumeId;

/// The most steps of a trail. A follower that has skipped more versions compares the maps.
const STEPS_MAX: usize = 64;

/// The volumes that each of the last versions may have changed, the oldest first.
///
/// A step is identified by its allocation, and not by a version: two views of one version may have different volumes.
#[derive(Debug, Default)]
pub struct Trail(Vec<Arc<[VolumeId]>>);

impl Trail {
    /// Returns the trail of the next version, which may have changed `volumes`.
    pub(crate) fn followed_by(&self, volumes: impl Iterator<Item = VolumeId>) -> Self {
        let kept = &self.0[self.0.len().saturating_sub(STEPS_MAX - 1)..];
        Self(kept.iter().cloned().chain([volumes.collect()]).collect())
    }

    /// Returns the volumes that may have changed since the end of `former`, if this trail passes through it.
    pub(crate) fn volumes_since(&self, former: &Self) -> Option<BTreeSet<VolumeId>> {
        let last = former.0.last()?;
        let position = self.0.iter().rposition(|step| Arc::ptr_eq(step, last))?;
        Some(
            self.0[position + 1..]
                .iter()
                .flat_map(|step| &**step)
                .copied()
                .collect(),
        )
    }
}

/// A copy of a map may be changed in any way, so it has no trail.
impl Clone for Trail {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for Trail {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Trail {}
