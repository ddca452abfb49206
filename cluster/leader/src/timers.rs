//! The leader's timers for the uptime and for the end of a shutdown.

use std::time::Duration;

use weft_state::map::NodeState;
use weft_state::report::Reports;
use weft_state::shutdown::{Shutdown, ShutdownCommand};
use weft_state::{ClusterMap, ClusterState, Command};

/// While a period runs, the uptime is committed at least this often. A change of leader loses as much.
const TICK_SECONDS: u64 = 60;

/// Measures the uptime during one leadership.
#[derive(Debug, Default)]
pub(crate) struct Ticker {
    /// The committed uptime at its start, and the monotonic time then.
    start: Option<(u64, Duration)>,
}

impl Ticker {
    /// Returns a tick if a period has to start, has ended, or has run for a while.
    pub(crate) fn decide(&mut self, now: Duration, time: u64, state: &ClusterState) -> Option<Command> {
        let map = &state.map;
        let (before, since) = *self.start.get_or_insert((map.uptime, now));
        let uptime = before.saturating_add(now.saturating_sub(since).as_secs());
        let of_volumes = map
            .existing_volumes()
            .flat_map(|volume| volume.services.period_ends());
        // Scheduled backups record the uptime, for their retention.
        let of_backups = (!map.repositories.is_empty()).then_some(Some(u64::MAX));
        let of_stop = map.stop_reservation.as_ref().map(|reservation| reservation.end);
        let mut ends = of_volumes
            .chain(state.security.period_ends())
            .chain(of_backups)
            .chain(of_stop);
        let is_due =
            |end: u64| end > map.uptime && uptime >= end.min(map.uptime.saturating_add(TICK_SECONDS));
        ends.any(|end| end.is_none_or(is_due))
            .then_some(Command::Tick { uptime, time })
    }
}

/// How long all servers must have been back, so that their agents have registered with each other's drives. Guessed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The same while no agent has registered with some drive, which may have failed in the meantime. Guessed.
const DRIVE_WAIT: Duration = Duration::from_secs(30);

/// The leader's timer for the end of a shutdown.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    complete_since: Option<Duration>,
}

impl Resumption {
    /// Returns the command that ends `shutdown`, if that is due.
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        shutdown: &Shutdown,
        map: &ClusterMap,
        reports: &Reports,
    ) -> Option<Command> {
        let mut up = map.nodes.values().filter(|node| node.state == NodeState::Up);
        let is_complete = shutdown.awaited_nodes(map).next().is_none()
            && up.all(|node| reports.get(&node.id).is_some_and(|report| !report.stopping))
            && shutdown.awaited_targets(map, reports).is_empty();
        self.complete_since = is_complete.then(|| self.complete_since.unwrap_or(now));
        let waited = now.saturating_sub(self.complete_since?);
        let mut in_service = map.drives.values().filter(|drive| map.in_service(drive));
        let lacks_drive = in_service.any(|drive| shutdown.is_missing(map, reports, drive));
        let decided_on = Some(shutdown.first_incarnation);
        (waited >= if lacks_drive { DRIVE_WAIT } else { SETTLE_TIME })
            .then(|| ShutdownCommand::Resume { decided_on }.into())
    }
}
