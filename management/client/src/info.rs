//! The JSON shape of each object, the same in `list` and `show`: the field `info` of their results.
//!
//! The fields beside it were released with different types and spellings, and cannot change. `docs/operating/json.md`
//! documents this shape, and a test compares the two.

use schemars::JsonSchema;
use serde::Serialize;
use weft_metadata::Status;
use weft_proto::band::{DriveClass, Geometry};
use weft_proto::fabrics::TransportType;
use weft_proto::id::{DriveId, DriveUuid, HostId, NodeId, PoolId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::health::{ClusterHealth, Tolerance};
use weft_state::map::{DomainLevel, Drive, DriveHome, Node, NodeState, Pool, Volume};
use weft_state::redundancy::VolumeHealth;

use crate::owners::Owners;
use crate::text::as_display;
use crate::{ConnectedHost, DriveFlag, DriveStatus, VolumeState, view};

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Its ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Whether its agent is up.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub state: NodeState,
    /// Its rack.
    pub rack: Option<String>,
    /// The advertised address of its gRPC service.
    pub control_address: String,
    /// The advertised address of its NVMe/TCP target.
    pub nvme_address: String,
    /// The address at which it serves hosts over RDMA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rdma_address: Option<String>,
    /// Whether it has drives, and all of them are out.
    pub out: bool,
    /// Whether it is being drained.
    pub draining: bool,
    /// Whether it only votes.
    pub witness: bool,
    /// Whether most other nodes cannot use its data port.
    pub unreachable: bool,
    /// Whether it has failed again and again, and gets no volumes for a while.
    pub flapping: bool,
    /// The end of its maintenance, in seconds since 1970.
    pub maintenance_until: Option<u64>,
    /// Number of its local drives.
    pub drives: usize,
    /// Number of volumes that it owns.
    pub volumes: usize,
}

impl NodeInfo {
    pub(crate) fn new(map: &ClusterMap, node: &Node) -> Self {
        let drives = || view::drives(map).filter(|drive| drive.home == DriveHome::Node(node.id));
        let owners = map.volumes.values().filter_map(|volume| volume.phase.owner());
        Self {
            id: node.id,
            name: node.name.clone(),
            state: node.state,
            rack: node.rack.clone(),
            control_address: node.control_address.clone(),
            nvme_address: node.nvme_address.clone(),
            rdma_address: node.fabric.rdma.map(|address| address.to_string()),
            out: drives().next().is_some() && drives().all(|drive| drive.out.is_some()),
            draining: node.draining,
            witness: node.witness,
            unreachable: node.fitness.is_unreachable,
            flapping: node.fitness.is_flapping(),
            maintenance_until: node.maintenance_until,
            drives: drives().count(),
            volumes: owners.filter(|owner| owner.node == node.id).count(),
        }
    }
}

/// A drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct DriveInfo {
    /// Its ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: DriveId,
    /// Its name.
    pub name: String,
    /// The UUID in its label.
    #[schemars(with = "String")]
    pub uuid: DriveUuid,
    /// Its state.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub state: DriveStatus,
    /// What applies to it besides its state.
    pub flags: Vec<DriveFlag>,
    /// Its media class.
    #[schemars(with = "String")]
    pub class: DriveClass,
    /// Its indirection unit.
    pub indirection_unit_bytes: u64,
    /// Its zones, if its class is `zoned`.
    pub zones: Option<ZonesInfo>,
    /// The bytes written to it in a day: the mean of the last 24 hours, or of the time since its agent started. `None` in
    /// the first minute of that, and for an external drive.
    pub written_bytes_per_day: Option<u64>,
    /// The pools that take it.
    pub pools: Vec<String>,
    /// The name of its node; `None` for an external drive.
    pub node: Option<String>,
    /// Its location, if it is an external drive.
    pub external: Option<ExternalInfo>,
    /// Its capacity for chunks.
    pub size_bytes: u64,
    /// Space allocated to chunks, including those in quarantine.
    pub allocated_bytes: u64,
    /// Medium errors and checksum mismatches found on it.
    pub errors: u64,
}

/// How a zoned drive is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ZonesInfo {
    /// The capacity of one zone.
    pub zone_bytes: u64,
    /// The size of its chunks.
    pub chunk_bytes: u64,
    /// Most zones that volumes may have partly written at once.
    pub open_max: u32,
    /// The capacity that lies in no chunk.
    pub unused_bytes: u64,
}

/// The location of an external drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ExternalInfo {
    /// The target's `HOST:PORT`.
    pub address: String,
    /// The transport that reaches it: `tcp` or `rdma`.
    #[schemars(with = "String")]
    pub transport: TransportType,
    /// The subsystem NQN.
    #[schemars(with = "String")]
    pub subnqn: Nqn,
    /// The namespace ID.
    pub nsid: u32,
    /// The name of its failure domain.
    pub domain: String,
}

