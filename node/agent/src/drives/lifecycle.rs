//! The data plane's drive handling: puts local drives into service, fences dead incarnations on them, and reports
//! their failures.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use tokio::sync::watch;
use weft_block::drive::Health;
use weft_block::label::Overwrite;
use weft_client::view;
use weft_incarnation::local_drive::{self, LocalReach};
use weft_incarnation::reach::ReservationKey;
use weft_metadata::client::ClientError;
use weft_proto::id::DriveId;
use weft_proto::nvme::reservation::PersistChange;
use weft_proto::units::{MIB, format_bytes};
use weft_state::command::DriveCommand;
use weft_state::map::{ClusterMap, Drive, DriveHome, DriveState};
use weft_state::{Command, Feature};
use weft_target::reservation::ReservedNamespace;

use super::claims::{ServedElsewhere, describe_home, discard_table};
use super::local::{LocalDrive, short_name};
use super::locations::Locations;
use super::persisted_drives;
use crate::data::DataPlane;

/// First and longest pause before a fence that failed, or was not committed, is tried again.
const FENCE_RETRY_MIN: Duration = Duration::from_millis(100);
const FENCE_RETRY_MAX: Duration = Duration::from_secs(5);

/// A local drive that is in service.
pub(crate) struct ActiveDrive {
    pub(super) drive: Rc<LocalDrive>,
    namespace: ReservedNamespace,
}

/// A local drive that has failed and was closed.
pub(crate) struct FailedDrive {
    path: PathBuf,
    /// The drive's name in metrics.
    name: String,
}

impl DataPlane {
    /// Whether the drive at `path` is in service.
    pub(crate) fn serves_drive(&self, path: &Path) -> bool {
        self.drive_at(path).is_some()
    }

    /// Returns the drive that is in service at `path`.
    pub(super) fn drive_at(&self, path: &Path) -> Option<DriveId> {
        let local = self.local.borrow();
        let mut drives = local.iter();
        drives.find_map(|(id, local)| (local.drive.path == path && !local.drive.is_gone()).then_some(*id))
    }

    /// Marks offline the local drives that the map expects but that are not in service, so that no space is allocated
    /// on them and the operator sees it.
    pub(crate) async fn report_absent_drives(&self) {
        let map = self.map.borrow().clone();
        let absent = view::drives(&map).filter(|drive| {
            drive.home == DriveHome::Node(self.node)
                && drive.state == DriveState::Online
                && !self.local.borrow().contains_key(&drive.id)
                // This map may not show yet that a replaced drive has been marked failed.
                && !self.missing.borrow().contains(&drive.id)
        });
        for drive in absent {
            tracing::error!(drive = drive.name, "local drive is missing; marking it offline");
            self.missing.borrow_mut().insert(drive.id);
            self.set_drive_state(drive.id, DriveState::Offline).await;
        }
    }

    /// Marks failed the drive that `successor`, a blank device or a new drive, has replaced at its path. The old drive is
    /// then rebuilt without the wait for its return. It goes online again if its label turns up.
    async fn report_replaced_by(&self, successor: &LocalDrive) {
        let locations = Locations::load(&self.data_dir).await;
        let map = self.map.borrow().clone();
        for drive in locations.expected_at(&map, self.node, &successor.path) {
            let is_this = |open: &Rc<LocalDrive>| open.uuid() == Some(drive.uuid);
            if self.open_drives.borrow().iter().any(is_this) {
                continue;
            }
            tracing::error!(
                drive = drive.name,
                path = %successor.path.display(),
                "drive was replaced by another device at its path; marking it failed"
            );
            self.missing.borrow_mut().insert(drive.id);
            let failed = FailedDrive {
                path: successor.path.clone(),
                name: successor.name.clone(),
            };
            self.report_failed(drive.id, failed).await;
        }
    }

