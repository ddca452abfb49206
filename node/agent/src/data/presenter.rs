//! Keeps one shard's NVMe subsystems in line with the cluster map: local [drives] for the other nodes, and volumes and
//! [snapshots] for their allowed hosts.
//!
//! The volumes that have changed are compared with their subsystems, and only the differences are applied.

mod drives;
mod snapshots;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use metrics::{counter, gauge};
use weft_block::{Device, DeviceInfo};
use weft_client::share_protocol::{self, Listed};
use weft_client::view;
use weft_common::identify::{MODEL, NSID, serial};
use weft_incarnation::metadata::Metadata;
use weft_incarnation::ownership::Observer;
use weft_incarnation::published::Published;
use weft_incarnation::threads::Thread;
use weft_incarnation::{forwarding, reservations};
use weft_initiator::HostIdentity;
use weft_initiator::dial::Dialer;
use weft_proto::fabrics::TransportType;
use weft_proto::id::{ClusterId, DriveId, Epoch, NodeId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_proto::units::BLOCK_BYTES;
use weft_state::ClusterMap;
use weft_state::map::{NODES_MAX, Owner, Phase, Volume};
use weft_state::model::Operation;
use weft_state::report::AgentReport;
use weft_target::{
    AllowedHosts, DeviceFactory, DiscoveryRecord, NamespaceConfig, Profile, Registry, RegistryError, Source,
    SubsystemConfig,
};
use weft_volume::engine::TRANSFER_BYTES_MAX;
use weft_volume::gate::Gate;
use weft_volume::qos::{Limits, Scheduler, Throttle};
use weft_volume::seams::Env;
use weft_volume::sub_block::{self, SUB_BLOCK_BYTES, SubBlock};

use crate::data::route::{Served, Slot};
use crate::data::shards::Shards;
use crate::data::withdrawn_secrets::WithdrawnSecrets;
use crate::filters::{self, VolumeFilters};
use crate::metrics::{LEASE_LOST_VOLUMES, OPENING_VOLUMES, SURRENDERS};
pub(super) use drives::drive_subnqn_for;

/// Controller IDs of each slot of a subsystem. Nodes present the same subsystems, so their ranges must not overlap.
const CNTLIDS_PER_SLOT: u16 = 512;
/// Higher controller IDs are reserved.
const CNTLID_MAX: u16 = 0xffef;
const _: () = assert!(NODES_MAX as u32 * CNTLIDS_PER_SLOT as u32 - 1 <= CNTLID_MAX as u32);

/// Returns the first and the last controller ID of a slot.
pub(super) fn cntlids(slot: u16) -> (u16, u16) {
    (slot * CNTLIDS_PER_SLOT + 1, (slot + 1) * CNTLIDS_PER_SLOT - 1)
}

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
    filters: Option<Rc<VolumeFilters>>,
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

/// What a [`Presenter`] is made of.
pub(super) struct PresenterParts {
    pub(super) registry: Rc<Registry>,
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) env: Rc<dyn Env>,
    pub(super) metadata: Rc<dyn Metadata>,
    pub(super) map: Rc<Published<Arc<ClusterMap>>>,
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) thread: Rc<Thread>,
    pub(super) shards: Arc<Shards>,
    pub(super) withdrawn: Rc<WithdrawnSecrets>,
}

/// Manages the NVMe subsystems of one shard. That of the first also keeps the discovery log.
pub(crate) struct Presenter {
    registry: Rc<Registry>,
    cluster: ClusterId,
    node: NodeId,
    env: Rc<dyn Env>,
    metadata: Rc<dyn Metadata>,
    map: Rc<Published<Arc<ClusterMap>>>,
    /// Reaches the owners of volumes.
    dialer: Arc<dyn Dialer>,
    thread: Rc<Thread>,
    shards: Arc<Shards>,
    withdrawn: Rc<WithdrawnSecrets>,
    volumes: RefCell<BTreeMap<VolumeId, Presented>>,
    snapshots: RefCell<BTreeMap<(VolumeId, SnapshotId), snapshots::PresentedSnapshot>>,
    scheduler: Rc<Scheduler>,
    /// Volumes with an engine here.
    engines: Rc<RefCell<BTreeMap<VolumeId, Engine>>>,
    /// Volumes that are being opened here.
    opening: RefCell<BTreeSet<VolumeId>>,
    /// The subsystems of each local drive.
    drives: RefCell<BTreeMap<DriveId, Vec<Nqn>>>,
    /// Host NQNs of the cluster's nodes, which may connect to the local drives.
    node_nqns: RefCell<BTreeSet<Nqn>>,
}

