//! Puts local drives into service, and takes them out when they fail, move away or are removed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use tokio::sync::watch;
use weft_block::drive::{Health, names};
use weft_block::label::Overwrite;
use weft_client::view;
use weft_common::supervisor;
use weft_incarnation::local_drive::{self, LocalTransport};
use weft_incarnation::write_marks::HangWatch;
use weft_proto::id::DriveId;
use weft_proto::nvme::reservation::PersistChange;
use weft_proto::units::{MIB, format_bytes};
use weft_state::map::{ClusterMap, Drive, DriveHome, DriveState};
use weft_state::report::AgentReport;
use weft_target::reservation::ReservedNamespace;
use weft_target::reservation::file::ReservationFileError;
use weft_volume::seams::Lease as _;

use super::claims::{ServedElsewhere, claim, describe_home, discard_table, expect_original, is_outdated};
use super::daily_writes::DailyWrites;
use super::growth::{Growable, grow};
use super::left_out::LeftOut;
use super::local::{LocalDrive, OpenDrives, Retry, short_name};
use super::local_fence::LocalFences;
use super::locations::Locations;
use super::luns::Holder;
use super::records::DriveRecords;
use super::remote::RemoteDrives;
use super::smart::SmartWarnings;
use super::{persisted_drives, upkeep};
use crate::data::shards::DataThreads;

/// How often the map is polled while a drive waits for its former node to release it. The interval is longer than that of
/// the lease checks, so each poll finds a new confirmation if the original drive still serves.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A local drive that has failed and was closed.
struct FailedDrive {
    path: PathBuf,
    /// The drive's name in metrics.
    name: String,
}

/// This server's drives, and which of them are in service.
pub(crate) struct LocalDrives {
    records: Rc<DriveRecords>,
    threads: DataThreads,
    /// The remote drives. A drive that moves to this server has to be removed from them.
    remote: Rc<RemoteDrives>,
    data_dir: PathBuf,
    open_drives: OpenDrives,
    /// The drives in service.
    active: RefCell<BTreeMap<DriveId, Rc<LocalDrive>>>,
    /// The drives that have failed and are not yet removed from the cluster.
    failed: RefCell<BTreeMap<DriveId, FailedDrive>>,
    /// The drives that were missing at startup and are not yet in service.
    missing: RefCell<BTreeSet<DriveId>>,
    fences: Rc<LocalFences>,
    left_out: Rc<LeftOut>,
    smart: Rc<SmartWarnings>,
    daily_writes: Rc<DailyWrites>,
}

impl LocalDrives {
    /// Puts the drives that are open into service, and reports those that are missing.
    pub(super) async fn start(
        records: Rc<DriveRecords>,
        threads: DataThreads,
        remote: Rc<RemoteDrives>,
        data_dir: PathBuf,
        open_drives: OpenDrives,
    ) -> Rc<Self> {
        let open = open_drives.borrow().clone();
        let drives = Rc::new(Self {
            fences: LocalFences::new(records.clone()),
            records,
            threads,
            remote,
            data_dir,
            open_drives,
            active: RefCell::default(),
            failed: RefCell::default(),
            missing: RefCell::default(),
            left_out: Rc::default(),
            smart: Rc::default(),
            daily_writes: Rc::default(),
        });
        for drive in open {
            drives.add_local_or_skip(drive).await;
        }
        drives.report_absent_drives().await;
        drives
    }

    pub(super) fn left_out(&self) -> &LeftOut {
        &self.left_out
    }

    /// Whether `drive` is in service on this server.
    pub(super) fn is_active(&self, drive: DriveId) -> bool {
        self.active.borrow().contains_key(&drive)
    }

    /// Whether `drive` is in service, and deallocates its freed space.
    pub(super) fn deallocates(&self, drive: DriveId) -> bool {
        self.active
            .borrow()
            .get(&drive)
            .is_some_and(|local| local.deallocates)
    }

