//! The leader's decisions on which incarnations are dead, and which node owns each volume. Pure: each call passes the time.
//!
//! - An incarnation is dead at once if its process has ended: its session breaks, and its control port refuses connections.
//! - An incarnation is dead if it sends no heartbeat for longer than the node timeout. A new leader allows as long for
//!   sessions to arrive, and probes every control port at once, including the former leader's.
//! - If most agents are silent while their Raft members reply, the leader resigns instead.
//! - The volumes of dead incarnations are spread evenly over the nodes that send heartbeats, in the batch that declares the
//!   deaths.
//! - A volume without an owner goes to the target of its move, to its pinned or preferred node, or to the node with the
//!   fewest volumes. A node that is draining, in maintenance or [unfit](crate::fitness) is chosen only if no other node can
//!   serve.
//!
//! A decision is an ordinary command, and is checked again when it is applied. A wrong decision costs time but never data,
//! because a dead incarnation is fenced on the drives before its successor serves.
//!
//! `docs/design/metadata.md`, "The leader's duties".

mod doubts;
pub mod drives;
mod eviction;
mod fitness;
pub mod owners;
mod split;
mod stalls;
mod transfers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_proto::id::{Epoch, IncarnationId, NodeId, VolumeId};

use crate::Command;
use crate::fitness::Fitness;
use crate::map::{
    ClusterMap, DomainLevel, Drive, DriveHome, IncarnationState, NodeState, Phase, Presentation, Volume,
};

/// The default and minimum [node timeout](crate::healing::Policy::node_timeout): five heartbeats.
pub const SILENCE: Duration = Duration::from_millis(1000);
/// The interval between the heartbeats of a session.
pub const HEARTBEAT: Duration = Duration::from_millis(200);
/// The interval between probes of a missing incarnation. A process that exits may close its sessions before its listener.
const PROBE_AGAIN: Duration = Duration::from_millis(100);
/// The time after which a decision is repeated if it has not been seen to take effect.
const PATIENCE: Duration = Duration::from_millis(500);
/// The longest interval between decisions. It is well below the gap that [`LeaderCore::awake`] treats as a pause.
const LOOK: Duration = Duration::from_millis(200);
const _: () = assert!(LOOK.as_millis() * 2 < SILENCE.as_millis());

/// Why an incarnation is declared dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The session broke or never started, and the control port refuses connections, so the process has ended.
    Refused,
    /// No heartbeat arrived within the node timeout.
    Silent,
}

impl Cause {
    /// Returns the cause as a label value for metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Silent => "silent",
        }
    }
}

/// The actions that the caller of `LeaderCore::decide` must carry out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decisions {
    /// The control ports to connect to. Pass each result to [`LeaderCore::probed`].
    pub probes: Vec<(IncarnationId, String)>,
    /// The incarnations that `command` declares dead, each with the cause.
    pub deaths: Vec<(IncarnationId, Cause)>,
    /// The command to propose.
    pub command: Option<Command>,
    /// Whether to transfer the leadership, because this leader's own link seems to be faulty.
    pub resigns: bool,
}

/// The state behind the decisions of one leadership. A new leader starts with [`LeaderCore::default`].
#[derive(Debug, Default)]
pub struct LeaderCore {
    heard: BTreeMap<IncarnationId, Heard>,
    /// When each volume was last assigned, so that it is not assigned twice while the command is in flight.
    assigned: BTreeMap<VolumeId, (Epoch, Duration)>,
    deleted: BTreeMap<VolumeId, Duration>,
    declared: BTreeMap<IncarnationId, Duration>,
    /// When this leader last ran.
    awake_at: Option<Duration>,
    /// The node timeout at the last decision.
    timeout: Duration,
    doubts: doubts::Doubts,
}

#[derive(Clone, Copy, Debug)]
struct Heard {
    /// When this leader first knew of the incarnation. Until the first heartbeat, the node timeout counts from this time.
    since: Duration,
    /// The time of the last heartbeat, or `None` before the first.
    at: Option<Duration>,
    /// The time of the last probe, if there was one since the last heartbeat.
    probed_at: Option<Duration>,
    /// The session broke, so the incarnation must be probed.
    broken: bool,
    refused: bool,
}

