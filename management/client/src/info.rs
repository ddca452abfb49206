//! The JSON shape of nodes, drives, pools and volumes: the field `info` in the results of both `list` and `show`.
//!
//! `docs/operating/json.md` documents the shape of `info`, and a test compares that page with these types.

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::{ClusterHealth, Tolerance};
use weft_metadata::Status;
use weft_metadata::VolumeCounts;
use weft_proto::band::{DriveClass, Geometry};
use weft_proto::fabrics::TransportType;
use weft_proto::id::{DriveId, DriveUuid, HostId, NodeId, PoolId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::map::{DomainLevel, Drive, DriveHome, Node, NodeState, Pool, Volume};
use weft_state::model::Operation;
use weft_state::redundancy::VolumeHealth;

use crate::owners::Owners;
use crate::text::as_display;
use crate::{ConnectedHost, DriveFlag, DriveStatus, ProtectionInfo, VolumeState, view};

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeInfo {
    /// The node's ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// Whether the node's agent is up.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub state: NodeState,
    /// The node's rack.
    pub rack: Option<String>,
    /// The advertised address of the node's gRPC service.
    pub control_address: String,
    /// The advertised address of the node's NVMe/TCP target.
    pub nvme_address: String,
    /// The address at which the node serves hosts over RDMA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rdma_address: Option<String>,
    /// Whether the node has drives, and all of them are marked out.
    pub out: bool,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Whether the node is a witness, which only votes in Raft.
    pub witness: bool,
    /// Whether most other nodes cannot use this node's data port.
    pub unreachable: bool,
    /// Whether the node has failed repeatedly, and gets no volumes for a while.
    pub flapping: bool,
    /// The end of the node's maintenance, in seconds since 1970.
    pub maintenance_until: Option<u64>,
    /// Number of the node's local drives.
    pub drives: usize,
    /// Number of volumes that the node owns.
    pub volumes: usize,
}

impl NodeInfo {
    pub(crate) fn new(map: &ClusterMap, counts: &VolumeCounts, node: &Node) -> Self {
        let drives = || view::drives(map).filter(|drive| drive.home == DriveHome::Node(node.id));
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
            volumes: counts.by_node.get(&node.id).copied().unwrap_or(0),
        }
    }
}

/// A drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DriveInfo {
    /// The drive's ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: DriveId,
    /// The drive's name.
    pub name: String,
    /// The UUID in the drive's label.
    #[schemars(with = "String")]
    pub uuid: DriveUuid,
    /// The drive's state.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub state: DriveStatus,
    /// The conditions that apply to the drive in addition to its state.
    pub flags: Vec<DriveFlag>,
    /// The drive's media class.
    #[schemars(with = "String")]
    pub class: DriveClass,
    /// The drive's indirection unit.
    pub indirection_unit_bytes: u64,
    /// The drive's zones, if its class is `zoned`.
    pub zones: Option<ZonesInfo>,
    /// Bytes written to the drive per day: the mean over the last 24 hours, or over the time since the drive's agent
    /// started. `None` in the agent's first minute, and for an external drive.
    pub written_bytes_per_day: Option<u64>,
    /// The drive's present path on its server. `None` for a drive that is not in service, and for an external drive.
    pub device: Option<String>,
    /// The pools that may place data on the drive.
    pub pools: Vec<String>,
    /// The name of the drive's node; `None` for an external drive.
    pub node: Option<String>,
    /// The location of an external drive.
    pub external: Option<ExternalInfo>,
    /// The drive's capacity for chunks.
    pub size_bytes: u64,
    /// Space allocated to chunks, including those in quarantine.
    pub allocated_bytes: u64,
    /// The number of medium errors and checksum mismatches found on the drive.
    pub errors: u64,
    /// The nodes whose running agents are registered with the drive, and so may write to it.
    pub registered_nodes: Vec<String>,
}

/// How a zoned drive is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ZonesInfo {
    /// The capacity of one zone.
    pub zone_bytes: u64,
    /// The size of the drive's chunks.
    pub chunk_bytes: u64,
    /// The maximum number of zones that volumes may have partly written at once.
    pub open_max: u32,
    /// The capacity that belongs to no chunk.
    pub unused_bytes: u64,
}

/// The location of an external drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ExternalInfo {
    /// The target's `HOST:PORT`.
    pub address: String,
    /// The transport over which the target is reached: `tcp` or `rdma`.
    #[schemars(with = "String")]
    pub transport: TransportType,
    /// The subsystem NQN.
    #[schemars(with = "String")]
    pub subnqn: Nqn,
    /// The namespace ID.
    pub nsid: u32,
    /// The name of the drive's failure domain.
    pub domain: String,
}

