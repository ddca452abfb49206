//! The drives of a member: this server's in service, the others' within reach.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use weft_block::drive::Health;
use weft_incarnation::local_drive::{self, LocalReach};
use weft_incarnation::reach::ReservationKey;
use weft_initiator::{ConnectOptions, HostIdentity};
use weft_metadata::client::ClientError;
use weft_proto::id::DriveId;
use weft_proto::nvme::reservation::PersistChange;
use weft_state::Command;
use weft_state::map::{ClusterMap, Drive, DriveHome, DriveState};
use weft_target::reservation::ReservedNamespace;

use super::local::LocalDrive;
use super::persisted_drives;
use super::remote_transport::{Foreign, RemoteReach};
use crate::agent::data::Member;
use crate::view;

/// A drive of this server in service.
pub(crate) struct InService {
    drive: Rc<LocalDrive>,
    namespace: ReservedNamespace,
}

/// What is left of a drive of this server that has failed.
pub(crate) struct Failed {
    path: PathBuf,
    /// What metrics call it.
    name: String,
}

impl Member {
    /// Whether the drive at `path` is in service.
    pub(crate) fn serves_drive(&self, path: &Path) -> bool {
        let local = self.local.borrow();
        local
            .values()
            .any(|local| local.drive.path == path && !local.drive.is_gone())
    }

    /// Says of the drives that this server should have, and that could not be brought into service, that they are not
    /// there: nothing is granted on them, and an operator sees it.
    pub(crate) async fn report_absent_drives(&self) {
        let map = self.map.borrow().clone();
        let absent = view::drives(&map).filter(|drive| {
            drive.home == DriveHome::Node(self.node)
                && drive.state == DriveState::Online
                && !self.local.borrow().contains_key(&drive.id)
        });
        for drive in absent {
            tracing::error!(drive = drive.name, "a drive of this server is missing");
            self.missed.borrow_mut().insert(drive.id);
            self.set_drive_state(drive.id, DriveState::Offline).await;
        }
    }

    /// Puts a drive of this server into service, or says why not and lets go of it: the others serve without it.
    pub(crate) async fn take_in(self: &Rc<Self>, drive: Rc<LocalDrive>) {
        let Err(error) = self.add_local(drive.clone()).await else {
            return;
        };
        tracing::error!(drive = %drive.path.display(), "drive left out: {error:#}");
        self.open_drives
            .borrow_mut()
            .retain(|open| !Rc::ptr_eq(open, &drive));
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
        if let Some((id, _)) = known {
            let (path, name) = (drive.path.clone(), drive.name.clone());
            self.failed.borrow_mut().insert(id, Failed { path, name });
        }
    }

    /// Lets go of a drive of this server, which may be pulled then, or added again.
    fn release(&self, drive: DriveId) -> Option<Rc<LocalDrive>> {
        self.fabric.remove(drive);
        self.presenter.remove_drive(drive);
        let InService { drive: released, .. } = self.local.borrow_mut().remove(&drive)?;
        self.open_drives
            .borrow_mut()
            .retain(|open| !Rc::ptr_eq(open, &released));
        Some(released)
    }

    /// Does not open a drive again that the cluster has no more: it may be somebody else's by the next start.
    async fn forget(self: Rc<Self>, path: PathBuf) {
        let record = self.data_dir.join(persisted_drives::FILE);
        let forgotten = tokio::task::spawn_blocking(move || persisted_drives::forget(&record, &path)).await;
        if let Ok(Err(error)) = forgotten {
            tracing::error!("a removed drive is opened again at the next start: {error:#}");
        }
    }

    /// Puts a labelled drive of this server into service: reservation in force, dead incarnations fenced, then online.
    ///
    /// # Errors
    /// The label is not the cluster's, the map does not know the drive, or its reservations cannot be read.
    pub(crate) async fn add_local(self: &Rc<Self>, local: Rc<LocalDrive>) -> anyhow::Result<()> {
        let uuid = local.expect_label()?;
        let map = self.map.borrow().clone();
        let known = map
            .drives
            .values()
            .find(|drive| drive.uuid == uuid && drive.state != DriveState::Removed);
        let known = known
            .with_context(|| format!("its label {uuid} is not on record in this cluster"))?
            .clone();
        local.expect_no_twin(&self.open_drives)?;
        let reservations = self.data_dir.join("reservations");
        std::fs::create_dir_all(&reservations)
            .with_context(|| format!("create {}", reservations.display()))?;
        let file = reservations.join(format!("{uuid}.reservations"));
        if local.former_id().is_some_and(|former| former != known.id) {
            // It was taken out of the cluster and is back as another drive: of who was registered before, nobody knows who is
            // dead and has to be fenced.
            let forgotten = std::fs::remove_file(&file);
            forgotten.or_else(|error| match error.kind() {
                ErrorKind::NotFound => Ok(()),
                _ => Err(error).with_context(|| format!("remove {}", file.display())),
            })?;
        }
        let namespace = ReservedNamespace::open(local.device(), uuid.0, Some(file))?;
        tokio::task::spawn_local(namespace.finish_dropped());
        local_drive::restore_registrations(&namespace, &self.cluster, &map, known.id)
            .await
            .context("restore the registrations")?;
        local_drive::enforce(&namespace, &self.cluster, PersistChange::Set)
            .await
            .context("put the reservation in force")?;
        local.record_id(known.id, self.node).await?;
        let identity = self.fabric.identity();
        let reach = Rc::new(LocalReach {
            namespace: namespace.clone(),
            host: identity.host_id,
        });
        let in_service = InService {
            drive: local.clone(),
            namespace: namespace.clone(),
        };
        self.local.borrow_mut().insert(known.id, in_service);
        self.fabric.add(known.id, reach);
        self.fence_local(known.id, &map).await;
        self.presenter.add_drive(known.id, uuid, namespace)?;
        // This agent's map may not know yet that the drive had failed, or was missed.
        let had_failed = self.failed.borrow_mut().remove(&known.id).is_some();
        let was_missed = self.missed.borrow_mut().remove(&known.id);
        if had_failed || was_missed || known.state != DriveState::Online {
            self.set_drive_state(known.id, DriveState::Online).await;
        }
        let left = Failed {
            path: local.path.clone(),
            name: local.name.clone(),
        };
        tokio::task::spawn_local(self.clone().watch_health(known.id, left, local.drive.health()));
        Ok(())
    }

