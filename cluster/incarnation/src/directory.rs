//! The engine's view of the metadata service. Asks until a leader responds; a lost reply is asked for again with the
//! same content, and the service recognises it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use weft_proto::band::{Band, BandPurpose, ChunkSize, Replacement, RootUpdate, Tier};
use weft_proto::id::{BandId, DriveId, Epoch, StripeNumber, VolumeId};
use weft_state::Command;
use weft_state::admission::SpaceCommand;
use weft_state::command::BandRequest;
use weft_state::command::{DriveCommand, Refusal, ReplacementRequest, Reply};
use weft_volume::seams::{Directory, DirectoryError, Env, Timestamp};

use crate::batching::Batcher;
use crate::fabric::Fabric;
use crate::marks::note_grant;
use crate::metadata::{Metadata, MetadataError, RETRY, insist};
use crate::scan_sets;
use crate::time::sleep;

/// How long an owner waits for its registrations before it takes narrower bands, and for how long it then takes
/// them at once: a drive in service may be out of this node's reach. Guessed.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);
const NO_WAIT_PERIOD: Duration = Duration::from_secs(10);
/// The same for a drive's next scan set, which takes two commands and two writes.
const SCAN_SET_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for open zones before it takes narrower bands. A root or a rebuild closes some sooner.
const ZONES_TIMEOUT: Duration = Duration::from_secs(3);

/// See the module.
pub struct RaftDirectory {
    metadata: Rc<dyn Metadata>,
    env: Rc<dyn Env>,
    /// Until when narrower bands are taken at once.
    no_wait_until: Rc<Cell<Option<Timestamp>>>,
    /// The drives on which grants are noted before the engine gets them.
    fabric: Option<Rc<Fabric>>,
    batcher: Option<Rc<Batcher>>,
}

impl RaftDirectory {
    /// A directory over `metadata`.
    #[must_use]
    pub fn new(metadata: Rc<dyn Metadata>, env: Rc<dyn Env>) -> Self {
        Self {
            metadata,
            env,
            no_wait_until: Rc::default(),
            fabric: None,
            batcher: None,
        }
    }

    /// Has every grant noted on the drives of `fabric`.
    pub(crate) fn with_marks(self, fabric: Rc<Fabric>) -> Self {
        Self {
            fabric: Some(fabric),
            ..self
        }
    }

    /// Has commands share log entries with those of other volumes.
    pub(crate) fn with_batcher(self, batcher: Rc<Batcher>) -> Self {
        Self {
            batcher: Some(batcher),
            ..self
        }
    }

    fn grant_in(
        &self,
        tier: Tier,
        volume: VolumeId,
        epoch: Epoch,
        chunk_size: ChunkSize,
        count: u32,
        purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        let metadata = Rc::clone(&self.metadata);
        let env = Rc::clone(&self.env);
        let no_wait_until = Rc::clone(&self.no_wait_until);
        let fabric = self.fabric.clone();
        let mut request = BandRequest {
            volume,
            epoch,
            request: self.env.random_u64(),
            purpose,
            tier,
            chunk_size,
            count,
            patient: true,
        };
        async move {
            let asked = env.now();
            let mut skips_waiting = false;
            loop {
                request.patient = !std::mem::take(&mut skips_waiting) && no_wait_until.get().is_none_or(|until| env.now() >= until);
                match metadata.grant_bands(request).await {
                    Ok(bands) => {
                        if let Some(fabric) = &fabric {
                            join_all(bands.iter().map(|band| note_band(fabric, band))).await;
                        }
                        return Ok(bands);
                    }
                    Err(MetadataError::Refused(refusal @ Refusal::AwaitsRegistration { .. })) => {
                        if env.now() >= asked.after(REGISTRATION_TIMEOUT) {
                            tracing::warn!(
                                %volume, %refusal,
                                "timed out waiting for drive registrations; accepting narrower bands"
                            );
                            no_wait_until.set(Some(env.now().after(NO_WAIT_PERIOD)));
                        } else {
                            sleep(&*env, RETRY).await;
                        }
                    }
                    Err(MetadataError::Refused(Refusal::RegisterFirst { drives, are_needed })) => {
                        fabric
                            .iter()
                            .for_each(|fabric| fabric.want(drives.iter().copied()));
                        if !are_needed {
                            // Only for the next attempt: later bands may be narrower without these drives.
                            skips_waiting = true;
                        } else if env.now() < asked.after(REGISTRATION_TIMEOUT) {
                            sleep(&*env, RETRY).await;
                        } else if request.patient {
                            no_wait_until.set(Some(env.now().after(NO_WAIT_PERIOD)));
                        } else {
                            return Err(DirectoryError::Unavailable);
                        }
                    }
                    Err(MetadataError::Refused(Refusal::AwaitsScanSet { drive, needed_mib })) => {
                        if request.patient && env.now() >= asked.after(SCAN_SET_TIMEOUT) {
                            tracing::warn!(%volume, %drive, "the drive's scan set is not renewed; avoiding the drive");
                            no_wait_until.set(Some(env.now().after(REGISTRATION_TIMEOUT)));
                        }
                        scan_sets::request(&*env, &*metadata, drive, needed_mib, asked).await;
                    }
                    Err(MetadataError::Refused(Refusal::AwaitsZones(_))) => {
                        if env.now() < asked.after(ZONES_TIMEOUT) {
                            sleep(&*env, RETRY).await;
                        } else if request.patient {
                            // Only for the next attempt, which takes a narrower band if there is one.
                            skips_waiting = true;
                        } else if purpose == BandPurpose::Relocation {
                            return Err(DirectoryError::NoSpace);
                        } else {
                            return Err(DirectoryError::Unavailable);
                        }
                    }
                    // The state moved on between the proposal and its commit.
                    Err(MetadataError::Refused(Refusal::ProposalConflict { .. })) => {
                        sleep(&*env, RETRY).await;
                    }
                    Err(MetadataError::Refused(refusal)) => return Err(directory_error(refusal)),
                    Err(error) => {
                        tracing::debug!(%error, "band request failed; retrying");
                        sleep(&*env, RETRY).await;
                    }
                }
            }
        }
        .boxed_local()
    }

