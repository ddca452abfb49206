//! The main loop of `weft share serve`. It starts and watches the [sessions](crate::session), and never waits for a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use weft_client::share_protocol::{Duties, Duty, Request};
use weft_host::{Host, Repairer, trim};
use weft_proto::id::VolumeId;
use weft_state::shares::{ShareChange, ShareOffer, ShareReport, ShareService};

use crate::agent::Agent;
use crate::exposure::{self, Exposure};
use crate::session::{Post, Session};
use crate::{ganesha, lock, requirements};

/// The interval of the loop while this machine has a share, and otherwise.
const TICK: Duration = Duration::from_millis(40);
const IDLE_TICK: Duration = Duration::from_millis(100);

/// The longest time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the machine's networks are read, and a machine that lacks something is checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A server goes silent when neither the leader nor a read has confirmed its access for this long. Its writes fail from the
/// detach on, so this only bounds how long a client can read its cache.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a step may take before health names it.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a session may take to write its cache and unmount. It is shorter than the leader waits.
const END_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a stopping service waits for the leader to name a successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);

/// The pause after a session that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The pause after a session that has served and then failed. It outlasts the leader's patience, so that another node gets to try.
const RELAPSE_PAUSE: Duration = Duration::from_secs(8);

/// The settings of the service.
pub struct Options {
    /// The data directory of this machine's agent.
    pub data_dir: PathBuf,
    /// The directory in which shares are mounted. `host` must use it too.
    pub directory: PathBuf,
    /// The NFS-Ganesha that the operator has chosen.
    pub ganesha: Option<PathBuf>,
    /// Connects the volumes.
    pub host: Host,
}

/// What all sessions use.
pub(crate) struct Machine {
    pub(crate) agent: Agent,
    pub(crate) host: Host,
    pub(crate) directory: PathBuf,
    pub(crate) exposure: Mutex<Exposure>,
    /// The service releases its shares even without a successor.
    is_leaving: AtomicBool,
}

impl Machine {
    pub(crate) fn change(&self, id: VolumeId, change: ShareChange) -> anyhow::Result<()> {
        self.agent.request(&Request::Change(id, change))
    }

    /// Tells the cluster that a share which this machine has not mounted may move, if it has to.
    pub(crate) fn release_if_asked(&self, id: VolumeId, generation: u64) {
        let is_asked = |duty: &Duty| {
            duty.generation == generation && (duty.must_release || self.is_leaving.load(Ordering::Relaxed))
        };
        let Some(duty) = self.agent.duty(id).filter(is_asked) else {
            return;
        };
        match self.change(id, ShareChange::Release { generation }) {
            Ok(()) => tracing::info!(share = duty.name, "released the share"),
            Err(error) => tracing::warn!(
                share = duty.name,
                "cannot release the share, so it will fail over: {error:#}"
            ),
        }
    }

    /// Takes a share off the network, and kills its NFS-Ganesha. Clients get no reset, after which they would wait for seconds.
    pub(crate) fn silence(&self, id: VolumeId, post: &Mutex<Post>) {
        if let Err(error) = lock(&self.exposure).close(id) {
            tracing::warn!("cannot close a share's port: {error:#}");
        }
        let mut post = lock(post);
        post.report.is_serving = false;
        post.report.connected.clear();
        post.ganesha.iter_mut().for_each(ganesha::Ganesha::kill);
    }
}

/// The work on one share.
struct Slot {
    duty: Duty,
    post: Arc<Mutex<Post>>,
    /// The session's thread, and the threads that abort it.
    threads: Vec<JoinHandle<()>>,
    aborted_at: Option<Instant>,
    finished_at: Option<Instant>,
}

/// The share service of one machine.
pub struct Service {
    machine: Arc<Machine>,
    chosen_ganesha: Option<PathBuf>,
    ganesha: Result<PathBuf, String>,
    offer: ShareOffer,
    slots: BTreeMap<VolumeId, Slot>,
    /// Why the addresses or the filter could not be renewed.
    exposure_problem: Option<String>,
    _lock: File,
}