    /// Returns the open drives that are in service.
    pub(super) fn in_service(&self) -> Vec<Rc<LocalDrive>> {
        let mut open = self.open_drives.borrow().clone();
        open.retain(|drive| self.serves_drive(&drive.path));
        open
    }

    /// Starts fencing the incarnations that `map` shows as dead.
    pub(crate) fn fence_dead(&self, map: &Arc<ClusterMap>) {
        self.fences.fence_dead(map);
    }

    /// Extends drive `id` if it is in service and its device has grown.
    pub(super) async fn grow(&self, id: DriveId, overwrite: Overwrite) -> anyhow::Result<()> {
        let Some(local) = self.active.borrow().get(&id).cloned() else {
            return Ok(());
        };
        if local.drive.refresh_size() {
            self.threads
                .on_each(move |shard| shard.presenter.drive_resized(id));
        }
        grow(&self.records, id, Growable::Local(&local), overwrite).await
    }

    /// Adds the refused devices and the SMART warnings to `report`.
    pub(super) fn report(&self, report: &mut AgentReport) {
        let map = self.records.map();
        let is_expected = |drive: &Drive| {
            drive.home == DriveHome::Node(self.records.node) && drive.state != DriveState::Removed
        };
        let is_missing = |id| !self.is_active(id) && map.drives.get(&id).is_some_and(is_expected);
        report.drives.left_out = self.left_out.current(is_missing);
        report.drives.smart_warnings = self.smart.current();
        let active = self.active.borrow();
        let refused = active
            .iter()
            .filter_map(|(id, local)| Some((*id, local.refused_media.borrow().clone()?)));
        report.drives.refused_media = refused.collect();
        let neighbour = |(id, local): (&DriveId, &Rc<LocalDrive>)| {
            let mut others = active.iter().filter(|(other, _)| *other != id);
            let (other, _) =
                others.find(|(_, other)| local.drive.disk_shared_with(&other.drive).is_some())?;
            Some((*id, *other))
        };
        report.drives.on_one_disk = active.iter().filter_map(neighbour).collect();
        let unreserved = active.iter().filter(|(_, local)| local.lacks_reservation());
        report.drives.unreserved = unreserved.map(|(id, _)| *id).collect();
        let is_hung = |local: &LocalDrive| local.hang_watch.borrow().as_ref().is_some_and(HangWatch::is_hung);
        let hung = active.iter().filter(|(_, local)| is_hung(local));
        report.drives.hung = hung.map(|(id, _)| *id).collect();
        let failed = self.failed.borrow();
        let has_successor = |old: &FailedDrive| active.values().any(|local| local.path == old.path);
        let replaced = failed.iter().filter(|(_, old)| has_successor(old));
        report.drives.replaced = replaced.map(|(id, _)| *id).collect();
        report.drives.written_per_day = self.daily_writes.current();
        report.drives.devices = active
            .iter()
            .map(|(id, local)| (*id, local.device_name.clone()))
            .collect();
    }

    /// Whether the drive at `path` is in service.
    pub(crate) fn serves_drive(&self, path: &Path) -> bool {
        self.drive_at(path).is_some()
    }

    /// Returns the drive that is in service at `path`.
    pub(super) fn drive_at(&self, path: &Path) -> Option<DriveId> {
        let local = self.active.borrow();
        let mut drives = local.iter();
        drives.find_map(|(id, local)| (local.path == path && !local.is_gone()).then_some(*id))
    }

    /// Marks offline the local drives that the map expects but that are not in service, so that no space is allocated on
    /// those drives and the operator sees that they are missing.
    async fn report_absent_drives(&self) {
        let map = self.records.map();
        let absent = view::drives(&map).filter(|drive| {
            drive.home == DriveHome::Node(self.records.node)
                && drive.state == DriveState::Online
                && !self.is_active(drive.id)
                // This map may not show yet that a replaced drive has been marked failed.
                && !self.missing.borrow().contains(&drive.id)
        });
        for drive in absent {
            tracing::error!(drive = drive.name, "local drive is missing; marking it offline");
            self.missing.borrow_mut().insert(drive.id);
            self.records.set_state(drive.id, DriveState::Offline).await;
        }
    }