    async fn report_failed(&self, drive: DriveId, failed: FailedDrive) {
        self.failed.borrow_mut().insert(drive, failed);
        self.set_drive_state(drive, DriveState::Failed).await;
        // The drive may have been added again before the failure was committed.
        if self.local.borrow().contains_key(&drive) {
            self.set_drive_state(drive, DriveState::Online).await;
        }
    }

    /// Puts a local drive into service. On failure, logs the reason and closes the drive; the other drives serve
    /// without it.
    pub(crate) async fn add_local_or_skip(self: &Rc<Self>, drive: Rc<LocalDrive>) {
        let Err(error) = self.add_local(drive.clone(), Overwrite::Refused).await else {
            return;
        };
        tracing::error!(drive = %drive.path.display(), "drive left out: {error:#}");
        // Its former node may have been stopped a moment ago, or be starting.
        if let Some(ServedElsewhere { drive: id, .. }) = error.downcast_ref() {
            self.upkeep.left_out.insert(&drive.path, None, &error);
            tokio::task::spawn_local(self.clone().await_release(Rc::downgrade(&drive), *id));
            return;
        }
        self.close(&drive);
        let known = {
            let map = self.map.borrow();
            let is_this = |known: &&Drive| Some(known.uuid) == drive.uuid();
            let known = map.drives.values().rfind(is_this);
            known.map(|known| (known.id, known.state))
        };
        if let Some((_, DriveState::Removed)) = known {
            return self.clone().forget(drive.path.clone()).await;
        }
        weft_block::metrics::not_opened(&drive.name);
        if known.is_none() && drive.is_blank().await {
            return self.report_replaced_by(&drive).await;
        }
        let locations = Locations::load(&self.data_dir).await;
        let map = self.map.borrow().clone();
        let expected = locations.expected_at(&map, self.node, &drive.path);
        let is_unserved = |id: &DriveId| {
            let is_open = |open: &Rc<LocalDrive>| open.uuid() == Some(map.drives[id].uuid);
            map.drives[id].home == DriveHome::Node(self.node)
                && !self.open_drives.borrow().iter().any(is_open)
        };
        let own = known.map(|(id, _)| id).filter(is_unserved);
        let missing = own.or(expected.iter().map(|drive| drive.id).find(is_unserved));
        self.upkeep.left_out.insert(&drive.path, missing, &error);
        if let Some(id) = own {
            let (path, name) = (drive.path.clone(), drive.name.clone());
            self.failed.borrow_mut().insert(id, FailedDrive { path, name });
        }
    }

    pub(super) fn close(&self, drive: &Rc<LocalDrive>) {
        let mut open_drives = self.open_drives.borrow_mut();
        open_drives.retain(|open| !Rc::ptr_eq(open, drive));
    }

    /// Takes a drive out of service and closes it if it is local, so that it can be pulled or added again.
    fn release(&self, drive: DriveId) -> Option<Rc<LocalDrive>> {
        self.remove_from_shards(drive);
        let ActiveDrive { drive: released, .. } = self.local.borrow_mut().remove(&drive)?;
        self.close(&released);
        Some(released)
    }

    /// Drops a removed drive from the persisted list. The device may have another use by the next start.
    async fn forget(self: Rc<Self>, path: PathBuf) {
        let state_file = self.data_dir.join(persisted_drives::FILE);
        let removed = tokio::task::spawn_blocking(move || persisted_drives::forget(&state_file, &path)).await;
        if let Ok(Err(error)) = removed {
            tracing::error!(
                "cannot persist the drive's removal; it will be opened again at the next start: {error:#}"
            );
        }
    }

