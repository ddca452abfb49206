//! The leader's decisions about drives and scrubs. Pure: the time and the agents' reports come in with each call.
//!
//! - A drive's condition follows the majority of the agents that report on it, unless that takes a volume's last copy away.
//! - An absent drive is marked out after a delay that depends on the redundancy left, and in again when it returns.
//! - A drive beyond its error budget is drained, once the pool can do without it.
//! - An owner that cannot serve loses its volumes to one that can.
//! - A volume gets a scrub pass in time to finish within the period.
//! - Schedules and the trash are [due](ClusterMap::due_services) by the [cluster's clocks](weft_state::time).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::DriveId;
use weft_state::healing::HealCommand;
use weft_state::map::{Drive, DriveCondition, DriveHome, DriveState, NodeState, Origin, Phase};
use weft_state::report::{AgentReport, REPORT_LIFETIME, Reports, owner_report};
use weft_state::rule::PlacementCommand;
use weft_state::time::Clocks;
use weft_state::{ClusterMap, ClusterState, Command};

use super::eviction::Evictions;
use super::fitness::{FitnessTimers, unreachable_nodes};
use super::last_copies;
use super::shares::Shares;
use super::split::Split;
use super::stalls::Stalls;
use super::timers::{Resumption, Ticker};
use super::transfers::Transfers;

/// Interval at which the leader calls [`DrivePolicy::decide`].
pub const DECISION_INTERVAL: Duration = Duration::from_secs(1);

/// A drive is marked unreachable once the reports have said so for this long. Engines exclude a drive for a second
/// after a single stall, which must not take it out of service.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// The scrubs that one decision starts. The other volumes are found again a second later.
const SCRUB_STARTS_MAX: usize = 128;

/// The timers of one leadership. A new leader starts them again, which can only delay a rebuild.
#[derive(Debug, Default)]
pub struct DrivePolicy {
    /// Since when the reports have called each drive unreachable.
    reported_since: BTreeMap<DriveId, Duration>,
    /// Since when each drive that is not out has been out of service.
    absent_since: BTreeMap<DriveId, Duration>,
    split: Option<Split>,
    stalls: Stalls,
    ticker: Ticker,
    fitness: FitnessTimers,
    evictions: Evictions,
    transfers: Transfers,
    shares: Shares,
    resumption: Resumption,
    /// The time of the first decision.
    began: Option<Duration>,
}

impl DrivePolicy {
    /// Returns the commands to propose. `now` is monotonic, and `unix_now` counts seconds since 1970. A command that
    /// does not take effect is returned again by the next call.
    #[must_use]
    pub fn decide(
        &mut self,
        now: Duration,
        unix_now: u64,
        state: &ClusterState,
        reports: &Reports,
    ) -> Vec<Command> {
        self.decide_in_steps(now, unix_now, reports, |step| step(state))
    }

    /// Does the same as [`Self::decide`]. `lend` runs one step on the state, which may change between two steps. A step
    /// visits every volume about once, so a large cluster can apply commands during a decision.
    #[must_use]
    pub fn decide_in_steps(
        &mut self,
        now: Duration,
        unix_now: u64,
        reports: &Reports,
        lend: impl Fn(&mut dyn FnMut(&ClusterState)),
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        let mut is_suspended = false;
        let mut step = |decide: &mut dyn FnMut(&ClusterState) -> Vec<Command>| {
            lend(&mut |state| {
                is_suspended |= state.map.shutdown.is_some();
                if !is_suspended {
                    commands.extend(decide(state));
                }
            });
        };
        let mut resume = None;
        lend(&mut |state| resume = self.follow_shutdown(now, &state.map, reports));
        step(&mut |state| self.decide_on_drives(now, state, reports));
        step(&mut |state| self.replace_unfit_owners(now, state, reports));
        step(&mut |state| self.shares.decide(now, &state.map, reports));
        step(&mut |state| self.stalls.decide(now, &state.map, reports));
        step(&mut |state| finish_separations(state, reports).collect());
        step(&mut |state| state.soundness_updates(reports));
        step(&mut |state| state.due_remedies(reports));
        step(&mut |state| self.transfers.expire_leases(now, &state.map));
        step(&mut |state| self.transfers.assign_runners(now, &state.map, reports));
        let mut trusted_time = None;
        step(&mut |state| {
            trusted_time = self.trusted_time(now, unix_now, &state.map, reports);
            Vec::new()
        });
        if let Some(time) = trusted_time {
            step(&mut |state| expire_maintenance(time, &state.map).collect());
            step(&mut |state| Vec::from_iter(self.ticker.decide(now, time, state)));
            step(&mut |state| start_scrubs(time, &state.map).take(SCRUB_STARTS_MAX).collect());
            step(&mut |state| {
                let due = state.map.due_services(time).into_iter();
                due.filter(|command| state.keeps_guarantees(command)).collect()
            });
        }
        commands.extend(resume);
        commands
    }

