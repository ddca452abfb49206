//! Measures how much is written to each local drive in a day, the unit in which its endurance is rated.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use metrics::gauge;
use weft_proto::id::DriveId;

use super::local::LocalDrive;

weft_proto::metrics! {
    WRITES_PER_DAY = "weft_drive_writes_per_day", Gauge, "", ["drive"],
        "Bytes written to a local drive in a day, divided by its size: the mean of the last 24 hours, or of the time since \
         the agent started.";
}

const INTERVAL: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_hours(24);

/// The readings of a drive's count of written bytes in the last day, the oldest first.
#[derive(Default)]
struct Readings(VecDeque<(Instant, u64)>);

impl Readings {
    /// Adds a reading, and returns the bytes of a day from the second on.
    fn add(&mut self, now: Instant, bytes: u64) -> Option<u64> {
        while self.0.pop_front_if(|(at, _)| now - *at > DAY).is_some() {}
        let oldest = self.0.front().copied();
        self.0.push_back((now, bytes));
        let (since, before) = oldest?;
        Some(((bytes - before) as f64 * DAY.div_duration_f64(now - since)) as u64)
    }
}

/// The bytes that each local drive is written in a day.
#[derive(Default)]
pub(super) struct DailyWrites(RefCell<BTreeMap<DriveId, u64>>);

impl DailyWrites {
    pub(super) fn current(&self) -> BTreeMap<DriveId, u64> {
        self.0.borrow().clone()
    }

    /// Runs until the drive is closed.
    pub(super) async fn watch(self: Rc<Self>, id: DriveId, local: Weak<LocalDrive>) {
        let mut readings = Readings::default();
        while let Some(local) = local.upgrade() {
            if let Some(bytes) = readings.add(Instant::now(), local.drive.written_bytes()) {
                gauge!(WRITES_PER_DAY, "drive" => local.name.clone())
                    .set(bytes as f64 / local.bytes() as f64);
                self.0.borrow_mut().insert(id, bytes);
            }
            drop(local);
            tokio::time::sleep(INTERVAL).await;
        }
        self.0.borrow_mut().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_figure_is_the_mean_of_the_last_day() {
        let start = Instant::now();
        let mut readings = Readings::default();
        let mut add = |hours, bytes| readings.add(start + Duration::from_hours(hours), bytes);
        assert_eq!(
            [add(0, 50), add(6, 150), add(24, 150), add(30, 160)],
            [None, Some(400), Some(100), Some(10)]
        );
    }
}
