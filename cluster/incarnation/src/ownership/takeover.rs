//! Taking a volume over: the dead are fenced on its drives, what they left is recovered, and their lease runs out.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use weft_proto::band::EpochGrant;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, DriveId, IncarnationId, VolumeId};
use weft_state::Command;
use weft_state::map::{DriveHome, Owner, Phase};
use weft_volume::engine::{Engine, Opening, SalvageOrder};
use weft_volume::error::VolumeError;
use weft_volume::format::header::HeaderKey;
use weft_volume::seams::Timestamp;
use weft_volume::settings::{Settings, VolumeIdentity};

use super::admission::Urgency;
use super::ending::Cause;
use super::{LEASE_AND_DRIFT, Ownership, Parts, Step, describe, tiers};
use crate::metadata::RETRY;
use crate::transport::ReservationKey;

/// Between two attempts to open a volume that cannot be read: an operator has to act.
const UNREADABLE_RETRY: Duration = Duration::from_secs(5);

/// Longest pause between two attempts of a takeover that has to wait. Before, a quarter of what it has waited.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Between two polls of external drives.
const EXTERNAL_DRIVES_POLL: Duration = Duration::from_secs(3);

/// Why a takeover cannot go on yet.
#[derive(Debug, thiserror::Error)]
enum NotFenced {
    #[error("the metadata has not been checked against enough drives, or is older than they are")]
    NotChecked,
    #[error("the metadata service has not committed the fences")]
    NotRecorded,
    #[error(
        "the former owner may still be writing to {band}; too many drives do not respond to fencing: {}",
        list(.missing)
    )]
    Offline { band: BandId, missing: Vec<DriveId> },
}

/// Whether a takeover may go on although these drives may still hear from the dead.
///
/// The epoch that is recovered needs n − m drives of each of its bands: its owner may be writing there, and its lease
/// rests on one of them. Earlier epochs had theirs when they ended, and their bands may have lost drives for good since.
fn check_fenced(grant: &EpochGrant, unfenced: &BTreeSet<DriveId>) -> Result<(), NotFenced> {
    for band in grant
        .bands
        .iter()
        .filter(|band| Some(band.epoch) == grant.recover)
    {
        let columns = band.columns.iter().map(|column| column.drive);
        let missing: Vec<DriveId> = columns.filter(|drive| unfenced.contains(drive)).collect();
        if missing.len() > usize::from(band.geometry.m) {
            return Err(NotFenced::Offline {
                band: band.id,
                missing,
            });
        }
    }
    Ok(())
}

fn drives_of(grant: &EpochGrant) -> BTreeSet<DriveId> {
    let columns = grant.bands.iter().flat_map(|band| &band.columns);
    columns.map(|column| column.drive).collect()
}

fn list(drives: &[DriveId]) -> String {
    let drives: Vec<String> = drives.iter().map(ToString::to_string).collect();
    drives.join(", ")
}

/// How far a takeover has come, for the caller that drops its future.
#[derive(Default)]
pub(super) struct Progress {
    /// The latest attempt to open the volume.
    pub(super) opening: RefCell<Option<Opening>>,
    /// When a dead owner was fenced, from which time that owner's lease runs out.
    pub(super) fenced_at: Cell<Option<Timestamp>>,
}

/// The result of a takeover whose epoch is still this incarnation's.
pub(super) enum TakenOver {
    Open(Engine),
    /// The opening has failed, and only a new epoch can open the volume.
    Spent(Cause),
}

/// A takeover that has to wait.
struct Waiting {
    since: Timestamp,
    /// What its log was told last.
    told: String,
}

impl Waiting {
    fn new(since: Timestamp) -> Self {
        Self {
            since,
            told: String::new(),
        }
    }
}

impl Ownership {
    /// Completes when the cluster is not shut down.
    async fn wait_out_shutdown(&self, volume: VolumeId) {
        let mut maps = self.parts.map.subscribe_to(volume);
        while maps.borrow_and_update().shutdown.is_some() {
            maps.changed().await;
        }
    }

