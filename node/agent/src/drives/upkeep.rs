//! The periodic work on drives in service: write marks, growth, and the registrants of external drives.
//!
//! A local drive is kept by its own agent. An external drive is kept by the oldest live incarnation that is registered
//! on it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant, SystemTime};

use weft_block::label::{self, Overwrite};
use weft_incarnation::metadata::Metadata;
use weft_incarnation::reach::Reach as _;
use weft_incarnation::write_marks::{self, WriteMarks};
use weft_proto::id::{DriveId, HostId};
use weft_state::Feature;
use weft_state::map::{ClusterMap, DriveHome, DriveState, Registration};
use weft_volume::seams::{Drives as _, Env};

use super::left_out::LeftOut;
use super::local::LocalDrive;
use super::remote_transport::RemoteTransport;
use crate::data::DataPlane;

/// Interval between two checks of a local drive's size, and between two visits of an external drive.
const LOCAL_INTERVAL: Duration = Duration::from_secs(2);
const EXTERNAL_INTERVAL: Duration = Duration::from_secs(5);

/// Pause after a growth that failed or was refused. Each attempt reads 2 MiB.
const GROWTH_RETRY: Duration = Duration::from_secs(30);

/// What the data plane remembers about drives, beside their transports.
pub(crate) struct Upkeep {
    env: Rc<dyn Env>,
    metadata: Rc<dyn Metadata>,
    pub(super) left_out: LeftOut,
    /// The end of each drive as this agent first saw it, or as `weft drive add` last stated it.
    pub(super) announced_end_mib: RefCell<BTreeMap<DriveId, u32>>,
    /// What the SMART data of local drives warns of.
    pub(crate) smart_warnings: RefCell<BTreeMap<DriveId, String>>,
}

impl Upkeep {
    pub(crate) fn new(env: Rc<dyn Env>, metadata: Rc<dyn Metadata>) -> Self {
        Self {
            env,
            metadata,
            left_out: LeftOut::default(),
            announced_end_mib: RefCell::default(),
            smart_warnings: RefCell::default(),
        }
    }
}

/// The last failure of a drive's growth and its time, so that it is neither retried nor logged at every check.
#[derive(Default)]
struct GrowthFailure(Option<(Instant, String)>);

impl DataPlane {
    pub(super) fn write_marks(&self, drive: DriveId) -> WriteMarks {
        WriteMarks::new(drive, self.upkeep.env.clone(), self.upkeep.metadata.clone())
    }

    /// Checks and advances the write mark of a local drive. This has to precede its service: takeovers rely on knowing
    /// that a drive is outdated before they can read it.
    pub(super) async fn check_write_mark(&self, id: DriveId, local: &LocalDrive) -> WriteMarks {
        let mut marks = self.write_marks(id);
        if self.map.borrow().supports(Feature::WriteMarks)
            && let Err(error) = marks.advance(&local.device(), unix_now()).await
        {
            tracing::warn!(drive = %id, %error, "cannot advance the drive's write mark; will retry after a write");
        }
        marks
    }

    /// Starts the tasks of a local drive. They do not keep it open, and end when it is closed.
    pub(super) fn keep_local(self: &Rc<Self>, id: DriveId, local: &Rc<LocalDrive>, marks: WriteMarks) {
        tokio::task::spawn_local(self.clone().mark_writes(id, Rc::downgrade(local), marks));
        tokio::task::spawn_local(self.clone().watch_size(id, Rc::downgrade(local)));
        tokio::task::spawn_local(self.clone().watch_smart(id, Rc::downgrade(local)));
    }

    /// Advances the write mark after writes.
    async fn mark_writes(self: Rc<Self>, id: DriveId, local: Weak<LocalDrive>, mut marks: WriteMarks) {
        let watches = |local: Rc<LocalDrive>| (local.drive.write_signal(), local.drive.health());
        let Some((writes, mut health)) = local.upgrade().map(watches) else {
            return;
        };
        loop {
            tokio::select! {
                () = writes.written() => {}
                // The drive has failed or was closed.
                _ = health.changed() => return,
            }
            let map = self.map.borrow().clone();
            if map.supports(Feature::WriteMarks)
                && let Some(device) = local.upgrade().map(|local| local.device())
                && let Err(error) = marks.advance(&device, unix_now()).await
            {
                tracing::debug!(drive = %id, %error, "cannot advance the write mark; will retry after a write");
            }
            tokio::time::sleep(write_marks::interval(&map)).await;
        }
    }

