//! The cluster map: the part of the state that every agent follows.
//!
//! The map has the nodes, the incarnations, the drives with their committed registrations, the pools and the volumes. It
//! says who owns each volume, but not where a band lies. Only Raft members hold the band directory ([`super::layout`]), so
//! the map's size does not depend on the amount of stored data.

mod drive;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::band::{Geometry, WINDOW_ROWS_DEFAULT};
use weft_proto::compression::Compression;
use weft_proto::id::{
    ClusterId, DriveId, Epoch, HostId, IncarnationId, LayerId, MapVersion, NodeId, PoolId, VolumeId,
};
use weft_proto::nqn::Nqn;
use weft_proto::space::{Admission, Pressure};

use crate::admission::RebuildRoom;
use crate::constants::Constants;
use crate::endpoints::FabricEndpoints;
use crate::fitness::Fitness;
use crate::healing::Policy;
use crate::labels::Selector;
use crate::level::Level;
use crate::recovery::Outdated;
use crate::salvage::SalvageState;
use crate::scrub::ScrubState;
use crate::security::Summary;
use crate::services::{BackupSchedule, RepositoryStatus, Selection, Services};
use crate::tiers::{FastPool, VolumeTiers};
use crate::working_set::mix;

pub use drive::{Drive, DriveCondition, DriveHome, DriveState, Origin, Registration};
pub use weft_placement::{Domain, DomainLevel, DriveClass, Home};

/// Everything an agent knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// Counts changes of this map.
    pub version: MapVersion,
    /// The cluster's identity and settings. `None` before `Init`.
    pub cluster: Option<Cluster>,
    /// Servers that run an agent.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The live incarnations, and the dead incarnations that are not yet fenced on every drive where they are registered.
    pub incarnations: BTreeMap<IncarnationId, Incarnation>,
    /// The drives, including removed ones. Drive IDs are never reused.
    pub drives: BTreeMap<DriveId, Drive>,
    /// Pools.
    pub pools: BTreeMap<PoolId, Pool>,
    /// Volumes.
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// The cluster level, which decides the commands, formats and rules in use.
    #[serde(default)]
    pub level: Level,
    /// The numbers that `apply` computes with.
    #[serde(default)]
    pub constants: Constants,
    /// When and how fast the cluster heals.
    #[serde(default)]
    pub policy: Policy,
    /// Set once a drive has shown that this state is older than the drives' contents. Nothing is then served, granted or
    /// freed.
    #[serde(default)]
    pub outdated: Option<Outdated>,
    /// Whether certificates are required, and the version of the trust list.
    #[serde(default, skip_serializing_if = "Summary::is_open")]
    pub security: Summary,
    /// The hosts and external targets that have secrets. The secrets are not in the map.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<crate::secrets::Holder, crate::secrets::SecretStatus>,
    /// The hosts that are bound to addresses, or of which more is known than their secrets. Level 9.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<Nqn, crate::hosts::HostRecord>,
    /// The ID of the cluster key that the last removed node has known. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposed_cluster_key: Option<String>,
    /// The ID of the key that is to wrap the keys of all encrypted volumes. Level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_key: Option<String>,
    /// Whether this map is one node's [view](crate::delta::NodeView) or a client's [scope](crate::Scope), which may lack volumes
    /// that exist. Never stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// The seconds for which the cluster has had a leader. The count may be too low: see [`crate::time`]. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uptime: u64,
    /// The drives that need a new [scan set](crate::scan_sets). Level 7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub scan_sets_due: BTreeSet<DriveId>,
    /// The generation in which the operator has last set the rate of [deallocation](crate::deallocation). Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deallocating_generation: u64,
    /// The ID of the cluster key that the last rotation has replaced. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_cluster_key: Option<String>,
    /// The repositories of scheduled backups, by name. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub repositories: BTreeMap<String, RepositoryStatus>,
    /// Hosts without a secret can neither be attached nor connect. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_host_secrets: bool,
    /// The last reservation to stop nodes. [`Self::reserved_stop`] tells whether it is in force. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_reservation: Option<crate::stops::StopReservation>,
    /// The cluster is shut down, and serves no volume. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<crate::shutdown::Shutdown>,
    /// The schedules that select volumes by their labels. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selections: BTreeMap<Selector, Selection>,
    /// The adapters that are managed over the network, by name. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adapters: BTreeMap<String, crate::adapters::ManagedAdapter>,
    /// The node that runs the replications from each peer, by the peer's name. Level 8.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, NodeId>,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for ClusterMap {
    fn default() -> Self {
        Self {
            version: MapVersion(0),
            cluster: None,
            nodes: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            drives: BTreeMap::new(),
            pools: BTreeMap::new(),
            volumes: BTreeMap::new(),
            level: Level::INITIAL,
            constants: Constants::INITIAL,
            policy: Policy::default(),
            outdated: None,
            security: Summary::default(),
            secrets: BTreeMap::new(),
            hosts: BTreeMap::new(),
            exposed_cluster_key: None,
            adapters: BTreeMap::new(),
            cluster_key: None,
            is_partial: false,
            uptime: 0,
            scan_sets_due: BTreeSet::new(),
            deallocating_generation: 0,
            former_cluster_key: None,
            repositories: BTreeMap::new(),
            requires_host_secrets: false,
            stop_reservation: None,
            shutdown: None,
            selections: BTreeMap::new(),
            peers: BTreeMap::new(),
        }
    }
}

