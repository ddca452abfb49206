//! A limit on the rate of transfers.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// Spreads the transfers that share it over time.
#[derive(Default)]
pub(crate) struct Pacer {
    /// When the transfers so far will have had their time.
    free_at: Cell<Option<Instant>>,
}

impl Pacer {
    /// Waits until `bytes_per_second` allows a transfer of `bytes`. A rate of 0 is no limit.
    pub(crate) async fn wait(&self, bytes: u64, bytes_per_second: u64) {
        if bytes_per_second > 0 {
            let now = Instant::now();
            let at = self.free_at.get().map_or(now, |at| at.max(now));
            self.free_at.set(Some(
                at + Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64),
            ));
            tokio::time::sleep_until(at).await;
        }
    }
}
