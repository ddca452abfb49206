//! The state of a replication, in its documented JSON shape.

use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;
use weft_state::ClusterMap;
use weft_state::services::Purpose;
use weft_state::services::replication::Group;

use crate::view;

/// What a replication is doing at this site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationState {
    /// Hosts use the volumes here, and the other site copies them.
    Primary,
    /// The replicas have no complete point yet.
    FirstCopy,
    /// The replicas wait for the next cycle.
    Idle,
    /// A cycle is in progress.
    Copying,
    /// An operator has stopped the cycles.
    Paused,
    /// The volumes were the primaries, and wait for the other site to be promoted.
    Demoted,
    /// The other site is demoted and its last writes have arrived, so a promotion loses nothing.
    Promotable,
    /// The last attempt has failed.
    Failing,
    /// The owners are checking the points that `weft recover` has found on the drives.
    Recovering,
}

impl fmt::Display for ReplicationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Primary => "primary",
            Self::FirstCopy => "first copy",
            Self::Idle => "idle",
            Self::Copying => "copying",
            Self::Paused => "paused",
            Self::Demoted => "demoted",
            Self::Promotable => "promotable",
            Self::Failing => "failing",
            Self::Recovering => "recovering",
        })
    }
}

/// The newest point that is complete on every volume of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RecoveryPoint {
    /// The name of the point's snapshot on each volume.
    pub name: String,
    /// When the primary took the point, in seconds since 1970.
    pub taken_at: u64,
}

/// A group of volumes that are replicated together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ReplicationInfo {
    /// The group's name at this site.
    pub name: String,
    /// The names of the group's volumes at this site.
    pub volumes: Vec<String>,
    /// The volumes that have joined the group lately, and are not in the group's recovery point yet.
    pub joining: Vec<String>,
    /// Why a volume that the group's selector selects has no replica.
    pub uncovered: Option<String>,
    /// The labels that the group follows.
    pub selector: Option<String>,
    /// `primary` or `replica`.
    pub role: &'static str,
    /// What the replication is doing.
    pub state: ReplicationState,
    /// The name of the other site in the agents' configuration.
    pub peer: Option<String>,
    /// The node that runs the cycles.
    pub runner: Option<String>,
    /// The interval of the cycles.
    pub every_seconds: u64,
    /// The limit on the group's data on the link, or 0 for none.
    pub max_bytes_per_second: u64,
    /// Whether an operator has stopped the cycles.
    pub paused: bool,
    /// For replicas, the point to which a promotion goes. For primaries, the newest point, which may not be copied yet.
    pub recovery_point: Option<RecoveryPoint>,
    /// The age of the replicas' recovery point, which is the time whose writes a forced promotion would lose. `None` also
    /// if the cluster's clock was set back since.
    pub lag_seconds: Option<u64>,
    /// Whether the replicas have missed the point of a whole interval.
    pub behind: bool,
    /// The rate of the running cycle, or else of the last cycle that copied data.
    pub bytes_per_second: u64,
    /// The data that the running cycle has left to copy; `None` while that is being counted.
    pub left_bytes: Option<u64>,
    /// Why the last attempt has failed, or why no attempt is made.
    pub problem: Option<String>,
    /// Which replica may have blocks that cannot be read at the recovery point, and how to repair that replica.
    pub damage: Option<String>,
    /// The snapshots, as `VOLUME@SNAPSHOT`, with what this site held at its demotion, if the other site never got that point.
    pub diverged: Vec<String>,
    /// The number of the last cycle that an operator has requested.
    pub last_request: u64,
    /// The number of the last request whose cycle has ended. `problem` is set if that cycle has failed.
    pub answered_request: u64,
}

impl ReplicationState {
    fn of(group: &Group<'_>, has_problem: bool) -> Self {
        if group.plan().is_paused {
            Self::Paused
        } else if has_problem || !group.is_primary() && !group.is_replica() {
            Self::Failing
        } else if group.is_primary() {
            Self::Primary
        } else if group.yielded().is_some() && !group.is_copying() {
            Self::Demoted
        } else if group.is_recovering() {
            Self::Recovering
        } else if group.recovery_point().is_none() {
            Self::FirstCopy
        } else if group.is_copying() {
            Self::Copying
        } else if group.has_final_point() {
            Self::Promotable
        } else {
            Self::Idle
        }
    }
}

impl ReplicationInfo {
    pub(super) fn new(map: &ClusterMap, group: &Group<'_>, unix_now: u64) -> Self {
        let plan = group.plan();
        let name = group.name();
        let lacks_peer = || group.lack_of_peer();
        let problem = group.problem();
        let diverged = group.members.iter().flat_map(|member| {
            let snapshots = member.services.snapshots.values();
            let kept = snapshots.filter(|snapshot| matches!(snapshot.purpose(), Purpose::Diverged(_)));
            kept.map(|snapshot| format!("{}@{}", member.name, snapshot.name))
        });
        Self {
            name: name.to_owned(),
            volumes: group.members.iter().map(|member| member.name.clone()).collect(),
            joining: group
                .members
                .iter()
                .filter(|member| member.is_joining())
                .map(|member| member.name.clone())
                .collect(),
            uncovered: group.record.uncovered.clone(),
            selector: plan.selector.as_ref().map(ToString::to_string),
            role: if group.is_primary() { "primary" } else { "replica" },
            state: ReplicationState::of(group, problem.is_some()),
            peer: plan.peer.clone(),
            runner: map
                .replication_runner(group.record)
                .map(|node| view::node_name(map, node)),
            every_seconds: plan.every_seconds,
            max_bytes_per_second: plan.max_bytes_per_second,
            paused: plan.is_paused,
            recovery_point: group.recovery_point().map(|(_, snapshot)| RecoveryPoint {
                name: snapshot.name.clone(),
                taken_at: snapshot.created_at,
            }),
            lag_seconds: group.lag_seconds(unix_now),
            behind: group.is_behind(unix_now),
            bytes_per_second: group
                .replicas()
                .map(|replica| replica.bytes_per_second)
                .max()
                .unwrap_or(0),
            left_bytes: group.left_bytes(),
            problem: problem
                .or_else(|| (plan.peer.is_none() && !group.is_primary()).then(lacks_peer))
                .map(String::from),
            damage: group.damage(map).map(String::from),
            diverged: diverged.collect(),
            last_request: group.requested(),
            answered_request: group.completed(),
        }
    }
}
