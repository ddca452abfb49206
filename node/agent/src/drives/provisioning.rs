//! The control plane's drive handling: opens local drives at startup, and adds drives to the cluster. A local drive is
//! labelled first, and an external drive has to pass a fencing test.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Error, bail, ensure};
use futures_util::future::join_all;
use weft_block::drive::DriveError;
use weft_block::label::Label;
use weft_client::view;
use weft_common::config::DriveConfig;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_proto::band::DriveClass;
use weft_proto::grpc::admin::{AddDriveReply, AddDriveRequest, add_drive_request};
use weft_proto::id::{DriveId, NodeId};
use weft_proto::media::IndirectionUnit;
use weft_state::Command;
use weft_state::command::{NewDrive, Refusal, Reply};
use weft_state::map::{Cluster, ClusterMap, DriveHome};
use weft_state::security::Phase;

use super::claims::{ServedElsewhere, describe_home, expect_movable};
use super::local::{LocalDrive, cluster_name, metric_name, overwrite, short_name};
use super::luns::Holder;
use super::media::GivenMedia;
use super::{external, persisted_drives};
use crate::control::{ControlPlane, LEADER_TIMEOUT};
use crate::data::DataThreadState;

/// The number of reservation registrants that a local drive supports: many more than a cluster has agents.
const REGISTRANTS_MAX: u32 = 1000;

/// How long a cluster member waits for its drives at startup. A drive that opens later goes into service when it opens.
const STARTUP_OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long `weft drive add` waits for a drive to open, and again for its label to be written. Other admin requests are
/// queued meanwhile.
const ADD_OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long `weft init` and `weft join` wait for each drive's check, and again for its label to be written. Guessed, with
/// time for an HDD to spin up.
const JOIN_DRIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between attempts to open a drive that is missing or locked. A killed agent keeps its lock until the drive
/// completes the agent's last operation.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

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

impl ControlPlane {
    /// Opens and locks the configured drives and the drives added with `weft drive add`. A drive that cannot be opened is
    /// an error while the node is in no cluster. A member only logs the failure, because the server's other drives have
    /// to serve.
    pub(crate) async fn open_drives(&self) -> anyhow::Result<()> {
        let mut configs = self.config.drives.clone();
        let state_file = self.data_dir.join(persisted_drives::FILE);
        let mut persisted = Vec::new();
        for added in persisted_drives::read(&state_file)? {
            if configs.iter().all(|config| config.path != added.path) {
                persisted.push(added.path.clone());
                configs.push(added);
            }
        }
        let in_cluster = self.data_dir.identity()?.is_some();
        let opened = self.data.call(async move |state| {
            let paths: Vec<PathBuf> = configs.iter().map(|config| config.path.clone()).collect();
            let name = |path: &Path| metric_name(path, paths.iter().map(PathBuf::as_path));
            if in_cluster {
                let open = |config: DriveConfig| {
                    let name = name(&config.path);
                    // Startup does not wait for a missing drive.
                    let exists = config.path.exists();
                    let listed_in = persisted.contains(&config.path).then(|| state_file.clone());
                    let opening = open_with_retry(Rc::clone(&state), config, name, listed_in);
                    let opening = tokio::task::spawn_local(opening);
                    exists.then_some(opening)
                };
                let opening = join_all(configs.into_iter().filter_map(open));
                if tokio::time::timeout(STARTUP_OPEN_TIMEOUT, opening).await.is_err() {
                    let is_open = |path: &&PathBuf| state.drive(path).is_ok();
                    let unopened: Vec<&PathBuf> = paths.iter().filter(|path| !is_open(path)).collect();
                    tracing::error!(
                        ?unopened,
                        "drives did not open in time; the agent starts without them"
                    );
                }
            } else {
                for config in &configs {
                    let drive = LocalDrive::open(config, name(&config.path)).await?;
                    state.drives.borrow_mut().push(drive);
                }
            }
            Ok(())
        });
        opened.await?
    }

