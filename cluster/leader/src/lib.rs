//! The leader's decisions on which incarnations are dead, and which node owns each volume. Pure: each call passes the time.
//!
//! - An incarnation is dead at once if its process has ended: its session breaks, and its control port refuses connections.
//! - An incarnation is dead if it sends no heartbeat for longer than the node timeout. A new leader allows the same time for
//!   sessions to arrive, and probes every control port at once, including the former leader's.
//! - A silent incarnation whose kernel still accepts connections is stalled, and gets the longer stall timeout.
//! - If most agents are silent while their Raft members reply, the leader resigns instead.
//! - The volumes of dead incarnations are spread evenly over the nodes that send heartbeats, in the batch that declares the
//!   deaths.
//! - A volume without an owner goes to the target of its move, to its pinned or preferred node, or to the node with the
//!   fewest volumes in its preferred room. A node that is draining, in maintenance or [unfit](weft_state::fitness) is chosen only if no other node can
//!   serve.
//!
//! A decision is an ordinary command, and is checked again when it is applied. A wrong decision costs time but never data,
//! because a dead incarnation is fenced on the drives before its successor serves.
//!
//! `docs/design/metadata.md`, "The leader's duties".

pub mod drives;
pub mod owners;
pub mod propose;

mod ability;
mod doubts;
mod eviction;
mod fitness;
pub(crate) mod heard;
mod last_copies;
mod roster;
mod shares;
mod split;
mod stalls;
mod timers;
mod transfers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_placement::DomainLevel;
use weft_proto::id::{Epoch, IncarnationId, NodeId, VolumeId};
use weft_state::events::Cause;
use weft_state::fitness::Fitness;
use weft_state::healing::{Policy, SILENCE};
use weft_state::map::{Drive, DriveHome, IncarnationState, NodeState, Phase, Presentation, Volume};
use weft_state::{ClusterMap, Command};

use doubts::Doubts;
use heard::Heard;
use roster::Roster;
pub use split::better_leaders;

/// The interval between the heartbeats of a session.
pub const HEARTBEAT: Duration = Duration::from_millis(200);
/// The time after which a decision is repeated if the map does not show its effect.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The longest interval between decisions. It is well below the gap that [`LeaderCore::awake`] treats as a pause.
const POLL: Duration = Duration::from_millis(200);
const _: () = assert!(POLL.as_millis() * 2 < SILENCE.as_millis());

/// The actions that the caller of `LeaderCore::decide` must carry out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decisions {
    /// The control ports to connect to. Pass each result to [`LeaderCore::probed`], or to `LeaderCore::accepted`.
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
    /// The timeouts at the last decision.
    policy: Policy,
    doubts: Doubts,
    roster: Roster,
}

impl LeaderCore {
    /// Notes that this leader is running. Call it at least every [`SILENCE`] / 2, before reporting what has happened since.
    ///
    /// After a longer pause the missing heartbeats say nothing about the agents, so every node timeout starts again.
    pub fn awake(&mut self, now: Duration) {
        let paused = self
            .awake_at
            .replace(now)
            .is_some_and(|at| now.saturating_sub(at) > self.policy.node_timeout() / 2);
        if paused {
            self.heard.values_mut().for_each(|heard| heard.start_again(now));
        }
    }

    /// Records a heartbeat. Returns whether the incarnation was missing until now, in which case there may be something to
    /// decide.
    pub fn heartbeat(&mut self, now: Duration, incarnation: IncarnationId) -> bool {
        let before = self.heard.insert(incarnation, Heard::beating(now));
        before.is_none_or(|before| before.was_probed() || before.is_missing())
    }

    /// Sets the other nodes whose Raft members have just replied to this leader.
    pub fn set_responsive(&mut self, nodes: BTreeSet<NodeId>) {
        self.doubts.responsive = nodes;
    }

    /// Records that the session of `incarnation` broke.
    pub fn broken(&mut self, now: Duration, incarnation: IncarnationId) {
        self.heard
            .entry(incarnation)
            .or_insert(Heard::new(now))
            .break_session();
    }

    /// Records the result of a probe: whether the control port refused the connection.
    pub fn probed(&mut self, now: Duration, incarnation: IncarnationId, refused: bool) {
        self.heard
            .entry(incarnation)
            .or_insert(Heard::new(now))
            .set_refused(refused);
    }

    /// Records that the control port accepted a probe's connection, which a kernel does without the agent.
    pub fn accepted(&mut self, incarnation: IncarnationId) {
        let Some(heard) = self.heard.get_mut(&incarnation) else {
            return;
        };
        heard.set_refused(false);
        // An agent whose Raft member replies is not stalled: its heartbeats are being lost in the network.
        if heard
            .node
            .is_some_and(|node| !self.doubts.responsive.contains(&node))
        {
            heard.set_accepted();
        }
    }

    /// Returns when [`LeaderCore::decide`] is due again after a call at `now`. The next call is due earlier if a session
    /// starts or breaks, a probe finishes, or the map changes.
    #[must_use]
    pub fn due(&self, now: Duration) -> Duration {
        let repeated = self
            .declared
            .values()
            .chain(self.deleted.values())
            .chain(self.assigned.values().map(|(_, at)| at))
            .map(|at| *at + RETRY_AFTER);
        // A deadline in the past has been acted on, or never will be.
        let deadlines = self
            .heard
            .values()
            .flat_map(|heard| heard.deadlines(&self.policy));
        deadlines
            .chain(repeated)
            .filter(|at| *at >= now)
            // A timeout expires only once its deadline is exceeded.
            .map(|at| at + Duration::from_millis(1))
            .fold(now + POLL, Duration::min)
    }