impl Heard {
    fn new(since: Duration) -> Self {
        Self {
            since,
            at: None,
            probed_at: None,
            broken: false,
            refused: false,
        }
    }

    /// Whether the incarnation has no working session, and so must be probed.
    fn is_missing(&self) -> bool {
        self.at.is_none() || self.broken
    }

    /// Returns the time from which the incarnation's silence counts.
    fn last(&self) -> Duration {
        self.at.unwrap_or(self.since)
    }
}

impl LeaderCore {
    /// Notes that this leader is running. Call it at least every [`SILENCE`] / 2, before reporting what has happened since.
    /// After a longer pause the missing heartbeats say nothing about the agents, so every node timeout starts again.
    pub fn awake(&mut self, now: Duration) {
        let paused = self
            .awake_at
            .replace(now)
            .is_some_and(|at| now.saturating_sub(at) > self.timeout.max(SILENCE) / 2);
        if paused {
            for heard in self.heard.values_mut() {
                heard.since = now;
                heard.at = heard.at.map(|_| now);
            }
        }
    }

    /// Records a heartbeat. Returns whether the incarnation was missing until now, in which case there may be something to
    /// decide.
    pub fn heartbeat(&mut self, now: Duration, incarnation: IncarnationId) -> bool {
        let heard = Heard {
            at: Some(now),
            ..Heard::new(now)
        };
        let before = self.heard.insert(incarnation, heard);
        before.is_none_or(|before| before.is_missing() || before.refused)
    }

    /// Sets the other nodes whose Raft members have just replied to this leader.
    pub fn set_answering(&mut self, nodes: BTreeSet<NodeId>) {
        self.doubts.answering = nodes;
    }

    /// Records that the session of `incarnation` broke.
    pub fn broken(&mut self, now: Duration, incarnation: IncarnationId) {
        let heard = self.heard.entry(incarnation).or_insert(Heard::new(now));
        heard.broken = true;
        heard.probed_at = None;
    }

    /// Records the result of a probe: whether the control port refused the connection.
    pub fn probed(&mut self, now: Duration, incarnation: IncarnationId, refused: bool) {
        let heard = self.heard.entry(incarnation).or_insert(Heard::new(now));
        // A heartbeat that arrived after the probe was sent overrides the result.
        heard.refused = refused && heard.probed_at.is_some();
    }

    /// Returns when [`LeaderCore::decide`] is due again after a call at `now`. It is due earlier if a session starts or
    /// breaks, a probe finishes, or the map changes.
    #[must_use]
    pub fn due(&self, now: Duration) -> Duration {
        let silences = self
            .heard
            .values()
            .map(|heard| heard.last() + self.timeout.max(SILENCE));
        let probes = self
            .heard
            .values()
            .filter(|heard| heard.is_missing())
            .filter_map(|heard| Some(heard.probed_at? + PROBE_AGAIN));
        let repeated = self
            .declared
            .values()
            .chain(self.deleted.values())
            .chain(self.assigned.values().map(|(_, at)| at))
            .map(|at| *at + PATIENCE);
        // A deadline in the past has been acted on, or never will be.
        silences
            .chain(probes)
            .chain(repeated)
            .filter(|at| *at >= now)
            // A timeout expires only once its deadline is exceeded.
            .map(|at| at + Duration::from_millis(1))
            .fold(now + LOOK, Duration::min)
    }

