//! Volumes this incarnation owns: taking over, serving, handing over, deleting. One task per epoch.
//!
//! ```text
//!  Recovering{us} ─ grant ─ fence the dead on ≥ n−m drives of a band ── record ─┬─ lease + drift ─┬─ serve
//!                                                                                 └─ Engine::open ──┘
//!  Serving{us}, move_to ─ quiesce ─ Handover        Deleting{us}, from anywhere ─ abort ─ drain ─ FinishDelete
//!  an epoch that can neither go on nor quiesce ─ abort ─ drain ─ Surrender
//! ```
//!
//! The map says what should be; this makes it so and tells Raft (`docs/design/overview.md`, "Ownership and fencing").

mod admission;
mod ending;
mod idle;
mod salvage;
mod services;
mod takeover;
mod tiers;
mod watch;
mod withdrawals;

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, select};
use weft_proto::band::ChunkAddress;
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, VolumeId};
use weft_state::map::{Cluster, ClusterMap, Owner, Phase, Volume};
use weft_state::recovery::VolumeRecord;
use weft_state::{Command, Refusal, Reply};
use weft_volume::engine::{Engine, Opening};
use weft_volume::error::VolumeError;
use weft_volume::seams::{Env, LEASE, LEASE_DRIFT, Seams};
use weft_volume::settings::{Description, Settings};

use crate::batching::Batcher;
use crate::bounds::Bounds;
use crate::directory::RaftDirectory;
use crate::fabric::{Fabric, LEASE_CHECK};
use crate::healing::Healer;
use crate::metadata::{Metadata, insist};
use crate::published::Published;
use crate::threads::Thread;
use crate::time::sleep;

pub use services::Resources;

use ending::{Cause, Surrenders};
use takeover::{Progress, TakenOver};

/// A successor serves one lease and its drift after its fence is complete.
const LEASE_AND_DRIFT: Duration = LEASE.saturating_add(LEASE_DRIFT);

/// How long a deletion waits for the writes that its engine had sent. An association is given up after less, so what is
/// left then is in a drive that hangs.
const DRAIN: Duration = Duration::from_secs(3);

/// The pause after a pass over more than so many engines, for each of them: some thirty times what the pass takes.
const PASS_ENGINES_FREE: u32 = 16;
const PASS_PAUSE_PER_ENGINE: Duration = Duration::from_micros(100);

/// Who is told what becomes of volumes: the agent presents them to hosts, a test watches.
pub trait Observer {
    /// An engine serves the volume from now on.
    fn serves(&self, volume: VolumeId, owner: Owner, engine: &Engine);

    /// No engine of this incarnation serves the volume any more.
    fn stopped(&self, volume: VolumeId);

    /// The engine has had no lease for a while, so nobody gets a reply here: this incarnation is cut off from its
    /// drives, and somebody else may serve. Hosts should not wait for the volume on this path.
    fn lost_lease(&self, _: VolumeId) {}

    /// An engine has regained its lease.
    fn regained_lease(&self, _: VolumeId) {}

    /// Whether a host is connected to the volume through this node.
    fn has_hosts(&self, _: VolumeId) -> bool {
        false
    }

    /// A step begins. It ends when the returned guard is dropped.
    fn begins(&self, _: Step) -> StepGuard {
        Box::new(())
    }

    /// Nothing of this incarnation is left on a drive, or can come there.
    fn fenced(&self, _: IncarnationId, _: DriveId) {}

    /// An attempt to open the volume starts.
    fn opens(&self, _: VolumeId, _: &Opening) {}

    /// This incarnation has surrendered an epoch of the volume.
    fn surrendered(&self, _: VolumeId) {}

    /// Completes when the volume's hosts are those that the latest map allows, with the secrets that the map names, and all
    /// commands that could change the volume and have arrived until then have ended.
    fn enforces_access(&self, _: VolumeId) -> LocalBoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// What is on the drives does not make a volume.
    fn unreadable(&self, _: VolumeId, _: Epoch, _: &VolumeError) {}
}

/// Ends a step when it is dropped.
pub type StepGuard = Box<dyn Any>;

