//! Decides when the runner of a repository backs up, prunes and verifies. The schedules and their results are in the cluster
//! map, so another node goes on where this one has stopped.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use weft_client::{Client, Result};
use weft_proto::id::{NodeId, VolumeId};
use weft_state::ClusterMap;

use super::scheduled::{Assignment, RESPONSE_MAX, Work};
use super::{Backups, cut};

/// Backups that run at once.
const BACKUPS_MAX: usize = 4;

/// The pause after a failure doubles within this range.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// How long a group waits for a cut of all its volumes, which is enough for a failover.
const CUT_PATIENCE: Duration = Duration::from_secs(20);

/// Backups wait this long for a prune, which waits for the running ones. After that one long backup stops no others.
const PRUNE_WAIT_MAX: Duration = Duration::from_secs(600);

/// Prunes take at most one part in so many of the time, since no backup runs meanwhile.
const PRUNE_PAUSE_FACTOR: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Open,
    /// The cut of the group that begins with this volume.
    Cut(VolumeId),
    /// The wait of that group for a volume that is not served.
    Wait(VolumeId),
    Backup(VolumeId),
    Prune,
    Verify,
}

struct Runner<'a> {
    assignment: Rc<Assignment>,
    configured: &'a dyn Fn() -> Result<Backups>,
    /// Each returns whether it has succeeded.
    tasks: JoinSet<bool>,
    running: HashMap<tokio::task::Id, (Task, Instant)>,
    /// When each task's pause began, and its length.
    pauses: BTreeMap<Task, (Instant, Duration)>,
    /// The volumes that were backed up since the last prune, and when.
    unpruned: BTreeMap<VolumeId, Instant>,
    is_prune_due: bool,
    /// When the repository was last opened.
    opened_at: Instant,
    poll_interval: Duration,
    /// The backups that were due in the last map and have found no room yet, the most urgent last.
    waiting: Vec<(VolumeId, Rc<Work>)>,
}

/// Runs the schedules of the repository `name` as the node `node`, until it is dropped. It spawns local tasks.
pub async fn run_schedules(
    client: Client,
    node: NodeId,
    name: &str,
    configured: &dyn Fn() -> Result<Backups>,
) {
    let mut runner = Runner {
        assignment: Rc::new(Assignment {
            found_at_start: Default::default(),
            pacer: Default::default(),
            is_append_only: Default::default(),
            left_out: Default::default(),
            client,
            node,
            name: name.to_owned(),
        }),
        configured,
        tasks: JoinSet::new(),
        running: HashMap::new(),
        pauses: BTreeMap::new(),
        unpruned: BTreeMap::new(),
        is_prune_due: true,
        opened_at: Instant::now(),
        poll_interval: Duration::from_secs(1),
        waiting: Vec::new(),
    };
    loop {
        if let Err(error) = runner.start_due().await {
            tracing::debug!(repository = name, %error, "no scheduled backup was started; retrying");
        }
        // Reading the map of all volumes after each backup would make a round's cost grow with its square.
        let mut pause = std::pin::pin!(tokio::time::sleep(runner.poll_interval));
        loop {
            let (id, has_succeeded) = tokio::select! {
                Some(ended) = runner.tasks.join_next_with_id() => ended.unwrap_or_else(|panic| (panic.id(), false)),
                () = &mut pause => break,
            };
            let Some((task, started)) = runner.running.remove(&id) else {
                break;
            };
            runner.end(task, started, has_succeeded);
            // After a failure the repository is opened again, which finds out what is wrong with it.
            match runner.waiting.pop() {
                Some((volume, work)) if has_succeeded && matches!(task, Task::Backup(_)) => {
                    runner.start(Task::Backup(volume), work);
                }
                _ => break,
            }
        }
    }
}