    /// Fences, recovers, and waits out the former owner's lease. `None` when the epoch is no longer ours.
    pub(super) async fn take_over(
        &self,
        volume: VolumeId,
        owner: Owner,
        progress: &Progress,
    ) -> Option<TakenOver> {
        let parts = &self.parts;
        self.wait_out_shutdown(volume).await;
        let urgency = self.urgency(volume)?;
        let admit = || self.admission.admit(&*parts.env, parts.bounds.openings, urgency);
        let mut first_permit = Some(admit().await);
        let grant = self.granted(volume, owner).await?;
        let takes_over = grant.recover.is_some();
        let needs_fence = takes_over && !grant.is_surrendered;
        parts.fabric.connect_to(&self.map(), &drives_of(&grant)).await;
        let mut waiting = Waiting::new(parts.env.now());
        while self.is_current(volume, owner) {
            let permit = match first_permit.take() {
                Some(permit) => permit,
                None => admit().await,
            };
            if !parts
                .fabric
                .marks
                .allow_opening(&self.map(), &self.volume(volume)?)
            {
                drop(permit);
                self.wait(&mut waiting, volume, owner, &NotFenced::NotChecked)
                    .await;
                continue;
            }
            let salvage = self.salvage_order(&grant).await;
            if needs_fence && let Err(error) = self.fence(&grant, salvage.as_ref()).await {
                drop(permit);
                self.wait(&mut waiting, volume, owner, &error).await;
                continue;
            }
            let fenced_at = parts.env.now();
            progress.fenced_at.set(needs_fence.then_some(fenced_at));
            let found = self.volume(volume)?;
            let attempt = Opening::new(
                self.seams(),
                Settings {
                    fast_tier: tiers::fast_tier(&self.map(), &found),
                    ..parts.settings.clone()
                },
                VolumeIdentity {
                    cluster: parts.cluster.id,
                    key: HeaderKey(parts.cluster.authentication_key),
                    name: found.name.clone(),
                },
                grant.clone(),
            );
            attempt.describe(describe(&self.map(), &found));
            if let Some(pressure) = self
                .map()
                .pools
                .get(&found.pool)
                .and_then(|pool| self.map().pressure_on(&found, pool))
            {
                attempt.set_pressure(pressure);
            }
            self.prepare_services(&attempt, &found);
            salvage.iter().for_each(|order| attempt.salvage(order.clone()));
            progress.opening.replace(Some(attempt.clone()));
            parts.observer.opens(volume, &attempt);
            self.healer.track_writes(attempt.clone());
            let opened = {
                let _step = takes_over.then(|| parts.observer.begins(Step::Recover));
                attempt.open().await
            };
            drop(permit);
            if let (Some(order), Err(error)) = (salvage, &opened) {
                self.salvage_failed(&grant, order.request, &attempt, error).await;
            }
            match opened {
                Ok(engine) => {
                    if needs_fence && !planted(Bug::NoLeaseWait) {
                        let _step = parts.observer.begins(Step::LeaseWait);
                        parts.env.sleep_until(fenced_at.after(LEASE_AND_DRIFT)).await;
                    }
                    return Some(TakenOver::Open(engine));
                }
                // Nothing was appended, and drives that come back make the same grant good again.
                Err(error) if !attempt.has_written() && error.waits_for_drives() => {
                    self.wait(&mut waiting, volume, owner, &error).await;
                }
                // What is there cannot be read. Nobody else is harmed by trying again; to end this incarnation, and the
                // next one that is given the volume, would interrupt all their other volumes.
                Err(
                    error @ (VolumeError::Undecodable { .. }
                    | VolumeError::StripeLost { .. }
                    | VolumeError::RootUnreadable { .. }
                    | VolumeError::UnknownBand { .. }
                    | VolumeError::BlockLost { .. }
                    | VolumeError::UnknownStripeVersion { .. }
                    | VolumeError::NoSuchSnapshot { .. }
                    | VolumeError::Map(_)),
                ) if !attempt.has_written() => {
                    tracing::error!(
                        %volume, epoch = %owner.epoch,
                        "volume cannot be opened, retrying: {error}"
                    );
                    parts.observer.unreadable(volume, owner.epoch, &error);
                    self.sleep(UNREADABLE_RETRY).await;
                }
                // Stripe numbers and sequences of an epoch are given once, so this epoch is spent.
                Err(error) => {
                    tracing::warn!(
                        %volume, epoch = %owner.epoch,
                        "opening the volume failed and needs a new epoch: {error}"
                    );
                    return Some(TakenOver::Spent(match error {
                        VolumeError::Closed => Cause::Requested,
                        _ => Cause::Failure,
                    }));
                }
            }
        }
        None
    }