    /// Puts a labelled local drive into service, also one that was moved here. `overwrite` forces the use of an outdated
    /// copy of another node's drive.
    ///
    /// # Errors
    /// The drive has no valid label, holds foreign data, is not in the cluster map or is a copy, or its reservations
    /// cannot be read.
    pub(crate) async fn add_local(
        self: &Rc<Self>,
        local: Rc<LocalDrive>,
        overwrite: Overwrite,
    ) -> anyhow::Result<()> {
        let uuid = local.expect_label()?;
        let map = self.map.borrow().clone();
        let known = map
            .drives
            .values()
            .find(|drive| drive.uuid == uuid && drive.state != DriveState::Removed);
        let known = known
            .with_context(|| {
                format!(
                    "its label {uuid} matches no drive of this cluster; add it with `weft drive add --path`"
                )
            })?
            .clone();
        local.expect_unique_label(&self.open_drives)?;
        local.expect_level(map.level)?;
        local.expect_no_foreign_data().map_err(|error| {
            anyhow!(
                "it has a label of drive {}, but {error}; if that is not needed, `weft drive add --path … \
                 --force` overwrites it and repairs the drive",
                known.name
            )
        })?;
        let needed = (u64::from(known.end_mib) + 1) * MIB;
        ensure!(
            local.bytes() >= needed,
            "it is drive {} from before that grew; extend it to {} again",
            known.name,
            format_bytes(needed)
        );
        let reservations = self.data_dir.join("reservations");
        std::fs::create_dir_all(&reservations)
            .with_context(|| format!("create {}", reservations.display()))?;
        let file = reservations.join(format!("{uuid}.reservations"));
        local.is_chosen.set(true);
        let claimed = self.claim(&local, known.id, &file, overwrite).await;
        let map = claimed.inspect_err(|_| local.is_chosen.set(false))?;
        let served = self.serve_local(&local, &known, &map, file).await;
        if served.is_err()
            && map.supports(Feature::DriveClaims)
            && !self.local.borrow().contains_key(&known.id)
        {
            self.missing.borrow_mut().insert(known.id);
            self.set_drive_state(known.id, DriveState::Offline).await;
        }
        served
    }

    /// Establishes the reservation of a drive that has been claimed, fences dead incarnations, and presents it. `file`
    /// holds its reservations.
    async fn serve_local(
        self: &Rc<Self>,
        local: &Rc<LocalDrive>,
        known: &Drive,
        map: &ClusterMap,
        file: PathBuf,
    ) -> anyhow::Result<()> {
        let uuid = known.uuid;
        if local.former_id().is_some_and(|former| former != known.id) {
            // The drive was removed and added again under a new ID. Discard its old registrations: the cluster no
            // longer tracks which of them are dead and have to be fenced.
            discard_table(&file)?;
        }
        let namespace = ReservedNamespace::open(local.device(), uuid.0, Some(file))?;
        // Other agents release quarantined chunks on the strength of this.
        namespace.set_single_path();
        tokio::task::spawn_local(namespace.finish_dropped());
        local_drive::restore_registrations(&namespace, &self.cluster, map, known.id)
            .await
            .context("restore the registrations")?;
        local_drive::enforce(&namespace, &self.cluster, PersistChange::Set)
            .await
            .context("establish the reservation")?;
        // The label gets its ID afterwards, so a crash in between repeats this step.
        if local.former_id() != Some(known.id) {
            self.report_replaced_by(local).await;
        }
        Locations::record(&self.data_dir, &local.path, uuid).await;
        local.persist_id(known.id, self.node).await?;
        let label = local.label.borrow().clone()?.label;
        // An older version of a drive that has grown: its last copy lies among the chunks.
        if label.chunks_end_mib < known.end_mib {
            local.grow(Overwrite::Forced).await?;
        }
        let marks = self.check_write_mark(known.id, local).await;
        let identity = self.fabric.identity();
        let transport = Rc::new(LocalReach {
            namespace: namespace.clone(),
            host: identity.host_id,
        });
        let in_service = ActiveDrive {
            drive: local.clone(),
            namespace: namespace.clone(),
        };
        self.local.borrow_mut().insert(known.id, in_service);
        self.remove_from_shards(known.id);
        let (id, confirmation) = (known.id, self.fabric.add(known.id, transport));
        let map = self.map.borrow().clone();
        if !self.fence_local(id, &map).await {
            tokio::task::spawn_local(self.clone().fence_with_retry(id, map));
        }
        self.shard.presenter.add_drive(id, uuid, &namespace)?;
        // It may have been taken out of service meanwhile.
        for other in self
            .shards
            .others()
            .iter()
            .filter(|_| self.local.borrow().contains_key(&id))
        {
            let (drive, reservations, confirmation) =
                (local.drive.share(), namespace.share(), confirmation.clone());
            other.send(move |shard| {
                let namespace = shard.add_local(id, drive, reservations, confirmation);
                if let Err(error) = shard.presenter.add_drive(id, uuid, &namespace) {
                    tracing::error!(drive = %id, %error, "cannot present the drive on a data thread");
                }
            });
        }
        // This agent's map may not show the drive as failed or offline yet.
        let had_failed = self.failed.borrow_mut().remove(&known.id).is_some();
        let was_missing = self.missing.borrow_mut().remove(&known.id);
        if had_failed || was_missing || known.state != DriveState::Online {
            self.set_drive_state(known.id, DriveState::Online).await;
        }
        let failed = FailedDrive {
            path: local.path.clone(),
            name: local.name.clone(),
        };
        self.upkeep.left_out.remove(&local.path);
        self.keep_local(known.id, local, marks);
        tokio::task::spawn_local(self.clone().watch_health(known.id, failed, local.drive.health()));
        Ok(())
    }