    /// Fences whoever has died on the drives of this server.
    pub(crate) fn fence_dead(self: &Rc<Self>, map: &Arc<ClusterMap>) {
        let local = self.local.borrow();
        for drive in local
            .keys()
            .filter(|drive| map.fences_due(**drive).next().is_some())
        {
            let (this, map, drive) = (self.clone(), map.clone(), *drive);
            tokio::task::spawn_local(async move { this.fence_local(drive, &map).await });
        }
    }

    /// Fences dead incarnations on a drive of this server and has that recorded: their chunks are free again then.
    async fn fence_local(&self, drive: DriveId, map: &ClusterMap) {
        let known = self
            .local
            .borrow()
            .get(&drive)
            .map(|local| local.namespace.clone());
        let Some(namespace) = known else { return };
        let mut commands = Vec::new();
        for dead in map.fences_due(drive) {
            match local_drive::fence_dead(&namespace, &self.cluster, ReservationKey(dead.key)).await {
                Ok(()) => commands.push(Command::RecordFenced {
                    incarnation: dead.id,
                    drives: BTreeSet::from([drive]),
                }),
                Err(error) => tracing::error!(%drive, dead = %dead.id, %error, "not fenced"),
            }
        }
        if !commands.is_empty()
            && let Err(error) = self.client.propose(Command::Batch(commands)).await
        {
            tracing::warn!(%drive, %error, "fences not recorded yet");
        }
    }

    async fn set_drive_state(&self, drive: DriveId, state: DriveState) {
        loop {
            match self.client.propose(Command::SetDriveState { drive, state }).await {
                Ok(_) => return,
                Err(ClientError::Refused(refusal)) => {
                    tracing::warn!(%drive, %refusal, "drive state refused");
                    return;
                }
                Err(error) => {
                    tracing::warn!(%drive, %error, "drive state not recorded yet");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Ends with the drive, which it does not hold.
    async fn watch_health(self: Rc<Self>, drive: DriveId, left: Failed, mut health: watch::Receiver<Health>) {
        let gone = health
            .wait_for(|health| matches!(health, Health::Gone(_)))
            .await
            .map(|health| *health);
        if let Ok(Health::Gone(reason)) = gone {
            tracing::error!(%drive, path = %left.path.display(), %reason, "a drive has failed; replace it");
            self.release(drive);
            self.failed.borrow_mut().insert(drive, left);
            self.set_drive_state(drive, DriveState::Failed).await;
            // It may have been added again before that was on record.
            if self.local.borrow().contains_key(&drive) {
                self.set_drive_state(drive, DriveState::Online).await;
            }
        }
    }

    /// Reaches the drives of other nodes and of third parties where they are now, and forgets those that were removed.
    pub(crate) fn follow_drives(self: &Rc<Self>, map: &ClusterMap) {
        for drive in view::drives(map) {
            let (address, subnqn, nsid, foreign) = match &drive.home {
                DriveHome::Node(node) if *node == self.node => continue,
                DriveHome::Node(node) => {
                    let Some(node) = map.nodes.get(node) else { continue };
                    (
                        node.nvme_address.clone(),
                        view::drive_subnqn(self.cluster.id, drive.uuid),
                        1,
                        None,
                    )
                }
                DriveHome::ThirdParty {
                    address,
                    subnqn,
                    nsid,
                    ..
                } => {
                    let foreign = Foreign {
                        cluster: self.cluster.clone(),
                        uuid: drive.uuid,
                    };
                    (address.clone(), subnqn.clone(), *nsid, Some(foreign))
                }
            };
            let Ok(address) = address.parse() else {
                tracing::error!(drive = %drive.id, %address, "not an address");
                continue;
            };
            let host = HostIdentity {
                hostnqn: view::node_host_nqn(self.cluster.id, &self.node_name),
                hostid: self.fabric.identity().host_id,
            };
            let mut options = ConnectOptions::new(address, subnqn, host);
            options.kato = self.keep_alive;
            options.connect_timeout = Duration::from_secs(1);
            let mut remote = self.remote.borrow_mut();
            if let Some(reach) = remote.get(&drive.id) {
                reach.follow(options, nsid);
            } else {
                let reach = RemoteReach::new(options, nsid, foreign);
                remote.insert(drive.id, Rc::clone(&reach));
                self.fabric.add(drive.id, reach);
            }
        }
        let present: BTreeSet<DriveId> = view::drives(map).map(|drive| drive.id).collect();
        for drive in self.fabric.known().difference(&present) {
            if let Some(removed) = self.release(*drive) {
                tokio::task::spawn_local(self.clone().forget(removed.path.clone()));
            }
            self.remote.borrow_mut().remove(drive);
        }
        let mut failed = self.failed.borrow_mut();
        for (_, Failed { path, name }) in failed.extract_if(.., |drive, _| !present.contains(drive)) {
            // Another one may have its place by now.
            if self.open_drives.borrow().iter().all(|open| open.path != path) {
                weft_block::metrics::taken_out(&name);
                tokio::task::spawn_local(self.clone().forget(path));
            }
        }
    }
}