    fn urgency(&self, id: VolumeId) -> Option<Urgency> {
        let volume = self.volume(id)?;
        let is_planned = matches!(volume.phase, Phase::Recovering { recover: None, .. });
        Some(if is_planned || self.parts.observer.has_hosts(id) {
            Urgency::Awaited
        } else if volume.allowed_hosts.is_empty() && volume.services.snapshots.is_empty() {
            Urgency::Unused
        } else {
            Urgency::Attached
        })
    }

    /// What the epoch was granted, which does not change while it is opened. `None` when the epoch is no longer ours.
    async fn granted(&self, volume: VolumeId, owner: Owner) -> Option<EpochGrant> {
        while self.is_current(volume, owner) {
            match self.parts.metadata.epoch_grant(volume).await {
                Ok(Some(grant)) if grant.epoch == owner.epoch => return Some(grant),
                reply => {
                    tracing::debug!(%volume, error = ?reply.err(), "no epoch grant for the volume yet; retrying")
                }
            }
            self.sleep(RETRY).await;
        }
        None
    }

    /// Waits before the next attempt, and says once what for if that takes long.
    async fn wait(
        &self,
        waiting: &mut Waiting,
        volume: VolumeId,
        owner: Owner,
        error: &dyn std::error::Error,
    ) {
        let waited = self.parts.env.now().since(waiting.since);
        let reason = error.to_string();
        if waited >= RETRY_MAX && waiting.told != reason {
            tracing::warn!(%volume, epoch = %owner.epoch, "volume is not open yet: {reason}");
            waiting.told = reason;
        }
        self.sleep((waited / 4).clamp(RETRY, RETRY_MAX)).await;
    }

    /// Fences every dead incarnation on the drives of the grant's bands, as far as they respond, and has that recorded.
    ///
    /// # Errors
    /// It was not enough: see [`check_fenced`].
    async fn fence(&self, grant: &EpochGrant, salvage: Option<&SalvageOrder>) -> Result<(), NotFenced> {
        let _step = self.parts.observer.begins(Step::Fence);
        let mut unfenced = self
            .fence_on(drives_of(grant))
            .await
            .ok_or(NotFenced::NotRecorded)?;
        unfenced.retain(|drive| !salvage.is_some_and(|order| self.waives_fence(grant, order, *drive)));
        check_fenced(grant, &unfenced)
    }

