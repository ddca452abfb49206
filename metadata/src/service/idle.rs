//! Keeps an idle follower asleep between its leader's heartbeats (`docs/design/metadata.md`, "Raft's timers").
//!
//! openraft's election timer expires at each former deadline only to find that a heartbeat has moved the deadline, and
//! its server metrics change with every heartbeat. One task stops the timer, and filters the metrics for other tasks.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt as _;
use openraft::{Instant as _, ServerState, TokioInstant};
use tokio::sync::watch;

use super::{Admission, RaftGroup};
use crate::raft::TypeConfig;

/// Signals each change of a member's vote, role, leader or membership. Closed when openraft has stopped.
pub(super) type RoleChanges = watch::Receiver<()>;

/// Starts the task, which ends with openraft. Only this task enables elections.
pub(super) fn start(raft: RaftGroup, admission: Admission) -> RoleChanges {
    let (changes, receiver) = watch::channel(());
    tokio::spawn(run(raft, admission, changes));
    receiver
}

async fn run(raft: RaftGroup, mut admission: Admission, changes: watch::Sender<()>) {
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    let mut metrics = raft.server_metrics();
    let mut known = None;
    let mut elects = raft.config().enable_elect;
    loop {
        let mut current = metrics.borrow_watched().clone();
        let now = TokioInstant::now();
        let paused_until = lease_end(&current, lease).filter(|end| now < *end);
        if elects != (admission.is_admitted() && paused_until.is_none()) {
            elects = !elects;
            raft.runtime_config().elect(elects);
        }
        current.last_leader_contact = None;
        if known.as_ref() != Some(&current) {
            known = Some(current);
            changes.send_replace(());
        }
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return },
            () = admission.changed() => {}
            () = TypeConfig::sleep_until(paused_until.unwrap_or(now)), if paused_until.is_some() => {}
        }
    }
}

/// Returns when the lease ends that a voting follower has granted its leader. No election can succeed earlier, except
/// that of a leadership transfer, which needs no timer.
fn lease_end(metrics: &RaftServerMetrics<TypeConfig>, lease: Duration) -> Option<TokioInstant> {
    let contact = metrics.last_leader_contact?;
    (metrics.state == ServerState::Follower).then(|| *contact + lease)
}

#[cfg(test)]
mod tests {
    use openraft::raft::AppendEntriesRequest;
    use openraft::testing::membership_ent;

    use super::*;
    use crate::raft::types::Vote;
    use crate::service::Timing;
    use crate::{Config, MetadataService};

    #[tokio::test]
    async fn heartbeats_pause_the_election_timer_and_signal_no_change() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config::new(directory.path(), 2);
        config.timing = Timing {
            election_max: Duration::from_secs(3600),
            ..Timing::default()
        };
        let service = MetadataService::start(config).await.unwrap();
        let raft = &service.raft;
        let append = async |entries| {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries,
                leader_commit: None,
            };
            raft.append_entries(request).await.unwrap().unwrap();
            // The runtime has one thread, and this sleep lets every ready task run.
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        append(vec![membership_ent::<TypeConfig>(1, 1, 0, vec![[1, 2].into()])]).await;
        let mut changes = start(raft.clone(), service.admission());
        changes.changed().await.unwrap();
        for _ in 0..3 {
            append(Vec::new()).await;
        }
        assert!(!changes.has_changed().unwrap());
        assert!(!raft.runtime_config().is_elect_enabled());
        service.shutdown().await;
        while changes.changed().await.is_ok() {}
    }
}
