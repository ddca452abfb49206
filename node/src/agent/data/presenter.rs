//! Keeps this node's NVMe subsystems in line with the cluster map: local drives for the other nodes, and volumes and
//! [snapshots] for their allowed hosts.
//!
//! Each map version is compared with the current subsystems, and only the differences are applied. The result does not
//! depend on earlier versions.

mod snapshots;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use metrics::gauge;
use weft_block::{Device, DeviceInfo};
use weft_incarnation::metadata::Metadata;
use weft_incarnation::ownership::Observer;
use weft_incarnation::published::Published;
use weft_incarnation::{forwarding, reservations};
use weft_initiator::HostIdentity;
use weft_initiator::dial::Dialer;
use weft_proto::id::{ClusterId, DriveId, DriveUuid, Epoch, NodeId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_proto::units::BLOCK_BYTES;
use weft_state::map::{Owner, Phase, Volume};
use weft_state::report::AgentReport;
use weft_state::{ClusterMap, Level};
use weft_target::reservation::ReservedNamespace;
use weft_target::{
    AllowedHosts, DeviceFactory, DiscoveryRecord, NamespaceConfig, Profile, Registry, RegistryError, Source,
    SubsystemConfig,
};
use weft_volume::engine::TRANSFER_BYTES_MAX;
use weft_volume::gate::Gate;
use weft_volume::qos::{Limits, Scheduler, Throttle};
use weft_volume::seams::Env;
use weft_volume::sub_block::{self, SUB_BLOCK_BYTES, SubBlock};

use crate::agent::data::route::{Served, Slot};
use crate::metrics::{OPENING_VOLUMES, SILENCED_VOLUMES};
use crate::view;

/// NSID of the one namespace of every subsystem we present.
pub(crate) const NSID: u32 = 1;

/// The model number of volumes.
pub(crate) const MODEL: &str = "Weft volume";

/// The device parameters of a volume. The size follows the cluster map.
fn volume_info(volume: &Volume) -> DeviceInfo {
    let transfer_bytes_max = if volume.block_bytes == SUB_BLOCK_BYTES {
        sub_block::transfer_bytes_max(TRANSFER_BYTES_MAX, BLOCK_BYTES as u32)
    } else {
        TRANSFER_BYTES_MAX
    };
    DeviceInfo {
        block_bytes: volume.block_bytes,
        blocks: volume.size_bytes / u64::from(volume.block_bytes),
        transfer_bytes_max,
        volatile_write_cache: false,
        deallocated_reads_zero: true,
    }
}

fn limits(qos: weft_state::services::Qos) -> Limits {
    Limits {
        iops: qos.max_iops,
        bytes_per_second: qos.max_bytes_per_second,
        burst: std::time::Duration::from_millis(qos.burst_ms),
        weight: qos.weight,
    }
}

/// A volume that this node presents.
struct Presented {
    slot: Rc<Slot>,
    subnqn: Nqn,
    hosts: BTreeSet<Nqn>,
    size_bytes: u64,
    /// The epoch in which `slot` counts commands.
    epoch: Epoch,
    /// The last change of its reservations that hosts were told of.
    notified: u64,
}

/// A volume engine that runs on this node.
struct Engine {
    engine: weft_volume::engine::Engine,
    block_bytes: u32,
    throttle: Throttle,
    /// In front of the throttle.
    gate: Gate,
    /// The engine has been without its lease for so long that hosts should use another path.
    lease_lost: bool,
}

impl Engine {
    /// The route for the volume's commands, and the ANA state of this node's path.
    fn path(&self, slot: &Slot) -> (Served, AnaState) {
        if self.lease_lost {
            (Served::Nowhere, AnaState::INACCESSIBLE)
        } else {
            (
                Served::Here(self.gate.device(slot.caller.clone())),
                AnaState::OPTIMIZED,
            )
        }
    }
}

/// Manages the NVMe subsystems and the discovery log of one node.
pub(crate) struct Presenter {
    registry: Rc<Registry>,
    cluster: ClusterId,
    node: NodeId,
    env: Rc<dyn Env>,
    metadata: Rc<dyn Metadata>,
    map: Rc<Published<Arc<ClusterMap>>>,
    /// Reaches the owners of volumes.
    dialer: Arc<dyn Dialer>,
    volumes: RefCell<BTreeMap<VolumeId, Presented>>,
    snapshots: RefCell<BTreeMap<(VolumeId, SnapshotId), snapshots::PresentedSnapshot>>,
    scheduler: Rc<Scheduler>,
    /// Volumes with an engine here.
    engines: RefCell<BTreeMap<VolumeId, Engine>>,
    drives: RefCell<BTreeMap<DriveId, DriveUuid>>,
    /// Host NQNs of the cluster's nodes, which may connect to the local drives.
    node_nqns: RefCell<BTreeSet<Nqn>>,
}

impl Presenter {
    /// Creates a presenter without subsystems.
    pub(crate) fn new(
        registry: Rc<Registry>,
        cluster: ClusterId,
        node: NodeId,
        env: Rc<dyn Env>,
        metadata: Rc<dyn Metadata>,
        map: Rc<Published<Arc<ClusterMap>>>,
        dialer: Arc<dyn Dialer>,
    ) -> Rc<Self> {
        gauge!(SILENCED_VOLUMES).set(0);
        Rc::new(Self {
            registry,
            cluster,
            node,
            scheduler: Scheduler::new(Rc::clone(&env)),
            snapshots: RefCell::default(),
            env,
            metadata,
            map,
            dialer,
            volumes: RefCell::default(),
            engines: RefCell::default(),
            drives: RefCell::default(),
            node_nqns: RefCell::default(),
        })
    }

    /// Presents a local drive to the cluster's nodes.
    ///
    /// # Errors
    /// The drive is already presented.
    pub(crate) fn add_drive(
        &self,
        drive: DriveId,
        uuid: DriveUuid,
        namespace: ReservedNamespace,
    ) -> Result<(), RegistryError> {
        let subnqn = view::drive_subnqn(self.cluster, uuid);
        self.registry.add_subsystem(SubsystemConfig {
            nqn: subnqn.clone(),
            serial: serial(uuid.0),
            model: "Weft drive".to_owned(),
            hosts: AllowedHosts::List(self.node_nqns.borrow().clone()),
            namespaces_max: NSID,
            traffic_keeps_alive: true,
        })?;
        self.drives.borrow_mut().insert(drive, uuid);
        self.registry.add_namespace(
            &subnqn,
            NamespaceConfig {
                nsid: NSID,
                uuid: uuid.0,
                ana_group: 1,
                ana_state: AnaState::OPTIMIZED,
                source: Source::Reserved(namespace),
            },
        )
    }

    /// Tells the agents that are connected to a local drive that it has grown.
    pub(crate) fn drive_resized(&self, drive: DriveId) {
        if let Some(uuid) = self.drives.borrow().get(&drive) {
            // The namespace exists unless adding the drive failed.
            let _ = self
                .registry
                .namespace_resized(&view::drive_subnqn(self.cluster, *uuid), NSID);
        }
    }

    /// Stops presenting a local drive.
    pub(crate) fn remove_drive(&self, drive: DriveId) {
        if let Some(uuid) = self.drives.borrow_mut().remove(&drive) {
            // The subsystem exists unless adding the drive failed.
            let _ = self
                .registry
                .remove_subsystem(&view::drive_subnqn(self.cluster, uuid));
        }
    }

    /// Returns the volume's engine, and whether hosts are sent to it.
    pub(super) fn engine(&self, volume: VolumeId) -> Option<(weft_volume::engine::Engine, bool)> {
        let engines = self.engines.borrow();
        engines
            .get(&volume)
            .map(|found| (found.engine.clone(), !found.lease_lost))
    }

    /// Returns the number of commands that have waited at the volume's throttle.
    pub(super) fn delayed_commands(&self, volume: VolumeId) -> u64 {
        let engines = self.engines.borrow();
        engines
            .get(&volume)
            .map_or(0, |found| found.throttle.delayed_commands())
    }

    /// Adds the connections and commands of this node's hosts to `report`.
    pub(super) fn report_hosts(&self, report: &mut AgentReport) {
        for (id, Presented { slot, epoch, .. }) in self.volumes.borrow().iter() {
            if slot.has_hosts() {
                report.connected_volumes.insert(*id);
            }
            if slot.host_commands() > 0 {
                report.host_commands.insert(*id, (*epoch, slot.host_commands()));
            }
        }
    }

    /// Returns the NQNs of the hosts and guests that are connected to each volume on this node. Forwarding nodes connect
    /// to the owner's subsystem, and are left out.
    pub(super) fn connected_hosts(&self) -> BTreeMap<String, BTreeSet<Nqn>> {
        let mut by_subsystem: BTreeMap<Nqn, BTreeSet<Nqn>> = BTreeMap::new();
        for association in self.registry.associations() {
            by_subsystem
                .entry(association.subsystem)
                .or_default()
                .insert(association.hostnqn);
        }
        let volumes = self.volumes.borrow();
        volumes
            .iter()
            .filter_map(|(id, presented)| Some((id.to_string(), by_subsystem.remove(&presented.subnqn)?)))
            .collect()
    }

    /// Returns whether the volume has an engine here. An engine that has stopped serving during a handover no longer
    /// affects the path.
    fn set_lease_lost(&self, volume: VolumeId, lease_lost: bool) -> bool {
        match self.engines.borrow_mut().get_mut(&volume) {
            Some(engine) => engine.lease_lost = lease_lost,
            None => return false,
        }
        self.follow_engine(volume);
        true
    }

    /// Updates a volume's route and ANA state after its local engine started, stopped or changed lease state. This
    /// cannot wait for the next map: the map may have named this owner long ago and not change again.
    fn follow_engine(&self, volume: VolumeId) {
        self.update_lease_lost_gauge();
        self.route_snapshots_of(volume);
        let volumes = self.volumes.borrow();
        let Some(presented) = volumes.get(&volume) else {
            return;
        };
        let (served, state) = self
            .engines
            .borrow()
            .get(&volume)
            .map_or((Served::Nowhere, AnaState::NON_OPTIMIZED), |engine| {
                engine.path(&presented.slot)
            });
        presented.slot.set_served(served);
        if let Err(error) = self.registry.set_ana_state(&presented.subnqn, NSID, state) {
            tracing::error!(
                subnqn = %presented.subnqn,
                %error,
                "cannot update the ANA state; hosts keep seeing the previous one"
            );
        }
    }

    fn update_lease_lost_gauge(&self) {
        let engines = self.engines.borrow();
        let lease_lost = engines.values().filter(|engine| engine.lease_lost).count();
        gauge!(SILENCED_VOLUMES).set(lease_lost as f64);
    }

    /// Applies a cluster map to the subsystems and the discovery log.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        self.follow_nodes(map);
        let wanted: BTreeMap<VolumeId, &Volume> = map
            .volumes
            .iter()
            .filter(|(_, volume)| {
                volume.presentation.includes(self.node) && !matches!(volume.phase, Phase::Deleting { .. })
            })
            .map(|(id, volume)| (*id, volume))
            .collect();
        let gone: Vec<VolumeId> = self
            .volumes
            .borrow()
            .keys()
            .filter(|id| !wanted.contains_key(id))
            .copied()
            .collect();
        for volume in gone {
            self.withdraw(volume);
        }
        for (id, volume) in &wanted {
            if let Err(error) = self.present(*id, volume, map) {
                // Volume names are unique, so this would be a bug in Weft. Continue with the other volumes.
                tracing::error!(
                    volume = %volume.name,
                    %error,
                    "cannot present the volume; hosts may not reach it through this node"
                );
            }
        }
        self.follow_snapshots(map);
        for (id, local) in self.engines.borrow().iter() {
            if let Some(volume) = map.volumes.get(id) {
                local.throttle.set_limits(limits(volume.services.qos));
            }
        }
        self.registry.set_discovery(discovery_records(map, self.cluster));
        let opening = map.volumes.values().filter(
            |volume| matches!(volume.phase, Phase::Recovering { owner, .. } if owner.node == self.node),
        );
        gauge!(OPENING_VOLUMES).set(opening.count() as f64);
    }

    fn follow_nodes(&self, map: &ClusterMap) {
        let node_nqns: BTreeSet<Nqn> = map
            .nodes
            .values()
            .map(|node| view::node_host_nqn(self.cluster, &node.name))
            .collect();
        if *self.node_nqns.borrow() == node_nqns {
            return;
        }
        self.node_nqns.borrow_mut().clone_from(&node_nqns);
        for uuid in self.drives.borrow().values() {
            let subnqn = view::drive_subnqn(self.cluster, *uuid);
            if let Err(error) = self
                .registry
                .set_hosts(&subnqn, AllowedHosts::List(node_nqns.clone()))
            {
                tracing::error!(
                    %subnqn,
                    %error,
                    "cannot update the drive's allowed hosts; new nodes cannot connect to it"
                );
            }
        }
    }

    fn present(&self, id: VolumeId, volume: &Volume, map: &ClusterMap) -> Result<(), RegistryError> {
        let subnqn = &volume.subnqn;
        let owner_subnqn = view::owner_subnqn(subnqn);
        let known = self.volumes.borrow().contains_key(&id);
        if !known {
            let slot = self.add_subsystems(
                map,
                subnqn,
                volume.uuid,
                volume_info(volume),
                &volume.allowed_hosts,
            )?;
            let presented = Presented {
                slot,
                subnqn: subnqn.clone(),
                hosts: volume.allowed_hosts.clone(),
                size_bytes: volume.size_bytes,
                epoch: volume.epoch,
                notified: volume.services.reservations.serial,
            };
            self.volumes.borrow_mut().insert(id, presented);
        }
        let mut volumes = self.volumes.borrow_mut();
        let presented = volumes.get_mut(&id).expect("presented above");
        if std::mem::replace(&mut presented.epoch, volume.epoch) != volume.epoch {
            presented.slot.reset_host_commands();
        }
        let reservations = &volume.services.reservations;
        for notice in
            reservations.notices_after(std::mem::replace(&mut presented.notified, reservations.serial))
        {
            self.registry.notify(subnqn, NSID, notice);
        }
        // Below that level another node may be too old to execute or to forward them.
        if map.level >= Level::SERVICES {
            self.registry.set_profile(subnqn, NSID, Profile::SharedVolume)?;
            self.registry
                .set_profile(&owner_subnqn, NSID, Profile::SharedVolume)?;
        }
        if presented.hosts != volume.allowed_hosts {
            let connected = self.connected_to(subnqn);
            for host in connected.difference(&volume.allowed_hosts) {
                tracing::info!(volume = volume.name, %host, "host is no longer allowed; closing its connections");
            }
            presented.hosts.clone_from(&volume.allowed_hosts);
            let hosts = AllowedHosts::List(volume.allowed_hosts.clone());
            self.registry.set_hosts(subnqn, hosts.clone())?;
            self.registry.set_hosts(&owner_subnqn, hosts)?;
        }
        if presented.size_bytes != volume.size_bytes {
            presented.size_bytes = volume.size_bytes;
            presented.slot.set_info(volume_info(volume));
            self.registry.namespace_resized(subnqn, NSID)?;
            self.registry.namespace_resized(&owner_subnqn, NSID)?;
        }
        let (served, state) = match self.engines.borrow().get(&id) {
            Some(engine) => engine.path(&presented.slot),
            // During a takeover there is no owner to forward to. The path will serve again shortly, so it is not
            // reported as inaccessible.
            None => (self.remote_route(map, volume), AnaState::NON_OPTIMIZED),
        };
        presented.slot.set_served(served);
        self.registry.set_ana_state(subnqn, NSID, state)
    }

    fn connected_to(&self, subnqn: &Nqn) -> BTreeSet<Nqn> {
        let associations = self.registry.associations().into_iter();
        associations
            .filter(|association| association.subsystem == *subnqn)
            .map(|association| association.hostnqn)
            .collect()
    }

    /// Returns the route to the volume's owner, if that is another node and serves.
    fn remote_route(&self, map: &ClusterMap, volume: &Volume) -> Served {
        let owner = forwarding::remote_owner(volume.phase, self.node);
        let address = owner.and_then(|owner| map.nodes.get(&owner)?.nvme_address.parse().ok());
        address.map_or(Served::Nowhere, Served::By)
    }

    /// Adds the subsystem of a volume or a snapshot and the one of its owner, and returns the route behind both.
    fn add_subsystems(
        &self,
        map: &ClusterMap,
        subnqn: &Nqn,
        uuid: [u8; 16],
        info: DeviceInfo,
        hosts: &BTreeSet<Nqn>,
    ) -> Result<Rc<Slot>, RegistryError> {
        let owner_subnqn = view::owner_subnqn(subnqn);
        let slot = Slot::new(owner_subnqn.clone(), info);
        slot.set_dialer(Arc::clone(&self.dialer));
        slot.keyring
            .replace(Some(super::host_authentication::forwarding_keyring(map)));
        let (routed, owned) = (slot.clone(), slot.clone());
        let for_hosts: DeviceFactory = Rc::new(move |association, arrival| {
            let host = HostIdentity {
                hostnqn: association.hostnqn.clone(),
                hostid: association.hostid,
            };
            routed.device(host, association.kato, arrival)
        });
        let for_agents: DeviceFactory = Rc::new(move |association, _| owned.owner_device(association.hostid));
        for (nqn, factory) in [(subnqn, for_hosts), (&owner_subnqn, for_agents)] {
            self.registry.add_subsystem(SubsystemConfig {
                nqn: nqn.clone(),
                serial: serial(uuid),
                model: MODEL.to_owned(),
                hosts: AllowedHosts::List(hosts.clone()),
                namespaces_max: NSID,
                traffic_keeps_alive: *nqn == owner_subnqn,
            })?;
            let namespace = NamespaceConfig {
                nsid: NSID,
                uuid,
                ana_group: 1,
                ana_state: AnaState::NON_OPTIMIZED,
                source: Source::PerAssociation(factory),
            };
            self.registry.add_namespace(nqn, namespace)?;
            self.registry.set_profile(nqn, NSID, Profile::Volume)?;
        }
        Ok(slot)
    }

    fn remove_subsystems(&self, subnqn: &Nqn) {
        for subnqn in [&view::owner_subnqn(subnqn), subnqn] {
            if let Err(error) = self.registry.remove_subsystem(subnqn) {
                tracing::error!(%subnqn, %error, "cannot remove the subsystem; hosts may still see it");
            }
        }
    }

    fn withdraw(&self, id: VolumeId) {
        let gone = self.volumes.borrow_mut().remove(&id);
        if let Some(gone) = gone {
            self.remove_subsystems(&gone.subnqn);
        }
    }

    /// Adds the emulation of 512-byte blocks to a device of the engine, if hosts see such blocks.
    fn with_block_size(&self, device: Device, block_bytes: u32) -> Device {
        match block_bytes {
            SUB_BLOCK_BYTES => Rc::new(SubBlock::new(device, self.env.clone())),
            _ => device,
        }
    }
}