    /// Returns the command that ends a shutdown, once that is due. All other timers start again after a shutdown.
    fn follow_shutdown(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Option<Command> {
        let mut resumption = std::mem::take(&mut self.resumption);
        let resume = resumption.decide(now, map.shutdown.as_ref()?, map, reports);
        *self = Self {
            resumption,
            ..Self::default()
        };
        resume
    }

    fn decide_on_drives(&mut self, now: Duration, state: &ClusterState, reports: &Reports) -> Vec<Command> {
        self.split = Split::follow(self.split.take(), now, state, reports);
        let mut commands = self.update_conditions(now, state, reports);
        commands.extend(self.mark_out_or_in(now, &state.map, reports));
        commands.extend(drain_worn_drive(state));
        commands.into_iter().map(Command::Heal).collect()
    }

    fn replace_unfit_owners(
        &mut self,
        now: Duration,
        state: &ClusterState,
        reports: &Reports,
    ) -> Vec<Command> {
        let unreachable = match &self.split {
            Some(split) => split.unreachable_nodes(&state.map),
            None => unreachable_nodes(&state.map, reports),
        };
        let mut commands = self.fitness.decide(now, &state.map, &unreachable);
        commands.extend(self.evictions.decide(now, state, reports, &unreachable));
        commands
    }

    /// Returns the cluster's time, unless that is only the leader's own `estimate` after a start of the whole cluster.
    fn trusted_time(
        &mut self,
        now: Duration,
        estimate: u64,
        map: &ClusterMap,
        reports: &Reports,
    ) -> Option<u64> {
        let Clocks { time, is_agreed, .. } = Clocks::compare(estimate, map, reports);
        let is_new = now.saturating_sub(*self.began.get_or_insert(now)) < REPORT_LIFETIME;
        (!is_new || is_agreed).then_some(time)
    }

    /// In a split only the kept side votes, and the drives of the other count as unreachable.
    fn update_conditions(
        &mut self,
        now: Duration,
        state: &ClusterState,
        reports: &Reports,
    ) -> Vec<HealCommand> {
        let (map, split) = (&state.map, self.split.as_ref());
        let is_excluded = |drive: &Drive| {
            split.is_some_and(
                |split| matches!(drive.home, DriveHome::Node(node) if split.excluded.contains(&node)),
            )
        };
        let observers = reports.iter().filter(|(node, report)| {
            split.is_none_or(|split| split.kept.contains(node))
                && !map.is_witness(**node)
                && !is_cut_off(map, report, is_excluded)
        });
        let observers: Vec<_> = observers.map(|(_, report)| report).collect();
        let nodes_up = map
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Up)
            .count();
        // A new leader has not heard from enough agents yet.
        if 2 * reports.len() <= nodes_up || observers.is_empty() {
            return Vec::new();
        }
        let before = std::mem::take(&mut self.reported_since);
        let mut votes = count_votes(map, &observers);
        let outvoted = votes.iter().filter(|(id, votes)| {
            let is_expected = map
                .drives
                .get(id)
                .is_some_and(|drive| is_expected_to_work(map, drive));
            split.is_none() && is_expected && votes.is_outvoted()
        });
        for drive in last_copies::find(state, reports, &outvoted.map(|(id, _)| *id).collect()) {
            votes.entry(drive).and_modify(|votes| votes.unreachable = 0);
        }
        let mut commands = Vec::new();
        for drive in map
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed)
        {
            // The map already says why a drive that is not expected to work is out of service.
            let condition = if !is_expected_to_work(map, drive) {
                DriveCondition::Normal
            } else if is_excluded(drive) {
                DriveCondition::Unreachable
            } else {
                votes
                    .get(&drive.id)
                    .map_or(DriveCondition::Normal, Votes::condition)
            };
            if condition == DriveCondition::Unreachable {
                let since = match split.filter(|_| is_excluded(drive)) {
                    Some(split) => split.since,
                    None => before.get(&drive.id).copied().unwrap_or(now),
                };
                self.reported_since.insert(drive.id, since);
                if now.saturating_sub(since) < UNREACHABLE_AFTER {
                    continue;
                }
            }
            if condition != drive.condition {
                let drive = drive.id;
                commands.push(HealCommand::SetCondition { drive, condition });
            }
        }
        commands
    }

    fn mark_out_or_in(&mut self, now: Duration, map: &ClusterMap, reports: &Reports) -> Vec<HealCommand> {
        let volumes = reports.values().flat_map(|report| report.volumes.values());
        let critical: BTreeSet<&DriveId> = volumes
            .flat_map(|volume| &volume.redundancy.critical_drives)
            .collect();
        let before = std::mem::take(&mut self.absent_since);
        let (mut overdue, mut returned) = (BTreeSet::new(), BTreeSet::new());
        for drive in map.drives.values() {
            if map.in_service(drive) {
                returned.extend((drive.out == Some(Origin::Automatic)).then_some(drive.id));
                continue;
            }
            if drive.out.is_some() || matches!(drive.state, DriveState::Failed | DriveState::Removed) {
                continue;
            }
            let since = before.get(&drive.id).copied().unwrap_or(now);
            self.absent_since.insert(drive.id, since);
            let mut delay = map.policy.rebuild_delay_seconds;
            if critical.contains(&drive.id) {
                delay = delay.min(map.policy.critical_rebuild_delay_seconds);
            }
            if now.saturating_sub(since).as_secs() >= delay && !is_in_maintenance(map, drive) {
                overdue.insert(drive.id);
            }
        }
        let changes = [(overdue, true), (returned, false)].into_iter();
        let by = Origin::Automatic;
        changes
            .filter(|(drives, _)| !drives.is_empty())
            .map(|(drives, out)| HealCommand::SetOut { drives, out, by })
            .collect()
    }
}