impl Presenter {
    /// Creates a presenter without subsystems.
    pub(super) fn new(parts: PresenterParts) -> Rc<Self> {
        let PresenterParts {
            registry,
            cluster,
            node,
            env,
            metadata,
            map,
            dialer,
            thread,
            shards,
            withdrawn,
        } = parts;
        gauge!(LEASE_LOST_VOLUMES).set(0);
        counter!(SURRENDERS).increment(0);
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
            thread,
            shards,
            withdrawn,
            opening: RefCell::default(),
            volumes: RefCell::default(),
            engines: Rc::default(),
            drives: RefCell::default(),
            node_nqns: RefCell::default(),
        })
    }

    fn add_subsystem(&self, config: SubsystemConfig) -> Result<(), RegistryError> {
        self.shards.add_subsystem(&config.nqn, self.thread.index());
        self.registry.add_subsystem(config)
    }

    fn remove_subsystem(&self, subnqn: &Nqn) {
        self.shards.remove_subsystem(subnqn, self.thread.index());
        if let Err(error) = self.registry.remove_subsystem(subnqn) {
            tracing::error!(%subnqn, %error, "cannot remove the subsystem; hosts may still see it");
        }
    }

    /// Returns the volume's engine, and whether hosts are sent to it.
    pub(super) fn engine(&self, volume: VolumeId) -> Option<(weft_volume::engine::Engine, bool)> {
        let engines = self.engines.borrow();
        engines
            .get(&volume)
            .map(|found| (found.engine.clone(), !found.lease_lost))
    }

    /// Returns the filters of a volume that has any, and an engine here.
    pub(super) fn filters(&self, volume: VolumeId) -> Option<Rc<VolumeFilters>> {
        self.engines.borrow().get(&volume)?.filters.clone()
    }

    /// Adds to `io` the time that commands have waited at the volume's throttle.
    pub(super) fn with_waits(
        &self,
        volume: VolumeId,
        io: weft_volume::engine::HostIo,
    ) -> weft_volume::engine::HostIo {
        let engines = self.engines.borrow();
        engines
            .get(&volume)
            .map_or(io, |found| found.throttle.with_waits(io))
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
    pub(super) fn connected_hosts(
        &self,
        is_wanted: impl Fn(VolumeId) -> bool,
    ) -> BTreeMap<String, BTreeSet<Nqn>> {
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
            .filter(|(id, _)| is_wanted(**id))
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
        gauge!(LEASE_LOST_VOLUMES).set(lease_lost as f64);
    }

    /// Applies a cluster map that follows the `former` one to the subsystems and the discovery log.
    pub(crate) fn follow(&self, former: &ClusterMap, map: &ClusterMap) {
        self.follow_nodes(map);
        self.withdrawn.follow(map);
        let mut volumes = BTreeSet::from_iter(map.volumes.keys().chain(former.volumes.keys()).copied());
        volumes.extend(self.volumes.borrow().keys());
        volumes.extend(self.opening.borrow().iter());
        self.follow_volumes(former, map, &volumes);
    }

    /// Does the same for a map that differs from the `former` one only in these `volumes`.
    pub(crate) fn follow_volumes(&self, former: &ClusterMap, map: &ClusterMap, volumes: &BTreeSet<VolumeId>) {
        self.update_volumes(map, volumes);
        let versions = volumes
            .iter()
            .flat_map(|id| [former, map].map(|map| map.volumes.get(id)));
        let bases = versions.flatten().flat_map(|volume| volume.services.bases());
        self.follow_snapshots(
            map,
            &bases
                .map(|base| base.volume)
                .chain(volumes.iter().copied())
                .collect(),
        );
        if self.thread.index() == 0 {
            let records = |id: &VolumeId| {
                map.volumes
                    .get(id)
                    .map(|volume| discovery_records(map, volume, self.cluster))
            };
            self.registry
                .set_discovery(volumes.iter().map(|id| (id.0, records(id).unwrap_or_default())));
        }
        self.list_owners_first(volumes.iter().filter_map(|id| map.volumes.get(id)));
    }

    /// The order tells a host that opens only some paths which one is optimized.
    fn list_owners_first<'a>(&self, volumes: impl Iterator<Item = &'a Volume>) {
        for volume in volumes.filter(|volume| self.thread.index() == 0 && !volume.allowed_hosts.is_empty()) {
            if let Some(owner) = volume.phase.owner() {
                let portid = u16::try_from(owner.node.0).unwrap_or(u16::MAX);
                self.registry.list_port_first(&volume.subnqn, portid);
            }
        }
    }

    fn update_volumes(&self, map: &ClusterMap, volumes: &BTreeSet<VolumeId>) {
        let is_wanted = |volume: &&Volume| {
            self.thread.runs(volume.id)
                && volume.presentation.includes(self.node)
                && !map.is_witness(self.node)
                && volume.allows(Operation::Maintain)
        };
        let wanted = |id: &VolumeId| map.volumes.get(id).filter(is_wanted);
        // First, since a new volume may have the NQN of a deleted one.
        for gone in volumes.iter().filter(|id| wanted(id).is_none()) {
            self.withdraw(*gone);
        }
        for volume in volumes.iter().filter_map(wanted) {
            if let Err(error) = self.present(volume.id, volume, map) {
                // Volume names are unique, so this would be a bug in Weft. Continue with the other volumes.
                tracing::error!(
                    volume = %volume.name, %error,
                    "cannot present the volume; hosts may not reach it through this node"
                );
            }
        }
        for volume in volumes.iter().filter_map(|id| map.volumes.get(id)) {
            if let Some(local) = self.engines.borrow().get(&volume.id) {
                local.throttle.set_limits(limits(volume.services.qos));
            }
        }
        let mut opening = self.opening.borrow_mut();
        for id in volumes {
            match map.volumes.get(id).map(|volume| volume.phase) {
                Some(Phase::Recovering { owner, .. }) if owner.node == self.node && self.thread.runs(*id) => {
                    opening.insert(*id)
                }
                _ => opening.remove(id),
            };
        }
        let is_opening = map.shutdown.is_none();
        gauge!(OPENING_VOLUMES).set(if is_opening { opening.len() as f64 } else { 0.0 });
    }

    fn present(&self, id: VolumeId, volume: &Volume, map: &ClusterMap) -> Result<(), RegistryError> {
        let subnqn = &volume.subnqn;
        let owner_subnqn = view::owner_subnqn(subnqn);
        let known = self.volumes.borrow().contains_key(&id);
        if !known {
            let slot =
                self.add_subsystems(subnqn, volume.uuid, volume_info(volume), &volume.allowed_hosts)?;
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
        let (first, last) = cntlids(volume.slot(self.node));
        self.registry.set_cntlids(subnqn, first, last)?;
        let reservations = &volume.services.reservations;
        for notice in
            reservations.notices_after(std::mem::replace(&mut presented.notified, reservations.serial))
        {
            self.registry.notify(subnqn, NSID, notice);
        }
        self.registry.set_profile(subnqn, NSID, Profile::SharedVolume)?;
        self.registry
            .set_profile(&owner_subnqn, NSID, Profile::SharedVolume)?;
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
        // A volume of another shard is reached as one of another node is. No node has the ID 0.
        let here = if self.thread.runs(volume.id) {
            self.node
        } else {
            NodeId(0)
        };
        let owner = forwarding::remote_owner(volume.phase, here);
        let address = owner.and_then(|owner| map.nodes.get(&owner)?.nvme_address.parse().ok());
        address.map_or(Served::Nowhere, Served::By)
    }

    /// Returns a route for the volume or snapshot of `subnqn`, which leads nowhere yet.
    fn new_slot(&self, subnqn: &Nqn, info: DeviceInfo) -> Rc<Slot> {
        let slot = Slot::new(view::owner_subnqn(subnqn), info);
        slot.set_dialer(Arc::clone(&self.dialer));
        slot.secrets.replace(Some(Rc::clone(&self.withdrawn)));
        slot
    }

    /// Adds the subsystem of a volume or a snapshot and the one of its owner, and returns the route behind both.
    fn add_subsystems(
        &self,
        subnqn: &Nqn,
        uuid: [u8; 16],
        info: DeviceInfo,
        hosts: &BTreeSet<Nqn>,
    ) -> Result<Rc<Slot>, RegistryError> {
        let owner_subnqn = view::owner_subnqn(subnqn);
        let slot = self.new_slot(subnqn, info);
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
            self.add_subsystem(SubsystemConfig {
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
        // Forwarders connect to one owner at a time, so these IDs need not differ from those of other nodes.
        self.registry.set_cntlids(&owner_subnqn, 1, CNTLID_MAX)?;
        Ok(slot)
    }

    fn remove_subsystems(&self, subnqn: &Nqn) {
        self.remove_subsystem(&view::owner_subnqn(subnqn));
        self.remove_subsystem(subnqn);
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
    /// Routes the volume to its new local engine, through its gate, its throttle and its filters.
    fn serves(&self, volume: VolumeId, _owner: Owner, engine: &weft_volume::engine::Engine) {
        let map = self.map.borrow();
        // It has been deleted, and nothing tells which filters it had.
        let Some(found) = map.volumes.get(&volume) else {
            return;
        };
        let block_bytes = found.block_bytes;
        let filters = VolumeFilters::of(found);
        let device = filters::above(filters.as_ref(), Rc::new(engine.clone()), false);
        let device = self.with_block_size(device, block_bytes);
        let throttle = self.scheduler.throttle(device, limits(found.services.qos));
        let (metadata, env) = (Rc::clone(&self.metadata), Rc::clone(&self.env));
        let engine = Engine {
            engine: engine.clone(),
            filters,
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
    fn lost_lease(&self, volume: VolumeId) {
        if self.set_lease_lost(volume, true)
            && let Some(presented) = self.volumes.borrow().get(&volume)
        {
            presented.slot.silence();
        }
    }

    fn surrendered(&self, _: VolumeId) {
        counter!(SURRENDERS).increment(1);
    }

    fn enforces_access(&self, volume: VolumeId) -> LocalBoxFuture<'static, ()> {
        let (withdrawn, engines) = (Rc::clone(&self.withdrawn), Rc::clone(&self.engines));
        Box::pin(async move {
            withdrawn.wait_until_enforced().await;
            let gate = engines.borrow().get(&volume).map(|engine| engine.gate.clone());
            if let Some(gate) = gate {
                gate.drain().await;
            }
        })
    }

    fn has_hosts(&self, volume: VolumeId) -> bool {
        self.volumes
            .borrow()
            .get(&volume)
            .is_some_and(|presented| presented.slot.has_hosts())
    }

    fn regained_lease(&self, volume: VolumeId) {
        let _ = self.set_lease_lost(volume, false);
    }
}

/// One discovery record per path of `volume` and of each of its attached snapshots, visible to its allowed hosts. The nodes
/// of a claim that is a share also get the address of its server.
fn discovery_records(map: &ClusterMap, volume: &Volume, cluster: ClusterId) -> Vec<DiscoveryRecord> {
    let snapshots = volume.services.snapshots.values();
    let snapshots =
        snapshots.filter(|snapshot| !snapshot.allowed_hosts.is_empty() && volume.allows(Operation::Maintain));
    let snapshots = snapshots.map(|snapshot| (snapshot.subnqn(cluster), &snapshot.allowed_hosts));
    let subsystems = [(volume.subnqn.clone(), &volume.allowed_hosts)]
        .into_iter()
        .chain(snapshots);
    let mut records = Vec::new();
    for (subnqn, hosts) in subsystems.filter(|(_, hosts)| !hosts.is_empty()) {
        for node in map.nodes.values().filter(|node| volume.is_presented_by(node)) {
            let portid = u16::try_from(node.id.0).unwrap_or(u16::MAX);
            let tcp = node.nvme_address.parse::<SocketAddr>().ok();
            for (transport, address) in [(TransportType::Tcp, tcp), (TransportType::Rdma, node.fabric.rdma)] {
                records.extend(address.map(|address| DiscoveryRecord {
                    subnqn: subnqn.clone(),
                    address,
                    transport,
                    portid,
                    hosts: AllowedHosts::List(hosts.clone()),
                }));
            }
        }
    }
    let clients = volume.share().into_iter().flat_map(|share| &share.clients);
    let nodes = clients.filter_map(|(network, client)| match network.first_address() {
        std::net::IpAddr::V4(address) if client.node.is_some() => Some(share_protocol::client_nqn(address)),
        _ => None,
    });
    let nodes = AllowedHosts::List(nodes.collect());
    records.extend(
        Listed::entries(map, volume)
            .into_iter()
            .map(|(subnqn, address)| DiscoveryRecord {
                subnqn,
                address,
                transport: TransportType::Tcp,
                portid: 0,
                hosts: nodes.clone(),
            }),
    );
    records
}