    /// Returns the probes, deaths, takeovers and deletions that are due at `now`.
    #[must_use]
    pub fn decide(&mut self, now: Duration, map: &ClusterMap) -> Decisions {
        self.timeout = map.policy.node_timeout();
        self.heard.retain(|id, _| map.incarnations.contains_key(id));
        self.declared.retain(|id, _| map.is_live(*id));
        self.assigned.retain(|id, _| map.volumes.contains_key(id));
        self.deleted.retain(|id, _| map.volumes.contains_key(id));

        let mut decisions = Decisions {
            resigns: self.weigh_doubts(now, map),
            ..Decisions::default()
        };
        let mut alive = BTreeSet::new();
        let mut dead = BTreeSet::new();
        for incarnation in map.incarnations.values() {
            if incarnation.state == IncarnationState::Dead {
                continue;
            }
            let heard = self.heard.entry(incarnation.id).or_insert(Heard::new(now));
            let address = map
                .nodes
                .get(&incarnation.node)
                .map(|node| node.control_address.clone());
            let missing = heard.is_missing();
            let due = heard
                .probed_at
                .is_none_or(|at| now.saturating_sub(at) >= PROBE_AGAIN);
            if let (true, true, Some(address)) = (missing, due, address) {
                heard.probed_at = Some(now);
                decisions.probes.push((incarnation.id, address));
            }
            let is_deferral_over = self.doubts.is_over(now, incarnation.id);
            let cause = if heard.refused {
                Some(Cause::Refused)
            } else if is_deferral_over.unwrap_or(now.saturating_sub(heard.last()) > self.timeout) {
                Some(Cause::Silent)
            } else {
                None
            };
            match cause {
                Some(cause) => {
                    dead.insert(incarnation.id);
                    let declared = self.declared.get(&incarnation.id);
                    if declared.is_none_or(|at| now.saturating_sub(*at) > PATIENCE) {
                        self.declared.insert(incarnation.id, now);
                        decisions.deaths.push((incarnation.id, cause));
                    }
                }
                None if heard.at.is_some() && is_deferral_over.is_none() => {
                    alive.insert(incarnation.id);
                }
                None => {}
            }
        }

        let mut commands: Vec<Command> = decisions
            .deaths
            .iter()
            .map(|(incarnation, _)| Command::MarkDead {
                incarnation: *incarnation,
            })
            .collect();
        commands.extend(self.assign(now, map, &alive, &dead));
        commands.extend(self.finish_deletions(now, map, &dead));
        decisions.command = match commands.len() {
            0 => None,
            1 => commands.pop(),
            _ => Some(Command::Batch(commands)),
        };
        decisions
    }

    /// Defers the deaths that this leader's own link may have caused. Returns whether the leader should resign.
    fn weigh_doubts(&mut self, now: Duration, map: &ClusterMap) -> bool {
        for (id, heard) in &self.heard {
            let is_silent = !heard.is_missing() && now.saturating_sub(heard.last()) > self.timeout;
            if is_silent && map.is_live(*id) && !self.declared.contains_key(id) {
                self.doubts.consider(now, *id, map.incarnations[id].node);
            }
        }
        self.doubts.blames_leader(now, map)
    }

    /// Returns the takeovers of all volumes without a live owner, as one command for each new owner.
    fn assign(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        alive: &BTreeSet<IncarnationId>,
        dead: &BTreeSet<IncarnationId>,
    ) -> Vec<Command> {
        let orphans: Vec<&Volume> = map
            .volumes
            .values()
            .filter(|volume| is_orphan(volume, map, dead))
            .filter(|volume| {
                let assigned = self.assigned.get(&volume.id);
                assigned
                    .is_none_or(|(epoch, at)| *epoch != volume.epoch || now.saturating_sub(*at) > PATIENCE)
            })
            .collect();
        if orphans.is_empty() {
            return Vec::new();
        }
        let (in_service, is_large) = (domains_in_service(map), map.names_presenting_nodes());
        let mut candidates = candidates(map, |_, incarnation| alive.contains(&incarnation));
        let mut takeovers: BTreeMap<NodeId, Vec<(VolumeId, Epoch)>> = BTreeMap::new();
        for volume in orphans {
            let near =
                is_large.then(|| choose(volume, map, &in_service, presenting(volume, map, &candidates)));
            let anywhere = || choose(volume, map, &in_service, candidates.iter());
            let Some(node) = near.flatten().or_else(anywhere) else {
                continue;
            };
            if let Some(candidate) = candidates.get_mut(&node) {
                candidate.volumes += 1;
            }
            self.assigned.insert(volume.id, (volume.epoch, now));
            takeovers.entry(node).or_default().push((volume.id, volume.epoch));
        }
        takeovers
            .into_iter()
            .filter_map(|(node, volumes)| {
                Some(Command::BeginTakeover {
                    node,
                    incarnation: candidates.get(&node)?.incarnation,
                    volumes,
                })
            })
            .collect()
    }

