//! Ends an epoch while its incarnation lives on: by a handover if the engine can publish a final root, and otherwise by a
//! surrender, which needs no write to any drive (`docs/design/fencing.md`, "Surrender").
//!
//! The functions that end an epoch return whether the epoch is over. If it is not, the map says that the volume is being
//! deleted under this epoch.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::oneshot;
use weft_proto::band::ChunkAddress;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{NodeId, VolumeId};
use weft_state::map::{NodeState, Owner, Phase};
use weft_state::{ClusterMap, Command, Refusal, Reply};
use weft_volume::engine::{Engine, Quiesced};
use weft_volume::error::VolumeError;
use weft_volume::seams::Timestamp;

use super::takeover::Progress;
use super::{LEASE_AND_DRIFT, Ownership, Parts, Step};
use crate::time::within;

/// How long a handover or an opening may take before the owner surrenders instead. Guessed: about as long as a replay.
const HANDOVER_MAX: Duration = Duration::from_secs(2);
/// The same limit for an engine that has no lease or no pool to write to, and so will hardly publish a root.
const HOPELESS_HANDOVER_MAX: Duration = Duration::from_millis(300);

/// How long a surrender waits for the engine's writes in flight. The chunks of later writes go into quarantine.
const DRAIN: Duration = Duration::from_millis(100);

/// The incarnation ends at this failure of one volume within [`FAILURE_WINDOW`]. The cause may be corrupt memory, which only a
/// restart clears.
const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);

/// Why an epoch is surrendered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The map asks for another epoch, or a caller has aborted the engine.
    Requested,
    /// The engine has stopped by itself.
    Failure,
}

/// The recent surrenders of one data thread that had [`Cause::Failure`], oldest first.
#[derive(Default)]
pub(super) struct Surrenders(RefCell<VecDeque<(Timestamp, VolumeId)>>);

impl Surrenders {
    /// Counts a failure, and returns whether the volume may still be surrendered.
    fn admit_failure(&self, now: Timestamp, volume: VolumeId) -> bool {
        let mut recent = self.0.borrow_mut();
        recent.retain(|(at, _)| now.since(*at) < FAILURE_WINDOW);
        recent.push_back((now, volume));
        recent.iter().filter(|(_, failed)| *failed == volume).count() < FAILURES_MAX
    }
}

fn is_up(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes
        .get(&node)
        .is_some_and(|node| node.state == NodeState::Up)
}

impl Ownership {
    /// Makes a planned move: quiesces, and gives the next epoch to `to`. Also returns `false` if the move is cancelled.
    pub(super) async fn hand_over(
        &self,
        volume: VolumeId,
        owner: Owner,
        engine: &Engine,
        to: NodeId,
    ) -> bool {
        let Parts { env, observer, .. } = &self.parts;
        if !is_up(&self.map(), to) {
            tracing::warn!(%volume, %to, "volume move cancelled: the destination node is down");
            self.withdraw_move(volume).await;
            return false;
        }
        let _step = observer.begins(Step::HandOver);
        let began = env.now();
        let quiesced = match self.quiesce(volume, engine).await {
            Ok(quiesced) => quiesced,
            Err(error) => {
                tracing::warn!(%volume, %error, "the volume cannot be quiesced; its next epoch replays the log");
                return self.surrender(volume, owner, engine, Cause::Requested).await;
            }
        };
        self.stopped(volume, owner);
        let handover = |to| Command::Handover {
            volume,
            epoch: owner.epoch,
            last_stripe: quiesced.last,
            in_doubt: quiesced.in_doubt.clone(),
            to,
        };
        let reply = self.pass_on(volume, to, handover).await;
        let took_ms = env.now().since(began).as_millis();
        tracing::info!(%volume, %to, took_ms, ?reply, "volume handover finished");
        self.is_over_after(volume, owner, reply).await
    }

    /// Quiesces the engine, within a limit if the cluster allows a surrender.
    async fn quiesce(&self, volume: VolumeId, engine: &Engine) -> Result<Quiesced, VolumeError> {
        let limit = {
            let map = self.parts.map.borrow();
            let found = map.volumes.get(&volume);
            let can_write =
                engine.is_leased() && !found.is_some_and(|found| map.only_next_epoch_can_write(found));
            let limit = if can_write {
                HANDOVER_MAX
            } else {
                HOPELESS_HANDOVER_MAX
            };
            // The operator has confirmed the loss of a salvage that needs no replay.
            let is_salvaged = found.is_some_and(|found| found.salvage.ordered().is_some());
            (!is_salvaged).then_some(limit)
        };
        let Some(limit) = limit else {
            return engine.quiesce().await;
        };
        // A separate task, because the future may be in a checkpoint and must not be dropped. It ends after the abort.
        let (sender, quiesced) = oneshot::channel();
        let quiescing = engine.clone();
        self.spawn(async move { _ = sender.send(quiescing.quiesce().await) });
        match within(&*self.parts.env, limit, quiesced).await {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => Err(VolumeError::Closed),
        }
    }

    /// Stops an engine that has served, and surrenders its epoch.
    pub(super) async fn surrender(
        &self,
        volume: VolumeId,
        owner: Owner,
        engine: &Engine,
        cause: Cause,
    ) -> bool {
        if planted(Bug::SurrenderBeforeStop) {
            return self.propose_surrender(volume, owner, Vec::new(), cause).await;
        }
        engine.abort();
        self.stopped(volume, owner);
        let in_doubt = engine.abort_and_drain(DRAIN).await;
        self.propose_surrender(volume, owner, in_doubt, cause).await
    }