/// What takes time in the life of an epoch, so that a fault can meet it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Dead incarnations are preempted on the drives of the epoch's bands.
    Fence,
    /// The former epoch is scanned and replayed.
    Recover,
    /// The former owner's lease runs out.
    LeaseWait,
    /// The volume is handed over.
    HandOver,
    /// The volume is deleted.
    Delete,
    /// A column of a band is rebuilt or moved, or a band is relocated.
    Rebuild,
}

/// What an [`Ownership`] is made of.
pub struct Parts {
    /// The cluster's identity and keys.
    pub cluster: Cluster,
    /// Where this incarnation runs.
    pub node: NodeId,
    /// The metadata service.
    pub metadata: Rc<dyn Metadata>,
    /// Clock, timers, tasks.
    pub env: Rc<dyn Env>,
    /// The drives.
    pub fabric: Rc<Fabric>,
    /// Who is told.
    pub observer: Rc<dyn Observer>,
    /// Bases and keys.
    pub resources: Rc<dyn Resources>,
    /// The cluster map, as it becomes known here.
    pub map: Rc<Published<Arc<ClusterMap>>>,
    /// Of every engine.
    pub settings: Settings,
    /// Of all engines together.
    pub bounds: Bounds,
    /// The data thread that this is on.
    pub thread: Rc<Thread>,
}

/// The volumes of one incarnation that run on one data thread.
pub struct Ownership {
    parts: Parts,
    /// Epochs that have a task.
    tasks: RefCell<BTreeMap<VolumeId, Owner>>,
    engines: RefCell<BTreeMap<VolumeId, Engine>>,
    idleness: idle::Idleness,
    healer: Healer,
    salvages: salvage::Salvages,
    admission: admission::Admission,
    batcher: Rc<Batcher>,
    surrenders: Surrenders,
    /// Held by the one volume that has a store's changes in memory.
    adoptions: futures_util::lock::Mutex<()>,
    /// The data that only a second site's old points keep, for the volumes that have such points.
    pub(crate) point_bytes: RefCell<BTreeMap<VolumeId, u64>>,
}

impl Ownership {
    /// Owns nothing yet.
    #[must_use]
    pub fn new(parts: Parts) -> Rc<Self> {
        parts.fabric.marks.follow(&parts.map.borrow(), parts.node);
        Rc::new(Self {
            healer: Healer::default(),
            admission: admission::Admission::default(),
            batcher: Batcher::new(Rc::clone(&parts.metadata), Rc::clone(&parts.env)),
            parts,
            tasks: RefCell::default(),
            point_bytes: RefCell::default(),
            engines: RefCell::default(),
            idleness: idle::Idleness::default(),
            salvages: salvage::Salvages::default(),
            surrenders: Surrenders::default(),
            adoptions: Default::default(),
        })
    }

    /// Starts a task for every epoch that the map gives to this incarnation and that has none.
    pub fn follow(self: &Rc<Self>, map: &ClusterMap) {
        self.follow_volumes(map, map.volumes.keys());
    }

