//! Carries out operators' requests to salvage a volume, and keeps its list of lost blocks current
//! (`docs/design/salvage.md`).
//!
//! A salvage happens while an epoch is opened. So the owner of a served volume first hands it over to itself.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use weft_proto::band::EpochGrant;
use weft_proto::id::{DriveId, Epoch, SnapshotId, VolumeId};
use weft_proto::units::BLOCK_BYTES;
use weft_state::map::{Phase, Volume};
use weft_state::model::Operation;
use weft_state::redundancy::MissingDrives;
use weft_state::salvage::{
    ByteRange, Loss, Outcome, RANGES_MAX, REASON_BYTES_MAX, SalvageCommand, SalvageRequest,
};
use weft_state::{ClusterMap, Command};
use weft_volume::engine::{self, Engine, Opening, SalvageOrder};
use weft_volume::error::VolumeError;
use weft_volume::format::header::HeaderKey;
use weft_volume::map::LOST_RANGES_MAX;
use weft_volume::seams::Timestamp;
use weft_volume::settings::VolumeIdentity;

use super::Ownership;

const _: () = assert!(LOST_RANGES_MAX <= RANGES_MAX);

/// Interval between two checks for work, and shortest pause between two passes over a volume's map.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a pass over a volume's map is this many times as long as the pass.
const PAUSE_FACTOR: u32 = 20;

/// Time for which a dry run waits for drives that the map has in service.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);

fn root_lost(map: &ClusterMap, volume: VolumeId) -> String {
    if map.needs_stale_side() {
        return "its root, which says where all its blocks lie, was on the lost drives; nothing was changed. Bring them back, \
                or let `weft recover` open the data that the other drives had before they fell behind"
            .to_owned();
    }
    let is_users = map
        .volumes
        .get(&volume)
        .is_none_or(|volume| volume.allows(Operation::Change));
    let way_out = if is_users {
        "delete the volume and restore it from a backup"
    } else {
        "delete the volumes that share its blocks, and restore them from backups"
    };
    format!(
        "its root, which says where all its blocks lie, was on the lost drives, so none of its data can be found; nothing was \
         changed. Bring one of these drives back, or {way_out}"
    )
}

/// The salvages of one incarnation.
#[derive(Default)]
pub(super) struct Salvages {
    /// Engines that are handing their volume over for a salvage, or have done so.
    predecessors: RefCell<BTreeMap<VolumeId, Engine>>,
    /// Volumes that may have a pending request. Such a volume need not be served.
    requested: RefCell<BTreeSet<VolumeId>>,
    /// Volumes for which a task runs.
    busy: RefCell<BTreeSet<VolumeId>>,
    counts: RefCell<BTreeMap<VolumeId, Count>>,
}

impl Salvages {
    /// Notes the request for a `volume` of this incarnation, if there is one.
    pub(super) fn note_request(&self, volume: &Volume) {
        if volume.salvage.pending.is_some() {
            self.requested.borrow_mut().insert(volume.id);
        }
    }
}

/// The last count of a volume's lost blocks.
struct Count {
    epoch: Epoch,
    /// [`Engine::loss_changes`] at its start.
    changes: (u64, u64),
    loss: Loss,
    next_at: Timestamp,
}

impl Ownership {
    /// Completes dry runs, reports finished salvages and counts lost blocks, for as long as the incarnation lives.
    pub(crate) async fn follow_salvages(self: Rc<Self>) {
        let mut maps = self.parts.map.subscribe();
        loop {
            let map = maps.borrow_and_update().clone();
            self.start_salvage_tasks(&map);
            drop(map);
            self.pause_after_pass().await;
            select(pin!(self.tick(INTERVAL)), pin!(maps.changed())).await;
        }
    }

    fn start_salvage_tasks(self: &Rc<Self>, map: &ClusterMap) {
        let salvages = &self.salvages;
        let own = self.parts.fabric.identity().incarnation;
        let is_own = |volume: &&Volume| volume.phase.owner().is_some_and(|owner| owner.incarnation == own);
        let owned = |id: &VolumeId| map.volumes.get(id).filter(is_own);
        let is_ordered = |id: &VolumeId| owned(id).is_some_and(|volume| volume.salvage.ordered().is_some());
        salvages.predecessors.borrow_mut().retain(|id, _| is_ordered(id));
        salvages.counts.borrow_mut().retain(|id, _| owned(id).is_some());
        let is_requested = |id: &VolumeId| owned(id).is_some_and(|volume| volume.salvage.pending.is_some());
        salvages.requested.borrow_mut().retain(is_requested);
        // An engine that has lost blocks to count is never idle.
        let mut visited = salvages.requested.borrow().clone();
        visited.extend(self.active_engines().into_keys());
        visited.retain(|id| self.parts.thread.runs(*id));
        for volume in visited.iter().filter_map(owned) {
            let engine = self.engine(volume.id);
            let engine = engine.filter(|engine| engine.epoch() == volume.epoch);
            let has_work = volume.salvage.pending.is_some()
                || engine
                    .as_ref()
                    .is_some_and(|engine| self.is_count_due(volume, engine));
            if has_work && salvages.busy.borrow_mut().insert(volume.id) {
                let (this, volume) = (Rc::clone(self), volume.clone());
                self.spawn(async move {
                    this.salvage_step(&volume, engine).await;
                    this.salvages.busy.borrow_mut().remove(&volume.id);
                });
            }
        }
    }