    /// Stops an opening whose future has ended or was dropped, and surrenders its epoch.
    pub(super) async fn surrender_opening(
        &self,
        volume: VolumeId,
        owner: Owner,
        progress: &Progress,
        cause: Cause,
    ) -> bool {
        let opening = progress.opening.borrow().clone();
        let in_doubt = match opening {
            Some(opening) => opening.abort_and_drain(DRAIN).await,
            None => Vec::new(),
        };
        // The takeover may be committed. The successor then knows nothing of the dead owner, whose lease may still run.
        if let Some(fenced_at) = progress.fenced_at.get() {
            self.parts.env.sleep_until(fenced_at.after(LEASE_AND_DRIFT)).await;
        }
        self.propose_surrender(volume, owner, in_doubt, cause).await
    }

    /// Gives the next epoch to the target of the volume's move, or to this node. The engine must have stopped.
    async fn propose_surrender(
        &self,
        volume: VolumeId,
        owner: Owner,
        in_doubt: Vec<ChunkAddress>,
        cause: Cause,
    ) -> bool {
        let may_surrender =
            cause == Cause::Requested || self.surrenders.admit_failure(self.parts.env.now(), volume);
        if !may_surrender {
            return self.end_incarnation_if_current(volume, owner).await;
        }
        let to = self.volume(volume).and_then(|found| found.move_to);
        let surrender = |to| Command::Surrender {
            volume,
            epoch: owner.epoch,
            in_doubt: in_doubt.clone(),
            to,
        };
        let reply = self
            .pass_on(volume, to.unwrap_or(self.parts.node), surrender)
            .await;
        if reply.is_ok() {
            tracing::info!(%volume, epoch = %owner.epoch, chunks_in_doubt = in_doubt.len(), "epoch surrendered");
            self.parts.observer.surrendered(volume);
        }
        self.is_over_after(volume, owner, reply).await
    }

    /// Proposes the `command` that gives the next epoch to `to`. If `to` is refused, this node opens the volume again.
    async fn pass_on(
        &self,
        volume: VolumeId,
        to: NodeId,
        command: impl Fn(NodeId) -> Command,
    ) -> Result<Reply, Refusal> {
        match self.propose(command(to)).await {
            Err(refusal @ (Refusal::NodeIsDown(_) | Refusal::NoSuchNode(_))) => {
                tracing::warn!(
                    %volume, %to, %refusal,
                    "the metadata service refused the volume move; reopening the volume on this node"
                );
                self.withdraw_move(volume).await;
                self.propose(command(self.parts.node)).await
            }
            reply => reply,
        }
    }

    /// Acts on the `reply` to a handover or a surrender.
    async fn is_over_after(&self, volume: VolumeId, owner: Owner, reply: Result<Reply, Refusal>) -> bool {
        match reply {
            Ok(_) => true,
            Err(Refusal::Stale { current, .. }) if current > owner.epoch => true,
            // The volume is being deleted, which the map may say much later.
            Err(Refusal::NoSuchVolume(_)) => {
                let mut maps = self.parts.map.subscribe_to(volume);
                loop {
                    let phase = maps
                        .borrow_and_update()
                        .volumes
                        .get(&volume)
                        .map(|found| found.phase);
                    match phase.filter(|phase| phase.owner() == Some(owner)) {
                        None => return true,
                        Some(Phase::Deleting { .. }) => return false,
                        Some(_) => maps.changed().await,
                    }
                }
            }
            Err(_) => self.end_incarnation_if_current(volume, owner).await,
        }
    }

    /// Ends the incarnation, if the cluster still holds an epoch to be this incarnation's that cannot be ended otherwise.
    async fn end_incarnation_if_current(&self, volume: VolumeId, owner: Owner) -> bool {
        // The map may be about to say that the epoch is over, or that the volume is being deleted.
        let deleted = pin!(self.deleted(volume, owner));
        if let Either::Left(_) = select(deleted, pin!(self.sleep(LEASE_AND_DRIFT))).await {
            return false;
        }
        if self.is_current(volume, owner) {
            tracing::error!(
                %volume, epoch = %owner.epoch,
                "cannot continue the volume's epoch; ending this incarnation so that the volume is taken over"
            );
            self.parts.fabric.give_up();
        }
        true
    }

    /// Completes when the map has asked for another epoch for [`HANDOVER_MAX`], while this epoch is still being opened.
    pub(super) async fn moved_while_opening(&self, volume: VolumeId, owner: Owner) {
        let wants_next_epoch = |map: &ClusterMap| {
            let found = map
                .volumes
                .get(&volume)
                .filter(|found| found.phase.owner() == Some(owner));
            map.outdated.is_none()
                && map.shutdown.is_none()
                && found.is_some_and(|found| {
                    found
                        .move_to
                        .is_some_and(|to| to != self.parts.node && is_up(map, to))
                        || map.only_next_epoch_can_write(found)
                })
        };
        let mut maps = self.parts.map.subscribe_to(volume);
        loop {
            if wants_next_epoch(&maps.borrow_and_update()) {
                self.sleep(HANDOVER_MAX).await;
                if wants_next_epoch(&maps.borrow_and_update()) {
                    return;
                }
            }
            maps.changed().await;
        }
    }

    async fn withdraw_move(&self, volume: VolumeId) {
        if let Err(refusal) = self.propose(Command::RequestMove { volume, to: None }).await {
            tracing::warn!(%volume, %refusal, "the metadata service refused to cancel the volume move");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_third_failure_of_one_volume_within_a_minute_is_not_surrendered() {
        let surrenders = Surrenders::default();
        let admits = |second: u64, volume| {
            surrenders.admit_failure(Timestamp(second * 1_000_000_000), VolumeId(volume))
        };
        assert!(admits(0, 1) && admits(30, 1) && admits(31, 2) && admits(61, 1));
        assert!(!admits(62, 1));
        assert!(admits(62, 2));
    }
}
