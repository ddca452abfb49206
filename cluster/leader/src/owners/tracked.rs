//! What the owner policy remembers about one volume: how the volume came to its owner, and through which nodes hosts send
//! commands.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::id::{IncarnationId, NodeId};
use weft_state::ClusterMap;
use weft_state::events::MoveCause;
use weft_state::map::{Owner, Phase, Volume};
use weft_state::report::VolumeReport;

use super::{Move, SETTLE_TIME};

/// A volume moves to another node once its hosts have sent all commands through that node for this long. Guessed: longer
/// than a host takes to reconnect to the owner.
pub(crate) const FOLLOW_AFTER: Duration = Duration::from_secs(30);
/// The fewest commands for which a volume follows its hosts. Fewer, as in a partition scan, are not worth a move. Guessed.
const FOLLOW_COMMANDS_MIN: u64 = 100;
/// Least time between two moves in which a volume follows its hosts.
pub(crate) const FOLLOW_INTERVAL: Duration = Duration::from_secs(300);
/// After an operator has moved a volume without a pin, as older clients do, the policy leaves the volume there for this
/// long.
pub(crate) const OPERATOR_HOLD: Duration = Duration::from_secs(600);
/// A requested move that has not finished after this time no longer counts as in flight, and may be requested again.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Tracked {
    owner: Owner,
    /// When this leader first saw the epoch.
    since: Duration,
    pinned: Option<NodeId>,
    /// The policy's own move in flight, and when it was requested.
    requested: Option<(Move, Duration)>,
    /// The former owner and the time of a move that the policy did not request. If that agent then exits, the move was
    /// part of its shutdown and not an operator's choice.
    moved_by_others: Option<(IncarnationId, Duration)>,
    /// The target node and the time of the last move in which the volume followed its hosts.
    followed: Option<(NodeId, Duration)>,
    /// The nodes through which commands of this epoch came.
    paths: BTreeMap<NodeId, Path>,
}

/// The latest run of commands through one node. A pause of [`FOLLOW_AFTER`] ends a run.
#[derive(Debug)]
struct Path {
    started_at: Duration,
    last_at: Duration,
    /// Commands in the run.
    commands: u64,
    /// The last reported total.
    count: u64,
}

impl Path {
    fn is_active(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_at) < FOLLOW_AFTER
    }
}

impl Tracked {
    pub(super) fn new(now: Duration, owner: Owner, volume: &Volume) -> Self {
        Self {
            owner,
            since: now,
            pinned: volume.pinned,
            requested: None,
            moved_by_others: None,
            followed: None,
            paths: BTreeMap::new(),
        }
    }

    pub(super) fn update(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        owner: Owner,
        volume: &Volume,
        report: Option<&VolumeReport>,
    ) {
        if owner.node != self.owner.node {
            let own = self.requested.filter(|(requested, _)| requested.to == owner.node);
            self.moved_by_others = own.is_none().then_some((self.owner.incarnation, now));
            if own.is_some_and(|(requested, _)| requested.cause == MoveCause::FollowingHosts) {
                self.followed = Some((owner.node, now));
            }
        }
        if owner != self.owner {
            (self.owner, self.since) = (owner, now);
            self.paths.clear();
        }
        // Setting or removing a pin is a later decision of the operator, and ends the hold after an operator's move.
        let is_repinned = std::mem::replace(&mut self.pinned, volume.pinned) != volume.pinned;
        self.moved_by_others.take_if(|(former, at)| {
            is_repinned || !map.is_live(*former) || now.saturating_sub(*at) >= OPERATOR_HOLD
        });
        let is_serving = matches!(volume.phase, Phase::Serving { .. });
        self.requested.take_if(|(requested, at)| {
            is_serving && requested.to == owner.node || now.saturating_sub(*at) >= MOVE_TIMEOUT
        });
        if let Some(report) = report.filter(|report| report.epoch == Some(owner.epoch)) {
            self.count_commands(now, report);
        }
    }

    fn count_commands(&mut self, now: Duration, report: &VolumeReport) {
        for (node, &count) in &report.commands_by_node {
            let first = Path {
                started_at: now,
                last_at: now,
                commands: 0,
                count,
            };
            // The first total may include commands of any age. It marks the path as active, which can only delay a move.
            let path = self.paths.entry(*node).or_insert(first);
            // A total falls when the node's agent restarts.
            let added = count.saturating_sub(std::mem::replace(&mut path.count, count));
            if added == 0 {
                continue;
            }
            if !path.is_active(now) {
                (path.started_at, path.commands) = (now, 0);
            }
            path.last_at = now;
            path.commands = path.commands.saturating_add(added);
        }
    }

    pub(super) fn request(&mut self, now: Duration, requested: Move) {
        self.requested = Some((requested, now));
    }

    pub(super) fn is_moving(&self) -> bool {
        self.requested.is_some()
    }

    /// Returns the target of the policy's move in flight, or the current owner's node if there is no such move.
    pub(super) fn destination(&self) -> NodeId {
        self.requested
            .map_or(self.owner.node, |(requested, _)| requested.to)
    }

    /// Whether the volume has been with its owner for long enough to be moved again.
    pub(super) fn is_settled(&self, now: Duration) -> bool {
        now.saturating_sub(self.since) >= SETTLE_TIME && self.moved_by_others.is_none()
    }

    /// Whether hosts have sent commands lately.
    pub(super) fn is_used(&self, now: Duration) -> bool {
        self.active_paths(now).next().is_some()
    }

    /// Whether the volume's hosts have shown that they do not switch to the owner's path: the volume has followed them to
    /// this node, or they still send commands through another node.
    pub(super) fn is_held_by_hosts(&self, now: Duration) -> bool {
        self.followed.is_some_and(|(node, _)| node == self.owner.node)
            || self.active_paths(now).any(|(node, _)| *node != self.owner.node)
    }

    /// Returns the node to which the volume should follow its hosts: all commands have come through that node for long
    /// enough.
    pub(super) fn node_to_follow(&self, now: Duration) -> Option<NodeId> {
        let mut active = self.active_paths(now);
        let (node, path) = active.next()?;
        let is_steady = path.last_at.saturating_sub(path.started_at) >= FOLLOW_AFTER
            && path.commands >= FOLLOW_COMMANDS_MIN;
        let is_due = self
            .followed
            .is_none_or(|(to, at)| to == *node || now.saturating_sub(at) >= FOLLOW_INTERVAL);
        (is_steady && is_due && active.next().is_none()).then_some(*node)
    }

    fn active_paths(&self, now: Duration) -> impl Iterator<Item = (&NodeId, &Path)> {
        self.paths.iter().filter(move |(_, path)| path.is_active(now))
    }
}