    /// Starts fencing dead incarnations on all local drives.
    pub(crate) fn fence_dead(self: &Rc<Self>, map: &Arc<ClusterMap>) {
        let local = self.local.borrow();
        for drive in local
            .keys()
            .filter(|drive| map.fences_due(**drive).next().is_some())
        {
            tokio::task::spawn_local(self.clone().fence_with_retry(*drive, map.clone()));
        }
    }

    /// Repeats [`Self::fence_local`] until it succeeds or the map changes, which starts another such task.
    async fn fence_with_retry(self: Rc<Self>, drive: DriveId, map: Arc<ClusterMap>) {
        let mut pause = FENCE_RETRY_MIN;
        while !self.fence_local(drive, &map).await {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(FENCE_RETRY_MAX);
            if !Arc::ptr_eq(&self.map.borrow(), &map) {
                return;
            }
        }
    }

    /// Fences dead incarnations on a local drive and commits that to the metadata, which frees their chunks. Returns
    /// whether nothing is left to do.
    async fn fence_local(&self, drive: DriveId, map: &ClusterMap) -> bool {
        let known = self
            .local
            .borrow()
            .get(&drive)
            .map(|local| local.namespace.clone());
        let Some(namespace) = known else { return true };
        let mut is_done = true;
        let mut commands = Vec::new();
        for dead in map.fences_due(drive) {
            match local_drive::fence_dead(&namespace, &self.cluster, ReservationKey(dead.key)).await {
                Ok(()) => commands.push(Command::RecordFenced {
                    incarnation: dead.id,
                    drives: BTreeSet::from([drive]),
                }),
                Err(error) => {
                    is_done = false;
                    tracing::error!(
                        %drive,
                        dead = %dead.id,
                        %error,
                        "cannot fence a dead incarnation on the drive; its chunks stay allocated until a retry succeeds"
                    )
                }
            }
        }
        if !commands.is_empty()
            && let Err(error) = self.client.propose(Command::Batch(commands)).await
        {
            tracing::warn!(
                %drive,
                %error,
                "cannot commit the drive's fences; will retry"
            );
            return false;
        }
        is_done
    }

