//! What the leader has heard of one incarnation, by heartbeats and by probes of the control port.

use std::time::Duration;

use weft_proto::id::NodeId;
use weft_state::healing::Policy;

use super::HEARTBEAT;

/// The interval between probes of a missing incarnation. A process that exits may close its sessions before its listener.
pub(crate) const PROBE_AGAIN: Duration = Duration::from_millis(100);
/// How late the first probe may be sent without delaying a failover.
const PROBE_SLACK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    /// When this leader first knew of the incarnation. Until the first heartbeat, the timeouts count from this time.
    since: Duration,
    /// The time of the last heartbeat, or `None` before the first.
    at: Option<Duration>,
    /// The time of the last probe, if there was one since the last heartbeat.
    probed_at: Option<Duration>,
    /// The time of the first probe since the last heartbeat and the last accepted connection.
    no_reply_since: Option<Duration>,
    /// The node that was probed.
    pub(super) node: Option<NodeId>,
    /// The session broke, so the incarnation must be probed.
    is_broken: bool,
    is_refused: bool,
    /// The kernel has accepted a probe since the last heartbeat.
    is_accepted: bool,
}

impl Heard {
    pub(super) fn new(since: Duration) -> Self {
        Self {
            since,
            at: None,
            probed_at: None,
            no_reply_since: None,
            node: None,
            is_broken: false,
            is_refused: false,
            is_accepted: false,
        }
    }

    /// Returns the state after a heartbeat.
    pub(super) fn beating(now: Duration) -> Self {
        Self {
            at: Some(now),
            ..Self::new(now)
        }
    }

    /// Starts the timeouts again, after a pause of the leader.
    pub(super) fn start_again(&mut self, now: Duration) {
        self.since = now;
        self.at = self.at.map(|_| now);
        self.no_reply_since = None;
    }

    pub(super) fn break_session(&mut self) {
        self.is_broken = true;
        self.probed_at = None;
    }

    /// A heartbeat that arrived after the probe was sent overrides the result.
    pub(super) fn set_refused(&mut self, is_refused: bool) {
        self.is_refused = is_refused && self.was_probed();
    }

    pub(super) fn set_accepted(&mut self) {
        self.is_accepted = self.was_probed();
        self.no_reply_since = None;
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub(super) fn was_probed(&self) -> bool {
        self.probed_at.is_some()
    }

    /// Whether the incarnation has no working session.
    pub(super) fn is_missing(&self) -> bool {
        self.at.is_none() || self.is_broken
    }

    /// Whether a heartbeat has arrived within the node timeout, so that the incarnation may get volumes.
    pub(super) fn is_beating(&self, now: Duration, policy: &Policy) -> bool {
        self.at.is_some_and(|at| now <= at + policy.node_timeout())
    }

    /// Whether the incarnation has been silent for too long.
    pub(super) fn is_silent(&self, now: Duration, policy: &Policy) -> bool {
        now > self.silence_ends(policy)
    }

    /// Returns whether a probe of `node` is due, and notes that the probe is sent.
    pub(super) fn begin_probe(&mut self, now: Duration, node: NodeId, policy: &Policy) -> bool {
        let is_due = now >= self.next_probe(policy);
        if is_due {
            self.node = Some(node);
            self.probed_at = Some(now);
            self.no_reply_since.get_or_insert(now);
        }
        is_due
    }

    /// Returns the times at which there may be something to do.
    pub(super) fn deadlines(&self, policy: &Policy) -> [Duration; 2] {
        [self.next_probe(policy), self.silence_ends(policy)]
    }

    /// Returns the time from which the incarnation's silence counts.
    fn last(&self) -> Duration {
        self.at.unwrap_or(self.since)
    }

    fn next_probe(&self, policy: &Policy) -> Duration {
        if self.is_missing() {
            return self.probed_at.map_or(Duration::ZERO, |at| at + PROBE_AGAIN);
        }
        let first = self.last() + policy.node_timeout() / 2;
        self.probed_at.map_or(first, |at| first.max(at + HEARTBEAT))
    }

    /// The node timeout holds once the kernel has left probes without a reply, and otherwise the stall timeout. So a power loss
    /// during a stall is noticed too.
    fn silence_ends(&self, policy: &Policy) -> Duration {
        let node_ends = self.last() + policy.node_timeout();
        let stall_ends = self.last() + policy.stall_timeout();
        match self.no_reply_since {
            Some(since) if self.is_accepted || since <= node_ends => {
                (since + policy.node_timeout() / 2 - PROBE_SLACK).clamp(node_ends, stall_ends)
            }
            None if self.is_accepted => stall_ends,
            _ => node_ends,
        }
    }
}
