//! Records the findings of health and delivers the notices while this node leads, and tells the receivers when no node leads
//! (`docs/design/notifications.md`).
//!
//! The notifier has a thread of its own, so that neither a receiver nor a panic holds the agent up.

mod leaderless;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::{join_all, join3};
use tokio::sync::watch;
use tokio::time::sleep;
use weft_client::{Client, unix_now};
use weft_common::supervisor;
use weft_health::Watcher;
use weft_metadata::client::MetadataClient;
use weft_metadata::service::Monitor;
use weft_notify::{Courier, Failure, Letter};
use weft_proto::id::NodeId;
use weft_security::Identity;
use weft_state::ClusterState;
use weft_state::notifications::{Channel, Notice, NotifyCommand, RECEIVERS_MAX, Receiver, Severity};

/// The interval of assessments, and of the checks for notices that wait.
const INTERVAL: Duration = Duration::from_secs(2);

/// Assessments take at most one part in so many of the time, since no command is applied meanwhile.
const PAUSE_FACTOR: u32 = 100;

/// The assessments that are left out while a new agent has not reported yet.
const REPORT_ROUNDS: u32 = 2;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a failed delivery doubles up to this time.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Starts the thread. `monitor` has the local metadata service whenever that runs.
pub(super) fn start(
    control: String,
    node: NodeId,
    identity: Identity,
    monitor: watch::Receiver<Option<Monitor>>,
) -> anyhow::Result<()> {
    let run = move || {
        tokio::runtime::LocalRuntime::new()?.block_on(async {
            let notifier = Notifier {
                metadata: MetadataClient::new(vec![control.clone()]).with_identity(identity.clone()),
                client: Client::new([control])?.with_identity(identity),
                courier: Courier::default(),
                node,
                monitor,
            };
            loop {
                let work = join3(
                    notifier.record_health(),
                    notifier.deliver(),
                    notifier.watch_leader(),
                );
                _ = AssertUnwindSafe(work).catch_unwind().await;
                tracing::error!("the notifier has panicked, and starts again");
                sleep(RETRY_PAUSE_MAX).await;
            }
        })
    };
    let reported = || {
        let ended: anyhow::Result<()> = run();
        ended.inspect_err(|error| supervisor::fail("notifier", format!("{error:#}")))
    };
    let thread = std::thread::Builder::new().name("weft-notifier".to_owned());
    thread.spawn(reported).context("start the notifier's thread")?;
    Ok(())
}

/// Sends a test message to the receiver `name`. Returns why the receiver has not taken the message.
pub(super) async fn test(monitor: &Monitor, name: &str, node: &str) -> Result<(), String> {
    let found = monitor.read(|state| {
        let notice = Notice {
            number: 0,
            time: unix_now(),
            code: "test".to_owned(),
            severity: Severity::Note,
            is_end: false,
            subjects: vec![node.to_owned()],
            lines: vec![format!("node {node} can reach the receiver {name}")],
        };
        let receiver = state.notifications().receivers.get(name)?;
        Some((receiver.channel.clone(), letter(state, notice)))
    });
    let (channel, letter) = found.ok_or("this node does not know the receiver yet; try again")?;
    // Building a client reads the system's certificates, which must not delay Raft.
    let runtime = tokio::runtime::Handle::current();
    let sent =
        tokio::task::spawn_blocking(move || runtime.block_on(Courier::default().deliver(&channel, &letter)));
    let sent = sent.await.map_err(|error| error.to_string())?;
    sent.map_err(|failure| failure.reason)
}

fn letter(state: &ClusterState, notice: Notice) -> Letter {
    Letter::new(
        state.map.cluster.as_ref().map_or("", |cluster| &cluster.name),
        notice,
    )
}

struct Notifier {
    metadata: MetadataClient,
    client: Client,
    courier: Courier,
    node: NodeId,
    monitor: watch::Receiver<Option<Monitor>>,
}

/// What this node remembers of its deliveries to one receiver.
#[derive(Default)]
struct Attempts {
    /// The last notice that the receiver has taken. The cluster may not have recorded that yet.
    delivered: u64,
    failures: u32,
    next_at: Option<Instant>,
}

impl Notifier {
    fn monitor(&self) -> Option<Monitor> {
        self.monitor.borrow().clone()
    }

    fn node_name(&self, state: &ClusterState) -> String {
        weft_client::view::node_name(&state.map, self.node)
    }

    async fn propose(&self, command: NotifyCommand) {
        if let Err(error) = self.metadata.propose(command.into()).await {
            tracing::debug!(%error, "the notifier's command was not committed");
        }
    }

    async fn record_health(&self) {
        let started = Instant::now();
        let mut watcher = Watcher::default();
        let mut skipped = 0;
        let mut pause = INTERVAL;
        loop {
            sleep(pause).await;
            let is_supported = |state: &ClusterState| state.map.supports(weft_state::Feature::Notifications);
            let Some(monitor) = self.monitor().filter(|monitor| monitor.read(is_supported)) else {
                continue;
            };
            let began = Instant::now();
            let Some(health) = monitor.health() else {
                watcher = Watcher::default();
                continue;
            };
            pause = INTERVAL.max(PAUSE_FACTOR * began.elapsed()).min(RETRY_PAUSE_MAX);
            skipped = if monitor.has_all_reports() { 0 } else { skipped + 1 };
            if (1..=REPORT_ROUNDS).contains(&skipped) {
                continue;
            }
            let update = monitor
                .read(|state| watcher.update(started.elapsed(), unix_now(), state.notifications(), &health));
            if let Some(update) = update {
                self.propose(NotifyCommand::Update(Box::new(update))).await;
            }
        }
    }