/// The cluster's identity and settings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The ID in every label and every stripe header.
    pub id: ClusterId,
    /// The name that is shown to people.
    pub name: String,
    /// Authenticates labels and stripe headers, so that a guest's data can never be taken for a header.
    pub authentication_key: [u8; 32],
    /// The Host Identifier of the cluster's own registration on every drive. That registration is used only to fence.
    pub fencing_host_id: HostId,
    /// Reservation key of that registration, never 0.
    pub fencing_key: u64,
    /// The settings that an operator may change.
    pub settings: Settings,
    /// Counts recoveries from the drives.
    #[serde(default)]
    pub generation: u64,
    /// The drives that recoveries did not find, oldest recovery first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absences: Vec<crate::recovery::Absence>,
}

impl Cluster {
    /// Returns the ID by which Raft members and agents recognise their own cluster. The ID differs between the generations
    /// of one cluster, so a voter from before a recovery is refused like a voter of another cluster.
    #[must_use]
    pub fn group_id(id: ClusterId, generation: u64) -> ClusterId {
        ClusterId((u128::from_be_bytes(id.0) ^ u128::from(generation)).to_be_bytes())
    }
}

impl std::fmt::Debug for Cluster {
    // The keys are secrets, and must not reach a log through a debug print.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Cluster-wide settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The number of Raft voters that the leader aims at: 1, 3 or 5.
    pub voters: u8,
    /// The largest size of a volume.
    pub volume_bytes_max: u64,
    /// The window of bands granted from now on: the rows that a band's writes in flight may span. A takeover reads that many
    /// rows past the last write that it finds. At least [`WINDOW_ROWS_DEFAULT`], which holds the root of the largest volume.
    pub window_rows: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            voters: 3,
            // Derived: 2^34 blocks of 4 KiB, which a page-map key holds with room to spare.
            volume_bytes_max: 64 << 40,
            window_rows: WINDOW_ROWS_DEFAULT,
        }
    }
}

/// Most nodes that present one volume, since each needs its own controller IDs. Below level 6 this also limits the cluster.
pub const NODES_MAX: u16 = 127;