    /// Fences every dead incarnation on these drives and has that recorded. Returns the drives that may still hear from
    /// one, `None` if what was done is not on record.
    async fn fence_on(&self, drives: BTreeSet<DriveId>) -> Option<BTreeSet<DriveId>> {
        let Parts {
            fabric,
            observer,
            map,
            ..
        } = &self.parts;
        let map = map.borrow().clone();
        let due: Vec<(DriveId, IncarnationId, ReservationKey)> = drives
            .iter()
            .flat_map(|drive| {
                map.fences_due(*drive)
                    .map(|dead| (*drive, dead.id, ReservationKey(dead.key)))
            })
            .collect();
        let outcomes = join_all(due.iter().map(|(drive, _, key)| fabric.fence(*drive, *key))).await;
        let mut fenced: BTreeMap<IncarnationId, BTreeSet<DriveId>> = BTreeMap::new();
        let mut missing: BTreeSet<DriveId> = BTreeSet::new();
        for ((drive, incarnation, _), outcome) in due.into_iter().zip(outcomes) {
            match outcome {
                Err(_) if planted(Bug::RecordFailedFences) => {
                    fenced.entry(incarnation).or_default().insert(drive);
                }
                Ok(()) => {
                    observer.fenced(incarnation, drive);
                    fenced.entry(incarnation).or_default().insert(drive);
                }
                Err(error) => {
                    tracing::debug!(
                        %drive, %incarnation, %error,
                        "cannot fence the dead incarnation on this drive"
                    );
                    missing.insert(drive);
                }
            }
        }
        if !fenced.is_empty() {
            let commands = fenced
                .into_iter()
                .map(|(incarnation, drives)| Command::RecordFenced { incarnation, drives })
                .collect();
            if let Err(refusal) = self.propose(Command::Batch(commands)).await {
                tracing::warn!(%refusal, "the metadata service refused to commit the fences");
                return None;
            }
        }
        Some(missing)
    }

    /// Fences the dead on external drives, for as long as the incarnation lives. No agent does so as it does on
    /// its own drives, and they have room for few registrants.
    pub async fn fence_on_external_drives(self: Rc<Self>) {
        loop {
            self.sleep(EXTERNAL_DRIVES_POLL).await;
            let due = {
                let map = self.parts.map.borrow();
                let foreign = map
                    .drives
                    .values()
                    .filter(|drive| matches!(drive.home, DriveHome::External { .. }));
                let known = foreign.filter(|drive| self.parts.fabric.knows(drive.id));
                let due = known.filter(|drive| map.fences_due(drive.id).next().is_some());
                due.map(|drive| drive.id).collect::<BTreeSet<_>>()
            };
            if !due.is_empty() {
                self.fence_on(due).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::band::{Band, ChunkAddress, ChunkSize, Geometry};
    use weft_proto::id::{Epoch, LayerId};

    use super::*;

    fn band(id: u64, epoch: u64, drives: [u32; 3]) -> Band {
        let chunk = |drive| ChunkAddress {
            drive: DriveId(drive),
            offset_mib: 1,
        };
        Band {
            id: BandId(id),
            volume: VolumeId(1),
            layer: LayerId(1),
            epoch: Epoch(epoch),
            geometry: Geometry::new(2, 1).expect("a supported geometry"),
            chunk_size: ChunkSize::Mib1,
            window_rows: 64,
            version: 0,
            columns: drives.map(chunk).to_vec(),
        }
    }

    #[test]
    fn a_takeover_needs_the_drives_of_the_epoch_that_it_recovers_and_no_others() {
        let grant = EpochGrant {
            volume: VolumeId(1),
            layer: LayerId(1),
            epoch: Epoch(3),
            recover: Some(Epoch(2)),
            size_bytes: 1 << 20,
            geometry: Geometry::new(2, 1).expect("a supported geometry"),
            root_version: 0,
            root: None,
            bands: vec![band(1, 1, [1, 2, 3]), band(2, 2, [2, 4, 5])],
            ended: Vec::new(),
            from_drives: false,
            is_surrendered: false,
        };
        let check = |offline: &[u32]| check_fenced(&grant, &offline.iter().copied().map(DriveId).collect());
        assert!(check(&[]).is_ok());
        assert!(
            check(&[1, 2]).is_ok(),
            "drives 1 and 2 were lost one after the other"
        );
        let error = check(&[1, 2, 5]).expect_err("two of three drives may still take writes");
        weft_message::assert_says!(error, "d2, d5$");
    }
}