impl DriveInfo {
    pub(crate) fn new(map: &ClusterMap, status: &Status, drive: &Drive) -> Self {
        let (node, external) = match drive.home.clone() {
            DriveHome::Node(node) => (Some(view::node_name(map, node)), None),
            DriveHome::ThirdParty {
                address,
                transport,
                subnqn,
                nsid,
                box_name: domain,
            } => (
                None,
                Some(ExternalInfo {
                    address,
                    transport,
                    subnqn,
                    nsid,
                    domain,
                }),
            ),
        };
        Self {
            id: drive.id,
            name: drive.name.clone(),
            uuid: drive.uuid,
            state: DriveStatus::of(map, drive),
            flags: DriveFlag::of(map, status, drive),
            class: drive.media().class,
            indirection_unit_bytes: drive.indirection_unit.bytes(),
            zones: drive.zones.map(|zones| ZonesInfo {
                zone_bytes: zones.zone_bytes,
                chunk_bytes: zones.chunk_size.bytes(),
                open_max: zones.open_chunks_max,
                unused_bytes: zones.unused_bytes,
            }),
            written_bytes_per_day: status.written_per_day.get(&drive.id).copied(),
            pools: map
                .pools
                .values()
                .filter(|pool| pool.uses(drive))
                .map(|pool| pool.name.clone())
                .collect(),
            node,
            external,
            size_bytes: drive.capacity_mib() << 20,
            allocated_bytes: status
                .drives
                .get(&drive.id)
                .map_or(0, |usage| usage.allocated_mib << 20),
            errors: drive.errors,
        }
    }
}

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct PoolInfo {
    /// Its ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: PoolId,
    /// Its name.
    pub name: String,
    /// The default erasure code of its volumes.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub ec: Geometry,
    /// Whether `ec` follows the number of servers, because no operator has set it.
    pub automatic_ec: bool,
    /// The level of its failure domains.
    #[schemars(with = "String")]
    pub domain: DomainLevel,
    /// Most shards of a stripe in one failure domain. A volume never has more there than it has parity shards.
    pub shards_per_domain: u8,
    /// The drive classes that it uses.
    #[schemars(with = "Vec<String>")]
    pub classes: Vec<DriveClass>,
    /// The name of the pool that takes its volumes' small writes and page maps.
    pub fast_pool: Option<String>,
    /// Whether little space is left for host writes.
    pub low_space: bool,
    /// Number of its volumes.
    pub volumes: usize,
    /// The default compression of its volumes.
    #[schemars(with = "String")]
    pub compression: weft_proto::compression::Compression,
    /// For how long it keeps deleted volumes; 0 if it has no trash.
    pub trash_seconds: u64,
    /// Most data that its volumes may store, after compression and without parity; 0 for no limit.
    pub quota_bytes: u64,
    /// The loss after which its data should still fit.
    pub rebuild_room: weft_state::admission::RebuildRoom,
    /// Whether its volumes share equal blocks.
    pub dedup: bool,
}