    /// Checks that `cluster` can use every open drive. Writes nothing.
    pub(crate) async fn check_drives(&self, cluster: &Cluster, force: bool) -> anyhow::Result<()> {
        let cluster = cluster.clone();
        self.data
            .call(async move |state| {
                let drives = state.drives.borrow().clone();
                for drive in drives {
                    let path = drive.path.clone();
                    let cluster = cluster.clone();
                    let check = async move { drive.check(&cluster, force).await };
                    finish_within(JOIN_DRIVE_TIMEOUT, &path, "respond", check).await?;
                }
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
                let holder = Holder {
                    cluster: cluster.id,
                    node: &node_name,
                };
                if drive.drive.zones().is_some() {
                    let context = || format!("drive {} is zoned", path.display());
                    map.require(weft_state::Feature::Tiers).with_context(context)?;
                }
                drive.take_new_lun(&map, node, holder, force).await?;
                let label = label_within(drive.clone(), cluster, force, timeout).await?;
                let stated = drive.drive.stated();
                let media = drive
                    .given
                    .for_new_drive(&map, label.class, stated.is_rotational, stated.unit);
                anyhow::Ok((
                    label,
                    media,
                    drive.drive.zones(),
                    short_name(&drive.path),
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
        if given.class == Some(DriveClass::Hdd) || given.unit.is_some() {
            map.require(weft_state::Feature::Tiers)?;
        }
        let source = request
            .source
            .context("no drive was given; pass --path or --nvme-tcp")?;
        if let Some(grown) = self.grow_in_service(&map, source.clone(), request.force).await? {
            return Ok(grown);
        }
        let AddedDrive { drive, name, bytes } = match source {
            add_drive_request::Source::Path(path) => {
                // A replacement drive at a configured path gets the settings that the agent's next start would give it.
                let configured = self
                    .config
                    .drives
                    .iter()
                    .find(|drive| drive.path == Path::new(&path));
                let mut config = configured
                    .cloned()
                    .unwrap_or_else(|| DriveConfig::new(path.into()));
                if let Some(class) = given.class {
                    config.class = class;
                    config.detects_class = false;
                }
                config.indirection_unit = given.unit.or(config.indirection_unit);
                let (node, directories) =
                    (membership.identity.node, self.directories_for(&config.path, &map));
                self.add_local_drive(client, &cluster, node, config, directories, request.force)
                    .await?
            }
            add_drive_request::Source::ThirdParty(source) => {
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
        force: bool,
    ) -> anyhow::Result<Option<AddDriveReply>> {
        let external = match &source {
            add_drive_request::Source::ThirdParty(source) => external::drive_at(map, source),
            add_drive_request::Source::Path(_) => None,
        };
        let grown = self.data.call(async move |state| {
            let Some(data_plane) = state.data_plane.borrow().clone() else {
                return Ok(None);
            };
            let id = match source {
                add_drive_request::Source::Path(path) => {
                    data_plane.drives().local().drive_at(Path::new(&path))
                }
                add_drive_request::Source::ThirdParty(_) => external,
            };
            let Some(id) = id else { return Ok(None) };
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
        config: DriveConfig,
        directories: Option<Vec<PathBuf>>,
        force: bool,
    ) -> anyhow::Result<AddedDrive> {
        let path = config.path.clone();
        ensure!(path.is_absolute(), "{} is not an absolute path", path.display());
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
            .bring_into_service(client, cluster, node, config, directories, force)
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
        config: DriveConfig,
        directories: Option<Vec<PathBuf>>,
        force: bool,
    ) -> anyhow::Result<AddedDrive> {
        let (check, path, persisted) = (cluster.clone(), config.path.clone(), config.clone());
        self.data
            .call(async move |state| {
                let data_plane = state.data_plane.borrow().clone();
                let in_service = |path: &Path| {
                    data_plane
                        .as_ref()
                        .is_some_and(|data_plane| data_plane.drives().local().serves_drive(path))
                };
                ensure!(
                    !in_service(&config.path),
                    "drive {} is already in service, and has not grown",
                    config.path.display()
                );
                // A drive that had no label at startup is still open, and locked by this agent. Close that drive first.
                state
                    .drives
                    .borrow_mut()
                    .retain(|drive| drive.path != config.path);
                let name = {
                    let open = state.drives.borrow();
                    metric_name(&config.path, open.iter().map(|drive| drive.path.as_path()))
                };
                let drive = open_and_check(config, name, directories, check, force, ADD_OPEN_TIMEOUT).await?;
                drive.expect_unique_label(&state.drives)?;
                state.drives.borrow_mut().push(drive);
                anyhow::Ok(())
            })
            .await??;
        let added = self
            .label_drive(client, cluster, node, path.clone(), force, ADD_OPEN_TIMEOUT)
            .await?;
        // Persist the drive's path before the drive serves, or the drive could be missing after the next restart.
        let state_file = self.data_dir.join(persisted_drives::FILE);
        let was_listed = persisted_drives::read(&state_file)?
            .iter()
            .any(|known| known.path == path);
        let listed = (state_file.clone(), path.clone());
        if self.config.drives.iter().all(|known| known.path != path) {
            tokio::task::spawn_blocking(move || persisted_drives::add(&state_file, persisted)).await??;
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
    config: DriveConfig,
    name: String,
    directories: Option<Vec<PathBuf>>,
    cluster: Cluster,
    force: bool,
    timeout: Duration,
) -> anyhow::Result<Rc<LocalDrive>> {
    let path = config.path.clone();
    let open = async move {
        let drive = LocalDrive::open_within(&config, name, directories.as_deref()).await?;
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
    let label = async move { drive.label(&cluster, force).await };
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

/// Opens a drive, retrying while it is missing or locked. Puts the drive into service if the data plane is running;
/// otherwise the data plane does so when it starts. `listed_in` is the file of persisted drives, if the drive is listed
/// there.
async fn open_with_retry(
    state: Rc<DataThreadState>,
    config: DriveConfig,
    name: String,
    listed_in: Option<PathBuf>,
) {
    let is_open = || {
        state
            .drives
            .borrow()
            .iter()
            .any(|drive| drive.path == config.path)
    };
    let mut is_reported = false;
    let drive = loop {
        match LocalDrive::open(&config, name.clone()).await {
            Ok(drive) => break drive,
            // `weft drive add` has opened the drive meanwhile.
            Err(_) if is_open() => return,
            Err(error) => {
                let is_transient = match error.downcast_ref() {
                    Some(DriveError::Locked { .. }) => true,
                    // A device may appear after the agent has started.
                    Some(DriveError::Open { source, .. }) => source.kind() == ErrorKind::NotFound,
                    _ => false,
                };
                if !is_reported {
                    tracing::error!("drive left out: cannot open {}: {error:#}", config.path.display());
                    weft_block::metrics::not_opened(&name);
                }
                if !is_transient {
                    return;
                }
                is_reported = true;
                tokio::time::sleep(OPEN_RETRY_INTERVAL).await;
            }
        }
    };
    // List the path again: it has been dropped from the file if the drive appeared on another server meanwhile.
    if let Some(file) = listed_in.filter(|_| is_reported)
        && let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || persisted_drives::add(&file, config)).await
    {
        tracing::warn!(drive = name, "cannot persist the drive's path: {error:#}");
    }
    state.drives.borrow_mut().push(Rc::clone(&drive));
    let data_plane = state.data_plane.borrow().clone();
    if let Some(data_plane) = data_plane {
        data_plane.drives().local().add_local_or_skip(drive).await;
    }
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
            DriveHome::ThirdParty { .. } => {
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