    /// Does the same for a map in which only these `volumes` have changed.
    pub fn follow_volumes<'a>(
        self: &Rc<Self>,
        map: &ClusterMap,
        volumes: impl IntoIterator<Item = &'a VolumeId>,
    ) {
        self.parts.fabric.marks.follow(map, self.parts.node);
        let own = self.parts.fabric.identity().incarnation;
        for (id, volume) in volumes.into_iter().filter_map(|id| map.volumes.get_key_value(id)) {
            let Some(owner) = volume.phase.owner().filter(|owner| owner.incarnation == own) else {
                continue;
            };
            self.salvages.note_request(volume);
            if !self.parts.thread.runs(*id) || self.tasks.borrow().get(id) == Some(&owner) {
                continue;
            }
            match volume.phase {
                Phase::Recovering { .. } => {
                    self.tasks.borrow_mut().insert(*id, owner);
                    self.spawn(self.clone().own(*id, owner));
                    self.spawn(self.clone().confirm_withdrawals(*id, owner));
                }
                Phase::Deleting { .. } => {
                    self.tasks.borrow_mut().insert(*id, owner);
                    let this = self.clone();
                    let id = *id;
                    self.spawn(async move { this.delete_unopened(id, owner, None).await });
                }
                Phase::Serving { .. } | Phase::Unowned => {}
            }
        }
    }

    /// What is shown to an operator of the volumes.
    #[must_use]
    pub fn inspect(&self, is_wanted: impl Fn(VolumeId) -> bool) -> serde_json::Value {
        let map = self.map();
        let engines = self.engines.borrow();
        let wanted = engines.iter().filter(|(volume, _)| is_wanted(**volume));
        let volumes = wanted.map(|(volume, engine)| {
            let stats = engine.stats();
            let shown = serde_json::json!({
                "epoch": engine.epoch().to_string(),
                "leased": stats.leased,
                "drives_suspect": stats.drives_suspect,
                "failing_drives": engine.failing_drives(map.drives.keys().copied()),
                "refusing_drives": engine.refusing_drives(),
                "bands": stats.bands,
                "allocated_bytes": stats.allocated_bytes,
                "live_bytes": stats.live_bytes,
                "queued": stats.queued,
                "locked": engine.is_locked(),
                "flattened_bytes": engine.flattened_bytes(),
                "flatten_obstacle": engine.flatten_obstacle(),
            });
            (volume.to_string(), shown)
        });
        serde_json::Value::Object(volumes.collect())
    }

    /// Returns the engines that serve now.
    pub(crate) fn engines(&self) -> BTreeMap<VolumeId, Engine> {
        self.engines.borrow().clone()
    }

    /// Returns the engine that serves `volume` now.
    pub(crate) fn engine(&self, volume: VolumeId) -> Option<Engine> {
        self.engines.borrow().get(&volume).cloned()
    }

    pub(crate) fn engine_count(&self) -> usize {
        self.engines.borrow().len()
    }

    /// Returns the volumes that `map` gives to this incarnation, and that run on this thread.
    fn owned<'a>(&'a self, map: &'a ClusterMap) -> impl Iterator<Item = &'a Volume> {
        let owned = map.owned_by(self.parts.fabric.identity().incarnation);
        owned.filter(|volume| self.parts.thread.runs(volume.id))
    }

    /// Waits between two passes over the active engines, so that a burst of map versions costs the thread little.
    pub(crate) async fn pause_after_pass(&self) {
        let engines = self.idleness.active_count() as u32;
        if engines > PASS_ENGINES_FREE {
            self.sleep(PASS_PAUSE_PER_ENGINE * engines).await;
        }
    }

    /// Returns the latest cluster map.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.parts.map.borrow().clone()
    }

    pub(crate) fn parts(&self) -> &Parts {
        &self.parts
    }

    pub(crate) fn healer(&self) -> &Healer {
        &self.healer
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.parts.env.spawn(Box::pin(task));
    }

    /// Sleeps until the next multiple of `period`. Periodic tasks wait this way, so that an idle thread wakes once for
    /// all of them. While all volumes are idle, the period is shortened to a multiple of the interval of the lease checks,
    /// for which the thread wakes anyway.
    pub(crate) async fn tick(&self, period: Duration) {
        let Parts { env, fabric, .. } = &self.parts;
        let period = if self.idleness.are_all_idle() && period > LEASE_CHECK {
            LEASE_CHECK * (period.as_millis() / LEASE_CHECK.as_millis()) as u32
        } else {
            period
        };
        env.sleep_until(fabric.next_multiple(period)).await;
    }

    async fn sleep(&self, duration: Duration) {
        sleep(&*self.parts.env, duration).await;
    }

    /// One epoch, from its grant to its end.
    async fn own(self: Rc<Self>, volume: VolumeId, owner: Owner) {
        let Parts { env, observer, .. } = &self.parts;
        let began = env.now();
        let Some(engine) = self.open(volume, owner).await else {
            return;
        };
        let took_ms = env.now().since(began).as_millis();
        tracing::info!(%volume, epoch = %owner.epoch, took_ms, "serving");
        self.engines.borrow_mut().insert(volume, engine.clone());
        self.healer.forget(volume);
        self.activate(volume);
        self.start_services(volume, owner, &engine);
        observer.serves(volume, owner, &engine);
        self.healer.wake();
        let served = pin!(self.serve(volume, owner, &engine));
        select(served, pin!(self.watch_activity(volume, &engine))).await;
        self.stopped(volume, owner);
    }

    /// Opens the volume, or else ends the epoch by a surrender or a deletion.
    async fn open(&self, volume: VolumeId, owner: Owner) -> Option<Engine> {
        let progress = Progress::default();
        let cause = {
            let taken = pin!(self.take_over(volume, owner, &progress));
            let deleted = pin!(self.deleted(volume, owner));
            let moved = pin!(self.moved_while_opening(volume, owner));
            match select(taken, select(deleted, moved)).await {
                Either::Left((Some(TakenOver::Open(engine)), _)) => return Some(engine),
                Either::Left((Some(TakenOver::Spent(cause)), _)) => Some(cause),
                Either::Left((None, _)) => return None,
                Either::Right((Either::Left(_), _)) => None,
                Either::Right((Either::Right(_), _)) => Some(Cause::Requested),
            }
        };
        let is_over = match cause {
            Some(cause) => self.surrender_opening(volume, owner, &progress, cause).await,
            None => false,
        };
        if !is_over {
            self.delete_unopened(volume, owner, progress.opening.take()).await;
        }
        None
    }

    /// The epoch's engine serves no more. A later epoch may have come back to this incarnation before the task of this
    /// one has heard the reply to its hand-over: its engine is left alone.
    fn stopped(&self, volume: VolumeId, owner: Owner) {
        let mut engines = self.engines.borrow_mut();
        let is_this = |engine: &Engine| engine.epoch() == owner.epoch;
        if engines.get(&volume).is_some_and(is_this) {
            engines.remove(&volume);
            drop(engines);
            self.idleness.remove(volume);
            self.healer.forget(volume);
            self.parts.observer.stopped(volume);
        }
    }

    /// Waits until the volume is to be deleted under this epoch.
    async fn deleted(&self, volume: VolumeId, owner: Owner) {
        let deleting = Phase::Deleting { owner: Some(owner) };
        let mut map = self.parts.map.subscribe_to(volume);
        loop {
            let found = map
                .borrow_and_update()
                .volumes
                .get(&volume)
                .map(|found| found.phase);
            if found == Some(deleting) {
                return;
            }
            map.changed().await;
        }
    }

    /// Serves until the epoch ends: handed over, surrendered, deleted, or taken over.
    async fn serve(self: &Rc<Self>, volume: VolumeId, owner: Owner, engine: &Engine) {
        let Parts { node, .. } = &self.parts;
        let mut map = self.parts.map.subscribe_to(volume);
        loop {
            let (found, awaits_epoch, is_shut_down) = {
                let map = map.borrow_and_update();
                // Outdated metadata has no say over what the volume holds.
                let found = map
                    .volumes
                    .get(&volume)
                    .filter(|_| map.outdated.is_none())
                    .cloned();
                if let Some(found) = &found {
                    engine.describe(describe(&map, found));
                }
                found
                    .iter()
                    .for_each(|found| tiers::follow_pools(&map, found, engine));
                let awaits_epoch = found.as_ref().is_some_and(|found| map.awaits_epoch(found));
                (found, awaits_epoch, map.shutdown.is_some())
            };
            let mut moving = None;
            match found {
                Some(found) if found.phase.owner() == Some(owner) => {
                    engine.grow(found.size_bytes);
                    let revert = found.services.pending_revert();
                    let is_reverted = revert.is_some_and(|revert| revert.request != engine.reverted());
                    match (found.phase, found.move_to) {
                        (Phase::Deleting { .. }, _) => {
                            return self.delete(volume, owner, engine).await;
                        }
                        (Phase::Serving { .. }, _)
                            if is_shut_down || self.reopens_for_salvage(&found, engine) =>
                        {
                            moving = Some(*node)
                        }
                        (Phase::Serving { .. }, Some(to)) if to != *node => moving = Some(to),
                        // Another pool, geometry or fast tier and a revert need a new epoch, which the owner grants to itself.
                        (Phase::Serving { .. }, _) if awaits_epoch || is_reverted => moving = Some(*node),
                        _ => {}
                    }
                }
                // The map may lag behind what this epoch has done itself.
                Some(found) if found.epoch < owner.epoch => {}
                _ => {
                    engine.abort();
                    return;
                }
            }
            if let Some(to) = moving
                && self.hand_over(volume, owner, engine, to).await
            {
                return;
            }
            let changed = pin!(map.changed());
            let Either::Right((is_fenced, _)) = select(changed, pin!(engine.needs_new_epoch())).await else {
                continue;
            };
            tracing::warn!(%volume, epoch = %owner.epoch, "the volume's engine has stopped");
            let cause = if is_fenced {
                Cause::Failure
            } else {
                Cause::Requested
            };
            if self.surrender(volume, owner, engine, cause).await {
                return;
            }
        }
    }

    async fn delete(&self, volume: VolumeId, owner: Owner, engine: &Engine) {
        let _step = self.parts.observer.begins(Step::Delete);
        self.stopped(volume, owner);
        let in_doubt = engine.abort_and_drain(DRAIN).await;
        self.finish_delete(volume, owner, in_doubt).await;
    }

    /// Deletes a volume that is not served: of what is being opened, something may have been sent; of nothing, nothing
    /// was.
    async fn delete_unopened(&self, volume: VolumeId, owner: Owner, opening: Option<Opening>) {
        let _step = self.parts.observer.begins(Step::Delete);
        let in_doubt = match &opening {
            Some(opening) => opening.abort_and_drain(DRAIN).await,
            None => Vec::new(),
        };
        self.finish_delete(volume, owner, in_doubt).await;
    }

    /// Says that a volume is gone but for the chunks that a write of this incarnation may still reach.
    async fn finish_delete(&self, volume: VolumeId, owner: Owner, in_doubt: Vec<ChunkAddress>) {
        if !in_doubt.is_empty() {
            let chunks = in_doubt.len();
            tracing::warn!(
                %volume, chunks,
                "volume deleted with writes in flight; their chunks stay in quarantine until this \
                 incarnation ends"
            );
        }
        let finish = Command::FinishDelete {
            volume,
            epoch: owner.epoch,
            in_doubt: Some(in_doubt),
        };
        if let Err(refusal) = self.propose(finish).await {
            tracing::warn!(%volume, %refusal, "the metadata service refused to finish deleting the volume");
        }
    }

    /// Proposes a command until a leader replies.
    pub(crate) async fn propose(&self, command: Command) -> Result<Reply, Refusal> {
        insist(&*self.parts.env, || self.parts.metadata.propose(command.clone())).await
    }

    fn volume(&self, volume: VolumeId) -> Option<Volume> {
        self.parts.map.borrow().volumes.get(&volume).cloned()
    }

    fn is_current(&self, volume: VolumeId, owner: Owner) -> bool {
        self.volume(volume)
            .is_some_and(|found| found.phase.owner() == Some(owner))
    }

    fn seams(&self) -> Seams {
        let Parts {
            metadata,
            env,
            fabric,
            ..
        } = &self.parts;
        Seams {
            env: Rc::clone(env),
            drives: Rc::new(tiers::DescribedDrives {
                fabric: Rc::clone(fabric),
                map: Rc::clone(&self.parts.map),
                read_cache: self.parts.resources.read_cache(),
            }),
            lease: fabric.clone(),
            directory: Rc::new(
                RaftDirectory::new(Rc::clone(metadata), Rc::clone(env))
                    .with_marks(Rc::clone(fabric))
                    .with_batcher(Rc::clone(&self.batcher)),
            ),
        }
    }
}

/// Returns what the roots of `volume` should say of it.
fn describe(map: &ClusterMap, volume: &Volume) -> Description {
    Description {
        name: volume.name.clone(),
        record: serde_json::to_vec(&VolumeRecord::in_map(map, volume))
            .expect("a record has only strings and numbers"),
    }
}
