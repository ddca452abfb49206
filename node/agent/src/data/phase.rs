//! The clock that times an agent's lease checks (`docs/design/idle.md`).

use std::time::{Duration, SystemTime};

use weft_proto::id::NodeId;

/// So many nodes check their leases at the same moments. With more, the checks that arrive together would delay hosts.
/// Guessed.
const GROUP_NODES: u32 = 8;

/// The offset between two groups. It has no divisor in common with the interval of the checks.
const GROUP_OFFSET: Duration = Duration::from_millis(37);

/// Returns the clock's reading on `node`: the time of day, shifted for each group of nodes.
#[expect(
    clippy::disallowed_methods,
    reason = "a wrong time of day only costs wake-ups"
)]
pub(super) fn now(node: NodeId) -> Duration {
    let time_of_day = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    time_of_day.unwrap_or_default() + GROUP_OFFSET * (node.0 / GROUP_NODES)
}