    fn propose(&self, command: Command) -> impl Future<Output = Result<Reply, DirectoryError>> + use<> {
        let reply = self.ask(command);
        async move { reply.await.map_err(directory_error) }
    }

    fn ask(&self, command: Command) -> impl Future<Output = Result<Reply, Refusal>> + use<> {
        let metadata = Rc::clone(&self.metadata);
        let env = Rc::clone(&self.env);
        let batcher = self.batcher.clone();
        let propose = move || match &batcher {
            Some(batcher) => batcher.propose(command.clone()),
            None => metadata.propose(command.clone()),
        };
        async move { insist(&*env, propose).await }
    }
}

impl Directory for RaftDirectory {
    fn grant_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        chunk_size: ChunkSize,
        count: u32,
        purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        self.grant_in(Tier::Capacity, volume, epoch, chunk_size, count, purpose)
    }

    fn grant_fast_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        chunk_size: ChunkSize,
        count: u32,
        purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        self.grant_in(Tier::Fast, volume, epoch, chunk_size, count, purpose)
    }

    fn release_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        let reply = self.ask(SpaceCommand::ReleaseBands { volume, epoch, bands }.into());
        async move { reply.await.map(drop).map_err(directory_error) }.boxed_local()
    }

    fn awaited_band(
        &self,
        volume: VolumeId,
        unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, Option<BandId>> {
        let unread = unread.into_iter().collect();
        let reply = self.ask(Command::Drive(DriveCommand::CheckRecovery { volume, unread }));
        async move {
            match reply.await {
                Ok(Reply::AwaitedBand(band)) => band,
                _ => None,
            }
        }
        .boxed_local()
    }

    fn rebuild_waits(
        &self,
        volume: VolumeId,
        band: BandId,
        unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, bool> {
        let unread = unread.into_iter().collect();
        let reply = self.ask(Command::Drive(DriveCommand::CheckRebuild {
            volume,
            band,
            unread,
        }));
        async move { matches!(reply.await, Ok(Reply::AwaitedBand(Some(_)))) }.boxed_local()
    }

    fn publish_root(&self, update: RootUpdate) -> LocalBoxFuture<'static, Result<u64, DirectoryError>> {
        let reply = self.propose(Command::PublishRoot { update });
        async move { root_version(reply.await?) }.boxed_local()
    }

    fn finish_takeover(
        &self,
        update: RootUpdate,
        recovered: Option<Epoch>,
        ended_at: StripeNumber,
    ) -> LocalBoxFuture<'static, Result<u64, DirectoryError>> {
        let reply = self.propose(Command::FinishTakeover {
            update,
            recovered,
            ended_at,
        });
        async move { root_version(reply.await?) }.boxed_local()
    }

    fn bands(&self, volume: VolumeId) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        let metadata = Rc::clone(&self.metadata);
        let env = Rc::clone(&self.env);
        async move {
            let bands = insist(&*env, || metadata.bands(volume)).await;
            bands
                .map_err(directory_error)?
                .ok_or(DirectoryError::NoSuchVolume)
        }
        .boxed_local()
    }

    fn grant_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        band: BandId,
        column: u8,
        version: u64,
    ) -> LocalBoxFuture<'static, Result<Replacement, DirectoryError>> {
        let metadata = Rc::clone(&self.metadata);
        let env = Rc::clone(&self.env);
        let request = ReplacementRequest {
            volume,
            epoch,
            request: self.env.random_u64(),
            band,
            column,
            version,
        };
        let fabric = self.fabric.clone();
        async move {
            let asked = env.now();
            loop {
                match insist(&*env, || metadata.grant_replacement(request)).await {
                    Ok(replacement) => {
                        if let Some(fabric) = &fabric {
                            note_grant(fabric, replacement.serial, &[replacement.chunk.drive], 1).await;
                        }
                        return Ok(replacement);
                    }
                    Err(Refusal::RegisterFirst { drives, .. })
                        if env.now() < asked.after(REGISTRATION_TIMEOUT) =>
                    {
                        fabric
                            .iter()
                            .for_each(|fabric| fabric.want(drives.iter().copied()));
                        sleep(&*env, RETRY).await;
                    }
                    Err(Refusal::AwaitsScanSet { drive, needed_mib })
                        if env.now() < asked.after(REGISTRATION_TIMEOUT) =>
                    {
                        scan_sets::request(&*env, &*metadata, drive, needed_mib, asked).await;
                    }
                    Err(
                        Refusal::RegisterFirst { .. }
                        | Refusal::AwaitsScanSet { .. }
                        | Refusal::AwaitsZones(_),
                    ) => {
                        return Err(DirectoryError::Unavailable);
                    }
                    // The state moved on between the proposal and its commit.
                    Err(Refusal::ProposalConflict { .. }) => sleep(&*env, RETRY).await,
                    Err(refusal) => return Err(replacement_error(band, refusal)),
                }
            }
        }
        .boxed_local()
    }

    fn install_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        drained: bool,
    ) -> LocalBoxFuture<'static, Result<Band, DirectoryError>> {
        let reply = self.ask(Command::InstallReplacement {
            volume,
            epoch,
            replacement,
            drained,
        });
        async move {
            match reply.await {
                Ok(Reply::Band(band)) => Ok(band),
                Ok(other) => {
                    tracing::error!(?other, "unexpected metadata reply to installing a rebuilt column");
                    Err(DirectoryError::Unavailable)
                }
                Err(refusal) => Err(replacement_error(replacement.band, refusal)),
            }
        }
        .boxed_local()
    }

    fn return_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        drained: bool,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        let reply = self.propose(Command::ReturnReplacement {
            volume,
            epoch,
            replacement,
            drained,
        });
        async move { reply.await.map(drop) }.boxed_local()
    }

    fn return_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        let reply = self.propose(Command::ReturnBands { volume, epoch, bands });
        async move { reply.await.map(drop) }.boxed_local()
    }
}

