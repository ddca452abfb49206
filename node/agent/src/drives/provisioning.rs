//! Adds drives to the cluster. A local drive is labelled first, and an external drive has to pass a fencing test.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Error, bail, ensure};
use weft_block::drive::names;
use weft_block::label::Label;
use weft_client::view;
use weft_common::config::DriveConfig;
use weft_message::message;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::band::DriveClass;
use weft_proto::grpc::admin::{AddDriveReply, AddDriveRequest, add_drive_request};
use weft_proto::id::{DriveId, DriveUuid, NodeId};
use weft_proto::media::IndirectionUnit;
use weft_state::Command;
use weft_state::command::{NewDrive, Refusal, Reply};
use weft_state::map::{Cluster, ClusterMap, DriveHome, DriveState};
use weft_state::security::Phase;

use super::claims::{ServedElsewhere, describe_home, expect_movable};
use super::local::{LocalDrive, cluster_name, given_name, metric_name, overwrite};
use super::locations::Locations;
use super::luns::Holder;
use super::media::GivenMedia;
use super::{external, persisted_drives};
use crate::control::{ControlPlane, LEADER_TIMEOUT};

/// The number of reservation registrants that a local drive supports: many more than a cluster has agents.
const REGISTRANTS_MAX: u32 = 1000;

/// How long `weft drive add` waits for a drive to open, and again for its label to be written. Other admin requests are
/// queued meanwhile.
const ADD_OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long `weft init` and `weft join` wait for each drive's check, and again for its label to be written. Guessed, with
/// time for an HDD to spin up.
const JOIN_DRIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long `weft drive add` waits for an agent that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long adding another node's drive waits for that node to release the drive or be declared down, before it fails.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A drive that was added to the cluster.
struct AddedDrive {
    drive: DriveId,
    /// The drive's name in the cluster, with a numeric suffix if the plain name was taken.
    name: String,
    bytes: u64,
}

/// A local device that is to be added.
pub(super) struct Candidate {
    /// The path that the operator has given.
    pub(super) device: PathBuf,
    /// The [entry](super::opening) under which the device is to serve.
    pub(super) config: DriveConfig,
    /// Where the device has to lie if it is a file. `None` allows any directory.
    pub(super) directories: Option<Vec<PathBuf>>,
}

impl ControlPlane {
    /// Checks that `cluster` can use every open drive. Writes nothing.
    pub(crate) async fn check_drives(
        &self,
        cluster: &Cluster,
        is_open: bool,
        force: bool,
    ) -> anyhow::Result<()> {
        let cluster = cluster.clone();
        self.data
            .call(async move |state| {
                // `force` would replace only the label, and anybody could read the rest.
                if is_open {
                    state.expect_no_secure_label()?;
                }
                let drives = state.drives.borrow().clone();
                // `force` overwrites all drives, so the refusal that advises it names them all.
                let mut refusals = Vec::new();
                for drive in drives {
                    if !drive.has_label_of(cluster.id) {
                        drive.expect_own_disk(&state.drives)?;
                    }
                    let path = drive.path.clone();
                    let cluster = cluster.clone();
                    let check = async move { Ok(drive.check(&cluster, force).await) };
                    let checked = finish_within(JOIN_DRIVE_TIMEOUT, &path, "respond", check).await?;
                    refusals.extend(checked.err().map(|error| format!("{error:#}")));
                }
                ensure!(refusals.is_empty(), "{}", refusals.join("; also, "));
                Ok(())
            })
            .await?
    }

