//! Asynchronous replication between two clusters (`docs/design/replication.md`). Level 8.
//!
//! Each site records its own side in the [`Replication`] of every volume, so the record is in the volume's root and survives
//! `weft recover`. A *point* is a snapshot that has the same [`PointId`] and the same contents at both sites. A [`Group`] is the
//! volumes of one site that move from point to point together.

mod commands;
mod cycle;
mod group;
mod invariants;
mod pairing;
mod points;
mod roles;
mod selection;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use weft_proto::id::SnapshotId;

use crate::model::record::{Services, Snapshot};

pub use crate::command::replication::{Finished, NewReplica, Outcome, PlanChange, ReplicationCommand};
pub use crate::map::replication::{Cycle, Plan, PointId, Replica, Replication};
pub use crate::map::schedules::BYTES_PER_SECOND;
pub use group::Group;
pub(crate) use invariants::{replicas_are_consistent, replicas_keep_a_complete_point};
pub use pairing::{Pair, Pairing, Site, Step};

/// The allowed intervals of cycles. Each cycle holds the writes of a group for a moment.
pub const INTERVAL_SECONDS: RangeInclusive<u64> = 60..=7 * 86_400;

/// A source refuses a point that follows the last point more closely, so that a second site cannot keep its writes held.
pub const POINT_GAP_SECONDS: u64 = 3;

/// More points than a volume can lose by going back in time.
const FORGOTTEN_POINTS_MAX: u64 = 1 << 32;

impl Services {
    /// Returns the state of a volume that follows another site.
    #[must_use]
    pub fn replica(&self) -> Option<&Replica> {
        self.replication.as_ref()?.replica.as_ref()
    }

    fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replication.as_mut()?.replica.as_mut()
    }

    /// Returns the cycle in progress.
    #[must_use]
    pub fn cycle(&self) -> Option<Cycle> {
        self.replica()?.cycle
    }

    /// Returns the points from the oldest to the newest, including the points that are still being taken.
    pub fn points(&self) -> impl DoubleEndedIterator<Item = (PointId, SnapshotId, &Snapshot)> {
        let snapshots = self.snapshots.iter();
        snapshots.filter_map(|(id, snapshot)| Some((snapshot.point()?, *id, snapshot)))
    }

    fn has_point(&self, point: PointId) -> bool {
        self.points().any(|(known, ..)| known == point)
    }

    /// Returns the snapshot of `point`, if the snapshot is ready.
    #[must_use]
    pub fn ready_point(&self, point: PointId) -> Option<(SnapshotId, &Snapshot)> {
        self.points()
            .find(|(known, _, snapshot)| *known == point && snapshot.is_ready())
            .map(|(_, id, snapshot)| (id, snapshot))
    }

    /// Returns the final point of a demoted volume, once a root and a new epoch have recorded the demotion.
    #[must_use]
    pub fn final_point(&self) -> Option<PointId> {
        let point = self.replica()?.yielded?;
        (self.ready_point(point).is_some() && self.pending_revert().is_none()).then_some(point)
    }

    /// Raises the count of points above any that the other site has seen, so that an operator's acceptance of a doubt ends the pause.
    pub(crate) fn forget_taken_points(&mut self) {
        if let Some(record) = &mut self.replication {
            record.taken_points = record.taken_points.saturating_add(FORGOTTEN_POINTS_MAX);
        }
    }

    /// Makes a replica's next cycle start from a point, because the live contents may have lost writes.
    pub(crate) fn distrust_replica_contents(&mut self) {
        if let Some(replica) = self.replica_mut() {
            replica.cycle = None;
            replica.contents = None;
        }
    }
}