impl PoolInfo {
    pub(crate) fn new(map: &ClusterMap, pool: &Pool) -> Self {
        Self {
            id: pool.id,
            name: pool.name.clone(),
            ec: pool.geometry,
            automatic_ec: pool.automatic_geometry,
            domain: pool.domain,
            shards_per_domain: pool.shards_per_domain,
            classes: pool.drive_classes().into_iter().collect(),
            fast_pool: pool.fast_pool.map(|fast| view::pool_name(map, fast.pool)),
            low_space: pool.tight,
            compression: pool.compression,
            trash_seconds: pool.trash_seconds,
            quota_bytes: pool.quota_bytes,
            rebuild_room: pool.rebuild_room,
            dedup: pool.dedup,
            volumes: map
                .volumes
                .values()
                .filter(|volume| volume.pool == pool.id && !volume.is_store())
                .count(),
        }
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumeInfo {
    /// Its ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// The UUID of its namespace, as hosts see it.
    pub uuid: String,
    /// Its subsystem NQN.
    #[schemars(with = "String")]
    pub subnqn: Nqn,
    /// Its state.
    pub state: VolumeState,
    /// The health of its weakest band; `None` while it is being deleted.
    pub health: Option<VolumeHealth>,
    /// Further failure domains that may fail without making any of its data unreadable.
    pub failures_to_spare: Option<u8>,
    /// The servers and drives that may still fail; `None` if that is unknown.
    pub may_fail: Option<Tolerance>,
    /// The name of its pool.
    pub pool: String,
    /// The name of the pool that takes its small writes and its page map.
    pub fast_pool: Option<String>,
    /// The name of the pool that it is being moved from.
    pub moving_from: Option<String>,
    /// Its erasure code.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub ec: Geometry,
    /// Its size.
    pub size_bytes: u64,
    /// The logical block size that hosts see.
    pub block_bytes: u32,
    /// Data that hosts have stored, after compression; `None` if the owner did not report it.
    pub stored_bytes: Option<u64>,
    /// The same before compression.
    pub logical_bytes: Option<u64>,
    /// Its data in the pool's store of shared blocks, which those two figures leave out.
    pub shared_bytes: u64,
    /// Space on drives, with parity and garbage; `None` if the owner did not report it.
    pub allocated_bytes: Option<u64>,
    /// The name of the owner's node.
    pub owner: Option<String>,
    /// The name of the node that it is pinned to.
    pub pinned_to: Option<String>,
    /// The hosts and guests that may connect.
    #[schemars(with = "Vec<String>")]
    pub allowed_hosts: Vec<Nqn>,
    /// The hosts and guests that are connected.
    pub connected_hosts: Vec<ConnectedHost>,
    /// The nodes that are up and did not report their connections.
    pub connections_unknown: Vec<String>,
    /// The number of its snapshots.
    pub snapshots: usize,
    /// `VOLUME@SNAPSHOT` that it is a clone of, until it is flattened.
    pub clone_of: Option<String>,
    /// Whether its data is encrypted on the drives.
    pub encrypted: bool,
    /// The codec of new writes.
    #[schemars(with = "String")]
    pub compression: weft_proto::compression::Compression,
    /// Its limits and its weight.
    pub qos: weft_state::services::Qos,
    /// Its labels.
    pub labels: weft_state::labels::Labels,
    /// Its filters, from the host's side down, each as `NAME[:KEY=VALUE,…]`.
    pub filters: Vec<String>,
    /// The type of the NVMe reservation that is held.
    pub reservation: Option<&'static str>,
    /// The hosts that have registered for reservations.
    pub registrants: Vec<RegistrantInfo>,
    /// Host I/O over the last few seconds; `None` if the owner did not report it.
    pub io: Option<weft_state::report::IoRates>,
}

/// A host that has registered for the reservations of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct RegistrantInfo {
    /// Its Host Identifier.
    #[schemars(with = "String")]
    pub hostid: HostId,
    /// Its reservation key, in hexadecimal.
    pub key: String,
    /// Whether it holds the reservation.
    pub holder: bool,
}

impl VolumeInfo {
    pub(crate) fn new(map: &ClusterMap, volume: &Volume, owners: &Owners, health: &ClusterHealth) -> Self {
        let status = health.volumes.get(&volume.id);
        let owner = volume.phase.owner().and_then(|owner| map.nodes.get(&owner.node));
        let connections = owners.connections(map, volume);
        let table = &volume.services.reservations.table;
        let registrant = |(hostid, key): (&HostId, &u64)| RegistrantInfo {
            hostid: *hostid,
            key: format!("{key:#x}"),
            holder: table.is_holder(*hostid),
        };
        Self {
            id: volume.id,
            name: volume.name.clone(),
            // All UUID types have the same text form, and volumes have no type of their own.
            uuid: DriveUuid(volume.uuid).to_string(),
            subnqn: volume.subnqn.clone(),
            state: VolumeState::of(volume, owners, health),
            health: status.map(|status| status.health),
            failures_to_spare: status.map(|status| status.failures_to_spare),
            may_fail: status.and_then(|status| status.may_fail),
            pool: view::pool_name(map, volume.pool),
            fast_pool: volume.tiers.fast.map(|fast| view::pool_name(map, fast.pool)),
            moving_from: volume
                .tiers
                .origin
                .map(|origin| view::pool_name(map, origin.pool)),
            ec: volume.geometry,
            size_bytes: volume.size_bytes,
            block_bytes: volume.block_bytes,
            snapshots: volume.services.snapshots.len(),
            clone_of: volume.services.base.map(|base| match map.base(&base) {
                Some((source, snapshot)) => format!("{}@{}", source.name, snapshot.name),
                None => format!("{}@{}", base.volume, base.snapshot),
            }),
            encrypted: volume.services.key.is_some(),
            compression: volume.services.compression,
            qos: volume.services.qos,
            labels: volume.services.labels.clone(),
            filters: volume.services.filters.iter().map(ToString::to_string).collect(),
            reservation: table.held().map(|held| held.rtype.name()),
            registrants: table.registrants().iter().map(registrant).collect(),
            io: status.and_then(|status| status.stored_bytes.map(|_| status.io)),
            logical_bytes: status.and_then(|status| status.logical_bytes),
            shared_bytes: status.map_or(0, |status| status.shared_bytes),
            stored_bytes: status.and_then(|status| status.stored_bytes),
            allocated_bytes: owners.report(volume).allocated_bytes,
            owner: owner.map(|node| node.name.clone()),
            pinned_to: volume.pinned.map(|node| view::node_name(map, node)),
            allowed_hosts: volume.allowed_hosts.iter().cloned().collect(),
            connected_hosts: connections.hosts,
            connections_unknown: connections.unknown,
        }
    }
}