    /// Returns the commands that finish the deletions whose owners are dead and cannot do so.
    fn finish_deletions(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        dead: &BTreeSet<IncarnationId>,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for volume in map.volumes.values() {
            let Phase::Deleting { owner } = volume.phase else {
                continue;
            };
            let stopped = owner
                .is_none_or(|owner| !map.is_live(owner.incarnation) || dead.contains(&owner.incarnation));
            let under_way = self
                .deleted
                .get(&volume.id)
                .is_some_and(|at| now.saturating_sub(*at) <= PATIENCE);
            if stopped && !under_way {
                self.deleted.insert(volume.id, now);
                commands.push(Command::FinishDelete {
                    volume: volume.id,
                    epoch: volume.epoch,
                    unsettled: None,
                });
            }
        }
        commands
    }
}

/// Returns the moves that empty the node `leaving` before its agent stops. Each volume that is not already moving to a node
/// in `available` gets a new owner there. Owners are chosen as after a failure, but nodes that present the volume come
/// first.
#[must_use]
pub fn plan_moves(
    map: &ClusterMap,
    leaving: NodeId,
    available: &BTreeSet<NodeId>,
) -> Vec<(VolumeId, NodeId)> {
    let mut candidates = candidates(map, |node, _| node != leaving && available.contains(&node));
    let in_service = domains_in_service(map);
    let mut moves = Vec::new();
    for volume in map.volumes.values() {
        let (Phase::Recovering { owner, .. } | Phase::Serving { owner }) = volume.phase else {
            continue;
        };
        if owner.node != leaving || volume.move_to.is_some_and(|to| candidates.contains_key(&to)) {
            continue;
        }
        let near = choose(volume, map, &in_service, presenting(volume, map, &candidates));
        if let Some(node) = near.or_else(|| choose(volume, map, &in_service, candidates.iter())) {
            candidates
                .entry(node)
                .and_modify(|candidate| candidate.volumes += 1);
            moves.push((volume.id, node));
        }
    }
    moves
}

/// Returns the candidates that present the volume or that it is pinned to, if they have its filters and are not avoided.
fn presenting<'a>(
    volume: &Volume,
    map: &ClusterMap,
    candidates: &'a BTreeMap<NodeId, Candidate>,
) -> impl Iterator<Item = (&'a NodeId, &'a Candidate)> + use<'a> {
    let mut found = presenting_among(volume, candidates);
    found.extend(volume.pinned.and_then(|node| candidates.get_key_value(&node)));
    found.retain(|(node, candidate)| !candidate.is_avoided() && map.has_filters_of(**node, volume));
    found.into_iter()
}

/// Returns the entries of the nodes that present `volume`.
fn presenting_among<'a, T>(volume: &Volume, all: &'a BTreeMap<NodeId, T>) -> Vec<(&'a NodeId, &'a T)> {
    match &volume.presentation {
        Presentation::All => all.iter().collect(),
        Presentation::Nodes(nodes) => nodes.iter().filter_map(|node| all.get_key_value(node)).collect(),
    }
}

/// The nodes that are up and `eligible` to own volumes.
fn candidates(
    map: &ClusterMap,
    eligible: impl Fn(NodeId, IncarnationId) -> bool,
) -> BTreeMap<NodeId, Candidate> {
    let mut owned: BTreeMap<IncarnationId, usize> = BTreeMap::new();
    for owner in map.volumes.values().filter_map(|volume| volume.phase.owner()) {
        *owned.entry(owner.incarnation).or_default() += 1;
    }
    // An agent registers with an external drive only on demand, so a drive with room for a registrant counts for every
    // agent.
    let (mut registered, mut open) = (BTreeMap::<IncarnationId, Vec<&Drive>>::new(), Vec::new());
    for drive in map.drives.values().filter(|drive| map.in_service(drive)) {
        for incarnation in drive.registrations.keys() {
            registered.entry(*incarnation).or_default().push(drive);
        }
        let is_external = matches!(drive.home, DriveHome::ThirdParty { .. });
        open.extend((is_external && map.registers_on_demand() && drive.has_room()).then_some(drive));
    }
    let reached = |incarnation| {
        registered
            .get(&incarnation)
            .into_iter()
            .flatten()
            .chain(&open)
            .copied()
    };
    map.nodes
        .values()
        .filter(|node| node.state == NodeState::Up && !node.witness)
        .filter_map(|node| Some((node.id, node.incarnation?)))
        .filter(|(node, incarnation)| eligible(*node, *incarnation))
        .map(|(node, incarnation)| {
            let candidate = Candidate {
                incarnation,
                reached: domains_of(map, reached(incarnation)),
                volumes: owned.get(&incarnation).copied().unwrap_or(0),
                is_draining: map.nodes[&node].draining,
                is_in_maintenance: map.nodes[&node].maintenance_until.is_some(),
                fitness: map.nodes[&node].fitness,
            };
            (node, candidate)
        })
        .collect()
}