    /// Marks failed the drive that the new drive `successor` has replaced at the same path. The old drive is then rebuilt
    /// without waiting for its return. A name of the kernel's proves no replacement.
    async fn report_replaced_by(&self, successor: &LocalDrive) {
        if names::is_unstable(&successor.path) {
            return;
        }
        let locations = Locations::load(&self.data_dir).await;
        let map = self.records.map();
        for drive in locations.expected_at(&map, self.records.node, &successor.path) {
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
        self.records.set_state(drive, DriveState::Failed).await;
        // The drive may have been added again before the failure was committed.
        if self.is_active(drive) {
            self.records.set_state(drive, DriveState::Online).await;
        }
    }

    /// Puts a local drive into service. On failure, logs the reason and closes the drive; the other drives keep serving.
    pub(crate) async fn add_local_or_skip(self: &Rc<Self>, drive: Rc<LocalDrive>) {
        let Err(error) = self.add_local(drive.clone(), Overwrite::Refused).await else {
            return;
        };
        tracing::error!(drive = %drive.path.display(), "drive left out: {error:#}");
        // The drive's former node may have been stopped a moment ago, or may be starting.
        if let Some(ServedElsewhere { drive: id, .. }) = error.downcast_ref() {
            self.left_out.insert(&drive.path, None, &error);
            tokio::task::spawn_local(self.clone().await_release(Rc::downgrade(&drive), *id));
            return;
        }
        self.close(&drive);
        let known = {
            let map = self.records.map();
            let is_this = |known: &&Drive| Some(known.uuid) == drive.uuid();
            let known = map.drives.values().rfind(is_this);
            known.map(|known| (known.id, known.state))
        };
        if let Some((_, DriveState::Removed)) = known {
            return self.clone().forget(drive.path.clone()).await;
        }
        weft_block::metrics::not_opened(&drive.name);
        let locations = Locations::load(&self.data_dir).await;
        let map = self.records.map();
        let expected = locations.expected_at(&map, self.records.node, &drive.path);
        let is_unserved = |id: &DriveId| {
            let is_open = |open: &Rc<LocalDrive>| open.uuid() == Some(map.drives[id].uuid);
            map.drives[id].home == DriveHome::Node(self.records.node)
                && !self.open_drives.borrow().iter().any(is_open)
        };
        let own = known.map(|(id, _)| id).filter(is_unserved);
        let missing = own.or(expected.iter().map(|drive| drive.id).find(is_unserved));
        self.left_out.insert(drive.drive.path(), missing, &error);
        if let Some(id) = own {
            let (path, name) = (drive.path.clone(), drive.name.clone());
            self.failed.borrow_mut().insert(id, FailedDrive { path, name });
        }
    }

    /// Puts `local` into service once its former node is down or has released the drive. Closes `local` instead if the
    /// original drive responds, which proves that `local` is a copy.
    async fn await_release(self: Rc<Self>, local: Weak<LocalDrive>, id: DriveId) {
        self.threads.fabric().want([id]);
        let mut confirmed_at = self.threads.fabric().confirmed_at(id);
        let mut confirmations = 0;
        loop {
            tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            // `weft drive add` may have closed the drive in order to reopen it.
            let Some(local) = local.upgrade() else { return };
            let map = self.records.map();
            let is_served = |drive: &Drive| map.is_home_up(drive) && !map.is_movable(drive);
            if !map.drives.get(&id).is_some_and(is_served) {
                return Box::pin(self.add_local_or_skip(local)).await;
            }
            let latest = self.threads.fabric().confirmed_at(id);
            confirmations += u32::from(std::mem::replace(&mut confirmed_at, latest) != latest);
            // The first confirmation may belong to a lease check that was sent before the drive was moved.
            if confirmations >= 2 {
                return self.close(&local);
            }
        }
    }

    fn close(&self, drive: &Rc<LocalDrive>) {
        let mut open_drives = self.open_drives.borrow_mut();
        open_drives.retain(|open| !Rc::ptr_eq(open, drive));
    }

    /// Takes a drive out of service. A local drive is also closed, so that it can be pulled or added again.
    fn release(&self, drive: DriveId) -> Option<Rc<LocalDrive>> {
        self.remote.remove_from_shards(drive);
        self.fences.remove(drive);
        let released = self.active.borrow_mut().remove(&drive)?;
        self.close(&released);
        Some(released)
    }

    /// Drops a removed drive's path from the persisted list, because the device may have another use by the next start.
    pub(super) async fn forget(self: Rc<Self>, path: PathBuf) {
        self.left_out.remove(&path);
        let data_dir = self.data_dir.clone();
        let removed = tokio::task::spawn_blocking(move || persisted_drives::forget(&data_dir, &path)).await;
        if let Ok(Err(error)) = removed {
            tracing::error!(
                "cannot persist the drive's removal; it will be opened again at the next start: {error:#}"
            );
        }
    }

    /// Puts a labelled local drive into service, including a drive that was moved from another server. `overwrite` forces
    /// the use of an outdated copy of another node's drive.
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
        let map = self.records.map();
        local.expect_not_awaited(&map, overwrite == Overwrite::Forced)?;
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
        if map.security.is_open() {
            local.expect_no_secure_label()?;
        }
        if local.was_searched.get() {
            expect_original(&self.records, &local, &known)
                .await
                .inspect_err(|_| local.retry.set(Retry::Elsewhere))?;
        } else if local.may_be_superseded.get() && known.home == DriveHome::Node(self.records.node) {
            let retry = local.retry.replace(Retry::Later);
            ensure!(
                !is_outdated(&self.records, &local, &known).await?,
                "it is an older copy of drive {}; the agent uses it in half a minute, unless the original appears",
                known.name
            );
            local.retry.set(retry);
        }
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
        let claimed = claim(&self.records, &local, known.id, &file, overwrite).await;
        let map = claimed.inspect_err(|_| local.is_chosen.set(false))?;
        let serve = async {
            self.reserve_lun(&local, &known, overwrite).await?;
            self.serve_local(&local, &known, &map, file).await
        };
        let served = serve.await;
        if served.is_err() && !self.is_active(known.id) {
            self.missing.borrow_mut().insert(known.id);
            self.records.set_state(known.id, DriveState::Offline).await;
        }
        served
    }

