//! Leases, by which the cluster notices that a client has died in the middle of a transfer.
//!
//! A lease is a counter that its holder raises. If it stops changing, by a monotonic clock, any observer may end it with a
//! command that names the value. A renewal that was committed first wins.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The number of renewals so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lease(pub u64);

impl Lease {
    /// The interval of renewals.
    pub const RENEWAL: Duration = Duration::from_secs(5);

    /// The leader ends a lease that was not renewed for this long.
    pub const EXPIRY: Duration = Duration::from_secs(60);

    pub(super) fn renew(&mut self) {
        self.0 = self.0.wrapping_add(1);
    }
}