fn expire_maintenance(time: u64, map: &ClusterMap) -> impl Iterator<Item = Command> {
    let expired = map
        .nodes
        .values()
        .filter(move |node| node.maintenance_until.is_some_and(|until| until <= time));
    expired.map(move |node| {
        Command::Heal(HealCommand::ExpireMaintenance {
            node: node.id,
            now: time,
        })
    })
}

fn is_expected_to_work(map: &ClusterMap, drive: &Drive) -> bool {
    drive.state == DriveState::Online && map.is_home_up(drive)
}

fn is_in_maintenance(map: &ClusterMap, drive: &Drive) -> bool {
    let DriveHome::Node(node) = &drive.home else {
        return false;
    };
    map.nodes
        .get(node)
        .is_some_and(|node| node.maintenance_until.is_some())
}

/// Whether an agent finds fault with most servers, which says more about the agent than about their drives. External
/// targets do not count, since one of them may hold all drives.
fn is_cut_off(map: &ClusterMap, report: &AgentReport, is_excluded: impl Fn(&Drive) -> bool) -> bool {
    let observed = &report.drives;
    if observed.unreachable.is_empty() && observed.failing.is_empty() {
        return false;
    }
    let mut homes = BTreeMap::new();
    for drive in map
        .drives
        .values()
        .filter(|drive| is_expected_to_work(map, drive) && !is_excluded(drive))
    {
        let is_bad = observed.unreachable.contains(&drive.id) || observed.failing.contains(&drive.id);
        let is_observed = is_bad || !map.registers_on_demand() || drive.is_registered(report.incarnation);
        if let (DriveHome::Node(node), true) = (&drive.home, is_observed) {
            *homes.entry(node).or_insert(true) &= is_bad;
        }
    }
    homes.len() > 1 && 2 * homes.values().filter(|is_bad| **is_bad).count() > homes.len()
}

/// What the agents say of one drive.
#[derive(Default)]
struct Votes {
    /// Agents that connect to it. They vote on whether it can be reached.
    connecting: usize,
    unreachable: usize,
    /// Agents that send it I/O. Only they know how it handles that.
    users: usize,
    failing: usize,
    slow: usize,
    /// The drive's own agent finds that it hangs. Owners of idle volumes count as users, and would outvote a busy one.
    is_hung: bool,
}

