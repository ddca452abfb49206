//! The drives of the shards after the first. The data plane decides which there are, and sends them every change.

use std::rc::Rc;
use std::sync::Arc;

use weft_block::drive::SharedDrive;
use weft_incarnation::fabric::Confirmation;
use weft_incarnation::local_drive::LocalTransport;
use weft_initiator::ConnectOptions;
use weft_proto::id::DriveId;
use weft_target::reservation::{ReservedNamespace, SharedReservations};

use super::Shard;
use crate::data::presenter::drive_subnqn_for;
use crate::drives::remote_transport::{ExternalDrive, RemoteTransport};

/// How the first thread reaches a drive of another node, or an external one.
#[derive(Clone)]
pub(crate) struct RemoteDriveSpec {
    pub(crate) options: ConnectOptions,
    pub(crate) nsid: u32,
    pub(crate) end_mib: u32,
    pub(crate) external: Option<ExternalDrive>,
}

impl Shard {
    /// Opens a local drive on this thread, and returns its namespace, which is not presented yet.
    pub(crate) fn add_local(
        &self,
        id: DriveId,
        drive: SharedDrive,
        reservations: Arc<SharedReservations>,
        confirmation: Arc<Confirmation>,
    ) -> ReservedNamespace {
        let namespace = ReservedNamespace::join(drive.join().yielding_device(), reservations);
        tokio::task::spawn_local(namespace.finish_dropped());
        let transport = LocalTransport {
            namespace: namespace.clone(),
            host: self.fabric.identity().host_id,
        };
        self.remote.borrow_mut().remove(&id);
        self.fabric.add_confirmed(id, Rc::new(transport), confirmation);
        namespace
    }

    /// Connects to a remote drive, or follows its new address or size.
    pub(crate) fn follow_remote(&self, id: DriveId, spec: RemoteDriveSpec, confirmation: Arc<Confirmation>) {
        let RemoteDriveSpec {
            mut options,
            nsid,
            end_mib,
            external,
        } = spec;
        if external.is_none() {
            options.subnqn = drive_subnqn_for(&options.subnqn, self.thread.index());
        }
        let mut remote = self.remote.borrow_mut();
        if let Some(transport) = remote.get(&id) {
            return transport.follow(options, nsid, end_mib);
        }
        let transport = RemoteTransport::new(options, nsid, end_mib, external);
        remote.insert(id, Rc::clone(&transport));
        self.fabric.add_confirmed(id, transport, confirmation);
    }

    /// Stops using and presenting a drive.
    pub(crate) fn remove_drive(&self, id: DriveId) {
        self.fabric.remove(id);
        self.presenter.remove_drive(id);
        self.remote.borrow_mut().remove(&id);
    }
}