    /// Returns the probes, deaths, takeovers and deletions that are due at `now`.
    #[must_use]
    pub fn decide(&mut self, now: Duration, map: &ClusterMap) -> Decisions {
        self.decide_after(now, map, None)
    }

    /// Like [`Self::decide`], but visits only the volumes that have `changed` since the last call, if the caller knows them.
    #[must_use]
    pub fn decide_after(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        changed: Option<&BTreeSet<VolumeId>>,
    ) -> Decisions {
        match changed {
            Some(changed) => self.roster.update(map, changed),
            None => self.roster = Roster::new(map),
        }
        self.policy = map.policy;
        self.heard.retain(|id, _| map.incarnations.contains_key(id));
        self.declared.retain(|id, _| map.is_live(*id));
        self.assigned
            .retain(|_, (_, at)| now.saturating_sub(*at) <= RETRY_AFTER);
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
            if let Some(node) = map.nodes.get(&incarnation.node)
                && heard.begin_probe(now, node.id, &self.policy)
            {
                decisions
                    .probes
                    .push((incarnation.id, node.control_address.clone()));
            }
            let is_deferral_over = self.doubts.is_over(now, incarnation.id);
            let cause = if heard.is_refused() {
                Some(Cause::Refused)
            } else if is_deferral_over.unwrap_or(heard.is_silent(now, &self.policy)) {
                Some(Cause::Silent)
            } else {
                None
            };
            match cause {
                Some(cause) => {
                    dead.insert(incarnation.id);
                    let declared = self.declared.get(&incarnation.id);
                    if declared.is_none_or(|at| now.saturating_sub(*at) > RETRY_AFTER) {
                        self.declared.insert(incarnation.id, now);
                        decisions.deaths.push((incarnation.id, cause));
                    }
                }
                None if heard.is_beating(now, &self.policy) && is_deferral_over.is_none() => {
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
            let is_silent = !heard.is_missing() && heard.is_silent(now, &self.policy);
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
        let orphans = self
            .roster
            .orphans(|owner| !map.is_live(owner) || dead.contains(&owner));
        let orphans: Vec<&Volume> = orphans
            .iter()
            .filter_map(|id| map.volumes.get(id))
            .filter(|volume| {
                self.assigned
                    .get(&volume.id)
                    .is_none_or(|(epoch, _)| *epoch != volume.epoch)
            })
            .collect();
        if orphans.is_empty() || map.outdated.is_some() || map.shutdown.is_some() {
            return Vec::new();
        }
        let (in_service, is_large) = (domains_in_service(map), map.names_presenting_nodes());
        let mut candidates = candidates(map, &self.roster, |_, incarnation| alive.contains(&incarnation));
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

    /// Returns the commands that finish the deletion of volumes that have no live owner to finish it.
    fn finish_deletions(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        dead: &BTreeSet<IncarnationId>,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for volume in self.roster.deleting().filter_map(|id| map.volumes.get(id)) {
            let Phase::Deleting { owner } = volume.phase else {
                continue;
            };
            let stopped = owner
                .is_none_or(|owner| !map.is_live(owner.incarnation) || dead.contains(&owner.incarnation));
            let under_way = self
                .deleted
                .get(&volume.id)
                .is_some_and(|at| now.saturating_sub(*at) <= RETRY_AFTER);
            if stopped && !under_way {
                self.deleted.insert(volume.id, now);
                commands.push(Command::FinishDelete {
                    volume: volume.id,
                    epoch: volume.epoch,
                    in_doubt: None,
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
    let mut candidates = candidates(map, &Roster::new(map), |node, _| {
        node != leaving && available.contains(&node)
    });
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

/// Returns the candidates that present the volume, and the node to which the volume is pinned. Leaves out the nodes that
/// lack the volume's filters or are avoided.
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
    roster: &Roster,
    eligible: impl Fn(NodeId, IncarnationId) -> bool,
) -> BTreeMap<NodeId, Candidate> {
    // An agent registers with an external drive only on demand, so a drive with room for a registrant counts for every
    // agent.
    let (mut registered, mut open) = (BTreeMap::<IncarnationId, Vec<&Drive>>::new(), Vec::new());
    for drive in map.drives.values().filter(|drive| map.in_service(drive)) {
        for incarnation in drive.registrations.keys() {
            registered.entry(*incarnation).or_default().push(drive);
        }
        let is_external = matches!(drive.home, DriveHome::External { .. });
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
                volumes: roster.count_owned(incarnation),
                is_draining: map.nodes[&node].draining,
                is_in_maintenance: map.nodes[&node].maintenance_until.is_some(),
                fitness: map.nodes[&node].fitness,
            };
            (node, candidate)
        })
        .collect()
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
            // After a shutdown each volume returns to its node.
            let was_closed_here =
                matches!(volume.phase, Phase::Recovering { owner, recover: None } if owner.node == **node);
            (
                !map.has_filters_of(**node, volume),
                candidate.fitness.is_unreachable,
                Reverse(count(&candidate.reached).min(enough)),
                // A node in maintenance may stop at any moment, while a draining node goes on serving.
                candidate.is_in_maintenance,
                candidate.fitness.is_flapping(),
                candidate.is_draining,
                !wished,
                volume.pinned != Some(**node),
                volume.avoids(&map.nodes[*node]),
                !preferred && !was_closed_here,
                candidate.volumes,
                **node,
            )
        })
        .map(|(node, _)| *node)
}