/// Most nodes of a cluster, from level 6 on.
pub const CLUSTER_NODES_MAX: usize = 1024;
/// Most volumes of a cluster, those in the trash included. The whole map then takes half of the largest message.
pub const VOLUMES_MAX: usize = 32_768;

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_part(address: &str) -> &str {
    address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// A server that runs an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's ID, which is never reused.
    pub id: NodeId,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// Failure domain above the node, if the operator named one.
    pub rack: Option<String>,
    /// The agent's gRPC address, `host:port`.
    pub control_address: String,
    /// The agent's NVMe/TCP address, `host:port`.
    pub nvme_address: String,
    /// Whether the node's current incarnation is live.
    pub state: NodeState,
    /// The node's latest incarnation. `None` until the node's agent has started for the first time.
    pub incarnation: Option<IncarnationId>,
    /// Identifies the node's data directory, as in [`NewNode`](crate::command::NewNode).
    #[serde(default)]
    pub data_dir: u32,
    /// Whether the node is being drained: its drives are emptied, and it gets volumes only if no other node can serve them.
    #[serde(default)]
    pub draining: bool,
    /// The end of the node's maintenance, in seconds since 1970. Until then the node's absence starts no rebuild. The leader
    /// clears the field afterwards.
    #[serde(default)]
    pub maintenance_until: Option<u64>,
    /// The endpoints at which other nodes reach this node. Level 4.
    #[serde(default, skip_serializing_if = "FabricEndpoints::is_default")]
    pub fabric: FabricEndpoints,
    /// Whether the node only votes. A witness has no drives, and neither owns nor presents volumes. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The reasons not to make this node an owner. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fitness: Fitness,
    /// The filters that the node's agent last reported. Level 7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub filters: BTreeSet<weft_proto::filter::FilterId>,
}

impl Node {
    /// Returns the node's default slot among a volume's [`NODES_MAX`] slots, from 0. [`Volume::slots`] may override it.
    #[must_use]
    pub fn place(id: NodeId) -> u16 {
        u16::try_from(id.0 % u32::from(NODES_MAX)).expect("less than a u16")
    }

    /// Returns the node's Raft member ID.
    #[must_use]
    pub fn member(&self) -> u64 {
        member(self.id, self.data_dir)
    }
}

/// Returns the Raft member ID of a node with a given data directory. A node that has lost its data directory has forgotten
/// its vote and the log entries that it acknowledged, so it must come back as a different member.
#[must_use]
pub fn member(node: NodeId, data_dir: u32) -> u64 {
    u64::from(data_dir) << 32 | u64::from(node.0)
}

/// Returns the node of a Raft member ID.
#[must_use]
pub fn node_of(member: u64) -> NodeId {
    NodeId(member as u32)
}

/// Whether a node's agent is alive, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node's current incarnation is live.
    Up,
    /// The node has no incarnation, or its current incarnation is dead.
    Down,
}

impl std::fmt::Display for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Down => "down",
        })
    }
}

/// One run of an agent process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The incarnation's ID, which is never reused.
    pub id: IncarnationId,
    /// The node on which the agent runs.
    pub node: NodeId,
    /// The NVMe Host Identifier that the agent drew.
    pub host_id: HostId,
    /// The reservation key that the agent drew. Never 0.
    pub key: u64,
    /// Live or dead.
    pub state: IncarnationState,
}

/// The life cycle of an incarnation. In a third state, *gone*, the incarnation is absent from the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncarnationState {
    /// May own volumes and register with drives.
    Live,
    /// Never becomes live again, and must be fenced on every drive where it is registered.
    Dead,
}

