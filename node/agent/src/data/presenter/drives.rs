//! Presents the local drives to the cluster's nodes.
//!
//! A drive has one subsystem for each data thread that a peer may have. A Connect ends only the host's former association
//! with the same subsystem, so the threads of a peer leave each other's alone. The subsystems are spread over this node's
//! threads.

use std::collections::BTreeSet;

use weft_client::view;
use weft_incarnation::threads::THREADS_MAX;
use weft_proto::id::{DriveId, DriveUuid};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_state::ClusterMap;
use weft_target::reservation::ReservedNamespace;
use weft_target::{AllowedHosts, NamespaceConfig, RegistryError, Source, SubsystemConfig};

use super::{NSID, Presenter, serial};

/// Returns the NQN under which a peer's data thread `sender` reaches the drive of `subnqn`.
pub(in crate::data) fn drive_subnqn_for(subnqn: &Nqn, sender: usize) -> Nqn {
    match sender {
        0 => subnqn.clone(),
        _ => format!("{subnqn}.{sender}")
            .parse()
            .expect("a drive's NQN is far from the limit"),
    }
}

impl Presenter {
    /// Presents this shard's subsystems of a local drive.
    pub(crate) fn add_drive(
        &self,
        drive: DriveId,
        uuid: DriveUuid,
        namespace: &ReservedNamespace,
    ) -> Result<(), RegistryError> {
        let is_here =
            |sender: &usize| (drive.0 as usize + sender) % self.shards.count() == self.thread.index();
        for sender in (0..THREADS_MAX).filter(is_here) {
            let subnqn = drive_subnqn_for(&view::drive_subnqn(self.cluster, uuid), sender);
            self.add_subsystem(SubsystemConfig {
                nqn: subnqn.clone(),
                serial: serial(uuid.0),
                model: "Weft drive".to_owned(),
                hosts: AllowedHosts::List(self.node_nqns.borrow().clone()),
                namespaces_max: NSID,
                traffic_keeps_alive: true,
            })?;
            self.drives
                .borrow_mut()
                .entry(drive)
                .or_default()
                .push(subnqn.clone());
            let config = NamespaceConfig {
                nsid: NSID,
                uuid: uuid.0,
                ana_group: 1,
                ana_state: AnaState::OPTIMIZED,
                source: Source::Reserved(namespace.clone()),
            };
            self.registry.add_namespace(&subnqn, config)?;
        }
        Ok(())
    }

    /// Tells the agents that are connected to a local drive that it has grown.
    pub(crate) fn drive_resized(&self, drive: DriveId) {
        for subnqn in self.drives.borrow().get(&drive).into_iter().flatten() {
            // The namespace exists unless adding the drive failed.
            let _ = self.registry.namespace_resized(subnqn, NSID);
        }
    }

    /// Stops presenting a local drive.
    pub(crate) fn remove_drive(&self, drive: DriveId) {
        let subnqns = self.drives.borrow_mut().remove(&drive);
        subnqns
            .iter()
            .flatten()
            .for_each(|subnqn| self.remove_subsystem(subnqn));
    }

    /// Lets the nodes of `map` connect to the drives.
    pub(super) fn follow_nodes(&self, map: &ClusterMap) {
        let nodes = map.nodes.values();
        let node_nqns: BTreeSet<Nqn> = nodes
            .map(|node| view::node_host_nqn(self.cluster, &node.name))
            .collect();
        if *self.node_nqns.borrow() == node_nqns {
            return;
        }
        for subnqn in self.drives.borrow().values().flatten() {
            if let Err(error) = self
                .registry
                .set_hosts(subnqn, AllowedHosts::List(node_nqns.clone()))
            {
                tracing::error!(
                    %subnqn, %error,
                    "cannot update the drive's allowed hosts; new nodes cannot connect to it"
                );
            }
        }
        self.node_nqns.replace(node_nqns);
    }
}