impl DriveInfo {
    pub(crate) fn new(map: &ClusterMap, status: &Status, drive: &Drive) -> Self {
        let (node, external) = match drive.home.clone() {
            DriveHome::Node(node) => (Some(view::node_name(map, node)), None),
            DriveHome::External {
                address,
                transport,
                subnqn,
                nsid,
                target_name: domain,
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
            device: status.devices.get(&drive.id).cloned(),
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
            registered_nodes: crate::drive::registered_nodes(map, drive),
        }
    }
}

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PoolInfo {
    /// The pool's ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: PoolId,
    /// The pool's name.
    pub name: String,
    /// The default erasure code of the pool's volumes.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub ec: Geometry,
    /// Whether `ec` follows the number of servers, because no operator has set it.
    pub automatic_ec: bool,
    /// The level of the pool's failure domains.
    #[schemars(with = "String")]
    pub domain: DomainLevel,
    /// The limit on a stripe's shards in one failure domain. A volume's number of parity shards is a further limit.
    pub shards_per_domain: u8,
    /// The two racks over which the pool is stretched; empty for any other pool.
    pub rooms: Vec<String>,
    /// The least parity with which new data is written during an outage.
    pub min_parity: u8,
    /// The drive classes that the pool uses.
    #[schemars(with = "Vec<String>")]
    pub classes: Vec<DriveClass>,
    /// The name of the fast pool, which takes the small writes and page maps of this pool's volumes.
    pub fast_pool: Option<String>,
    /// Whether little space is left for host writes.
    pub low_space: bool,
    /// Number of volumes in the pool.
    pub volumes: usize,
    /// The default compression of the pool's volumes.
    #[schemars(with = "String")]
    pub compression: weft_proto::compression::Compression,
    /// How long the pool keeps deleted volumes; 0 if the pool has no trash.
    pub trash_seconds: u64,
    /// The limit on the data that the pool's volumes store, after compression and without parity; 0 for no limit.
    pub quota_bytes: u64,
    /// The loss for which the pool plans rebuild room: the data should still fit after that loss.
    pub rebuild_room: weft_state::admission::RebuildRoom,
    /// Whether de-duplication is on, so that the pool's volumes share equal blocks.
    pub dedup: bool,
}

impl PoolInfo {
    pub(crate) fn new(map: &ClusterMap, counts: &VolumeCounts, pool: &Pool) -> Self {
        Self {
            id: pool.id,
            name: pool.name.clone(),
            ec: pool.geometry,
            automatic_ec: pool.automatic_geometry,
            domain: pool.domain,
            shards_per_domain: pool.shards_per_domain,
            rooms: map
                .rooms()
                .filter(|_| map.is_stretched(pool))
                .into_iter()
                .flatten()
                .map(str::to_owned)
                .collect(),
            min_parity: pool.min_parity,
            classes: pool.drive_classes().into_iter().collect(),
            fast_pool: pool.fast_pool.map(|fast| view::pool_name(map, fast.pool)),
            low_space: pool.is_low_on_space,
            compression: pool.compression,
            trash_seconds: pool.trash_seconds,
            quota_bytes: pool.quota_bytes,
            rebuild_room: pool.rebuild_room,
            dedup: pool.dedup,
            volumes: counts.by_pool.get(&pool.id).copied().unwrap_or(0),
        }
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct VolumeInfo {
    /// The volume's ID.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub id: VolumeId,
    /// The volume's name.
    pub name: String,
    /// The UUID of the volume's namespace, as hosts see it.
    pub uuid: String,
    /// The volume's subsystem NQN.
    #[schemars(with = "String")]
    pub subnqn: Nqn,
    /// The volume's state.
    pub state: VolumeState,
    /// The health of the volume's weakest band; `None` while the volume is being deleted.
    pub health: Option<VolumeHealth>,
    /// How many more failure domains may fail without making any of the volume's data unreadable.
    pub failures_to_spare: Option<u8>,
    /// How many servers and drives may still fail; `None` if that is unknown.
    pub may_fail: Option<Tolerance>,
    /// What all data of the volume survives, beside what its settings promise; `None` if the leader has no verdict yet.
    pub protection: Option<ProtectionInfo>,
    /// The name of the volume's pool.
    pub pool: String,
    /// The name of the fast pool, which takes the volume's small writes and page map.
    pub fast_pool: Option<String>,
    /// The name of the pool that the volume is being moved from.
    pub moving_from: Option<String>,
    /// The volume's erasure code.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub ec: Geometry,
    /// The volume's size.
    pub size_bytes: u64,
    /// The logical block size that hosts see.
    pub block_bytes: u32,
    /// Data that hosts have stored, after compression; `None` if the owner did not report it.
    pub stored_bytes: Option<u64>,
    /// Like `stored_bytes`, before compression.
    pub logical_bytes: Option<u64>,
    /// The volume's data in the pool's store of shared blocks. `stored_bytes` and `logical_bytes` leave this data out.
    pub shared_bytes: u64,
    /// Space on drives, with parity and garbage; `None` if the owner did not report it.
    pub allocated_bytes: Option<u64>,
    /// The name of the owner's node.
    pub owner: Option<String>,
    /// The name of the node that the volume is pinned to.
    pub pinned_to: Option<String>,
    /// The hosts and guests that may connect.
    #[schemars(with = "Vec<String>")]
    pub allowed_hosts: Vec<Nqn>,
    /// The hosts and guests that are connected.
    pub connected_hosts: Vec<ConnectedHost>,
    /// The nodes that are up and did not report their connections.
    pub connections_unknown: Vec<String>,
    /// The number of the volume's snapshots.
    pub snapshots: usize,
    /// For a clone that has not been flattened: its base, as `VOLUME@SNAPSHOT`.
    pub clone_of: Option<String>,
    /// What the volume's kind allows: `change` (limits, labels, deleting snapshots), `write` (resize, delete), `use` (new
    /// snapshots, revert), `attach` (hosts), `move` (rename, another pool), `export` (also backups), `schedule` and `flatten`.
    pub allows: Vec<&'static str>,
    /// Whether the volume is a share, which one server at a time exports over NFS.
    pub share: bool,
    /// The name of the volume's replication to or from another site.
    pub replication: Option<String>,
    /// Whether the volume encrypts what it stores. `protection` tells whether inherited data is encrypted too.
    pub encrypted: bool,
    /// The compression codec for new writes.
    #[schemars(with = "String")]
    pub compression: weft_proto::compression::Compression,
    /// The volume's I/O limits and weight.
    #[serde(serialize_with = "crate::shapes::shaped::<crate::shapes::QosInfo, _, _>")]
    #[schemars(with = "crate::shapes::QosInfo")]
    pub qos: weft_state::services::Qos,
    /// The volume's labels.
    pub labels: weft_state::labels::Labels,
    /// The volume's filters, each as `NAME[:KEY=VALUE,…]`. The first filter is nearest to the host.
    pub filters: Vec<String>,
    /// Whether a clone keeps reading from a base that is less protected than the clone, or is in the pool that the clone was
    /// moved from. Absent until it is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_flatten: Option<bool>,
    /// Whether the pool sets the volume's whole size aside. Absent until it is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<bool>,
    /// The rack in which the volume prefers its owner.
    pub room: Option<String>,
    /// The type of the NVMe reservation that is held.
    pub reservation: Option<&'static str>,
    /// The hosts that have registered for reservations.
    pub registrants: Vec<RegistrantInfo>,
    /// Host I/O over the last few seconds; `None` if the owner did not report it.
    pub io: Option<weft_state::report::IoRates>,
}

/// A host that has registered for the reservations of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RegistrantInfo {
    /// The host's Host Identifier.
    #[schemars(with = "String")]
    pub hostid: HostId,
    /// The host's reservation key, in hexadecimal.
    pub key: String,
    /// Whether the host holds the reservation.
    pub holder: bool,
}

/// The rows of the model's table that decide what users can do with a volume, and their names.
const USERS_OPERATIONS: [(Operation, &str); 8] = [
    (Operation::Change, "change"),
    (Operation::Write, "write"),
    (Operation::Use, "use"),
    (Operation::Attach, "attach"),
    (Operation::Move, "move"),
    (Operation::Export, "export"),
    (Operation::KeepSchedules, "schedule"),
    (Operation::Flatten, "flatten"),
];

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
            state: VolumeState::of(map, volume, owners, health),
            health: status.map(|status| status.health),
            failures_to_spare: status.map(|status| status.failures_to_spare),
            may_fail: status.and_then(|status| status.may_fail),
            protection: health
                .protection
                .get(&volume.id)
                .map(|protection| ProtectionInfo::new(map, volume, protection)),
            no_flatten: volume.services.extra.no_flatten,
            guarantee: volume.services.extra.guarantee,
            room: volume.room().map(str::to_owned),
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
            clone_of: volume.services.cloned_from().map(|base| match map.base(&base) {
                Some((source, snapshot)) => format!("{}@{}", source.name, snapshot.name),
                None => format!("{}@{}", base.volume, base.snapshot),
            }),
            allows: USERS_OPERATIONS
                .into_iter()
                .filter_map(|(operation, name)| volume.allows(operation).then_some(name))
                .collect(),
            share: volume.share().is_some(),
            replication: volume
                .services
                .replication
                .as_ref()
                .map(|record| record.group.clone()),
            encrypted: volume.services.is_encrypted(),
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