    /// Reserves `local` if it is a LUN. `known` is the drive's entry in the map from before the claim.
    async fn reserve_lun(
        &self,
        local: &LocalDrive,
        known: &Drive,
        overwrite: Overwrite,
    ) -> anyhow::Result<()> {
        let map = self.records.map();
        let own = view::node_name(&map, self.records.node);
        let former = match known.home {
            DriveHome::Node(node) if overwrite == Overwrite::Forced => Some(view::node_name(&map, node)),
            _ => None,
        };
        let holder = Holder {
            cluster: self.records.cluster.id,
            node: &own,
        };
        local.reserve_lun(holder, former.as_deref()).await
    }

    /// Establishes the reservation of a claimed drive, fences dead incarnations, and presents the drive to other agents.
    /// `file` stores the drive's reservation table.
    async fn serve_local(
        self: &Rc<Self>,
        local: &Rc<LocalDrive>,
        known: &Drive,
        map: &ClusterMap,
        file: PathBuf,
    ) -> anyhow::Result<()> {
        let uuid = known.uuid;
        if local.former_id().is_some_and(|former| former != known.id) {
            // The drive was removed and added again under a new ID. Discard its old registrations: the cluster no longer
            // tracks which registrations are dead and have to be fenced.
            discard_table(&file)?;
        }
        let namespace =
            ReservedNamespace::open(local.drive.yielding_device(), uuid.0, Some(file)).map_err(|error| {
                match error {
                    ReservationFileError::Damaged { .. } => {
                        anyhow!("{error}; stop the agent, move that file away, and start it again")
                    }
                    error => error.into(),
                }
            })?;
        // With a single path, a reconnect waits for the host's earlier writes. Other agents rely on that to release
        // quarantined chunks.
        namespace.set_single_path();
        tokio::task::spawn_local(namespace.finish_dropped());
        local_drive::restore_registrations(&namespace, &self.records.cluster, map, known.id)
            .await
            .context("restore the registrations")?;
        local_drive::enforce(&namespace, &self.records.cluster, PersistChange::Set)
            .await
            .context("establish the reservation")?;
        // The drive ID is written to the label only afterwards, so this step is repeated after a crash in between.
        if local.former_id() != Some(known.id) {
            self.report_replaced_by(local).await;
        }
        Locations::record(&self.data_dir, &local.path, uuid).await;
        local.persist_id(known.id, self.records.node).await?;
        local.ensure_catalog(map).await?;
        let label = local.label.borrow().clone()?.label;
        // The label predates the drive's growth, so the label's last copy lies among the chunks.
        if label.chunks_end_mib < known.end_mib {
            local.grow(Overwrite::Forced).await?;
        }
        let marks = upkeep::check_write_mark(&self.records, known.id, local).await;
        local.hang_watch.replace(Some(marks.watch()));
        let identity = self.records.identity;
        let transport = Rc::new(LocalTransport {
            namespace: namespace.clone(),
            host: identity.host_id,
        });
        let id = known.id;
        self.active.borrow_mut().insert(id, local.clone());
        self.remote.remove_from_shards(id);
        let confirmation = self.threads.fabric().add(id, transport);
        self.fences.add(id, namespace.clone()).await;
        self.threads.first.presenter.add_drive(id, uuid, &namespace)?;
        // The drive may have been taken out of service meanwhile.
        for other in self.threads.all.others().iter().filter(|_| self.is_active(id)) {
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
            self.records.set_state(known.id, DriveState::Online).await;
        }
        let failed = FailedDrive {
            path: local.path.clone(),
            name: local.name.clone(),
        };
        self.left_out.remove(&local.path);
        let weak = Rc::downgrade(local);
        supervisor::spawn_local(
            "write-marker",
            upkeep::mark_writes(self.records.clone(), id, weak.clone(), marks),
        );
        tokio::task::spawn_local(upkeep::watch_size(
            self.records.clone(),
            self.clone(),
            id,
            weak.clone(),
        ));
        tokio::task::spawn_local(self.daily_writes.clone().watch(id, weak.clone()));
        tokio::task::spawn_local(self.smart.clone().watch(id, weak));
        supervisor::spawn_local(
            "drive-watcher",
            self.clone().watch_health(known.id, failed, local.drive.health()),
        );
        Ok(())
    }

    /// Takes a local drive out of service when it fails. Holds no reference to the drive, and returns when the drive is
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

    /// Stops serving or expecting a drive that the map places on another server.
    pub(super) fn disown(self: &Rc<Self>, map: &ClusterMap, drive: &Drive) {
        if self.is_active(drive.id) {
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
                // Keep a path that exists: another device may be there, in service or not.
                let last = locations.path_of(uuid).map(Path::to_owned);
                let gone = tokio::task::spawn_blocking(move || last.filter(|path| !path.exists())).await;
                if let Ok(Some(path)) = &gone {
                    let name = failed.map_or_else(|| short_name(path), |failed| failed.name);
                    weft_block::metrics::taken_out(&name);
                    this.forget(path.to_owned()).await;
                }
            });
        }
    }

    /// Drops the drives, local or remote, that `map` no longer has.
    pub(super) fn drop_removed(self: &Rc<Self>, map: &ClusterMap) {
        let present: BTreeSet<DriveId> = view::drives(map).map(|drive| drive.id).collect();
        for drive in self.threads.fabric().known().difference(&present) {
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