    async fn salvage_step(&self, volume: &Volume, engine: Option<Engine>) {
        let (request, outcome) = match (&volume.salvage.pending, engine) {
            (Some(request), engine) if request.dry_run => {
                (request, self.preview(volume, request, engine).await)
            }
            (Some(request), Some(engine)) if engine.salvage_request() == Some(request.number) => {
                (request, self.count(volume.id, &engine).await.map(Outcome::Done))
            }
            (Some(request), Some(_)) => (request, returned_drive(&self.map(), request).map(Outcome::Failed)),
            (None, Some(engine)) => {
                let loss = self.count(volume.id, &engine).await;
                if let Some(loss) = loss.filter(|loss| volume.salvage.loss.as_ref() != Some(loss)) {
                    self.record_loss(volume, &engine, loss).await;
                }
                return;
            }
            (_, None) => return,
        };
        if let Some(outcome) = outcome {
            self.complete_request(volume.id, volume.epoch, request.number, outcome)
                .await;
        }
    }

    /// Commits a new count, with the snapshots that have lost blocks. A snapshot that is cut after this check has lost blocks
    /// only if `loss` has, and is then checked with the next count.
    async fn record_loss(&self, volume: &Volume, engine: &Engine, mut loss: Loss) {
        let recorded_bytes = volume.salvage.loss.as_ref().map_or(0, |last| last.lost_bytes);
        let has_lost_blocks = recorded_bytes > 0 || loss.lost_bytes > 0;
        let is_marked = |id: &SnapshotId| volume.services.marked_snapshots().any(|(marked, _)| marked == id);
        let snapshots = engine.snapshots().into_keys();
        let mut damaged = BTreeSet::new();
        for id in snapshots.filter(|id| has_lost_blocks && !is_marked(id)) {
            match engine.has_lost_blocks_in(id).await {
                Ok(is_damaged) => damaged.extend(is_damaged.then_some(id)),
                // The count stays due.
                Err(error) => {
                    tracing::debug!(volume = %volume.id, %error, "cannot check a snapshot for lost blocks; retrying");
                    return;
                }
            }
        }
        loss.damaged_snapshots = Some(damaged);
        let command = SalvageCommand::RecordLoss {
            volume: volume.id,
            epoch: volume.epoch,
            loss,
        };
        self.propose_salvage(command).await;
    }

    /// Returns the outcome of a dry run, or `None` if the volume's phase has changed and it has to be repeated.
    async fn preview(
        &self,
        volume: &Volume,
        request: &SalvageRequest,
        engine: Option<Engine>,
    ) -> Option<Outcome> {
        let deadline = self.parts.env.now().after(PREVIEW_TIMEOUT);
        loop {
            let error = match &engine {
                Some(engine) => match engine.preview_salvage(&request.drives).await {
                    Ok(loss) => return Some(Outcome::Done(loss_in_bytes(&loss))),
                    Err(error) => error,
                },
                None => {
                    let grant = self.parts.metadata.epoch_grant(volume.id).await.ok()??;
                    let identity = VolumeIdentity {
                        cluster: self.parts.cluster.id,
                        key: HeaderKey(self.parts.cluster.authentication_key),
                        name: volume.name.clone(),
                    };
                    let opening = Opening::new(self.seams(), self.parts.settings.clone(), identity, grant);
                    match opening.preview_salvage(request.drives.clone()).await {
                        Ok(loss) => return Some(Outcome::Done(loss_in_bytes(&loss))),
                        Err(error) if opening.has_lost_root(&error) => {
                            return Some(Outcome::Failed(root_lost(&self.map(), volume.id)));
                        }
                        Err(error) => error,
                    }
                }
            };
            if self.volume(volume.id)?.phase != volume.phase
                || matches!(error, VolumeError::Closed | VolumeError::Fenced)
            {
                return None;
            }
            if !error.waits_for_drives() || self.parts.env.now() >= deadline {
                return Some(Outcome::Failed(error.to_string()));
            }
            self.sleep(INTERVAL).await;
        }
    }

    /// Whether the map's list of lost blocks may be outdated.
    fn is_count_due(&self, volume: &Volume, engine: &Engine) -> bool {
        let Some((by_hosts, by_engine)) = engine.loss_changes() else {
            return false;
        };
        let counts = self.salvages.counts.borrow();
        let Some(last) = counts.get(&volume.id).filter(|last| last.epoch == engine.epoch()) else {
            return true;
        };
        let may_differ = by_engine != last.changes.1
            || by_hosts != last.changes.0 && last.loss.lost_bytes > 0
            || volume.salvage.loss.as_ref() != Some(&last.loss);
        may_differ && self.parts.env.now() >= last.next_at
    }