impl Service {
    /// Removes what a killed service has left, and connects to the agent. A machine that lacks a program reports that, and goes on.
    ///
    /// # Errors
    /// Another service uses the directory, or the directory is unsuitable.
    pub fn start(options: Options) -> anyhow::Result<Self> {
        let directory = options.directory.canonicalize()?;
        ganesha::check_path(&directory)?;
        let lock = File::create(directory.join("service.lock"))?;
        lock.try_lock()
            .ok()
            .with_context(|| format!("another share service uses {}", directory.display()))?;
        let machine = Arc::new(Machine {
            agent: Agent::new(options.data_dir),
            host: options.host,
            directory,
            exposure: Mutex::default(),
            is_leaving: AtomicBool::new(false),
        });
        for key in machine.host.volumes() {
            // The file system's cache may be older than the volume.
            let _ = machine.host.abort(&key);
            if let Err(error) = machine.unmount(&key).and_then(|()| machine.disconnect(&key)) {
                tracing::warn!("cannot remove a share that an earlier service has left: {error:#}");
            }
        }
        let [follower, keeper] = [(); 2].map(|()| Arc::clone(&machine));
        std::thread::spawn(move || follower.agent.follow());
        std::thread::spawn(move || keep_volumes(&keeper.host));
        Ok(Self {
            machine,
            chosen_ganesha: options.ganesha,
            ganesha: Err(String::new()),
            offer: ShareOffer::default(),
            slots: BTreeMap::new(),
            exposure_problem: None,
            _lock: lock,
        })
    }

    /// Serves shares until `stop` is set and all of them are released. Calls `is_alive` at each turn of the loop.
    pub fn run(mut self, stop: &AtomicBool, is_alive: impl Fn()) {
        let mut stopping_since = None;
        let mut check_due = Instant::now();
        let mut reported = (ShareService::default(), Instant::now());
        loop {
            is_alive();
            if Instant::now() >= check_due {
                self.check_machine();
                check_due = Instant::now() + CHECK_INTERVAL;
            }
            let duties = self.machine.agent.duties();
            if stop.load(Ordering::Relaxed) {
                let waited = stopping_since.get_or_insert_with(Instant::now).elapsed();
                self.offer.is_stopping = true;
                self.machine
                    .is_leaving
                    .store(waited > SUCCESSOR_TIMEOUT, Ordering::Relaxed);
                if self.slots.values().all(|slot| slot.threads.is_empty()) {
                    return;
                }
            }
            self.watch_sessions(&duties);
            self.start_sessions(&duties);
            if self.ganesha.is_ok() {
                let maintained = lock(&self.machine.exposure).maintain();
                self.exposure_problem = maintained.err().map(|error| format!("{error:#}"));
            }
            let report = self.report(&duties);
            if report != reported.0 || reported.1.elapsed() >= REPORT_INTERVAL {
                self.machine.agent.report(&report);
                reported = (report, Instant::now());
            }
            std::thread::sleep(if self.slots.is_empty() { IDLE_TICK } else { TICK });
        }
    }

    fn check_machine(&mut self) {
        self.offer.networks = exposure::networks();
        self.offer.rival = self.ganesha.is_ok().then(requirements::rival).flatten();
        let Err(former) = &self.ganesha else { return };
        let checked = requirements::check(&self.machine.host, self.chosen_ganesha.as_deref());
        // This also removes the filter of a killed service.
        let checked = checked.and_then(|ganesha| lock(&self.machine.exposure).maintain().map(|()| ganesha));
        let checked = checked.map_err(|error| format!("{error:#}"));
        match &checked {
            Ok(ganesha) => tracing::info!(ganesha = %ganesha.display(), "ready to serve shares"),
            Err(problem) if problem != former => tracing::warn!("this node cannot serve shares: {problem}"),
            Err(_) => {}
        }
        self.offer.problem = checked.as_ref().err().cloned();
        self.ganesha = checked;
    }

    fn watch_sessions(&mut self, duties: &Duties) {
        let machine = &self.machine;
        self.slots.retain(|id, slot| {
            slot.threads.retain(|thread| !thread.is_finished());
            let duty = duties.shares.get(id).filter(|duty| duty.continues(&slot.duty));
            if !slot.threads.is_empty() {
                slot.watch(machine, *id, duty);
                return true;
            }
            // The port stays filtered until the next session, so that no client is refused.
            slot.finished_at.get_or_insert_with(Instant::now);
            if duty.is_none() {
                let _ = lock(&machine.exposure).set(*id, None);
            }
            duty.is_some()
        });
    }

