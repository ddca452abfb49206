//! The leader's decisions to move volumes between live owners. Pure: the time and the reports come in with each call.
//!
//! In order of precedence, a volume leaves a draining node, leaves an owner that lacks a filter, returns to the pinned node
//! or the preferred room, follows the hosts, and is spread to a node with fewer volumes.
//! `docs/design/metadata.md`, "Owners".

pub(crate) mod tracked;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::{DriveId, IncarnationId, NodeId, VolumeId};
use weft_state::events::MoveCause;
use weft_state::map::{Drive, Node, Phase, Volume};
use weft_state::redundancy::VolumeHealth;
use weft_state::report::{AgentReport, Reports};
use weft_state::{ClusterMap, Command};

use super::presenting_among;
use tracked::Tracked;

/// An agent gets volumes once it has reported for this long, and a volume stays with a new owner for as long. Guessed:
/// longer than a planned stop takes, and than an agent in a crash loop lives.
pub const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The settling time for volumes that leave a draining or unfit owner. It is short, because an operator waits for a drain.
const DRAIN_SETTLE_TIME: Duration = Duration::from_secs(3);
/// Moves in flight at a time. Each pauses its volume's I/O briefly.
pub const MOVES_MAX: usize = 4;

/// A move that the leader requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The volume.
    pub volume: VolumeId,
    /// Its new owner.
    pub to: NodeId,
    /// The reason.
    pub cause: MoveCause,
}

impl Move {
    /// Returns the command that requests the move.
    #[must_use]
    pub fn command(self) -> Command {
        Command::RequestMove {
            volume: self.volume,
            to: Some(self.to),
        }
    }
}

/// The timers of one leadership. A new leader starts them again, and so moves nothing at first.
#[derive(Debug, Default)]
pub struct OwnerPolicy {
    /// The time since which each agent has reported without announcing a stop.
    steady_since: BTreeMap<IncarnationId, Duration>,
    volumes: BTreeMap<VolumeId, Tracked>,
}

/// A node whose agent reports.
struct Agent<'a> {
    node: &'a Node,
    report: &'a AgentReport,
    /// How long the agent has reported without announcing a stop. `None` if its node takes no volumes.
    steady_for: Option<Duration>,
    /// The drives in service that the agent cannot use.
    unusable: BTreeSet<DriveId>,
    /// The number of volumes that the agent owns once the requested moves are done.
    volumes: usize,
}

type Agents<'a> = BTreeMap<NodeId, Agent<'a>>;

/// A volume that is served, and that nothing is moving yet.
struct Movable<'a> {
    volume: &'a Volume,
    owner: NodeId,
    health: VolumeHealth,
    /// Some data depends on one room or server.
    is_exposed: bool,
    /// The owner lacks the volume's key.
    is_locked: bool,
    /// The owner cannot run the volume's filters.
    lacks_filter: bool,
    tracked: &'a Tracked,
}

