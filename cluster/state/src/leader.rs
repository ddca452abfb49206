//! What a leader decides: who is dead, and who owns what. Pure: time comes in with each call.
//!
//! - An incarnation whose process has ended is dead at once: its session breaks, and its control port refuses.
//! - One that is silent for longer than the node timeout is dead. A new leader gives sessions as long to come, and asks
//!   every control port at once, that of the former leader among them.
//! - If most agents are silent while their Raft members answer, the leader resigns instead.
//! - The volumes of the dead go to live nodes that are heard, evenly, in one batch with the declarations of death.
//! - Volumes without an owner get one: the node that they are to move to, are pinned to or prefer, or the one with the
//!   fewest. A node that is draining, in maintenance or [unfit](crate::fitness) gets one only if no other node can serve it.
//!
//! A decision is a command like any other: it is checked again when it is applied, and a wrong one costs time and never
//! data, because the dead are fenced on the drives before anybody serves in their place.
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

/// The default and the least [node timeout](crate::healing::Policy::node_timeout). Five heartbeats.
pub const SILENCE: Duration = Duration::from_millis(1000);
/// Between the heartbeats of a session.
pub const HEARTBEAT: Duration = Duration::from_millis(200);
/// Between probes of an incarnation that is missing: a process that ends may close its sessions before its listener.
const PROBE_AGAIN: Duration = Duration::from_millis(100);
/// Until a decision that has not been seen to take effect is made again.
const PATIENCE: Duration = Duration::from_millis(500);
/// Between decisions, at most: well within what [`LeaderCore::awake`] takes for a pause.
const LOOK: Duration = Duration::from_millis(200);
const _: () = assert!(LOOK.as_millis() * 2 < SILENCE.as_millis());

/// Why an incarnation is held to be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its session broke or never came, and its control port refuses connections: there is no process.
    Refused,
    /// Nothing was heard of it.
    Silent,
}

impl Cause {
    /// As a metric's label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Silent => "silent",
        }
    }
}

/// What the driver shall do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decisions {
    /// Connect to these control ports, and tell [`LeaderCore::probed`].
    pub probes: Vec<(IncarnationId, String)>,
    /// Declared dead by `command`, and why.
    pub deaths: Vec<(IncarnationId, Cause)>,
    /// Propose this.
    pub command: Option<Command>,
    /// Pass the leadership on: this leader's own link seems to be faulty.
    pub resigns: bool,
}

/// The decisions of one leadership. A new leader begins with [`LeaderCore::default`].
#[derive(Debug, Default)]
pub struct LeaderCore {
    heard: BTreeMap<IncarnationId, Heard>,
    /// When each volume was last given to somebody, so that it is not given twice while the command is under way.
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
    /// When this leader first knew of it: from then on it may be silent for as long as any other.
    since: Duration,
    /// Of the last heartbeat, `None` before the first.
    at: Option<Duration>,
    /// When it was last probed since its last heartbeat.
    probed_at: Option<Duration>,
    /// To be probed: its session broke.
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

    /// Whether it is to be probed.
    fn is_missing(&self) -> bool {
        self.at.is_none() || self.broken
    }

    /// When it was last known to be there.
    fn last(&self) -> Duration {
        self.at.unwrap_or(self.since)
    }
}

impl LeaderCore {
    /// This leader runs: to be called at least every [`SILENCE`] / 2, before what has happened since is told. After a
    /// longer pause it has heard nobody, which says nothing of them: everybody gets the time to be heard again.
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

    /// A heartbeat came. Answers whether that is news, after which there may be something to decide: the incarnation
    /// was missing until now.
    pub fn heartbeat(&mut self, now: Duration, incarnation: IncarnationId) -> bool {
        let heard = Heard {
            at: Some(now),
            ..Heard::new(now)
        };
        let before = self.heard.insert(incarnation, heard);
        before.is_none_or(|before| before.is_missing() || before.refused)
    }

    /// Sets the other nodes whose Raft members have just answered this leader.
    pub fn set_answering(&mut self, nodes: BTreeSet<NodeId>) {
        self.doubts.answering = nodes;
    }

    /// A session broke.
    pub fn broken(&mut self, now: Duration, incarnation: IncarnationId) {
        let heard = self.heard.entry(incarnation).or_insert(Heard::new(now));
        heard.broken = true;
        heard.probed_at = None;
    }

    /// A probe was answered: the control port refused, or not.
    pub fn probed(&mut self, now: Duration, incarnation: IncarnationId, refused: bool) {
        let heard = self.heard.entry(incarnation).or_insert(Heard::new(now));
        // A heartbeat that came after the probe was sent has the last word.
        heard.refused = refused && heard.probed_at.is_some();
    }

    /// When [`LeaderCore::decide`] is due again, just after it was asked at `now`, if by then nothing has happened: no
    /// news from an incarnation, no probe answered, no change of the map.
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
        // What is past has been acted upon, or will not be.
        silences
            .chain(probes)
            .chain(repeated)
            .filter(|at| *at >= now)
            // The times above are to be exceeded.
            .map(|at| at + Duration::from_millis(1))
            .fold(now + LOOK, Duration::min)
    }

    /// What to do now.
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

    /// Defers the deaths that may be this leader's own fault. Returns whether it is to resign.
    fn weigh_doubts(&mut self, now: Duration, map: &ClusterMap) -> bool {
        for (id, heard) in &self.heard {
            let is_silent = !heard.is_missing() && now.saturating_sub(heard.last()) > self.timeout;
            if is_silent && map.is_live(*id) && !self.declared.contains_key(id) {
                self.doubts.consider(now, *id, map.incarnations[id].node);
            }
        }
        self.doubts.blames_leader(now, map)
    }

    /// Takeovers of all volumes without a live owner, one command for each new owner.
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

    /// A dead owner cannot finish a deletion.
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

/// The moves that empty a node before its agent stops: a new owner among `available` for each of its volumes that is not
/// on its way to one already. They are chosen as after a failure, but nodes that present the volume come first.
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

/// Returns the candidates that present the volume or have it pinned, have its filters, and are not to be avoided.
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
    // An agent registers with an external drive only once it needs it, so one with room counts for all.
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

/// Whether nobody lives who owns the volume, or is to.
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

/// Failure domains, by the level at which pools tell them apart.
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
    /// Where it is registered.
    reached: Domains,
    /// It owns.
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

/// The new owner of a volume. Who is registered in as many failure domains as a band needs can write at once, and goes
/// first; of others, who is registered in most. Drives do not count: a server that is cut off from the others is registered
/// with all of its own.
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