    /// Serves each receiver in a loop of its own, so that one that hangs delays no other.
    async fn deliver(&self) {
        let (ticks, _) = watch::channel(());
        let attempts = std::cell::RefCell::new(BTreeMap::<String, Option<Attempts>>::new());
        let serve = async |index: usize| {
            let mut ticks = ticks.subscribe();
            while ticks.changed().await.is_ok() {
                let Some(monitor) = self.monitor() else { continue };
                let names =
                    monitor.read(|state| Vec::from_iter(state.notifications().receivers.keys().cloned()));
                attempts.borrow_mut().retain(|name, _| names.contains(name));
                let Some(name) = names.get(index) else { continue };
                // Another loop has the receiver if the list has changed during its delivery.
                let taken = attempts.borrow_mut().insert(name.clone(), None);
                let Some(mut own) = taken.unwrap_or_else(|| Some(Attempts::default())) else {
                    continue;
                };
                while self.deliver_next(&monitor, name, &mut own).await {}
                attempts.borrow_mut().insert(name.clone(), Some(own));
            }
        };
        let tick = async {
            loop {
                sleep(INTERVAL).await;
                let has_receivers = |state: &ClusterState| !state.notifications().receivers.is_empty();
                if self
                    .monitor()
                    .is_some_and(|monitor| monitor.leads() && monitor.read(has_receivers))
                {
                    ticks.send_replace(());
                }
            }
        };
        futures_util::future::join(join_all((0..RECEIVERS_MAX).map(serve)), tick).await;
    }

    /// Delivers the receiver's oldest notice, or its heartbeat. Returns whether a further notice may be due at once.
    async fn deliver_next(&self, monitor: &Monitor, name: &str, attempts: &mut Attempts) -> bool {
        if !monitor.leads() || attempts.next_at.is_some_and(|at| Instant::now() < at) {
            return false;
        }
        let due = monitor.read(|state| {
            let receiver = state.notifications().receivers.get(name)?;
            let notice = next_notice(receiver)?;
            let has_failed = receiver.failure.is_some();
            Some((
                receiver.channel.clone(),
                notice.number,
                letter(state, notice),
                has_failed,
            ))
        });
        let Some((channel, number, letter, has_failed)) = due else {
            return false;
        };
        let is_heartbeat = number == 0;
        let name = name.to_owned();
        let mut failure = None;
        if is_heartbeat || number != attempts.delivered {
            failure = self.courier.deliver(&channel, &letter).await.err();
        }
        if let Some(failure) = failure.take_if(|failure| !failure.is_partial) {
            attempts.failures += 1;
            let pause = INTERVAL.saturating_mul(2_u32.saturating_pow(attempts.failures - 1));
            attempts.next_at = Some(Instant::now() + pause.min(RETRY_PAUSE_MAX));
            // A single failure is no finding.
            if attempts.failures > 1 {
                self.record_failure(monitor, name, &failure).await;
            }
            return false;
        }
        let is_repeated = std::mem::replace(&mut attempts.delivered, number) == number;
        attempts.failures = 0;
        attempts.next_at = is_heartbeat.then(|| Instant::now() + HEARTBEAT_INTERVAL - INTERVAL);
        if !is_heartbeat || has_failed {
            let name = name.clone();
            self.propose(NotifyCommand::Delivered { name, number }).await;
        }
        // Later notices do not wait for an address that the mail server rejects.
        if let Some(failure) = failure {
            self.record_failure(monitor, name, &failure).await;
        }
        !is_heartbeat && !is_repeated
    }

    async fn record_failure(&self, monitor: &Monitor, name: String, failure: &Failure) {
        let error = &failure.reason;
        tracing::warn!(
            receiver = name,
            "a notification was not delivered: {}",
            error.escape_debug()
        );
        let reason = format!("from {}: {error}", monitor.read(|state| self.node_name(state)));
        self.propose(NotifyCommand::Failed { name, reason }).await;
    }
}

/// Returns the oldest notice that waits, or for a heartbeat an empty notice with the number 0.
fn next_notice(receiver: &Receiver) -> Option<Notice> {
    if matches!(receiver.channel, Channel::Heartbeat(_)) {
        return Some(Notice {
            number: 0,
            time: 0,
            code: String::new(),
            severity: Severity::Note,
            is_end: false,
            subjects: Vec::new(),
            lines: Vec::new(),
        });
    }
    let mut notice = receiver.queue.front()?.clone();
    if receiver.dropped > 0 {
        let dropped = weft_client::format_count(receiver.dropped, "earlier message");
        notice
            .lines
            .push(format!("{dropped} could not be delivered; see `weft events`"));
    }
    Some(notice)
}
