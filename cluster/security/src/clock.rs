//! The time of day of this process. An agent follows the [cluster time](weft_state::time) once it has heard it, so that a
//! step of its server's clock neither ends certificates nor revives them.

use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime};

/// A system clock that is this close to the cluster time is the more exact one: that comes in whole seconds, and late.
const TOLERANCE_SECONDS: u64 = 3;

/// The cluster time as it was last heard, and when.
static HEARD: Mutex<Option<(u64, Instant)>> = Mutex::new(None);

/// Returns the seconds since 1970 by this machine's clock.
#[expect(clippy::disallowed_methods, reason = "certificates expire by the time of day")]
#[must_use]
pub fn system_time() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Notes the time on which most nodes agree now.
pub fn follow(cluster_time: u64) {
    *HEARD.lock().unwrap_or_else(PoisonError::into_inner) = Some((cluster_time, Instant::now()));
}

/// Returns the seconds since 1970: the cluster time if it has been heard, and otherwise the system's.
#[must_use]
pub fn unix_now() -> u64 {
    let heard = *HEARD.lock().unwrap_or_else(PoisonError::into_inner);
    let system = system_time();
    heard
        .map(|(time, at)| time.saturating_add(at.elapsed().as_secs()))
        .filter(|cluster| cluster.abs_diff(system) > TOLERANCE_SECONDS)
        .unwrap_or(system)
}
