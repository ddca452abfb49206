//! Presents the snapshots that have hosts or clones, each as a read-only subsystem on every node.
//!
//! A clone reads its base as a host does, under its node's NQN. That NQN may connect only to the owner's subsystem.
//! Only the shard of the snapshot's volume has its subsystems. The others have a route for their clones.

use std::cell::LazyCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Instant;

use weft_block::{Device, DeviceInfo};
use weft_client::view;
use weft_initiator::HostIdentity;
use weft_proto::id::{HostId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::services::{Base, Snapshot};
use weft_target::arrival::Arrival;
use weft_target::{AllowedHosts, RegistryError};

use super::{NSID, Presenter, cntlids, volume_info};
use crate::data::route::{Served, Slot};

/// A snapshot that this node presents.
pub(super) struct PresentedSnapshot {
    slot: Rc<Slot>,
    subnqn: Nqn,
    has_subsystems: bool,
    size_bytes: u64,
    /// Of the subsystem for hosts, and of the owner's.
    hosts: [BTreeSet<Nqn>; 2],
    /// The route that all clones of this node share.
    for_clones: Option<Device>,
}

fn snapshots_of(volume: VolumeId) -> RangeInclusive<(VolumeId, SnapshotId)> {
    (volume, SnapshotId(0))..=(volume, SnapshotId(u64::MAX))
}

impl Presenter {
    /// Applies a cluster map to the subsystems of the snapshots of `volumes`.
    pub(super) fn follow_snapshots(&self, map: &ClusterMap, volumes: &BTreeSet<VolumeId>) {
        let bases = LazyCell::new(|| {
            let bases = map.existing_volumes().flat_map(|volume| volume.services.bases());
            BTreeSet::from_iter(bases.map(|base| (base.volume, base.snapshot)))
        });
        let existing = volumes.iter().filter_map(|id| map.volumes.get(id));
        let wanted: BTreeMap<_, _> = existing
            .filter(|volume| volume.allows(Operation::Maintain))
            .flat_map(|volume| {
                let snapshots = volume.services.snapshots.iter();
                snapshots.map(move |(id, snapshot)| ((volume.id, *id), (volume, snapshot)))
            })
            .filter(|(key, (_, snapshot))| {
                !snapshot.allowed_hosts.is_empty() && self.thread.runs(key.0) || bases.contains(key)
            })
            .collect();
        for volume in volumes {
            let mut snapshots = self.snapshots.borrow_mut();
            for (_, gone) in snapshots.extract_if(snapshots_of(*volume), |key, _| !wanted.contains_key(key)) {
                gone.slot.set_served(Served::Nowhere);
                if gone.has_subsystems {
                    self.remove_subsystems(&gone.subnqn);
                }
            }
        }
        for ((_, id), (volume, snapshot)) in wanted {
            if let Err(error) = self.present_snapshot(map, volume, id, snapshot) {
                tracing::error!(
                    volume = volume.name, snapshot = snapshot.name, %error,
                    "cannot present the snapshot; hosts and clones may not reach it through this node"
                );
            }
        }
    }

    fn present_snapshot(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        id: SnapshotId,
        snapshot: &Snapshot,
    ) -> Result<(), RegistryError> {
        let (key, subnqn) = ((volume.id, id), snapshot.subnqn(self.cluster));
        let subnqns = [subnqn.clone(), view::owner_subnqn(&subnqn)];
        let mut snapshots = self.snapshots.borrow_mut();
        let presented = match snapshots.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let info = DeviceInfo {
                    blocks: snapshot.size_bytes / u64::from(volume.block_bytes),
                    ..volume_info(volume)
                };
                let has_subsystems = self.thread.runs(volume.id);
                let slot = match has_subsystems {
                    true => self.add_subsystems(&subnqn, snapshot.uuid, info, &BTreeSet::new())?,
                    false => self.new_slot(&subnqn, info),
                };
                for subnqn in subnqns.iter().filter(|_| has_subsystems) {
                    self.registry.set_write_protected(subnqn, NSID)?;
                }
                new.insert(PresentedSnapshot {
                    slot,
                    subnqn,
                    has_subsystems,
                    size_bytes: snapshot.size_bytes,
                    hosts: Default::default(),
                    for_clones: None,
                })
            }
        };
        if !presented.has_subsystems {
            presented.slot.set_served(self.remote_route(map, volume));
            return Ok(());
        }
        let (first, last) = cntlids(volume.slot(self.node));
        self.registry.set_cntlids(&subnqns[0], first, last)?;
        // In a large cluster, a node that does not present the volume has no slot of it.
        let has_slot = volume.presentation.includes(self.node) || !map.names_presenting_nodes();
        let hosts = [
            if has_slot && !map.is_witness(self.node) {
                snapshot.allowed_hosts.clone()
            } else {
                BTreeSet::new()
            },
            &snapshot.allowed_hosts | &self.node_nqns.borrow(),
        ];
        if presented.hosts != hosts {
            for (subnqn, hosts) in subnqns.iter().zip(&hosts) {
                self.registry
                    .set_hosts(subnqn, AllowedHosts::List(hosts.clone()))?;
            }
            presented.hosts = hosts;
        }
        self.route_snapshot(key, presented, self.remote_route(map, volume))
    }

    /// Sends a snapshot's reads to the local engine, or else to `remote`.
    fn route_snapshot(
        &self,
        (volume, id): (VolumeId, SnapshotId),
        presented: &PresentedSnapshot,
        remote: Served,
    ) -> Result<(), RegistryError> {
        let engines = self.engines.borrow();
        let (served, state) = match engines.get(&volume) {
            Some(local) => match local.path(&presented.slot) {
                (Served::Here(_), state) => {
                    let device = local.engine.snapshot_device(id, presented.size_bytes);
                    let device = crate::filters::above(local.filters.as_ref(), device, true);
                    (
                        Served::Here(self.with_block_size(device, local.block_bytes)),
                        state,
                    )
                }
                elsewhere => elsewhere,
            },
            None => (remote, super::AnaState::NON_OPTIMIZED),
        };
        match engines.get(&volume).is_some_and(|local| local.lease_lost) {
            true => presented.slot.silence(),
            false => presented.slot.set_served(served),
        }
        self.registry.set_ana_state(&presented.subnqn, NSID, state)
    }

    /// Updates the routes of a volume's snapshots after its local engine started, stopped or changed lease state.
    pub(super) fn route_snapshots_of(&self, volume: VolumeId) {
        let map = self.map.borrow();
        let remote = map
            .volumes
            .get(&volume)
            .map_or(Served::Nowhere, |found| self.remote_route(&map, found));
        for (key, presented) in self.snapshots.borrow().range(snapshots_of(volume)) {
            if let Err(error) = self.route_snapshot(*key, presented, remote.clone()) {
                tracing::error!(subnqn = %presented.subnqn, %error, "cannot update the ANA state");
            }
        }
    }

    /// Returns the device through which this node's clones read `base`.
    pub(crate) fn base_device(&self, base: &Base) -> Option<Device> {
        let name = view::node_name(&self.map.borrow(), self.node);
        let mut snapshots = self.snapshots.borrow_mut();
        let PresentedSnapshot { slot, for_clones, .. } = snapshots.get_mut(&(base.volume, base.snapshot))?;
        let open = || {
            let host = HostIdentity {
                hostnqn: view::node_host_nqn(self.cluster, &name),
                hostid: HostId(rand::random()),
            };
            slot.device(host, None, &Arrival::new(Instant::now()))
        };
        Some(for_clones.get_or_insert_with(open).clone())
    }
}