/// A default geometry and the drives that bands may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pool's ID, which is never reused.
    pub id: PoolId,
    /// The pool's name, unique in the cluster.
    pub name: String,
    /// The default geometry of the pool's volumes.
    pub geometry: Geometry,
    /// The level of the pool's failure domains.
    pub domain: DomainLevel,
    /// The classes that bands may use, in the [stored](DriveClass::stored) form. [`Self::drive_classes`] returns the real
    /// classes.
    pub classes: BTreeSet<DriveClass>,
    /// Limits the stored class `qlc` to rotational drives (`true`) or to other drives (`false`). Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotational: Option<bool>,
    /// Whether the pool takes zoned drives, and no others. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_zoned: bool,
    /// Whether an operator has named the classes. The pool then takes new drives of these classes, even slow drives. Level
    /// 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_named_classes: bool,
    /// The pool that takes the small writes and the page maps of this pool's volumes. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_pool: Option<FastPool>,
    /// Whether the pool is low on space for host writes. Every owner then compacts ahead of need, for the benefit of all
    /// volumes.
    pub tight: bool,
    /// For how long a deleted volume stays in the trash, in seconds. Level 5.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub trash_seconds: u64,
    /// The compression of new volumes. Level 5.
    #[serde(default, skip_serializing_if = "Compression::is_off")]
    pub compression: Compression,
    /// Most columns of a band in one failure domain. The band's m is a further limit. Level 7.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub shards_per_domain: u8,
    /// Whether existing bands may exceed `shards_per_domain`, because they were exposed or the rule has changed. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_exceed_limit: bool,
    /// `geometry` follows the number of servers, until an operator sets it. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic_geometry: bool,
    /// What the pool asks of its volumes' engines as it fills: which writes to admit, and which bands to compact. Level 7.
    #[serde(default, skip_serializing_if = "Pressure::is_none")]
    pub pressure: Pressure,
    /// Which writes of guaranteed volumes may add data. Level 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guaranteed_admission: Admission,
    /// Most data that the pool's volumes may store, after compression and without parity; 0 for no limit. Level 7.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub quota_bytes: u64,
    /// The loss after which the pool should still have room to rebuild its data. Level 7.
    #[serde(default, skip_serializing_if = "RebuildRoom::is_default")]
    pub rebuild_room: RebuildRoom,
    /// The backup schedules for the pool's volumes, by repository. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backup_schedules: BTreeMap<String, BackupSchedule>,
    /// Whether the pool's volumes are de-duplicated. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dedup: bool,
}

fn one() -> u8 {
    1
}

fn is_one(value: &u8) -> bool {
    *value == 1
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// A volume: what hosts see, and who owns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The volume's ID, which is never reused.
    pub id: VolumeId,
    /// The volume's name, unique in the cluster.
    pub name: String,
    /// The pool that holds the volume's bands.
    pub pool: PoolId,
    /// The size that hosts see, in bytes; a multiple of [`Volume::block_bytes`].
    pub size_bytes: u64,
    /// Logical block size presented, 512 or 4096.
    pub block_bytes: u32,
    /// The geometry that the volume requests for new bands.
    pub geometry: Geometry,
    /// The namespace's UUID.
    pub uuid: [u8; 16],
    /// The NQN of the subsystem that presents the volume. It is the same on every path.
    pub subnqn: Nqn,
    /// The hosts that may use the volume. An empty set allows no host.
    pub allowed_hosts: BTreeSet<Nqn>,
    /// The nodes that present the volume.
    pub presentation: Presentation,
    /// The slots of the presenting nodes whose [default slot](Node::place) was taken. Level 6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<NodeId, u16>,
    /// The layer that takes new writes.
    pub layer: LayerId,
    /// The last epoch granted; 0 before the first.
    pub epoch: Epoch,
    /// The volume's owner, and the phase of its ownership.
    pub phase: Phase,
    /// The node that should become the first owner. Spreading does not move the volume away from this node.
    pub preferred: Option<NodeId>,
    /// The target of a requested move, until the owner has handed the volume over.
    pub move_to: Option<NodeId>,
    /// The node to which an operator has pinned the volume. Balancing leaves a pinned volume alone, and the leader moves the
    /// volume back to this node after a failure.
    #[serde(default)]
    pub pinned: Option<NodeId>,
    /// The geometry that the volume gets with its next epoch.
    #[serde(default)]
    pub next_geometry: Option<Geometry>,
    /// The first epoch with the present geometry, if the geometry was ever changed. Older bands are re-encoded.
    #[serde(default)]
    pub geometry_since: Option<Epoch>,
    /// The last scrub pass, and the pass in progress.
    #[serde(default)]
    pub scrub: ScrubState,
    /// The salvage of the volume: the lost blocks that an operator has given up.
    #[serde(default, skip_serializing_if = "SalvageState::is_unused")]
    pub salvage: SalvageState,
    /// A host has lost its access or a secret, and the owner has not confirmed that yet. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<crate::withdrawal::Withdrawal>,
    /// The volume's data services, such as snapshots, its base and its limits. Level 5.
    #[serde(default, skip_serializing_if = "Services::is_unused")]
    pub services: Services,
    /// The volume's fast tier, and its move to another pool. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tiers: VolumeTiers,
}

