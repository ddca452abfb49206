//! Opens this server's drives when the agent starts, and keeps looking for those that are missing.
//!
//! An *entry* is a `[[drive]]` of the configuration, or a drive that `weft drive add` has persisted. An entry belongs to the drive
//! that was last in service under it. If the entry's path leads elsewhere now, the drive is searched by its label, and keeps the
//! entry's settings (`docs/design/drives.md`, "Names").

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_block::drive::{Drive, DriveError, names};
use weft_block::label;
use weft_client::view;
use weft_common::config::DriveConfig;
use weft_proto::id::{ClusterId, DriveId, DriveUuid, NodeId};
use weft_state::map::{ClusterMap, DriveHome, DriveState};

use super::finder::{Contents, Sighting};
use super::local::{LocalDrive, Retry, metric_name};
use super::locations::Locations;
use super::persisted_drives;
use crate::control::ControlPlane;
use crate::data::{DataPlane, DataThreadState};

/// How long a cluster member waits for its drives at startup. A drive that opens later goes into service when it opens.
const STARTUP_OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts to open a drive that is missing or locked. A killed agent keeps its lock until the drive
/// completes the agent's last operation.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a drive has opened and could not go into service yet. Each attempt costs entries in the Raft log.
const SERVICE_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// For so long after the agent's start, an outdated drive at a name of the kernel's is taken for a copy whose original the kernel
/// has not found yet. Afterwards the drive counts as restored. Guessed.
const ORIGINAL_WAIT: Duration = Duration::from_secs(30);

impl ControlPlane {
    /// Returns the configured drives, and those that were added with `weft drive add`.
    pub(crate) fn all_drive_configs(&self) -> anyhow::Result<Vec<DriveConfig>> {
        persisted_drives::with_configured(&self.config)
    }

    /// Opens and locks the drives of all entries. A drive that cannot be opened is an error while the node is in no cluster. A
    /// member only logs the failure, because the server's other drives have to serve.
    pub(crate) async fn open_drives(&self) -> anyhow::Result<()> {
        let entries = self.all_drive_configs()?;
        let configured = self.config.drives.len();
        let identity = self.data_dir.identity()?;
        let data_dir = self.config.data_dir.clone();
        let cache = self.config.engine.read_cache.clone();
        let opened = self.data.call(async move |state| {
            state.finder.set_named(&entries, cache);
            let Some(identity) = identity else {
                for entry in &entries {
                    let drive = LocalDrive::open(entry, metric_name(entry, &entries)).await?;
                    state.drives.borrow_mut().push(drive);
                }
                return Ok(());
            };
            let start = |(index, entry): (usize, &DriveConfig)| {
                let (tried, has_tried) = oneshot::channel();
                let opener = Opener {
                    state: Rc::clone(&state),
                    name: metric_name(entry, &entries),
                    entry: entry.clone(),
                    is_persisted: index >= configured,
                    all_paths: entries.iter().map(|entry| entry.path.clone()).collect(),
                    data_dir: data_dir.clone(),
                    cluster: identity.cluster,
                    node: identity.node,
                    refused: BTreeSet::new(),
                    logged: None,
                    started: Instant::now(),
                    startup: Some(tried),
                };
                tokio::task::spawn_local(opener.run());
                has_tried
            };
            let tried = join_all(entries.iter().enumerate().map(start));
            if tokio::time::timeout(STARTUP_OPEN_TIMEOUT, tried).await.is_err() {
                let paths = entries.iter().map(|entry| &entry.path);
                let unopened = Vec::from_iter(paths.filter(|path| state.drive(path).is_err()));
                tracing::error!(
                    ?unopened,
                    "drives did not open in time; the agent starts without them"
                );
            }
            Ok(())
        });
        opened.await?
    }
}

/// What to do next for an entry.
enum Step {
    /// Open the entry's own path.
    Open,
    /// Open another device, which has the label of the entry's drive.
    OpenFound(PathBuf, DriveUuid),
    /// Poll again later. The error says what is wrong with the device at the entry's path.
    Wait(Option<anyhow::Error>),
    /// No drive is missing for this entry.
    End(Option<anyhow::Error>),
}

/// The task that opens the drive of one entry.
struct Opener {
    state: Rc<DataThreadState>,
    entry: DriveConfig,
    /// The drive's name in metrics.
    name: String,
    is_persisted: bool,
    /// The paths of all entries.
    all_paths: Vec<PathBuf>,
    data_dir: PathBuf,
    cluster: ClusterId,
    node: NodeId,
    /// The devices that a search has found, and that turned out not to be the drive.
    refused: BTreeSet<PathBuf>,
    /// The last failure that was logged.
    logged: Option<String>,
    started: Instant,
    /// Dropped when the agent's start need not wait for this entry any more.
    startup: Option<oneshot::Sender<()>>,
}