    /// Commits the state of a local drive. From level 3 on that has no effect on a drive that another node serves by now.
    pub(super) async fn set_drive_state(&self, drive: DriveId, state: DriveState) {
        let (from, by) = (self.node, self.fabric.identity().incarnation);
        let failed = state == DriveState::Failed;
        let command = match state {
            _ if !self.map.borrow().supports(Feature::DriveClaims) => Command::SetDriveState { drive, state },
            DriveState::Online => Command::Drive(DriveCommand::Claim { drive, from, by }),
            _ => Command::Drive(DriveCommand::Release { drive, failed, by }),
        };
        loop {
            match self.client.propose(command.clone()).await {
                Ok(_) => return,
                Err(ClientError::Refused(refusal)) => {
                    tracing::warn!(
                        %drive,
                        %refusal,
                        "metadata service refused the drive's new state; the previous state stays"
                    );
                    return;
                }
                Err(error) => {
                    tracing::warn!(%drive, %error, "cannot commit the drive's new state; will retry");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Takes a local drive out of service when it fails. Holds no reference to the drive, and returns when it is
    /// closed.
    async fn watch_health(
        self: Rc<Self>,
        drive: DriveId,
        failed: FailedDrive,
        mut health: watch::Receiver<Health>,
    ) {
        let gone = health
            .wait_for(|health| matches!(health, Health::Gone(_)))
            .await
            .map(|health| *health);
        if let Ok(Health::Gone(reason)) = gone {
            tracing::error!(
                %drive,
                path = %failed.path.display(),
                %reason,
                "drive failed and is out of service; replace it"
            );
            self.release(drive);
            self.report_failed(drive, failed).await;
        }
    }

    /// Stops serving or expecting a drive that is on another server.
    fn disown(self: &Rc<Self>, map: &ClusterMap, drive: &Drive) {
        if self.local.borrow().contains_key(&drive.id) {
            tracing::error!(
                drive = drive.name,
                home = describe_home(map, drive),
                "another node serves a copy of this drive; closing it here"
            );
            self.release(drive.id);
        }
        let was_missing = self.missing.borrow_mut().remove(&drive.id);
        let failed = self.failed.borrow_mut().remove(&drive.id);
        if was_missing || failed.is_some() {
            let (this, uuid) = (self.clone(), drive.uuid);
            tokio::task::spawn_local(async move {
                let locations = Locations::load(&this.data_dir).await;
                // Another device may be at that path, in service or not.
                if let Some(path) = locations.path_of(uuid).filter(|path| !path.exists()) {
                    let name = failed.map_or_else(|| short_name(path), |failed| failed.name);
                    weft_block::metrics::taken_out(&name);
                    this.forget(path.to_owned()).await;
                }
            });
        }
    }

    /// Connects to remote and external drives at their current addresses, and drops the drives that were removed.
    pub(crate) fn follow_drives(self: &Rc<Self>, map: &ClusterMap) {
        for drive in view::drives(map) {
            let mut announced = self.upkeep.announced_end_mib.borrow_mut();
            announced.entry(drive.id).or_insert(drive.end_mib);
            if drive.home != DriveHome::Node(self.node) {
                self.disown(map, drive);
                self.follow_remote(map, drive);
            } else if self.remote.borrow().contains_key(&drive.id) {
                // It has moved here, and is about to be served.
                self.remove_from_shards(drive.id);
            }
        }
        let present: BTreeSet<DriveId> = view::drives(map).map(|drive| drive.id).collect();
        for drive in self.fabric.known().difference(&present) {
            if let Some(removed) = self.release(*drive) {
                tokio::task::spawn_local(self.clone().forget(removed.path.clone()));
            }
        }
        let mut failed = self.failed.borrow_mut();
        for (_, FailedDrive { path, name }) in failed.extract_if(.., |drive, _| !present.contains(drive)) {
            // A replacement drive may be open at the same path by now.
            if self.open_drives.borrow().iter().all(|open| open.path != path) {
                weft_block::metrics::taken_out(&name);
                tokio::task::spawn_local(self.clone().forget(path));
            }
        }
    }
}