/// Which nodes present a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presentation {
    /// Every node.
    All,
    /// Only these nodes.
    Nodes(BTreeSet<NodeId>),
}

impl Presentation {
    /// Whether `node` presents the volume.
    #[must_use]
    pub fn includes(&self, node: NodeId) -> bool {
        match self {
            Self::All => true,
            Self::Nodes(nodes) => nodes.contains(&node),
        }
    }
}

/// The owner of a volume, and the phase of its ownership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The volume has never had an owner.
    Unowned,
    /// `owner` fences its predecessor, loads the root and recovers. Nothing of the new epoch counts yet.
    Recovering {
        /// The owner of the new epoch.
        owner: Owner,
        /// The last epoch that served, which must be recovered. `None` for a volume that was never opened, and after a
        /// handover.
        recover: Option<Epoch>,
    },
    /// `owner` serves hosts.
    Serving {
        /// The owner of the current epoch.
        owner: Owner,
    },
    /// The volume disappears once `owner` has stopped sending writes, or at once if there is no owner.
    Deleting {
        /// The owner that may still be sending writes.
        owner: Option<Owner>,
    },
}

impl Phase {
    /// Returns the holder of the current epoch, if any.
    #[must_use]
    pub fn owner(self) -> Option<Owner> {
        match self {
            Self::Unowned => None,
            Self::Recovering { owner, .. } | Self::Serving { owner } => Some(owner),
            Self::Deleting { owner } => owner,
        }
    }
}

/// The holder of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The volume's epoch that this owner holds.
    pub epoch: Epoch,
    /// The owner's node.
    pub node: NodeId,
    /// The owner's incarnation.
    pub incarnation: IncarnationId,
}

impl ClusterMap {
    /// Whether `incarnation` is live.
    #[must_use]
    pub fn is_live(&self, incarnation: IncarnationId) -> bool {
        self.incarnations
            .get(&incarnation)
            .is_some_and(|found| found.state == IncarnationState::Live)
    }

    /// Whether no command of `incarnation` can reach `drive` any more: the incarnation is fenced there, or gone.
    #[must_use]
    pub fn is_fenced(&self, incarnation: IncarnationId, drive: DriveId) -> bool {
        if !self.incarnations.contains_key(&incarnation) {
            return true;
        }
        self.drives
            .get(&drive)
            .is_some_and(|drive| drive.registrations.get(&incarnation) == Some(&Registration::Fenced))
    }

    /// Whether `drive` serves I/O now: it is online and reachable, and its home is up.
    #[must_use]
    pub fn in_service(&self, drive: &Drive) -> bool {
        drive.state == DriveState::Online
            && drive.condition != DriveCondition::Unreachable
            && self.is_home_up(drive)
    }

    /// Whether the agent that serves `drive` is up. An external target counts as up, since the map does not know its state.
    #[must_use]
    pub fn is_home_up(&self, drive: &Drive) -> bool {
        match &drive.home {
            DriveHome::Node(node) => self
                .nodes
                .get(node)
                .is_some_and(|node| node.state == NodeState::Up),
            DriveHome::External { .. } => true,
        }
    }

    /// Whether `writer` may be granted a chunk on `drive` for a band of `pool`. Placement avoids drives that are leaving,
    /// but using such a drive is safe.
    pub(crate) fn takes_chunks(&self, drive: &Drive, pool: &Pool, writer: IncarnationId) -> bool {
        self.in_service(drive)
            && pool.uses(drive)
            && drive.registrations.get(&writer) == Some(&Registration::Registered)
    }

    /// The drives of `pool` that are in service and are not leaving.
    pub fn staying_drives<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a Drive> + Clone {
        let drives = self.drives.values();
        drives.filter(|drive| self.in_service(drive) && !drive.is_leaving() && pool.uses(drive))
    }

