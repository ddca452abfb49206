//! Counts the space that a second site's points keep on a primary, once that site has stopped replacing the points.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use weft_proto::id::SnapshotId;
use weft_state::ClusterMap;
use weft_state::model::Operation;

use super::Served;

/// The pause between two counts, each of which reads the page map of the points. Guessed.
const COUNT_INTERVAL: Duration = Duration::from_secs(3600);

impl Served {
    /// Returns the snapshots of a primary's points, the oldest first, and the interval of their cycles.
    fn points(&self, map: &ClusterMap) -> Option<(Vec<SnapshotId>, Duration)> {
        let services = &self
            .found(map)
            .filter(|found| found.allows(Operation::Use))?
            .services;
        let record = services.replication.as_ref()?;
        let points = services.points().map(|(_, snapshot, _)| snapshot).collect();
        Some((points, Duration::from_secs(record.plan.every_seconds)))
    }

    pub(super) async fn count_old_points(self) {
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        while let Some(map) = self.next_map(&mut maps).await {
            let Some((points, every)) = self.points(&map) else {
                continue;
            };
            let Some(oldest) = points.first() else { continue };
            drop(map);
            let mut pause = 2 * every;
            loop {
                select(pin!(self.ownership.sleep(pause)), pin!(self.engine.ended())).await;
                let points = self.points(&self.ownership.map()).map(|(points, _)| points);
                let Some(points) =
                    points.filter(|points| points.contains(oldest) && self.engine.is_serving())
                else {
                    break;
                };
                if let Some(bytes) = self.exclusive_bytes(&points).await {
                    self.ownership.point_bytes.borrow_mut().insert(self.volume, bytes);
                }
                pause = COUNT_INTERVAL;
            }
            self.ownership.point_bytes.borrow_mut().remove(&self.volume);
        }
    }

    async fn exclusive_bytes(&self, snapshots: &[SnapshotId]) -> Option<u64> {
        let mut bytes = 0;
        for snapshot in snapshots {
            bytes += self.engine.exclusive_bytes(*snapshot).await.ok()?;
        }
        Some(bytes)
    }
}