    /// Passes over the volume's map. Returns `None` if that has failed.
    async fn count(&self, volume: VolumeId, engine: &Engine) -> Option<Loss> {
        let (changes, started) = (engine.loss_changes()?, self.parts.env.now());
        let result = engine.loss().await;
        let pause = (self.parts.env.now().since(started) * PAUSE_FACTOR).max(INTERVAL);
        let loss = match result {
            Ok(loss) => loss_in_bytes(&loss),
            Err(error) => {
                tracing::debug!(%volume, %error, "cannot count the lost blocks; retrying");
                self.sleep(pause).await;
                return None;
            }
        };
        let count = Count {
            epoch: engine.epoch(),
            changes,
            loss: loss.clone(),
            next_at: self.parts.env.now().after(pause),
        };
        self.salvages.counts.borrow_mut().insert(volume, count);
        Some(loss)
    }

    /// Whether `engine` has to hand its volume over to this node for a salvage. If so, it is kept for its cache.
    pub(super) fn reopens_for_salvage(&self, volume: &Volume, engine: &Engine) -> bool {
        let is_due = volume.salvage.ordered().is_some_and(|request| {
            engine.salvage_request() != Some(request.number) && returned_drive(&self.map(), request).is_none()
        });
        if is_due {
            self.salvages
                .predecessors
                .borrow_mut()
                .insert(volume.id, engine.clone());
        }
        is_due
    }

    /// Returns the order under which to open `grant`, if there is one. A request that no longer holds is completed.
    pub(super) async fn salvage_order(&self, grant: &EpochGrant) -> Option<SalvageOrder> {
        let volume = self.volume(grant.volume)?;
        let request = volume.salvage.ordered()?;
        // After a handover there is no log to replay, so the salvage loses no more than the operator has confirmed.
        let replays = matches!(volume.phase, Phase::Recovering { .. }) && grant.recover.is_some();
        let interrupted = (replays && grant.recover != request.recovers).then(|| {
            "its owner has failed meanwhile; see `weft volume show`, and run the command again if need be"
                .to_owned()
        });
        if let Some(reason) = interrupted.or_else(|| returned_drive(&self.map(), request)) {
            self.complete_request(grant.volume, grant.epoch, request.number, Outcome::Failed(reason))
                .await;
            return None;
        }
        Some(SalvageOrder {
            request: request.number,
            drives: request.drives.clone(),
            predecessor: self.salvages.predecessors.borrow().get(&volume.id).cloned(),
        })
    }

    /// Whether the takeover of `grant` under `order` may do without a fence on `drive`.
    pub(super) fn waives_fence(&self, grant: &EpochGrant, order: &SalvageOrder, drive: DriveId) -> bool {
        let (Some(volume), Some(recovered)) = (self.volume(grant.volume), grant.recover) else {
            return false;
        };
        order.drives.contains(&drive) && volume.salvage.waives_fence(recovered, drive)
    }

    /// Completes `request` if `attempt` has failed in a way that no retry can mend.
    pub(super) async fn salvage_failed(
        &self,
        grant: &EpochGrant,
        request: u64,
        attempt: &Opening,
        error: &VolumeError,
    ) {
        if error.waits_for_drives() {
            return;
        }
        let reason = if attempt.has_lost_root(error) {
            root_lost(&self.map(), grant.volume)
        } else {
            error.to_string()
        };
        self.complete_request(grant.volume, grant.epoch, request, Outcome::Failed(reason))
            .await;
    }

    async fn complete_request(&self, volume: VolumeId, epoch: Epoch, number: u64, mut outcome: Outcome) {
        if let Outcome::Failed(reason) = &mut outcome {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        }
        let command = SalvageCommand::Complete {
            volume,
            epoch,
            number,
            outcome,
        };
        self.propose_salvage(command).await;
    }

    async fn propose_salvage(&self, command: SalvageCommand) {
        if let Err(refusal) = self.propose(Command::Salvage(command)).await {
            tracing::debug!(%refusal, "the metadata service refused the result of a salvage");
        }
    }
}

/// Returns the reason to cancel `request`, if one of its drives works again or is no longer given up.
fn returned_drive(map: &ClusterMap, request: &SalvageRequest) -> Option<String> {
    let gone = MissingDrives::of(map).gone;
    let drive = map.drives.get(request.drives.difference(&gone).next()?)?;
    Some(format!("drive {} has returned, or was marked in", drive.name))
}

fn loss_in_bytes(loss: &engine::Loss) -> Loss {
    let bytes = |blocks: u64| blocks * BLOCK_BYTES as u64;
    let ranges = loss.lost.ranges.iter().map(|range| ByteRange {
        offset: bytes(range.start.0),
        length: bytes(range.count),
    });
    Loss {
        lost_bytes: bytes(loss.lost.blocks),
        lost_ranges: ranges.collect(),
        recent_writes_may_be_missing: loss.writes_vanished,
        dead_bands: loss.dead_bands,
        damaged_snapshots: None,
    }
}