impl Runner<'_> {
    fn end(&mut self, task: Task, started: Instant, has_succeeded: bool) {
        let last = self
            .pauses
            .remove(&task)
            .map_or(Duration::ZERO, |(_, pause)| pause);
        if !has_succeeded {
            // Short schedules have short polls, and are retried sooner.
            let longest = if task == Task::Open {
                3 * RETRY_PAUSE_MIN
            } else {
                RETRY_PAUSE_MAX.min(60 * self.poll_interval)
            };
            self.pauses
                .insert(task, (Instant::now(), (2 * last).clamp(RETRY_PAUSE_MIN, longest)));
        } else if task == Task::Prune {
            self.pauses
                .insert(task, (Instant::now(), PRUNE_PAUSE_FACTOR * started.elapsed()));
        }
        match task {
            // Also after a failure: the disk may be full.
            Task::Backup(volume) => {
                self.unpruned.entry(volume).or_insert_with(Instant::now);
                self.is_prune_due = true;
            }
            Task::Prune => {
                self.unpruned.clear();
                self.is_prune_due = !has_succeeded;
            }
            Task::Open | Task::Cut(_) | Task::Wait(_) | Task::Verify => {}
        }
    }

    fn is_running(&self, task: Task) -> bool {
        self.running.values().any(|(running, _)| *running == task)
    }

    fn may_start(&self, task: Task) -> bool {
        !self.is_running(task)
            && self
                .pauses
                .get(&task)
                .is_none_or(|(since, pause)| since.elapsed() >= *pause)
    }

    /// Returns the tasks that can start now, and the backups that have to wait for room. Volumes that are `uncut` have neither.
    fn due(&self, map: &ClusterMap, now: u64, uncut: &HashSet<VolumeId>) -> (Vec<Task>, Vec<VolumeId>) {
        let wants_prune = self.is_prune_due && self.may_start(Task::Prune);
        let mut backups =
            Vec::from_iter(self.assignment.volumes(map).filter(|(volume, schedule, status)| {
                let awaits_prune = wants_prune
                    && self
                        .unpruned
                        .get(&volume.id)
                        .is_some_and(|at| at.elapsed() < PRUNE_WAIT_MAX);
                status.last_at.is_none_or(|at| !schedule.is_current(at, now))
                    && self.may_start(Task::Backup(volume.id))
                    && !awaits_prune
                    && !uncut.contains(&volume.id)
            }));
        backups.sort_by_key(|(_, _, status)| status.last_at);
        let running = self
            .running
            .values()
            .filter(|(task, _)| matches!(task, Task::Backup(_)))
            .count();
        let free = if self.is_running(Task::Prune) {
            0
        } else {
            BACKUPS_MAX - running
        };
        let mut due = Vec::from_iter(
            backups
                .iter()
                .take(free)
                .map(|(volume, ..)| Task::Backup(volume.id)),
        );
        if wants_prune && running == 0 && due.is_empty() {
            due.push(Task::Prune);
        }
        if self.may_start(Task::Verify) && self.assignment.unverified(map, now).next().is_some() {
            due.push(Task::Verify);
        }
        let waiting = backups.iter().skip(free).map(|(volume, ..)| volume.id);
        (due, waiting.collect())
    }

    async fn start_due(&mut self) -> Result<()> {
        self.waiting.clear();
        let client = &self.assignment.client;
        let map = client.map().await?;
        let now = client.cluster_time().await?;
        let Some(status) = map
            .repositories
            .get(&self.assignment.name)
            .filter(|status| status.runner == Some(self.assignment.node))
        else {
            return Ok(());
        };
        let shortest = self
            .assignment
            .volumes(&map)
            .map(|(_, schedule, _)| schedule.every_seconds)
            .min();
        self.poll_interval = Duration::from_secs(shortest.map_or(1, |every| every / 60).clamp(1, 10));
        self.pauses
            .retain(|task, _| !matches!(task, Task::Backup(volume) | Task::Cut(volume) | Task::Wait(volume) if !map.volumes.contains_key(volume)));
        self.assignment
            .left_out
            .borrow_mut()
            .retain(|volume, _| map.volumes.contains_key(volume));
        let (mut due, mut waiting) = self.due(&map, now, &HashSet::new());
        // Opening the repository again tells a long task from a task that hangs.
        let may_hang = !self.running.is_empty() && self.opened_at.elapsed() >= RESPONSE_MAX;
        let is_needed = !due.is_empty() || may_hang || status.error.is_some() || status.id.is_none();
        if !is_needed || !self.may_start(Task::Open) {
            return Ok(());
        }
        let opened = self.assignment.open(self.configured, status).await;
        self.opened_at = Instant::now();
        self.end(Task::Open, Instant::now(), opened.is_ok());
        let work = Rc::new(Work {
            assignment: Rc::clone(&self.assignment),
            repository: opened?,
            map,
            now,
        });
        if due.iter().any(|task| matches!(task, Task::Backup(_))) {
            let uncut = self.cut(&work).await;
            (due, waiting) = self.due(&work.map, now, &uncut);
        }
        self.waiting = waiting
            .into_iter()
            .rev()
            .map(|volume| (volume, Rc::clone(&work)))
            .collect();
        for task in due {
            self.start(task, Rc::clone(&work));
        }
        Ok(())
    }

    /// Takes the cuts that are due, and returns the volumes that have to wait for theirs.
    async fn cut(&mut self, work: &Work) -> HashSet<VolumeId> {
        let mut uncut = HashSet::new();
        for mut group in work.uncut_groups() {
            // Otherwise a round that outlasts its interval would leave no cut that all volumes have.
            if let Some(ahead) = work.ahead(&group, |volume| self.is_running(Task::Backup(volume))) {
                uncut.extend(ahead);
                continue;
            }
            // A cut holds the writes of all its volumes, so it must not include one that is not served.
            let wait = Task::Wait(group[0].id);
            if group.iter().all(|volume| cut::is_ready(volume)) {
                self.pauses.remove(&wait);
            } else {
                self.pauses.entry(wait).or_insert((Instant::now(), CUT_PATIENCE));
                if !self.may_start(wait) {
                    uncut.extend(group.iter().map(|volume| volume.id));
                    continue;
                }
                let absent = Vec::from_iter(group.extract_if(.., |volume| !cut::is_ready(volume)));
                work.note_cut(
                    &absent,
                    Some("the volume was not served, or was being changed in place"),
                );
            }
            let [first, _, ..] = group[..] else { continue };
            let task = Task::Cut(first.id);
            if self.may_start(task) {
                let result = work.cut(&group).await;
                self.end(task, Instant::now(), result.is_ok());
                work.note_cut(&group, result.as_ref().err());
                if let Err(error) = result {
                    let repository = &work.assignment.name;
                    tracing::warn!(
                        repository,
                        "the volumes of a schedule were not cut together: {error}"
                    );
                }
            }
            if self
                .pauses
                .get(&task)
                .is_some_and(|(_, pause)| *pause < CUT_PATIENCE)
            {
                uncut.extend(group.iter().map(|volume| volume.id));
            }
        }
        uncut
    }

    fn start(&mut self, task: Task, work: Rc<Work>) {
        let is_verified = !self.pauses.contains_key(&Task::Verify);
        let handle = self.tasks.spawn_local(async move {
            let result = match task {
                Task::Backup(volume) => work.back_up(volume).await,
                Task::Prune => work.prune(is_verified).await,
                Task::Verify => work.verify(work.now).await,
                Task::Open | Task::Cut(_) | Task::Wait(_) => unreachable!("the runner does that itself"),
            };
            let repository = &work.assignment.name;
            result
                .inspect_err(|error| {
                    tracing::warn!(repository, ?task, "scheduled task failed; will retry: {error}")
                })
                .is_ok()
        });
        self.running.insert(handle.id(), (task, Instant::now()));
    }
}
