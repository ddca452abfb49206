//! Connects the data threads to the drives of other nodes, and to external drives.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use weft_client::view;
use weft_incarnation::fabric::Confirmation;
use weft_initiator::{ConnectOptions, HostIdentity};
use weft_proto::id::DriveId;
use weft_state::map::{Drive, DriveHome};
use weft_state::secrets::Holder;
use weft_state::{ClusterMap, Feature};

use super::remote_transport::{ExternalDrive, RemoteTransport};
use crate::data::DataPlane;
use crate::data::shard::RemoteDriveSpec;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What the threads after the first have of a remote drive.
pub(crate) struct SharedRemote {
    confirmation: Arc<Confirmation>,
    /// The address and the end of the drive that they were last sent.
    sent: Option<(SocketAddr, u32)>,
}

impl DataPlane {
    /// Connects to a drive that is not on this server, at its current address, if this incarnation needs it.
    pub(super) fn follow_remote(self: &Rc<Self>, map: &ClusterMap, drive: &Drive) {
        let is_external = matches!(drive.home, DriveHome::ThirdParty { .. });
        let is_needed = self.fabric.wants(map, drive.id) || is_external && self.is_keeper(map, drive.id);
        if !is_needed {
            return;
        }
        let Some(spec) = self.remote_spec(map, drive) else {
            return;
        };
        let (mut remote, mut shared) = (self.remote.borrow_mut(), self.shared_remote.borrow_mut());
        let (id, options) = (drive.id, spec.options.clone());
        if let Some(transport) = remote.get(&id) {
            transport.follow(options, spec.nsid, spec.end_mib);
        } else {
            let transport = RemoteTransport::new(options, spec.nsid, spec.end_mib, spec.external.clone());
            if is_external {
                tokio::task::spawn_local(self.clone().keep_external(id, Rc::downgrade(&transport)));
            }
            remote.insert(id, Rc::clone(&transport));
            let confirmation = self.fabric.add(id, transport);
            shared.insert(
                id,
                SharedRemote {
                    confirmation,
                    sent: None,
                },
            );
        }
        remote[&id].follow_fences(map, id, self.fabric.identity().incarnation);
        let latest = Some((spec.options.address, spec.end_mib));
        // Below that level the other threads have no volumes, and peers no subsystems for them.
        if let Some(shared) = shared.get_mut(&id).filter(|_| map.supports(Feature::DataThreads))
            && std::mem::replace(&mut shared.sent, latest) != latest
        {
            for other in self.shards.others() {
                let (spec, confirmation) = (spec.clone(), Arc::clone(&shared.confirmation));
                other.send(move |shard| shard.follow_remote(id, spec, confirmation));
            }
        }
    }

    fn remote_spec(&self, map: &ClusterMap, drive: &Drive) -> Option<RemoteDriveSpec> {
        let (address, subnqn, nsid, external) = match &drive.home {
            DriveHome::Node(node) => {
                let subnqn = view::drive_subnqn(self.cluster.id, drive.uuid);
                (&map.nodes.get(node)?.nvme_address, subnqn, 1, None)
            }
            DriveHome::ThirdParty {
                address,
                subnqn,
                nsid,
                ..
            } => {
                let external = ExternalDrive {
                    cluster: self.cluster.clone(),
                    uuid: drive.uuid,
                };
                (address, subnqn.clone(), *nsid, Some(external))
            }
        };
        let Ok(address) = self.target_names.address(address) else {
            tracing::error!(
                drive = %drive.id, %address,
                "drive has an invalid address in the cluster map; not connecting to it"
            );
            return None;
        };
        let host = HostIdentity {
            hostnqn: view::node_host_nqn(self.cluster.id, &self.node_name),
            hostid: self.fabric.identity().host_id,
        };
        let mut options = ConnectOptions::new(address, subnqn, host);
        options.dialer = external.is_none().then(|| self.network.dialer());
        options.kato = self.keep_alive;
        options.keyring = Holder::of_drive(&drive.home).map(|target| self.secrets.keyring(target));
        // The lease depends on Reservation Reports, which must not wait behind a rebuild's data.
        options.reservation_queue = true;
        options.connect_timeout = CONNECT_TIMEOUT;
        Some(RemoteDriveSpec {
            options,
            nsid,
            end_mib: drive.end_mib,
            external,
        })
    }

    /// Has all threads stop using and presenting a drive, local or remote.
    pub(super) fn remove_from_shards(&self, drive: DriveId) {
        self.remote.borrow_mut().remove(&drive);
        self.shared_remote.borrow_mut().remove(&drive);
        self.shard.remove_drive(drive);
        for other in self.shards.others() {
            other.send(move |shard| shard.remove_drive(drive));
        }
    }
}