/// Notes a band on its drives, of which m + 1 are enough to survive the failures that its data survives.
async fn note_band(fabric: &Rc<Fabric>, band: &Band) {
    let drives: Vec<_> = band.columns.iter().map(|chunk| chunk.drive).collect();
    note_grant(fabric, band.id.0, &drives, usize::from(band.geometry.m) + 1).await;
}

fn root_version(reply: Reply) -> Result<u64, DirectoryError> {
    match reply {
        Reply::Root { version } => Ok(version),
        other => {
            tracing::error!(?other, "unexpected metadata reply to a root update");
            Err(DirectoryError::Unavailable)
        }
    }
}

/// What a refusal means to the rebuild of a column of `band`.
fn replacement_error(band: BandId, refusal: Refusal) -> DirectoryError {
    match refusal {
        Refusal::BandConflict { .. } | Refusal::NoSuchBand(_) | Refusal::NoSuchReplacement { .. } => {
            DirectoryError::BandChanged { band }
        }
        other => directory_error(other),
    }
}

/// What a refusal means to an engine. One place; a refusal that only operators can get is unexpected here.
fn directory_error(refusal: Refusal) -> DirectoryError {
    match refusal {
        Refusal::Stale { epoch, current } => DirectoryError::Stale { epoch, current },
        Refusal::RootConflict { expected, current } => DirectoryError::RootConflict { expected, current },
        Refusal::NoSpace { .. } => DirectoryError::NoSpace,
        Refusal::TooFewDomains {
            available, needed, ..
        } => DirectoryError::TooFewDomains { available, needed },
        Refusal::NoSuchVolume(_) => DirectoryError::NoSuchVolume,
        other => {
            tracing::warn!(
                %other,
                "the metadata service unexpectedly refused a command from a volume engine"
            );
            DirectoryError::Unavailable
        }
    }
}
