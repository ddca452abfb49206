//! `weft drive remove --erase`: zeroes a local drive that has been removed from the cluster.
//!
//! Erasing a large drive can take hours, so it runs as a task on the data thread, and each request reports its
//! progress.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use tokio::sync::watch;
use tokio::time::Instant;
use weft_block::drive::DriveError;
use weft_block::label::{self, LabelError};
use weft_client::view;
use weft_common::config::DriveConfig;
use weft_metadata::client::MetadataClient;
use weft_proto::grpc::admin::{EraseDriveReply, EraseDriveRequest};
use weft_proto::id::{DriveId, NodeId};
use weft_proto::units::{Lba, LbaRange};
use weft_state::map::{ClusterMap, Drive, DriveHome, DriveState};

use super::local::{LocalDrive, metric_name};
use super::locations::Locations;
use crate::control::ControlPlane;
use crate::data::DataThreadState;

/// How long a request waits for the end of the erasure before it reports progress. Other admin requests are queued
/// meanwhile.
const REPLY_WAIT: Duration = Duration::from_millis(500);

/// How long an erasure waits for the drive's lock. The agent closes a drive when its own map shows the removal and the
/// drive's last command has completed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// The progress of an erasure, or why it failed.
type Progress = Result<EraseDriveReply, String>;

/// The erasures that this process has started. A failed one is dropped once it has been reported.
#[derive(Default)]
pub(crate) struct Erasures(BTreeMap<DriveId, watch::Receiver<Progress>>);

impl ControlPlane {
    /// Starts to erase a removed drive unless that has begun, and reports the progress.
    pub(crate) async fn erase_drive(
        &mut self,
        request: EraseDriveRequest,
    ) -> anyhow::Result<EraseDriveReply> {
        let drive = DriveId(request.drive_id);
        let requested_path = request.path.clone();
        let mut progress = match self.erasures.0.get(&drive) {
            Some(progress) => progress.clone(),
            None => self.start_erasure(drive, request.path).await?,
        };
        let known_path = progress
            .borrow()
            .as_ref()
            .map(|reply| reply.path.clone())
            .unwrap_or_default();
        let is_same =
            |path: &str| std::fs::canonicalize(path).ok() == std::fs::canonicalize(&known_path).ok();
        anyhow::ensure!(
            known_path.is_empty() || requested_path.is_empty() || is_same(&requested_path),
            "the drive was erased at {known_path}, so {requested_path} is another device, and was left alone"
        );
        self.erasures.0.insert(drive, progress.clone());
        // The channel closes when the task has ended.
        let ended = async { while progress.changed().await.is_ok() {} };
        let has_ended = tokio::time::timeout(REPLY_WAIT, ended).await.is_ok();
        let failure = match progress.borrow().clone() {
            Ok(reply) if reply.done || !has_ended => return Ok(reply),
            Ok(_) => "the erasure was interrupted; repeat the command".to_owned(),
            Err(failure) => failure,
        };
        self.erasures.0.remove(&drive);
        Err(anyhow!(failure))
    }

    async fn start_erasure(&self, id: DriveId, path: String) -> anyhow::Result<watch::Receiver<Progress>> {
        let membership = self
            .membership
            .as_ref()
            .context("this agent is in no cluster, so it has no removed drive to erase")?;
        let (client, node) = (membership.client.clone(), membership.identity.node);
        let map = client.map().await.context("read the cluster map")?;
        let drive = expect_removed(&map, id, node)?.clone();
        let directories = self
            .directories_for(Path::new(&path), &map)
            .filter(|_| !path.is_empty());
        let path = if path.is_empty() {
            let locations = Locations::load(&self.config.data_dir).await;
            let uuid = drive.uuid;
            let found = self
                .data
                .call(async move |state| state.finder.found_at(uuid))
                .await?;
            let last = found.or_else(|| locations.path_of(uuid).map(Path::to_owned));
            last.with_context(|| {
                format!(
                    "drive {} was not erased: this agent does not know its path, or another drive has taken \
                     it; give the drive's present path",
                    drive.name
                )
            })?
        } else {
            PathBuf::from(path)
        };
        ensure!(path.is_absolute(), "{} is not an absolute path", path.display());
        let (progress, receiver) = watch::channel(Ok(EraseDriveReply {
            path: path.display().to_string(),
            ..EraseDriveReply::default()
        }));
        let erasure = Erasure {
            drive,
            path,
            directories,
            node,
            client,
            progress,
        };
        let start = async move |state| drop(tokio::task::spawn_local(erasure.run(state)));
        self.data.call(start).await?;
        Ok(receiver)
    }
}