    async fn watch_size(self: Rc<Self>, id: DriveId, local: Weak<LocalDrive>) {
        let mut failure = GrowthFailure::default();
        while local.strong_count() > 0 {
            self.try_to_grow(id, &mut failure).await;
            // A late copy of a release has taken effect, and another server could claim the drive.
            let is_released = self.map.borrow().drives.get(&id).is_some_and(|drive| {
                drive.home == DriveHome::Node(self.node)
                    && matches!(drive.state, DriveState::Offline | DriveState::Failed)
            });
            if is_released && self.local.borrow().contains_key(&id) {
                self.set_drive_state(id, DriveState::Online).await;
            }
            tokio::time::sleep(LOCAL_INTERVAL).await;
        }
    }

    async fn try_to_grow(&self, id: DriveId, failure: &mut GrowthFailure) {
        if failure
            .0
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < GROWTH_RETRY)
        {
            return;
        }
        let error = self.grow(id, Overwrite::Refused).await.err();
        let error = error.map(|error| format!("{error:#}"));
        if let Some(error) = &error
            && failure.0.as_ref().is_none_or(|(_, logged)| logged != error)
        {
            tracing::warn!(drive = %id, "new space stays unused: {error}");
        }
        failure.0 = error.map(|error| (Instant::now(), error));
    }

    /// Whether this incarnation is the one that keeps the external drive `id`.
    pub(super) fn is_keeper(&self, map: &ClusterMap, id: DriveId) -> bool {
        let registered = map
            .drives
            .get(&id)
            .into_iter()
            .flat_map(|drive| drive.registrations.keys());
        let mut live = registered
            .chain(map.incarnations.keys())
            .filter(|found| map.is_live(**found));
        live.next() == Some(&self.fabric.identity().incarnation)
    }

    /// Keeps an external drive whenever that is this incarnation's turn, until the drive is removed.
    pub(super) async fn keep_external(self: Rc<Self>, id: DriveId, transport: Weak<RemoteTransport>) {
        let (mut marks, mut failure) = (self.write_marks(id), GrowthFailure::default());
        let mut repaired_on = None;
        loop {
            let interval = write_marks::interval(&self.map.borrow()).max(EXTERNAL_INTERVAL);
            tokio::time::sleep(interval).await;
            let Some(transport) = transport.upgrade() else {
                return;
            };
            let map = self.map.borrow().clone();
            if !self.is_keeper(&map, id) || self.fabric.device(id).is_none() {
                continue;
            }
            if let Err(error) = self.remove_stale_registrants(id, &transport).await {
                tracing::debug!(drive = %id, "cannot remove former registrants; will retry: {error:#}");
            }
            // A write of the previous keeper may still land.
            if map.fences_due(id).next().is_some() {
                continue;
            }
            let Some(device) = transport.external_namespace().await else {
                continue;
            };
            let connection = transport.connection_number();
            if repaired_on != connection && label::open(&device, self.cluster.id).await.is_ok() {
                repaired_on = connection;
            }
            if map.supports(Feature::WriteMarks)
                && let Err(error) = marks.advance(&device, unix_now()).await
            {
                tracing::debug!(drive = %id, %error, "cannot advance the write mark; will retry");
            }
            self.try_to_grow(id, &mut failure).await;
        }
    }

    /// Preempts the registrants that are neither alive nor due for a fence. A target that restarts with an older list
    /// has such, and they take its few slots.
    async fn remove_stale_registrants(&self, id: DriveId, transport: &RemoteTransport) -> anyhow::Result<()> {
        let is_expected = |map: &ClusterMap, host: HostId| {
            let record = |incarnation| map.drives.get(&id)?.registrations.get(&incarnation).copied();
            let mut same = map.incarnations.values().filter(|found| found.host_id == host);
            host == self.cluster.fencing_host_id
                || same
                    .any(|found| map.is_live(found.id) || record(found.id) == Some(Registration::Registered))
        };
        let mut stale = transport.report().await?.registrants;
        stale.retain(|(host, _)| !is_expected(&self.map.borrow(), *host));
        if stale.is_empty() {
            return Ok(());
        }
        // An incarnation is committed before it registers, so a map from after the report has every live registrant.
        let map = self.current_map().await?;
        for (host, key) in stale.into_iter().filter(|(host, _)| !is_expected(&map, *host)) {
            transport.preempt_once(self.fabric.identity().key, key).await?;
            tracing::warn!(drive = %id, %host, "removed a former incarnation's registration from the external drive");
        }
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "for a date, not for an interval")]
fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
