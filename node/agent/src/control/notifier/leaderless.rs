//! Tells the receivers that the cluster has no leader. Nothing can be committed then, so of the Raft members that reach each
//! other the one with the lowest ID tells them, and remembers that until it has told the end.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;
use weft_client::{HealthReport, format_duration, unix_now};
use weft_health::Code;
use weft_metadata::service::Monitor;
use weft_notify::Failure;
use weft_state::notifications::{Notice, NotifyCommand, Severity};

use super::{Notifier, letter};

/// The interval at which a member asks for the leader, and the time that the leader has to reply.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// An election, and the restart of an agent, take less.
const TOLD_AFTER: Duration = Duration::from_secs(15);

/// A time without a leader.
struct Outage {
    since: Instant,
    /// The receivers that have been told.
    told: BTreeSet<String>,
    /// Whether this node speaks for the outage, and so records it in the history.
    is_speaker: bool,
}

impl Notifier {
    pub(super) async fn watch_leader(&self) {
        let probe = self.metadata.clone().with_deadline(PROBE_INTERVAL);
        let mut outage: Option<Outage> = None;
        // The receivers that still have to learn of an outage's end.
        let mut ending: Option<(Notice, BTreeSet<String>)> = None;
        loop {
            sleep(PROBE_INTERVAL).await;
            let Some(monitor) = self.monitor() else { continue };
            let is_needed = monitor.read(|state| {
                let mut receivers = state.notifications().receivers.values();
                receivers.any(|receiver| receiver.wants(Severity::Error))
            });
            let asked = Instant::now();
            if is_needed && !monitor.leads() && probe.notifications().await.is_err() {
                let outage = outage.get_or_insert_with(|| Outage {
                    since: asked,
                    told: BTreeSet::new(),
                    is_speaker: false,
                });
                self.tell_outage(&monitor, outage).await;
                continue;
            }
            if let Some(outage) = outage.take().filter(|outage| outage.is_speaker) {
                let node = monitor.read(|state| self.node_name(state));
                let lasted = format_duration(Duration::from_secs(outage.since.elapsed().as_secs()));
                let line = format!("no_leader has ended; node {node} found no leader for {lasted}");
                self.propose(NotifyCommand::Leaderless {
                    message: line.clone(),
                })
                .await;
                // A receiver that was out of reach learns of the outage now.
                let all = monitor.read(|state| state.notifications().receivers.keys().cloned().collect());
                ending = Some((notice(true, vec![line]), all));
            }
            if let Some((notice, waiting)) = &mut ending {
                *waiting = self
                    .tell(&monitor, notice, |name| waiting.contains(name))
                    .await
                    .failed;
            }
            ending.take_if(|(_, waiting)| waiting.is_empty());
        }
    }

    async fn tell_outage(&self, monitor: &Monitor, outage: &mut Outage) {
        let is_muted = monitor.read(|state| {
            state
                .notifications()
                .is_muted(Code::NoLeader.label(), "", unix_now())
        });
        if outage.since.elapsed() < TOLD_AFTER || is_muted {
            return;
        }
        let health = self.client.health().await;
        // A cluster that was shut down has a note instead.
        let Some(cause) = health
            .checks
            .iter()
            .find(|check| check.code == Code::NoLeader.label())
        else {
            return;
        };
        outage.is_speaker |= self.is_first_member(monitor, &health);
        if !outage.is_speaker {
            return;
        }
        let node = monitor.read(|state| self.node_name(state));
        let mut lines = vec![format!("as node {node} sees it, {}", cause.message)];
        let others = health.checks.iter().filter(|check| check.code != cause.code);
        lines.extend(others.map(|check| format!("- {}: {}", check.code, check.message)));
        lines.push(format!("to do: {}", cause.action));
        let notice = notice(false, lines);
        let delivered = self
            .tell(monitor, &notice, |name| !outage.told.contains(name))
            .await
            .delivered;
        outage.told.extend(delivered);
    }

    /// Whether no member with a lower ID replies.
    fn is_first_member(&self, monitor: &Monitor, health: &HealthReport) -> bool {
        let members = monitor.members();
        monitor.read(|state| {
            let replying = health
                .agents
                .iter()
                .filter(|agent| matches!(&*agent.state, "running" | "starting"));
            let mut nodes = replying.filter_map(|agent| state.map.node_named(&agent.node));
            !nodes.any(|node| node.id < self.node && members.contains(&node.id))
        })
    }

    async fn tell(&self, monitor: &Monitor, notice: &Notice, is_due: impl Fn(&String) -> bool) -> Told {
        let (letter, mut receivers) = monitor.read(|state| {
            (
                letter(state, notice.clone()),
                state.notifications().receivers.clone(),
            )
        });
        receivers.retain(|name, receiver| is_due(name) && receiver.wants(notice.severity));
        let deliveries = receivers
            .values()
            .map(|receiver| self.courier.deliver(&receiver.channel, &letter));
        let mut told = Told::default();
        for (name, outcome) in receivers.keys().zip(join_all(deliveries).await) {
            match outcome {
                Ok(()) | Err(Failure { is_partial: true, .. }) => told.delivered.insert(name.clone()),
                Err(_) => told.failed.insert(name.clone()),
            };
        }
        told
    }
}

/// The outcome of one attempt at several receivers.
#[derive(Default)]
struct Told {
    delivered: BTreeSet<String>,
    failed: BTreeSet<String>,
}

fn notice(is_end: bool, lines: Vec<String>) -> Notice {
    Notice {
        number: 0,
        time: unix_now(),
        code: Code::NoLeader.label().to_owned(),
        severity: Severity::Error,
        is_end,
        subjects: Vec::new(),
        lines,
    }
}