impl Opener {
    /// Runs until the drive is in service, or no attempt can help.
    async fn run(mut self) {
        // `weft drive add` may open the drive meanwhile.
        while self.state.drive(&self.entry.path).is_err() {
            let locations = Locations::load(&self.data_dir).await;
            if self.drop_if_removed(&locations).await {
                return;
            }
            let pause = match self.next_step(&locations).await {
                Step::Open => self.open(self.entry.path.clone(), None).await,
                Step::OpenFound(device, uuid) => self.open(device, Some(uuid)).await,
                Step::Wait(problem) => {
                    self.report(problem, self.missing_drive(&locations));
                    Some(RETRY_INTERVAL)
                }
                Step::End(problem) => return problem.map_or((), |problem| self.report(Some(problem), None)),
            };
            let Some(pause) = pause else { return };
            tokio::time::sleep(pause).await;
        }
    }

    fn data_plane(&self) -> Option<Rc<DataPlane>> {
        self.state.running()
    }

    /// Returns the drives that `map` has on this node, and that are not open.
    fn unopened<'a>(&self, map: &'a ClusterMap) -> impl Iterator<Item = &'a weft_state::map::Drive> {
        let open = Vec::from_iter(self.state.drives.borrow().iter().filter_map(|drive| drive.uuid()));
        let home = DriveHome::Node(self.node);
        view::drives(map).filter(move |drive| drive.home == home && !open.contains(&drive.uuid))
    }

    fn missing_drive(&self, locations: &Locations) -> Option<DriveId> {
        let map = self.data_plane()?.map();
        let expected = locations.expected_at(&map, self.node, &self.entry.path);
        let mut unopened = self.unopened(&map).map(|drive| drive.id);
        unopened.find(|id| expected.iter().any(|drive| drive.id == *id))
    }

    /// Stops expecting the entry's drive if it was missing and has been removed from the cluster. Returns whether it has.
    async fn drop_if_removed(&self, locations: &Locations) -> bool {
        let Some(data_plane) = self.data_plane() else {
            return false;
        };
        let Some(uuid) = locations.drive_at(&self.entry.path) else {
            return false;
        };
        let map = data_plane.map();
        let latest = map.drives.values().rfind(|drive| drive.uuid == uuid);
        let is_removed =
            self.logged.is_some() && latest.is_some_and(|drive| drive.state == DriveState::Removed);
        if is_removed {
            weft_block::metrics::taken_out(&self.name);
            Rc::clone(data_plane.drives().local())
                .forget(self.entry.path.clone())
                .await;
        }
        is_removed
    }

    /// Returns the drives that this entry may stand for. A new entry may stand for any missing drive that has no other entry.
    fn wanted(&self, locations: &Locations) -> Vec<DriveUuid> {
        let own = locations.drive_at(&self.entry.path);
        let Some(map) = self.data_plane().map(|data_plane| data_plane.map()) else {
            return Vec::from_iter(own);
        };
        let is_wanted = |uuid: &DriveUuid| {
            own.map_or_else(|| !self.has_other_entry(locations, *uuid), |own| own == *uuid)
        };
        self.unopened(&map)
            .map(|drive| drive.uuid)
            .filter(is_wanted)
            .collect()
    }

    fn has_other_entry(&self, locations: &Locations, uuid: DriveUuid) -> bool {
        let last = locations.path_of(uuid).filter(|last| *last != self.entry.path);
        last.is_some_and(|last| self.all_paths.iter().any(|path| path == last))
    }

    async fn next_step(&self, locations: &Locations) -> Step {
        let path = &self.entry.path;
        let here = self.state.finder.probe(path).await;
        let wanted = self.wanted(locations);
        // The drive at a name of the kernel's may be an older copy, which has taken the name from the original.
        if here.uuid().is_some_and(|uuid| wanted.contains(&uuid)) && !names::is_unstable(path) {
            return Step::Open;
        }
        for uuid in &wanted {
            if let Some(step) = self.search(*uuid, &here).await {
                return step;
            }
        }
        let has_other_entry = here
            .uuid()
            .is_some_and(|uuid| self.has_other_entry(locations, uuid));
        let is_taken = has_other_entry && (names::is_unstable(path) || !wanted.is_empty())
            || self.state.drive_on(&here).is_some();
        let problem = match here.contents {
            _ if is_taken => None,
            Some(Contents::ReadCache) => {
                Some("it is a read cache, so the names of two devices may have been swapped")
            }
            Some(Contents::Unlabelled) => {
                Some("it has no label; if it is a new drive, add it with `weft drive add --path`")
            }
            Some(Contents::Drive { cluster, .. }) if cluster != self.cluster && names::is_unstable(path) => {
                Some("it is a drive of another cluster")
            }
            None if !wanted.is_empty() && names::is_unstable(path) && here.identity.is_some() => {
                Some("it cannot be read")
            }
            _ => return Step::Open,
        };
        let caution = if names::is_unstable(path) {
            "this name can lead to another device after each boot, and "
        } else {
            ""
        };
        let problem = problem.map(|problem| anyhow!("{caution}{problem}"));
        // Only the map tells whether a drive is missing.
        if !wanted.is_empty() || self.data_plane().is_none() {
            return Step::Wait(problem);
        }
        let is_blank = async {
            label::expect_empty(&Drive::open_read_only(path).await.ok()?.device())
                .await
                .ok()
        };
        Step::End(if is_blank.await.is_some() { None } else { problem })
    }

    /// Looks for the drive `uuid` under all names. `here` is what the entry's own path leads to.
    async fn search(&self, uuid: DriveUuid, here: &Sighting) -> Option<Step> {
        let copies = self
            .state
            .finder
            .newest_copies(uuid, &self.entry.path, &self.refused)
            .await;
        if copies.iter().any(|copy| Some(copy.identity) == here.identity) {
            return Some(Step::Open);
        }
        match &copies[..] {
            [] => None,
            [only] => Some(Step::OpenFound(only.device.clone(), uuid)),
            [first, second, ..] => Some(Step::Wait(Some(anyhow!(
                "its drive's label is on both {} and {}; choose the drive with `weft drive add --path`",
                first.device.display(),
                second.device.display()
            )))),
        }
    }

    /// Logs that the entry has no drive, and tells health about `problem`.
    fn report(&mut self, problem: Option<anyhow::Error>, missing: Option<DriveId>) {
        self.startup = None;
        match &problem {
            Some(problem) => self.log(format!("{}: {problem:#}", self.entry.path.display())),
            None => self.log(format!("{} leads to another drive", self.entry.path.display())),
        }
        if let Some((data_plane, problem)) = self.data_plane().zip(problem) {
            data_plane
                .drives()
                .local()
                .left_out()
                .insert(&self.entry.path, missing, &problem);
        }
    }

    fn log(&mut self, failure: String) {
        if self.logged.as_ref() != Some(&failure) {
            tracing::error!("drive left out: {failure}");
            weft_block::metrics::not_opened(&self.name);
            self.logged = Some(failure);
        }
    }

    /// Opens `device` and offers it for service. `found` is the drive that a search has found there. Returns the pause before the
    /// next attempt, if one may help.
    async fn open(&mut self, device: PathBuf, found: Option<DriveUuid>) -> Option<Duration> {
        let drive = match LocalDrive::open_at(&device, &self.entry, self.name.clone(), None).await {
            Ok(drive) if found.is_none_or(|found| drive.uuid() == Some(found)) => drive,
            Ok(_) => return Some(RETRY_INTERVAL),
            Err(_) if self.state.drive(&self.entry.path).is_ok() => return None,
            Err(error) => return self.after_failure(&device, &error, found.is_some()),
        };
        drive
            .may_be_superseded
            .set(names::is_unstable(&self.entry.path) && self.started.elapsed() < ORIGINAL_WAIT);
        if let Some(uuid) = found {
            tracing::warn!(
                drive = %self.entry.path.display(),
                device = %names::stable(&device).display(),
                "the drive has changed its name, and was found by its label"
            );
            drive.was_searched.set(true);
            self.state.finder.note_found(uuid, device.clone());
        }
        // The entry has been dropped from the file if the drive appeared on another server meanwhile.
        if self.is_persisted && self.logged.is_some() {
            let data_dir = self.data_dir.clone();
            let entry = self.entry.clone();
            if let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || persisted_drives::add(&data_dir, entry)).await
            {
                tracing::warn!(drive = self.name, "cannot persist the drive's path: {error:#}");
            }
        }
        match self.offer(drive).await {
            Retry::Never => None,
            Retry::Later => Some(SERVICE_RETRY_PAUSE),
            Retry::Elsewhere => {
                self.refused.insert(device);
                Some(RETRY_INTERVAL)
            }
        }
    }

    fn after_failure(
        &mut self,
        device: &Path,
        error: &anyhow::Error,
        was_searched: bool,
    ) -> Option<Duration> {
        self.log(format!("cannot open {}: {error:#}", device.display()));
        match error.downcast_ref() {
            Some(DriveError::Locked { .. }) => return Some(RETRY_INTERVAL),
            // A device may appear after the agent has started.
            Some(DriveError::Open { source, .. }) if source.kind() == ErrorKind::NotFound => {}
            // The failure may be that of another device than the drive.
            _ if was_searched || names::is_unstable(device) => {}
            _ => return None,
        }
        self.startup = None;
        Some(RETRY_INTERVAL)
    }

    /// Puts the drive into service if the data plane is running; otherwise the data plane does so when it starts. Returns when the
    /// drive serves or has been closed.
    async fn offer(&mut self, drive: Rc<LocalDrive>) -> Retry {
        let open = Rc::downgrade(&drive);
        let retry = Rc::clone(&drive.retry);
        self.state.drives.borrow_mut().push(Rc::clone(&drive));
        self.startup = None;
        match self.data_plane() {
            Some(data_plane) => data_plane.drives().local().add_local_or_skip(drive).await,
            None => drop(drive),
        }
        let serves = |data_plane: Rc<DataPlane>| data_plane.drives().local().serves_drive(&self.entry.path);
        while open.strong_count() > 0 && !self.data_plane().is_some_and(serves) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        retry.get()
    }
}