    /// Returns a hash of the [staying drives](Self::staying_drives) of all pools, and their sizes. An owner and the leader
    /// compare their hashes, so the function must never change.
    #[must_use]
    pub fn staying_drives_hash(&self) -> u64 {
        let drives = self.drives.values();
        let staying = drives.filter(|drive| self.in_service(drive) && !drive.is_leaving());
        staying.fold(0, |hash, drive| {
            mix(mix(hash, drive.id.0.into()), drive.end_mib.into())
        })
    }

    /// Counts the failure domains of `drives` in `pool`.
    pub fn count_domains<'a>(&self, pool: &Pool, drives: impl Iterator<Item = &'a Drive>) -> usize {
        let domains: BTreeSet<Domain> = drives.map(|drive| self.domain(drive, pool.domain)).collect();
        domains.len()
    }

    /// Whether new bands of `pool` have to use drives that are leaving, because a volume could not write otherwise.
    #[must_use]
    pub fn needs_leaving_drives(&self, pool: &Pool) -> bool {
        let is_candidate = |drive: &Drive| drive.is_leaving() && self.in_service(drive);
        if !self.drives.values().any(is_candidate) {
            return false;
        }
        let rule = self.rule(pool);
        let staying = self.spread(pool, self.staying_drives(pool));
        self.users_of(pool)
            .any(|(_, geometry)| staying.columns(rule.grant_limit(geometry)) <= geometry.m.into())
    }

    /// Returns the node or external target of `drive`, whose drives can all fail together.
    #[must_use]
    pub fn home(&self, drive: &Drive) -> Home {
        match &drive.home {
            DriveHome::Node(node) => Home::Node(*node),
            DriveHome::External { box_name, .. } => Home::Box(box_name.clone()),
        }
    }

    /// The rack of `drive`, if the operator named one. An external target has no rack.
    #[must_use]
    pub fn rack(&self, drive: &Drive) -> Option<&str> {
        match &drive.home {
            DriveHome::Node(node) => self.nodes.get(node)?.rack.as_deref(),
            DriveHome::External { .. } => None,
        }
    }

    /// The failure domain of `drive` at `level`, as placement sees it.
    #[must_use]
    pub fn domain(&self, drive: &Drive, level: DomainLevel) -> Domain {
        match (level, self.rack(drive)) {
            (DomainLevel::Drive, _) => Domain::Drive(drive.id),
            (DomainLevel::Rack, Some(rack)) => Domain::Rack(rack.to_owned()),
            (DomainLevel::Node, _) | (DomainLevel::Rack, None) => Domain::Home(self.home(drive)),
        }
    }

    /// Returns the dead incarnations that are still recorded as registered with `drive`, and so must be fenced there.
    pub fn fences_due(&self, drive: DriveId) -> impl Iterator<Item = &Incarnation> {
        self.drives
            .get(&drive)
            .into_iter()
            .flat_map(|drive| &drive.registrations)
            .filter(|(_, registration)| **registration == Registration::Registered)
            .filter_map(|(id, _)| self.incarnations.get(id))
            .filter(|incarnation| incarnation.state == IncarnationState::Dead)
    }

    /// Returns the volumes that `incarnation` owns, in any phase.
    pub fn owned_by(&self, incarnation: IncarnationId) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(move |volume| {
            volume
                .phase
                .owner()
                .is_some_and(|owner| owner.incarnation == incarnation)
        })
    }

    /// The node called `name`.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.values().find(|node| node.name == name)
    }

    /// The drive called `name`.
    #[must_use]
    pub fn drive_named(&self, name: &str) -> Option<&Drive> {
        self.drives
            .values()
            .find(|drive| drive.name == name && drive.state != DriveState::Removed)
    }

    /// The pool called `name`.
    #[must_use]
    pub fn pool_named(&self, name: &str) -> Option<&Pool> {
        self.pools.values().find(|pool| pool.name == name)
    }

    /// The volume called `name`.
    #[must_use]
    pub fn volume_named(&self, name: &str) -> Option<&Volume> {
        self.volumes.values().find(|volume| volume.name == name)
    }
}