    fn start_sessions(&mut self, duties: &Duties) {
        for (id, duty) in &duties.shares {
            let former = self.slots.get(id);
            let is_due = |slot: &Slot| {
                let pause = if lock(&slot.post).has_served {
                    RELAPSE_PAUSE
                } else {
                    RETRY_PAUSE
                };
                slot.finished_at.is_some_and(|at| at.elapsed() >= pause)
            };
            if !former.is_none_or(is_due) {
                continue;
            }
            let problem = former.and_then(|slot| lock(&slot.post).report.problem.clone());
            let post = Arc::new(Mutex::new(Post::new(duty.generation, problem)));
            let machine = Arc::clone(&self.machine);
            let thread = match &self.ganesha {
                _ if duty.must_release => {
                    let (id, generation) = (*id, duty.generation);
                    std::thread::spawn(move || machine.release_if_asked(id, generation))
                }
                Ok(ganesha) if !self.offer.is_stopping => {
                    let session =
                        Session::new(machine, Arc::clone(&post), *id, duty.clone(), ganesha.clone());
                    std::thread::spawn(move || session.run())
                }
                Ok(_) | Err(_) => continue,
            };
            let slot = Slot {
                duty: duty.clone(),
                post,
                threads: vec![thread],
                aborted_at: None,
                finished_at: None,
            };
            self.slots.insert(*id, slot);
        }
    }

    fn report(&self, duties: &Duties) -> ShareService {
        let ids = BTreeSet::from_iter(duties.shares.keys().chain(self.slots.keys()));
        let report_of = |id: &VolumeId| {
            let duty = duties.shares.get(id);
            let Some(slot) = self.slots.get(id) else {
                return ShareReport {
                    generation: duty.map_or(0, |duty| duty.generation),
                    problem: self.offer.problem.clone(),
                    ..ShareReport::default()
                };
            };
            let post = lock(&slot.post);
            let mut report = post.report.clone();
            // The session of an earlier generation holds the new one up.
            report.generation = duty.map_or(report.generation, |duty| duty.generation);
            let overdue = post.step.filter(|(_, since)| since.elapsed() > STEP_TIMEOUT);
            let overdue = overdue.map(|(step, _)| format!("it is waiting for {step}"));
            let cut = post
                .is_cut_off
                .then(|| "neither the leader nor the volume replies".to_owned());
            let problem = report.problem.or(cut.filter(|_| post.ending_since.is_none()));
            let problem = problem.or(overdue).or(self.exposure_problem.clone());
            // A program's error may have several lines.
            report.problem = problem.map(|text| Vec::from_iter(text.split_whitespace()).join(" "));
            report
        };
        ShareService {
            offer: self.offer.clone(),
            shares: ids.into_iter().map(|id| (*id, report_of(id))).collect(),
        }
    }
}

impl Slot {
    /// Ends, cuts off or aborts a running session. `duty` is `None` once the share has another server.
    fn watch(&mut self, machine: &Arc<Machine>, id: VolumeId, duty: Option<&Duty>) {
        let mut post = lock(&self.post);
        let is_detached = duty.is_none_or(|duty| post.host.is_some() && duty.host != post.host);
        if is_detached
            || duty.is_some_and(|duty| duty.must_release)
            || machine.is_leaving.load(Ordering::Relaxed)
        {
            post.ending_since.get_or_insert_with(Instant::now);
        }
        let must_abort = is_detached
            || post
                .ending_since
                .is_some_and(|since| since.elapsed() > END_TIMEOUT);
        let confirmed_at = machine.agent.confirmed_at().max(post.read_at);
        let is_unconfirmed = confirmed_at.is_none_or(|at| at.elapsed() > CONFIRMATION_TIMEOUT);
        let must_cut = (must_abort || is_unconfirmed) && post.ganesha.is_some() && !post.is_cut_off;
        post.is_cut_off |= must_cut;
        drop(post);
        if must_cut {
            let why = if must_abort {
                "it has another server"
            } else {
                "neither the leader nor the volume replies"
            };
            tracing::warn!(share = self.duty.name, "no longer serving the share: {why}");
            machine.silence(id, &self.post);
        }
        // An abort waits for a connect, and does nothing before it.
        if must_abort
            && self.threads.len() == 1
            && self.aborted_at.is_none_or(|at| at.elapsed() > RETRY_PAUSE)
        {
            self.aborted_at = Some(Instant::now());
            let (machine, key) = (Arc::clone(machine), hex::encode(self.duty.uuid));
            self.threads
                .push(std::thread::spawn(move || _ = machine.host.abort(&key)));
        }
    }
}

/// Repairs the paths of all shares, and trims their file systems.
fn keep_volumes(host: &Host) -> ! {
    let mut repairer = Repairer::default();
    let mut trim_due = Instant::now() + trim::CHECK_INTERVAL;
    loop {
        std::thread::sleep(repairer.run(host, None));
        if Instant::now() >= trim_due {
            trim::start_due(host, None);
            trim_due = Instant::now() + trim::CHECK_INTERVAL;
        }
    }
}