    /// Labels the open drives and adds them to the cluster.
    pub(crate) async fn label_drives(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        force: bool,
    ) -> anyhow::Result<()> {
        let paths: Vec<PathBuf> = self
            .data
            .call(async move |state| {
                let drives = state.drives.borrow();
                drives.iter().map(|drive| drive.path.clone()).collect()
            })
            .await?;
        for path in paths {
            self.label_drive(client, cluster, node, path, force, JOIN_DRIVE_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    async fn label_drive(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        path: PathBuf,
        force: bool,
        timeout: Duration,
    ) -> anyhow::Result<AddedDrive> {
        let cluster = cluster.clone();
        let map = client
            .map_without_volumes()
            .await
            .context("read the cluster map")?;
        let node_name = self.config.name.clone();
        let (label, media, zones, name, bytes) = self
            .data
            .call(async move |state| {
                let drive = state.drive(&path)?;
                drive.expect_not_awaited(&map, force)?;
                let holder = Holder {
                    cluster: cluster.id,
                    node: &node_name,
                };
                drive.take_new_lun(&map, node, holder, force).await?;
                let label = label_within(drive.clone(), cluster, force, timeout).await?;
                let stated = drive.drive.stated();
                let media = drive
                    .given
                    .for_new_drive(label.class, stated.is_rotational, stated.unit);
                anyhow::Ok((
                    label,
                    media,
                    drive.drive.zones(),
                    given_name(&drive.entry),
                    drive.bytes(),
                ))
            })
            .await??;
        let name = cluster_name(&self.config.name, &name);
        let new = NewDrive {
            uuid: label.drive_uuid,
            name,
            home: DriveHome::Node(node),
            class: media.class,
            indirection_unit: media.unit,
            zones,
            start_mib: label.chunks_start_mib,
            end_mib: label.chunks_end_mib,
            registrants_max: REGISTRANTS_MAX,
        };
        // The new drive ID is written to the label only when the drive goes into service, because that step still needs
        // the previous ID.
        let (drive, name) = add_drive(client, new).await?;
        Ok(AddedDrive { drive, name, bytes })
    }

    /// Handles `weft drive add`, for a local or an external drive.
    pub(crate) async fn add_drive(&self, request: AddDriveRequest) -> anyhow::Result<AddDriveReply> {
        let membership = self
            .membership
            .as_ref()
            .context("this agent is in no cluster yet; run `weft init` or `weft join` first")?;
        let client = &membership.client;
        let map = client.map().await.context("read the cluster map")?;
        let cluster = map
            .cluster
            .clone()
            .context("the cluster has not been initialised")?;
        let class: DriveClass = request.class.parse().map_err(Error::msg)?;
        let unit = Some(request.indirection_unit_bytes).filter(|bytes| *bytes > 0);
        let given = GivenMedia {
            class: (!request.detect_class).then_some(class),
            unit: unit
                .map(IndirectionUnit::try_from)
                .transpose()
                .map_err(Error::msg)?,
        };
        let source = request
            .source
            .ok_or_else(|| message!("no drive was given; pass --path or --nvme-tcp"))?;
        if let Some(grown) = self
            .grow_in_service(&map, source.clone(), given, request.force)
            .await?
        {
            return Ok(grown);
        }
        let AddedDrive { drive, name, bytes } = match source {
            add_drive_request::Source::Path(path) => {
                let device = PathBuf::from(path);
                ensure!(
                    device.is_absolute(),
                    "{} is not an absolute path",
                    device.display()
                );
                let mut config = self.entry_for(&device, &map).await?;
                if let Some(class) = given.class {
                    config.class = class;
                    config.detects_class = false;
                }
                config.allow_unreserved |= request.allow_unreserved;
                config.indirection_unit = given.unit.or(config.indirection_unit);
                let candidate = Candidate {
                    directories: self.directories_for(&device, &map),
                    device,
                    config,
                };
                self.add_local_drive(
                    client,
                    &cluster,
                    membership.identity.node,
                    candidate,
                    request.force,
                )
                .await?
            }
            add_drive_request::Source::External(source) => {
                let given = given.with_zones(false)?;
                let host = weft_initiator::HostIdentity {
                    hostnqn: view::node_host_nqn(cluster.id, &self.config.name),
                    hostid: cluster.fencing_host_id,
                };
                let owned_cluster = cluster.clone();
                let force = request.force;
                let keyring = external::keyring_of(client, &map, &source).await?;
                let new = self
                    .data
                    .call(async move |_| {
                        external::verify_and_label(source, given, &map, &owned_cluster, host, keyring, force)
                            .await
                    })
                    .await??;
                let bytes = u64::from(new.end_mib - new.start_mib) << 20;
                let (drive, name) = add_drive(client, new).await?;
                AddedDrive { drive, name, bytes }
            }
        };
        Ok(AddDriveReply {
            drive_id: drive.0,
            name,
            bytes,
        })
    }

    /// Returns the entry for the device at `device`: the entry of the drive on that device, or the configured entry of a drive that
    /// the device replaces, or else a new entry with a stable name.
    async fn entry_for(&self, device: &Path, map: &ClusterMap) -> anyhow::Result<DriveConfig> {
        let entries = self.all_drive_configs()?;
        let entry_at = |path: &Path| entries.iter().find(|entry| entry.path == path).cloned();
        let locations = Locations::load(&self.config.data_dir).await;
        let path = device.to_owned();
        let (open, uuid, elsewhere) = self
            .data
            .call(async move |state| {
                let seen = state.finder.probe(&path).await;
                let open = state.drive_on(&seen).map(|drive| drive.entry.clone());
                let uuid = seen.uuid().filter(|_| names::is_unstable(&path));
                let is_open = |uuid: &DriveUuid| {
                    state
                        .drives
                        .borrow()
                        .iter()
                        .any(|drive| drive.uuid() == Some(*uuid))
                };
                let renamed = state.drive(&path).ok().filter(|drive| !drive.is_gone());
                (
                    open,
                    uuid.filter(|uuid| !is_open(uuid)),
                    renamed.map(|drive| drive.device_name.clone()),
                )
            })
            .await?;
        if let Some(entry) = open.or_else(|| entry_at(locations.path_of(uuid?)?)) {
            return Ok(entry);
        }
        let entry = entry_at(device).unwrap_or_else(|| DriveConfig::new(device.to_owned()));
        let former = locations.drive_at(device);
        let is_former_expected =
            view::drives(map).any(|drive| Some(drive.uuid) == former && drive.state != DriveState::Failed);
        let is_configured = self
            .config
            .drives
            .iter()
            .any(|configured| configured.path == device);
        let entry = if is_configured && !is_former_expected {
            entry
        } else {
            entry.with_stable_path()
        };
        if let Some(elsewhere) = elsewhere.filter(|_| entry.path == device) {
            bail!(
                "the name {} belongs to a drive in service, which is now at {elsewhere}; add this device under another name, \
                 such as a symbolic link",
                device.display()
            );
        }
        Ok(entry)
    }

    /// Returns the directories under which `path`, taken from a request, must lie if it is a file. `None` allows any
    /// directory.
    pub(super) fn directories_for(&self, path: &Path, map: &ClusterMap) -> Option<Vec<PathBuf>> {
        let is_configured = self.config.drives.iter().any(|drive| drive.path == path);
        (map.security.phase != Phase::Open && !is_configured).then(|| self.config.drive_directories.clone())
    }

    /// Extends the drive at `source` if it is in service. Returns the drive if it has grown.
    async fn grow_in_service(
        &self,
        map: &ClusterMap,
        source: add_drive_request::Source,
        given: GivenMedia,
        force: bool,
    ) -> anyhow::Result<Option<AddDriveReply>> {
        let external = match &source {
            add_drive_request::Source::External(source) => external::drive_at(map, source),
            add_drive_request::Source::Path(_) => None,
        };
        let grown = self.data.call(async move |state| {
            let Some(data_plane) = state.data_plane.borrow().clone() else {
                return Ok(None);
            };
            let id = match source {
                add_drive_request::Source::Path(path) => {
                    let open = state.drive_on(&state.finder.probe(Path::new(&path)).await);
                    open.and_then(|open| data_plane.drives().local().drive_at(&open.path))
                }
                add_drive_request::Source::External(_) => external,
            };
            let Some(id) = id else { return Ok(None) };
            if let Some(known) = data_plane.map().drives.get(&id) {
                let own = known.media();
                ensure!(
                    given.for_known_drive(own, own.unit) == own,
                    "drive {} is in service with the class {} and an indirection unit of {}; to change those, set them for \
                     the drive in its agent's configuration",
                    known.name,
                    own.class,
                    own.unit
                );
            }
            // Use a separate task, so that a timeout does not interrupt the change of the label.
            let growing = tokio::task::spawn_local(async move {
                let has_grown = data_plane.drives().grow_on_request(id, overwrite(force)).await?;
                let drive = data_plane.map().drives.get(&id).cloned();
                anyhow::Ok(drive.filter(|_| has_grown))
            });
            let grown = tokio::time::timeout(ADD_OPEN_TIMEOUT, growing).await;
            grown.context("the drive is already in service, and does not respond; check the device")??
        });
        Ok(grown.await??.map(|drive| AddDriveReply {
            drive_id: drive.id.0,
            bytes: drive.capacity_mib() << 20,
            name: drive.name,
        }))
    }

    /// Opens a local drive, labels it and puts it into service. Closes the drive again if that fails.
    async fn add_local_drive(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        candidate: Candidate,
        force: bool,
    ) -> anyhow::Result<AddedDrive> {
        let path = candidate.config.path.clone();
        // Wait for the data plane: its start puts all open drives into service, and would take this drive before it is
        // persisted.
        let has_started = self.data.call(async |state| {
            let started = async {
                while state.data_plane.borrow().is_none() {
                    tokio::time::sleep(START_POLL_INTERVAL).await;
                }
            };
            tokio::time::timeout(START_TIMEOUT, started).await.is_ok()
        });
        ensure!(has_started.await?, "the agent is starting; try again");
        let added = self
            .bring_into_service(client, cluster, node, candidate, force)
            .await;
        if added.is_err() {
            let closed = self.data.call(async move |state| {
                let data_plane = state.data_plane.borrow().clone();
                if !data_plane.is_some_and(|data_plane| data_plane.drives().local().serves_drive(&path)) {
                    state.drives.borrow_mut().retain(|drive| drive.path != path);
                }
            });
            closed.await?;
        }
        added
    }

    async fn bring_into_service(
        &self,
        client: &MetadataClient,
        cluster: &Cluster,
        node: NodeId,
        candidate: Candidate,
        force: bool,
    ) -> anyhow::Result<AddedDrive> {
        let check = cluster.clone();
        let cluster_id = cluster.id;
        let persisted = candidate.config.clone();
        let path = persisted.path.clone();
        let is_open = self.security.phase() < Phase::Required;
        self.data
            .call(async move |state| {
                let config = &candidate.config;
                let data_plane = state.data_plane.borrow().clone();
                let in_service = |path: &Path| {
                    data_plane
                        .as_ref()
                        .is_some_and(|data_plane| data_plane.drives().local().serves_drive(path))
                };
                ensure!(
                    !in_service(&config.path),
                    "drive {} is already in service, and has not grown",
                    candidate.device.display()
                );
                // A drive that had no label at startup is still open, and locked by this agent. Close that drive first.
                state
                    .drives
                    .borrow_mut()
                    .retain(|drive| drive.path != config.path);
                let name = {
                    let open = state.drives.borrow();
                    metric_name(config, open.iter().map(|drive| &drive.entry))
                };
                let drive = open_and_check(candidate, name, check, force, ADD_OPEN_TIMEOUT).await?;
                drive.expect_unique_label(&state.drives)?;
                if !drive.has_label_of(cluster_id) {
                    drive.expect_own_disk(&state.drives)?;
                }
                if is_open {
                    drive.expect_no_secure_label()?;
                }
                state.drives.borrow_mut().push(drive);
                anyhow::Ok(())
            })
            .await??;
        let added = self
            .label_drive(client, cluster, node, path.clone(), force, ADD_OPEN_TIMEOUT)
            .await?;
        // Persist the drive's path before the drive serves, or the drive could be missing after the next restart.
        let data_dir = self.config.data_dir.clone();
        let was_listed = persisted_drives::read(&data_dir)?
            .iter()
            .any(|known| known.path == path);
        let listed = (data_dir.clone(), path.clone());
        if self.config.drives.iter().all(|known| known.path != path) {
            tokio::task::spawn_blocking(move || persisted_drives::add(&data_dir, persisted)).await??;
        }
        let wanted = added.drive;
        let served = self
            .data
            .call(async move |state| {
                let data_plane = state
                    .data_plane
                    .borrow()
                    .clone()
                    .context("the agent is starting; try again")?;
                data_plane.wait_for_drive(wanted).await;
                data_plane
                    .drives()
                    .local()
                    .add_local(state.drive(&path)?, overwrite(force))
                    .await
            })
            .await?;
        if served.is_err() && !was_listed {
            tokio::task::spawn_blocking(move || persisted_drives::forget(&listed.0, &listed.1)).await??;
        }
        served.map(|()| added)
    }
}

/// Opens a drive that is being added, and checks that `cluster` can use it. Fails if that takes longer than `timeout`.
pub(super) async fn open_and_check(
    candidate: Candidate,
    name: String,
    cluster: Cluster,
    force: bool,
    timeout: Duration,
) -> anyhow::Result<Rc<LocalDrive>> {
    let path = candidate.device.clone();
    let open = async move {
        let Candidate {
            device,
            config,
            directories,
        } = candidate;
        let drive = LocalDrive::open_at(&device, &config, name, directories.as_deref()).await?;
        drive.check(&cluster, force).await?;
        anyhow::Ok(drive)
    };
    finish_within(timeout, &path, "open", open).await
}

/// Labels a drive that is being added. Fails if that takes longer than `timeout`. The writes then continue, and the drive
/// stays locked until they complete.
pub(super) async fn label_within(
    drive: Rc<LocalDrive>,
    cluster: Cluster,
    force: bool,
    timeout: Duration,
) -> anyhow::Result<Label> {
    let path = drive.path.clone();
    let label = async move {
        let started = std::time::Instant::now();
        let label = drive.label(&cluster, force).await?;
        drive.confirm_label(started.elapsed()).await?;
        Ok(label)
    };
    finish_within(timeout, &path, "write its label", label).await
}

/// Runs `work` in a separate task, so that a timeout does not cancel I/O that the drive still has in flight.
async fn finish_within<T: 'static>(
    timeout: Duration,
    path: &Path,
    action: &str,
    work: impl Future<Output = anyhow::Result<T>> + 'static,
) -> anyhow::Result<T> {
    let finished = tokio::time::timeout(timeout, tokio::task::spawn_local(work)).await;
    finished.with_context(|| {
        format!(
            "drive {} did not {action} in time; check the device and try again",
            path.display()
        )
    })??
}

/// Adds a drive to the cluster, or finds the drive if it was added before a crash. Returns the drive's ID and name. The
/// name gets a numeric suffix if it is taken, for example by the failed drive that the new drive replaces.
async fn add_drive(client: &MetadataClient, mut new: NewDrive) -> anyhow::Result<(DriveId, String)> {
    let client = client.clone().with_deadline(LEADER_TIMEOUT);
    let name = new.name.clone();
    let mut number = 1;
    let drive = loop {
        match client.propose(Command::AddDrive(new.clone())).await {
            Ok(Reply::Drive(drive)) | Err(ClientError::Refused(Refusal::DriveKnown { drive, .. })) => {
                break drive;
            }
            Err(ClientError::Refused(Refusal::NameTaken(_))) => {
                number += 1;
                new.name = format!("{name}-{number}");
            }
            Ok(_) => return Err(ClientError::Unexpected.into()),
            Err(error) => return Err(error.into()),
        }
    };
    let name = expect_home(&client, drive, &new.home).await?;
    Ok((drive, name))
}

/// Checks that the cluster map has the drive at `home`, or that the drive may move there. Returns the drive's name.
async fn expect_home(client: &MetadataClient, drive: DriveId, home: &DriveHome) -> anyhow::Result<String> {
    let deadline = tokio::time::Instant::now() + RELEASE_TIMEOUT;
    loop {
        let map = client.map().await.context("read the cluster map")?;
        let known = map
            .drives
            .get(&drive)
            .context("the drive was removed from the cluster while it was being added")?;
        let allowed = match home {
            _ if known.home == *home => Ok(()),
            DriveHome::Node(_) => expect_movable(&map, known),
            DriveHome::External { .. } => {
                bail!(
                    "it is already drive {} of {}",
                    known.name,
                    describe_home(&map, known)
                )
            }
        };
        match allowed {
            Err(error) if error.is::<ServedElsewhere>() && tokio::time::Instant::now() < deadline => {}
            allowed => return allowed.map(|()| known.name.clone()),
        }
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
}
