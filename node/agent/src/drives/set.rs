//! All drives of an incarnation. Decides from the map which of them are local and which remote.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use weft_block::label::Overwrite;
use weft_client::view;
use weft_common::supervisor;
use weft_incarnation::transport::DriveTransport as _;
use weft_proto::id::DriveId;
use weft_state::map::{ClusterMap, DriveHome};
use weft_state::report::AgentReport;

use super::catalog::keep_catalogs;
use super::keeper::grow_external;
use super::lifecycle::LocalDrives;
use super::local::OpenDrives;
use super::records::DriveRecords;
use super::remote::{RemoteDrives, RemoteOptions};
use super::target_names::TargetNames;
use crate::data::shards::DataThreads;

/// The local and remote drives of an incarnation.
pub(crate) struct DriveSet {
    records: Rc<DriveRecords>,
    threads: DataThreads,
    local: Rc<LocalDrives>,
    remote: Rc<RemoteDrives>,
    target_names: Rc<TargetNames>,
    /// The end of each drive as this agent first saw it, or as `weft drive add` last stated it.
    announced_end_mib: RefCell<BTreeMap<DriveId, u32>>,
}

impl DriveSet {
    /// Puts the local drives into service, after fencing dead incarnations on them. It has followed no map yet.
    pub(crate) async fn start(
        records: Rc<DriveRecords>,
        threads: DataThreads,
        options: RemoteOptions,
        data_dir: PathBuf,
        open_drives: OpenDrives,
    ) -> Rc<Self> {
        let target_names = Rc::<TargetNames>::default();
        let remote = RemoteDrives::new(records.clone(), threads.clone(), options, target_names.clone());
        let local = LocalDrives::start(
            records.clone(),
            threads.clone(),
            remote.clone(),
            data_dir,
            open_drives,
        )
        .await;
        Rc::new(Self {
            records,
            threads,
            local,
            remote,
            target_names,
            announced_end_mib: RefCell::default(),
        })
    }

    /// Starts resolving the names of targets and writing catalogs. Call it after the first map has been applied.
    pub(crate) fn start_tasks(self: &Rc<Self>) {
        let resolver = self
            .target_names
            .clone()
            .resolve(self.records.maps.clone(), self.clone());
        supervisor::spawn_local("name-resolver", resolver);
        let writer = keep_catalogs(
            self.records.clone(),
            self.threads.fabric().clone(),
            self.local.clone(),
        );
        supervisor::spawn_local("catalog-writer", writer);
    }

    pub(crate) fn local(&self) -> &Rc<LocalDrives> {
        &self.local
    }

    /// Whether the first thread is connected to a remote drive.
    pub(super) fn is_connected(&self, drive: DriveId) -> bool {
        self.remote
            .transport(drive)
            .is_some_and(|transport| transport.device().is_some())
    }

    /// Connects to remote and external drives at their current addresses, and drops the drives that were removed.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        for drive in view::drives(map) {
            self.announced_end_mib
                .borrow_mut()
                .entry(drive.id)
                .or_insert(drive.end_mib);
            if drive.home != DriveHome::Node(self.records.node) {
                self.local.disown(map, drive);
                self.remote.follow(map, drive);
            } else if self.remote.transport(drive.id).is_some() {
                // It has moved here, and is about to be served.
                self.remote.remove_from_shards(drive.id);
            }
        }
        self.local.drop_removed(map);
    }

    /// Follows the applied map again, after a thread has asked for another drive or a name has a new address.
    pub(crate) fn follow_again(&self) {
        self.follow(&self.threads.applied_map());
    }

    /// Handles `weft drive add` for a drive that is in service. Returns whether it has grown since this agent first saw
    /// it, or since the previous such call: the periodic check may have been faster than the operator.
    pub(super) async fn grow_on_request(&self, id: DriveId, overwrite: Overwrite) -> anyhow::Result<bool> {
        match self.remote.transport(id).filter(|_| !self.local.is_active(id)) {
            Some(transport) => grow_external(&self.records, id, &transport, overwrite).await?,
            None => self.local.grow(id, overwrite).await?,
        }
        let map = self.records.current_map().await?;
        let end_mib = map.drives.get(&id).map_or(0, |drive| drive.end_mib);
        let before = self.announced_end_mib.borrow_mut().insert(id, end_mib);
        Ok(before.is_some_and(|before| before < end_mib))
    }

    /// Whether `drive` is a local one on which freed space is deallocated.
    pub(crate) fn deallocates(&self, drive: DriveId) -> bool {
        self.local.deallocates(drive)
    }

    /// Adds the devices that this agent refuses to use, and the SMART warnings, to `report`.
    pub(crate) fn report(&self, report: &mut AgentReport) {
        self.local.report(report);
        self.remote.report(report);
    }
}