impl Observer for Presenter {
    /// Routes the volume to its new local engine, through its gate and its throttle.
    fn serves(&self, volume: VolumeId, _owner: Owner, engine: &weft_volume::engine::Engine) {
        let map = self.map.borrow();
        let found = map.volumes.get(&volume);
        let block_bytes = found.map_or(BLOCK_BYTES as u32, |found| found.block_bytes);
        let qos = found.map(|found| found.services.qos).unwrap_or_default();
        let device = self.with_block_size(Rc::new(engine.clone()), block_bytes);
        let throttle = self.scheduler.throttle(device, limits(qos));
        let (metadata, env) = (Rc::clone(&self.metadata), Rc::clone(&self.env));
        let engine = Engine {
            engine: engine.clone(),
            block_bytes,
            gate: reservations::gate(&map, volume, engine, Rc::new(throttle.clone()), metadata, env),
            throttle,
            lease_lost: false,
        };
        self.engines.borrow_mut().insert(volume, engine);
        self.follow_engine(volume);
    }

    fn stopped(&self, volume: VolumeId) {
        let stopped = self.engines.borrow_mut().remove(&volume);
        if let Some(stopped) = stopped {
            // The commands that wait there are refused at once, and go to the next owner.
            stopped.throttle.set_limits(limits(Default::default()));
        }
        self.follow_engine(volume);
    }