/// Returns the drive `id` if it was removed from `node`, and its device has not been added again.
fn expect_removed(map: &ClusterMap, id: DriveId, node: NodeId) -> anyhow::Result<&Drive> {
    let drive = map
        .drives
        .get(&id)
        .with_context(|| format!("the cluster never had a drive {id}"))?;
    let name = &drive.name;
    match &drive.home {
        DriveHome::Node(home) => ensure!(
            *home == node,
            "drive {name} is not a drive of this node; send the request to the agent of its own node"
        ),
        DriveHome::External { address, .. } => bail!(
            "drive {name} is an external drive, which Weft does not erase; erase it with the tools of its \
             target at {address}"
        ),
    }
    ensure!(
        drive.state == DriveState::Removed,
        "drive {name} is part of the cluster; only a removed drive can be erased"
    );
    if let Some(again) = view::drives(map).find(|other| other.uuid == drive.uuid) {
        bail!(
            "drive {name} was added again as {} ({}), and is part of the cluster",
            again.name,
            again.id
        );
    }
    Ok(drive)
}

/// The task that erases one drive.
struct Erasure {
    drive: Drive,
    path: PathBuf,
    /// Where the path has to lead, if it came from the request and is that of a file.
    directories: Option<Vec<PathBuf>>,
    node: NodeId,
    client: MetadataClient,
    progress: watch::Sender<Progress>,
}

impl Erasure {
    async fn run(self, state: Rc<DataThreadState>) {
        let (drive, path) = (&self.drive.name, self.path.display());
        match self.erase(&state).await {
            Ok(()) => {
                tracing::info!(drive, %path, "removed drive erased");
                self.report(|reply| reply.done = true);
            }
            Err(error) => {
                let failure = format!("drive {drive} at {path} was not erased: {error:#}");
                tracing::error!("{failure}");
                self.progress.send_modify(|progress| *progress = Err(failure));
            }
        }
    }

    async fn erase(&self, state: &DataThreadState) -> anyhow::Result<()> {
        let local = self.open(state).await?;
        let found = match local.label.borrow().clone() {
            Err(LabelError::Absent) => {
                bail!("the device there has no label: it is erased already, or it is another device")
            }
            found => found.context("the device there cannot be identified")?,
        };
        ensure!(
            found.label.drive_uuid == self.drive.uuid,
            "the device there is another drive, with label {}",
            found.label.drive_uuid
        );
        // The lock keeps `weft drive add` away from now on, but it may have run since the first check.
        let map = self.client.map().await.context("read the cluster map")?;
        expect_removed(&map, self.drive.id, self.node)?;
        super::in_use::expect_no_local_user(&local.drive, true).await?;
        self.report(|reply| reply.total_bytes = local.bytes());
        let erased = |bytes| self.report(|reply| reply.erased_bytes = bytes);
        if local.drive.zones().is_some() {
            // Zones cannot be zeroed in steps that are smaller than a chunk.
            let device = local.device();
            let all = LbaRange {
                start: Lba(0),
                count: device.info().blocks,
            };
            device.deallocate(vec![all]).await.context("reset the zones")?;
        }
        Ok(label::erase(&local.device(), found, erased).await?)
    }

    /// Opens and locks the device. A drive in service is locked, by this agent or another one.
    async fn open(&self, state: &DataThreadState) -> anyhow::Result<Rc<LocalDrive>> {
        let config = DriveConfig::new(self.path.clone());
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            if let Some(open) = state.drive_on(&state.finder.probe(&self.path).await) {
                ensure!(
                    open.uuid() == Some(self.drive.uuid),
                    "the device there is another drive, which this agent uses"
                );
            }
            let name = {
                let open = state.drives.borrow();
                metric_name(&config, open.iter().map(|drive| &drive.entry))
            };
            match LocalDrive::open_at(&self.path, &config, name, self.directories.as_deref()).await {
                Err(error)
                    if matches!(error.downcast_ref(), Some(DriveError::Locked { .. }))
                        && Instant::now() < deadline => {}
                opened => return opened,
            }
        }
    }

    fn report(&self, change: impl FnOnce(&mut EraseDriveReply)) {
        self.progress.send_modify(|progress| {
            if let Ok(reply) = progress {
                change(reply);
            }
        });
    }
}
