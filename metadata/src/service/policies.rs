//! Runs the leader's policies on the agents' reports. It is a task of its own, so that a slow proposal never delays the
//! detection of a dead incarnation.

use std::time::SystemTime;

use tokio::time::{Instant, MissedTickBehavior};
use weft_state::leader::drives::{DECISION_INTERVAL, DrivePolicy};
use weft_state::{Command, Reply};

use super::driver::{Driver, Leadership};
use crate::raft::Proposal;

/// Commands in one batch. The policies return the rest again.
const BATCH_COMMANDS_MAX: usize = 256;

impl Driver {
    /// Decides once per [`DECISION_INTERVAL`] while this member leads.
    pub(super) async fn run_policies(self) {
        let started = Instant::now();
        let mut ticks = tokio::time::interval(DECISION_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leading: Option<(u64, DrivePolicy)> = None;
        loop {
            ticks.tick().await;
            let term = match self.leadership().await {
                Leadership::Confirmed(term) => term,
                Leadership::Unconfirmed => continue,
                Leadership::Elsewhere => {
                    leading = None;
                    self.reports.clear();
                    continue;
                }
            };
            leading.take_if(|(known, _)| *known != term);
            let (_, drives) = leading.get_or_insert_with(|| (term, DrivePolicy::default()));
            let mut commands = self.shared.read(|state| {
                let reports = self.reports.current(Instant::now(), &state.map);
                drives.decide(started.elapsed(), unix_now(), state, &reports)
            });
            commands.truncate(BATCH_COMMANDS_MAX);
            if !commands.is_empty() {
                self.propose_decisions(commands).await;
            }
        }
    }

    async fn propose_decisions(&self, commands: Vec<Command>) {
        let batch = Proposal(Command::Batch(commands.clone()));
        let replies = match self.raft.client_write(batch).await.map(|response| response.data) {
            Ok(Reply::Batch(replies)) => replies,
            outcome => return tracing::debug!(?outcome, "the leader's decisions were not committed"),
        };
        for (command, reply) in commands.iter().zip(replies) {
            match reply {
                Reply::Refused(refusal) => tracing::debug!(?command, %refusal, "decision refused"),
                _ => tracing::info!(?command, "decision applied"),
            }
        }
    }
}

/// Returns the seconds since 1970.
#[expect(clippy::disallowed_methods, reason = "for dates, never for intervals")]
pub(super) fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