    /// Fails the commands in flight with an unknown outcome, and reports the path as inaccessible.
    fn silenced(&self, volume: VolumeId) {
        if self.set_lease_lost(volume, true)
            && let Some(presented) = self.volumes.borrow().get(&volume)
        {
            presented.slot.silence();
        }
    }

    fn speaks_again(&self, volume: VolumeId) {
        let _ = self.set_lease_lost(volume, false);
    }
}

/// One discovery record per path of each volume and of each attached snapshot, visible to its allowed hosts.
fn discovery_records(map: &ClusterMap, cluster: ClusterId) -> Vec<DiscoveryRecord> {
    let volumes = map
        .volumes
        .values()
        .map(|volume| (volume, volume.subnqn.clone(), &volume.allowed_hosts));
    let snapshots = map
        .snapshots()
        .filter(|(_, _, snapshot)| !snapshot.allowed_hosts.is_empty());
    let snapshots =
        snapshots.map(|(volume, _, snapshot)| (volume, snapshot.subnqn(cluster), &snapshot.allowed_hosts));
    let mut records = Vec::new();
    for (volume, subnqn, hosts) in volumes.chain(snapshots) {
        for node in map
            .nodes
            .values()
            .filter(|node| volume.presentation.includes(node.id))
        {
            let Ok(address) = node.nvme_address.parse::<SocketAddr>() else {
                continue;
            };
            records.push(DiscoveryRecord {
                subnqn: subnqn.clone(),
                address,
                portid: u16::try_from(node.id.0).unwrap_or(u16::MAX),
                hosts: AllowedHosts::List(hosts.clone()),
            });
        }
    }
    records
}

/// The first 20 hexadecimal digits of a UUID: as many as a serial number holds.
pub(crate) fn serial(uuid: [u8; 16]) -> String {
    uuid.iter().take(10).map(|byte| format!("{byte:02x}")).collect()
}