impl OwnerPolicy {
    /// Returns the commands to propose. Call it every [`DECISION_INTERVAL`](super::drives::DECISION_INTERVAL); `now` is
    /// monotonic.
    #[must_use]
    pub fn decide(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Vec<Command> {
        self.plan(now, map, reports)
            .into_iter()
            .map(Move::command)
            .collect()
    }

    /// Does the same as [`OwnerPolicy::decide`], and says why each volume moves.
    #[must_use]
    pub fn plan(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Vec<Move> {
        if map.shutdown.is_some() {
            *self = Self::default();
            return Vec::new();
        }
        self.track(now, map, reports);
        let mut agents = self.agents(now, map, reports);
        let mut movable = self.movable(map, reports);
        let in_flight = self
            .volumes
            .values()
            .filter(|tracked| tracked.is_moving())
            .count();
        let mut moves = Vec::new();
        while in_flight + moves.len() < MOVES_MAX {
            let Some(next) = next_move(now, map, &agents, &movable) else {
                break;
            };
            for moved in movable.extract_if(.., |movable| movable.volume.id == next.volume) {
                agents.entry(moved.owner).and_modify(|agent| agent.volumes -= 1);
            }
            agents.entry(next.to).and_modify(|agent| agent.volumes += 1);
            moves.push(next);
        }
        for next in &moves {
            self.volumes
                .entry(next.volume)
                .and_modify(|tracked| tracked.request(now, *next));
        }
        moves
    }

    fn track(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) {
        let steady = reports.values().filter(|report| !report.stopping);
        let since = |id| self.steady_since.get(&id).copied().unwrap_or(now);
        self.steady_since = steady
            .map(|report| (report.incarnation, since(report.incarnation)))
            .collect();
        self.volumes.retain(|id, _| map.volumes.contains_key(id));
        for volume in map.volumes.values() {
            let Some(owner) = volume.phase.owner() else {
                continue;
            };
            let report = reports
                .get(&owner.node)
                .and_then(|report| report.volumes.get(&volume.id));
            self.volumes
                .entry(volume.id)
                .or_insert_with(|| Tracked::new(now, owner, volume))
                .update(now, map, owner, volume, report);
        }
    }

    fn agents<'a>(&self, now: Duration, map: &'a ClusterMap, reports: &'a Reports) -> Agents<'a> {
        // The drives that an agent cannot use unless it has registered there already.
        let is_closed =
            |drive: &&Drive| map.in_service(drive) && !(map.registers_on_demand() && drive.has_room());
        let closed: Vec<&Drive> = map.drives.values().filter(is_closed).collect();
        let mut agents = Agents::new();
        for (id, report) in reports
            .iter()
            .filter(|(_, report)| map.is_live(report.incarnation))
        {
            let Some(node) = map.nodes.get(id) else {
                continue;
            };
            let takes_volumes = !node.draining
                    && !node.witness
                    && node.maintenance_until.is_none()
                    // The map says so a second before the agent's report, and before the agent gives its volumes away.
                    && !node.fitness.is_stopping
                    && !node.fitness.is_unreachable
                    && !node.fitness.is_flapping();
            let since = self
                .steady_since
                .get(&report.incarnation)
                .filter(|_| takes_volumes);
            let unregistered = closed.iter().copied();
            let unregistered = unregistered.filter(|drive| !drive.is_registered(report.incarnation));
            let unreachable = report
                .drives
                .unreachable
                .iter()
                .filter_map(|id| map.drives.get(id));
            let unusable = unregistered.chain(unreachable.filter(|drive| map.in_service(drive)));
            let agent = Agent {
                node,
                report,
                steady_for: since.map(|since| now.saturating_sub(*since)),
                unusable: unusable.map(|drive| drive.id).collect(),
                volumes: 0,
            };
            agents.insert(*id, agent);
        }
        for (id, tracked) in &self.volumes {
            agents
                .entry(map.volumes[id].move_to.unwrap_or(tracked.destination()))
                .and_modify(|agent| agent.volumes += 1);
        }
        agents
    }

    fn movable<'a>(&'a self, map: &'a ClusterMap, reports: &Reports) -> Vec<Movable<'a>> {
        let movable = |volume: &'a Volume| {
            let Phase::Serving { owner } = volume.phase else {
                return None;
            };
            let agent = reports.get(&owner.node)?;
            let report = agent.volumes.get(&volume.id)?;
            let (tracked, health) = (self.volumes.get(&volume.id)?, report.redundancy.health);
            let is_served =
                report.epoch == Some(owner.epoch) && report.leased && health < VolumeHealth::Unavailable;
            // A stopping agent moves its volumes itself.
            let is_moving = volume.move_to.is_some() || tracked.is_moving() || agent.stopping;
            (is_served && !is_moving).then_some(Movable {
                volume,
                owner: owner.node,
                health,
                is_exposed: report.redundancy.is_exposed(),
                is_locked: report.is_locked,
                lacks_filter: report.filter_error.is_some(),
                tracked,
            })
        };
        map.volumes.values().filter_map(movable).collect()
    }
}

fn next_move(now: Duration, map: &ClusterMap, agents: &Agents, movable: &[Movable]) -> Option<Move> {
    let is_draining = |movable: &&Movable| {
        map.nodes
            .get(&movable.owner)
            .is_some_and(|node| node.draining || node.witness)
    };
    let settled = || movable.iter().filter(|movable| movable.tracked.is_settled(now));
    // Optional moves skip a volume with no failure to spare, so that they do not interrupt its healing.
    let optional = || {
        settled().filter(|movable| {
            map.policy.rebalance_owners
                && movable.volume.pinned.is_none()
                && movable.health < VolumeHealth::Critical
        })
    };
    let mut draining = movable.iter().filter(is_draining);
    draining
        .find_map(|movable| movable.leave(now, agents))
        .or_else(|| {
            movable
                .iter()
                .find_map(|movable| movable.find_filters(now, agents))
        })
        .or_else(|| settled().find_map(|movable| movable.to(agents, movable.volume.pinned?, MoveCause::Pin)))
        .or_else(|| settled().find_map(|movable| movable.enter_room(agents)))
        .or_else(|| {
            optional().find_map(|movable| {
                movable.to(
                    agents,
                    movable.tracked.node_to_follow(now)?,
                    MoveCause::FollowingHosts,
                )
            })
        })
        .or_else(|| spread(now, agents, optional()))
}

/// Returns the move that narrows the widest gap between the volume counts of two nodes. Each such move lowers the variance
/// of the counts, so spreading terminates.
fn spread<'a>(
    now: Duration,
    agents: &Agents,
    movable: impl Iterator<Item = &'a Movable<'a>>,
) -> Option<Move> {
    // Agents that have not settled yet count too, so that the volumes of their share wait for them and do not move twice.
    let takers = agents.values().filter(|agent| agent.steady_for.is_some());
    let fewest = takers.clone().map(|agent| agent.volumes).min()?;
    let total: usize = agents.values().map(|agent| agent.volumes).sum();
    let share = total.div_ceil(takers.count());
    let connected = agents.values().flat_map(|agent| &agent.report.connected_volumes);
    let connected: BTreeSet<&VolumeId> = connected.collect();
    let mut options = Vec::new();
    for movable in movable.filter(|movable| movable.volume.preferred != Some(movable.owner)) {
        let Some(from) = agents
            .get(&movable.owner)
            .filter(|from| from.volumes >= fewest + 2)
        else {
            continue;
        };
        let (volume, is_used) = (movable.volume, movable.tracked.is_used(now));
        let is_connected = |agent: &Agent| agent.report.connected_volumes.contains(&volume.id);
        let has_hosts = is_used || connected.contains(&volume.id);
        if has_hosts && movable.tracked.is_held_by_hosts(now) {
            continue;
        }
        // A host with a path to the new owner switches to it. Any other host would draw the volume back.
        let targets = presenting_among(volume, agents).into_iter().filter(|(_, to)| {
            to.volumes + 2 <= from.volumes && to.volumes < share && (!has_hosts || is_connected(to))
        });
        let ranked = targets.filter_map(|(node, to)| {
            let next = movable.to(agents, *node, MoveCause::Spreading)?;
            let rank = (
                Reverse(from.volumes - to.volumes),
                volume.preferred != Some(*node),
                is_used,
            );
            Some((rank, next))
        });
        options.extend(ranked.min_by_key(|(rank, _)| *rank));
    }
    options
        .into_iter()
        .min_by_key(|(rank, _)| *rank)
        .map(|(_, next)| next)
}