/// Whether the volume needs a new owner: it has none, or its owner is dead or among the newly `dead`.
fn is_orphan(volume: &Volume, map: &ClusterMap, dead: &BTreeSet<IncarnationId>) -> bool {
    match volume.phase {
        _ if map.outdated.is_some() => false,
        Phase::Unowned => true,
        Phase::Recovering { owner, .. } | Phase::Serving { owner } => {
            !map.is_live(owner.incarnation) || dead.contains(&owner.incarnation)
        }
        Phase::Deleting { .. } => false,
    }
}

/// Numbers of failure domains, for each domain level that a pool uses.
type Domains = BTreeMap<DomainLevel, usize>;

fn domains_in_service(map: &ClusterMap) -> Domains {
    domains_of(map, map.drives.values().filter(|drive| map.in_service(drive)))
}

fn domains_of<'a>(map: &ClusterMap, drives: impl Iterator<Item = &'a Drive> + Clone) -> Domains {
    let mut domains = Domains::new();
    for pool in map.pools.values() {
        let count = || map.count_domains(pool, drives.clone());
        domains.entry(pool.domain).or_insert_with(count);
    }
    domains
}

#[derive(Clone, Debug)]
struct Candidate {
    incarnation: IncarnationId,
    /// The failure domains in which the incarnation is registered.
    reached: Domains,
    /// The number of volumes that the incarnation owns.
    volumes: usize,
    is_draining: bool,
    is_in_maintenance: bool,
    fitness: Fitness,
}

impl Candidate {
    fn is_avoided(&self) -> bool {
        self.is_draining
            || self.is_in_maintenance
            || self.fitness.is_unreachable
            || self.fitness.is_flapping()
    }
}

/// Chooses the new owner of a volume. A candidate that is registered in as many failure domains as a band needs can write at
/// once, and is preferred. Among the others, the candidate that is registered in the most domains is preferred. Domains
/// count rather than drives, because a server that is cut off from the others is still registered with all its own drives.
fn choose<'a>(
    volume: &Volume,
    map: &ClusterMap,
    in_service: &Domains,
    candidates: impl Iterator<Item = (&'a NodeId, &'a Candidate)>,
) -> Option<NodeId> {
    let level = map.pools.get(&volume.pool).map(|pool| pool.domain);
    let count = |domains: &Domains| level.and_then(|level| domains.get(&level)).copied().unwrap_or(0);
    let enough = usize::from(volume.geometry.n()).min(count(in_service));
    candidates
        .min_by_key(|(node, candidate)| {
            let wished = volume.move_to == Some(**node);
            let preferred = volume.phase == Phase::Unowned && volume.preferred == Some(**node);
            (
                !map.has_filters_of(**node, volume),
                candidate.fitness.is_unreachable,
                Reverse(count(&candidate.reached).min(enough)),
                // A node in maintenance may stop at any moment, while a draining one goes on serving.
                candidate.is_in_maintenance,
                candidate.fitness.is_flapping(),
                candidate.is_draining,
                !wished,
                volume.pinned != Some(**node),
                !preferred,
                candidate.volumes,
                **node,
            )
        })
        .map(|(node, _)| *node)
}

#[cfg(test)]
mod tests;