/// Returns the votes on the drives that an observer uses or finds fault with.
fn count_votes(map: &ClusterMap, observers: &[&AgentReport]) -> BTreeMap<DriveId, Votes> {
    let mut votes: BTreeMap<DriveId, Votes> = BTreeMap::new();
    for observed in observers.iter().map(|report| &report.drives) {
        for drive in &(&observed.used | &observed.failing) | &observed.slow {
            let votes = votes.entry(drive).or_default();
            votes.users += 1;
            votes.failing += usize::from(observed.failing.contains(&drive));
            votes.slow += usize::from(observed.slow.contains(&drive));
        }
        for drive in &observed.hung {
            votes.entry(*drive).or_default().is_hung = true;
        }
        for drive in &observed.unreachable {
            votes.entry(*drive).or_default().unreachable += 1;
        }
    }
    for (id, votes) in votes.iter_mut().filter(|(_, votes)| votes.unreachable > 0) {
        let connects = |report: &&&AgentReport| {
            !map.registers_on_demand()
                || report.drives.unreachable.contains(id)
                || map
                    .drives
                    .get(id)
                    .is_some_and(|drive| drive.is_registered(report.incarnation))
        };
        votes.connecting = observers.iter().filter(connects).count();
    }
    votes
}

impl Votes {
    /// The drive's own agent reaches it without the network, so a tie counts.
    fn is_outvoted(&self) -> bool {
        self.unreachable > 0 && 2 * self.unreachable >= self.connecting
    }

    fn condition(&self) -> DriveCondition {
        if self.is_hung || self.is_outvoted() || 2 * self.failing > self.users {
            DriveCondition::Unreachable
        // Users with little I/O notice no slowness, so two witnesses are enough.
        } else if self.slow > 0 && (self.slow > 1 || self.users <= 3) {
            DriveCondition::Slow
        } else {
            DriveCondition::Normal
        }
    }
}

/// Looks at the bands of a pool only once no owner reports columns that are still to be separated.
fn finish_separations(state: &ClusterState, reports: &Reports) -> impl Iterator<Item = Command> {
    let is_separating = |volume| {
        owner_report(volume, reports).is_some_and(|(_, report)| !report.redundancy.shared_drives.is_empty())
    };
    let pools = state.map.pools.values().filter(|pool| pool.may_exceed_limit);
    pools
        .filter(move |pool| {
            !state.map.users_of(pool).any(|(volume, _)| is_separating(volume))
                && state.has_finished_separation(pool)
        })
        .map(|pool| PlacementCommand::FinishSeparation { pool: pool.id }.into())
}

/// Drains one drive at a time, since errors on many drives at once have another cause.
fn drain_worn_drive(state: &ClusterState) -> Option<HealCommand> {
    let map = &state.map;
    let budget = map.policy.drive_error_budget;
    let is_being_drained =
        |drive: &Drive| drive.draining == Some(Origin::Automatic) && state.used_mib(drive.id) > 0;
    if budget == 0 || map.drives.values().any(is_being_drained) {
        return None;
    }
    let worn = map
        .drives
        .values()
        .filter(|drive| drive.errors > budget && !drive.is_leaving());
    worn.map(|drive| BTreeSet::from([drive.id]))
        .filter(|drives| state.check_drain(drives).is_ok())
        .map(|drives| HealCommand::SetDraining {
            drives,
            draining: true,
            by: Origin::Automatic,
        })
        .find(|drain| map.lowered_by([&Command::Heal(drain.clone())]).is_empty())
}

/// A periodic pass takes up to half a period. Starting one every half period keeps the start of the last finished pass
/// within one period.
fn start_scrubs(unix_now: u64, map: &ClusterMap) -> impl Iterator<Item = Command> {
    let period = map.policy.scrub_period_seconds;
    map.volumes.values().filter_map(move |volume| {
        let scrub = &volume.scrub;
        let is_due = scrub
            .ended()
            .is_none_or(|last| unix_now.abs_diff(last.started_at) >= period / 2);
        let is_idle = scrub.running.is_none() && matches!(volume.phase, Phase::Serving { .. });
        (period > 0 && is_due && is_idle).then_some(Command::StartScrub {
            volume: volume.id,
            pass: scrub.passes + 1,
            at: unix_now,
            by: Origin::Automatic,
        })
    })
}