impl Movable<'_> {
    /// Returns the move to `to`, if that agent has settled, has the volume's key and filters, and can use every drive that
    /// the owner can.
    fn to(&self, agents: &Agents, to: NodeId, cause: MoveCause) -> Option<Move> {
        let (owner, target) = (agents.get(&self.owner)?, agents.get(&to)?);
        let settle_time = match cause {
            MoveCause::Drain | MoveCause::UnfitOwner => DRAIN_SETTLE_TIME,
            _ => SETTLE_TIME,
        };
        // A locked volume loses nothing by the move, and must not hold up a drain.
        let needs_key = !(self.is_locked && cause == MoveCause::Drain);
        let is_optional = matches!(cause, MoveCause::FollowingHosts | MoveCause::Spreading);
        let leaves_room = self.volume.avoids(target.node) && !self.volume.avoids(owner.node);
        let is_fit = target.steady_for >= Some(settle_time)
            && !(is_optional && leaves_room)
            && target.unusable.is_subset(&owner.unusable)
            && !(needs_key && self.lacks_key(target))
            && (self.has_filters(target) || self.lacks_filter && cause == MoveCause::Drain);
        let volume = self.volume.id;
        (is_fit && to != self.owner).then_some(Move { volume, to, cause })
    }

    fn lacks_key(&self, agent: &Agent) -> bool {
        let key = self.volume.services.own_key();
        key.is_some_and(|key| agent.report.missing_keys.contains(&key.cluster_key))
    }

    fn has_filters(&self, agent: &Agent) -> bool {
        agent.report.agent.runs_filters_of(self.volume)
    }

    /// Returns the move of a volume whose owner cannot run its filters. If the filters fail for a reason that no agent
    /// reports, the nodes are tried one after another, each for the settling time.
    fn find_filters(&self, now: Duration, agents: &Agents) -> Option<Move> {
        let owner = agents.get(&self.owner).filter(|_| self.lacks_filter)?;
        if self.has_filters(owner) && !self.tracked.is_settled(now) {
            return None;
        }
        let mut in_turn = agents.range(self.owner..).chain(agents.range(..self.owner));
        in_turn.find_map(|(node, _)| self.to(agents, *node, MoveCause::UnfitOwner))
    }

    /// Returns the best move into the volume's preferred room. It waits until that room has all the data.
    fn enter_room(&self, agents: &Agents) -> Option<Move> {
        let volume = self.volume;
        let is_ready = volume.pinned.is_none() && self.health < VolumeHealth::Critical && !self.is_exposed;
        if !is_ready || !volume.avoids(agents.get(&self.owner)?.node) {
            return None;
        }
        let inside = agents.iter().filter(|(_, agent)| !volume.avoids(agent.node));
        let moves = inside.filter_map(|(node, _)| self.to(agents, *node, MoveCause::Room));
        moves.min_by_key(|Move { to, .. }| {
            (
                !volume.presentation.includes(*to),
                !agents[to].report.connected_volumes.contains(&volume.id),
                agents[to].volumes,
            )
        })
    }

    /// Returns the best move off a draining node.
    fn leave(&self, now: Duration, agents: &Agents) -> Option<Move> {
        let volume = self.volume;
        let moves = agents
            .keys()
            .filter_map(|node| self.to(agents, *node, MoveCause::Drain));
        moves.min_by_key(|Move { to, .. }| {
            (
                self.lacks_key(&agents[to]) || !self.has_filters(&agents[to]),
                volume.pinned != Some(*to),
                volume.avoids(agents[to].node),
                !volume.presentation.includes(*to),
                self.tracked.node_to_follow(now) != Some(*to),
                !agents[to].report.connected_volumes.contains(&volume.id),
                agents[to].volumes,
            )
        })
    }
}
