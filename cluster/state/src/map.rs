//! The cluster map: the part of the state that every agent follows.
//!
//! Nodes, incarnations, drives with the registrations on record, pools and volumes. It names who owns what and
//! never where a band lies: the band directory stays with the voters ([`super::layout`]), so that the map's size does
//! not depend on the data stored.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::band::{Geometry, WINDOW_ROWS_DEFAULT};
use weft_proto::compression::Compression;
use weft_proto::fabrics::TransportType;
use weft_proto::id::{
    ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, LayerId, MapVersion, NodeId, PoolId,
    VolumeId,
};
use weft_proto::media::{Array, IndirectionUnit, Media, Zones};
use weft_proto::nqn::Nqn;
use weft_proto::space::Pressure;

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

pub use weft_placement::{Domain, DomainLevel, DriveClass, Home};

/// Everything an agent knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// Counts changes of this map.
    pub version: MapVersion,
    /// `None` before `Init`.
    pub cluster: Option<Cluster>,
    /// Servers that run an agent.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Incarnations that are live, or dead and not yet fenced wherever they are on record. One that is absent is gone.
    pub incarnations: BTreeMap<IncarnationId, Incarnation>,
    /// Drives, with removed ones (their ids are never reused).
    pub drives: BTreeMap<DriveId, Drive>,
    /// Pools.
    pub pools: BTreeMap<PoolId, Pool>,
    /// Volumes.
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// Which commands, formats and rules are in use.
    #[serde(default)]
    pub level: Level,
    /// The numbers that `apply` computes with.
    #[serde(default)]
    pub constants: Constants,
    /// When and how fast the cluster heals.
    #[serde(default)]
    pub policy: Policy,
    /// Set once a drive has shown that this state is older than the drives. Nothing is served, granted or freed then.
    #[serde(default)]
    pub outdated: Option<Outdated>,
    /// Whether certificates are required, and the version of the trust list.
    #[serde(default, skip_serializing_if = "Summary::is_open")]
    pub security: Summary,
    /// The hosts and external targets that have secrets. The secrets are not in the map.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<crate::secrets::Holder, crate::secrets::SecretStatus>,
    /// The ID of the key that is to wrap the keys of all encrypted volumes. Level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_key: Option<String>,
    /// This is one node's [view](crate::delta::NodeView), so a volume that it lacks may still exist. Never stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// Seconds for which the cluster has had a leader, or fewer: see [`crate::time`]. Level 7.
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
    /// The schedules that select volumes by their labels. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selections: BTreeMap<Selector, Selection>,
    /// The adapters that are managed over the network, by name. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adapters: BTreeMap<String, crate::adapters::ManagedAdapter>,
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
            selections: BTreeMap::new(),
        }
    }
}

/// The cluster's identity and settings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// On every label and in every stripe header.
    pub id: ClusterId,
    /// For people.
    pub name: String,
    /// Authenticates labels and stripe headers, so that a guest's data can never be taken for a header.
    pub authentication_key: [u8; 32],
    /// Host Identifier of the cluster's own registration on every drive: used only to fence.
    pub fencing_host_id: HostId,
    /// Reservation key of that registration, never 0.
    pub fencing_key: u64,
    /// What an operator may change.
    pub settings: Settings,
    /// Counts recoveries from the drives.
    #[serde(default)]
    pub generation: u64,
}

impl Cluster {
    /// Returns the ID by which Raft members and agents tell that they belong together. It differs between the
    /// generations of one cluster, so that a voter from before a recovery is refused like one of another cluster.
    #[must_use]
    pub fn group_id(id: ClusterId, generation: u64) -> ClusterId {
        ClusterId((u128::from_be_bytes(id.0) ^ u128::from(generation)).to_be_bytes())
    }
}

impl std::fmt::Debug for Cluster {
    // The key is a secret: it must not reach a log by way of a debug print.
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
    /// Voters of the Raft group that the leader aims at: 1, 3 or 5.
    pub voters: u8,
    /// Largest volume.
    pub volume_bytes_max: u64,
    /// Rows of a band that its writes under way may span, of bands granted from now on: a takeover reads as many behind
    /// the last one that it finds. At least [`WINDOW_ROWS_DEFAULT`], into which the root of the largest volume fits.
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

/// Most nodes that present one volume: each needs its own controller IDs. Below level 6 a cluster has no more.
pub const NODES_MAX: u16 = 127;

/// Most nodes of a cluster, from level 6 on.
pub const CLUSTER_NODES_MAX: usize = 1024;

/// A server that runs an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Never reused.
    pub id: NodeId,
    /// Unique in the cluster.
    pub name: String,
    /// Failure domain above the node, if the operator named one.
    pub rack: Option<String>,
    /// Where its agent serves gRPC, `host:port`.
    pub control_address: String,
    /// Where its agent serves NVMe/TCP, `host:port`.
    pub nvme_address: String,
    /// Whether its current incarnation is live.
    pub state: NodeState,
    /// Its latest incarnation, `None` before the first one.
    pub incarnation: Option<IncarnationId>,
    /// As in [`NewNode`](crate::command::NewNode).
    #[serde(default)]
    pub data_dir: u32,
    /// Its drives are being emptied, and it is given no volumes.
    #[serde(default)]
    pub draining: bool,
    /// Until this time, in seconds since 1970, its absence starts no rebuild. The leader clears it afterwards.
    #[serde(default)]
    pub maintenance_until: Option<u64>,
    /// Where other nodes reach it. Level 4.
    #[serde(default, skip_serializing_if = "FabricEndpoints::is_default")]
    pub fabric: FabricEndpoints,
    /// It only votes: it has no drives, and neither owns nor presents volumes. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// What speaks against it as an owner. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fitness: Fitness,
    /// The filters that its agent has last reported. Level 7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub filters: BTreeSet<weft_proto::filter::FilterId>,
}

impl Node {
    /// Which of a volume's [`NODES_MAX`] slots the node has, from 0, unless [`Volume::slots`] names another.
    #[must_use]
    pub fn place(id: NodeId) -> u16 {
        u16::try_from(id.0 % u32::from(NODES_MAX)).expect("less than a u16")
    }

    /// Who it is among those who may vote for a leader.
    #[must_use]
    pub fn member(&self) -> u64 {
        member(self.id, self.data_dir)
    }
}

/// A member of the metadata service is a node with its data folder: one that lost it has forgotten whom it voted for
/// and what it promised to keep, and comes back as somebody else.
#[must_use]
pub fn member(node: NodeId, data_dir: u32) -> u64 {
    u64::from(data_dir) << 32 | u64::from(node.0)
}

/// The node of a member.
#[must_use]
pub fn node_of(member: u64) -> NodeId {
    NodeId(member as u32)
}

/// Whether a node's agent is alive, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// Its current incarnation is live.
    Up,
    /// It has none, or the current one is dead.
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

/// One life of an agent process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// Never reused.
    pub id: IncarnationId,
    /// Where it runs.
    pub node: NodeId,
    /// The NVMe Host Identifier it drew.
    pub host_id: HostId,
    /// The reservation key it drew, never 0.
    pub key: u64,
    /// Live or dead.
    pub state: IncarnationState,
}

/// The life cycle of an incarnation. The third state, gone, is its absence from the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncarnationState {
    /// May own volumes and register with drives.
    Live,
    /// Must not come back; to be fenced wherever it is on record.
    Dead,
}

/// A drive and who is registered with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Never reused.
    pub id: DriveId,
    /// The label's own identity.
    pub uuid: DriveUuid,
    /// Unique in the cluster.
    pub name: String,
    /// Who serves it.
    pub home: DriveHome,
    /// Its class, in the [stored](DriveClass::stored) form. [`Self::media`] has the real one.
    pub class: DriveClass,
    /// It is of the class `hdd`. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotational: bool,
    /// Writes of segments and rebuilds to it are whole multiples of this. Level 7.
    #[serde(default, skip_serializing_if = "IndirectionUnit::is_block")]
    pub indirection_unit: IndirectionUnit,
    /// Its zones, if it is of the class `zoned`. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// Its array, if it is an iSCSI LUN. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<Box<Array>>,
    /// Where the chunk area begins, in MiB from the start of the namespace. Never 0: the label is there.
    pub start_mib: u32,
    /// Where the chunk area ends, exclusive, in MiB.
    pub end_mib: u32,
    /// Whether bands may be granted on it.
    pub state: DriveState,
    /// Registrants the drive takes, the cluster's own registration included.
    pub registrants_max: u32,
    /// Registrations on record. Those of incarnations that are gone are forgotten.
    pub registrations: BTreeMap<IncarnationId, Registration>,
    /// How it works for the agents that use it, as the leader concludes from their reports.
    #[serde(default)]
    pub condition: DriveCondition,
    /// The cluster no longer waits for it, and rebuilds its chunks elsewhere.
    #[serde(default)]
    pub out: Option<Origin>,
    /// Its chunks are being moved elsewhere.
    #[serde(default)]
    pub draining: Option<Origin>,
    /// Medium errors and checksum mismatches found on it.
    #[serde(default)]
    pub errors: u64,
    /// It has lost writes, and these volumes have not finished a scrub since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unverified_volumes: BTreeSet<VolumeId>,
    /// It is leaving, out of service and holds no data, so only its removal is left. Set from level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_evacuated: bool,
}

/// How a drive works for the agents that use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveCondition {
    /// No fault is reported.
    #[default]
    Normal,
    /// Far slower than its peers. New bands avoid it.
    Slow,
    /// Most agents cannot connect to it, or its I/O fails or hangs. It is out of service.
    Unreachable,
}

/// Who made a decision. The leader never undoes an operator's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// The leader, by the cluster's [`Policy`].
    Automatic,
    /// An operator.
    Operator,
}

impl Drive {
    /// Returns its class and indirection unit.
    #[must_use]
    pub fn media(&self) -> Media {
        Media {
            class: self.class.with_media(self.is_rotational, self.zones),
            unit: self.indirection_unit,
        }
    }

    /// Whether its chunks are to go to other drives.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.out.is_some()
            || self.draining.is_some()
            || matches!(self.state, DriveState::Failed | DriveState::Removed)
    }

    /// Size of the chunk area.
    #[must_use]
    pub fn capacity_mib(&self) -> u64 {
        u64::from(self.end_mib.saturating_sub(self.start_mib))
    }
}

/// Who serves a drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveHome {
    /// An agent's server.
    Node(NodeId),
    /// A third-party NVMe-oF target that every agent reaches directly.
    ThirdParty {
        /// `host:port` of the listener.
        address: String,
        /// The transport that reaches it.
        #[serde(default, skip_serializing_if = "TransportType::is_tcp")]
        transport: TransportType,
        /// The subsystem.
        subnqn: Nqn,
        /// Namespace identifier (NSID).
        nsid: u32,
        /// The failure domain the drive shares with others of the same box.
        box_name: String,
    },
}

impl DriveHome {
    /// Returns the transport of an external target. The drives of nodes are known by their NVMe/TCP addresses.
    #[must_use]
    pub fn transport(&self) -> TransportType {
        match self {
            Self::Node(_) => TransportType::Tcp,
            Self::ThirdParty { transport, .. } => *transport,
        }
    }
}

/// Whether a drive serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveState {
    /// In service, while its home is up.
    Online,
    /// Expected back.
    Offline,
    /// Lost its medium, its reservation or its label: nothing is granted on it.
    Failed,
    /// Taken out by an operator. Final.
    Removed,
}

impl std::fmt::Display for DriveState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Online => "online",
            Self::Offline => "offline",
            Self::Failed => "failed",
            Self::Removed => "removed",
        })
    }
}

/// What is on record about one incarnation's registration on one drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Registration {
    /// It registered, once.
    Registered,
    /// It was preempted and aborted; it never registers again.
    Fenced,
}

/// A default geometry and the drives that bands may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Never reused.
    pub id: PoolId,
    /// Unique in the cluster.
    pub name: String,
    /// For volumes that ask for none.
    pub geometry: Geometry,
    /// The level of its failure domains.
    pub domain: DomainLevel,
    /// Classes its bands may use, in the [stored](DriveClass::stored) form. [`Self::drive_classes`] has the real ones.
    pub classes: BTreeSet<DriveClass>,
    /// Limits the pool's `qlc` drives to those that rotate, or to those that do not. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotational: Option<bool>,
    /// It takes zoned drives, and no others. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_zoned: bool,
    /// An operator has named its classes, so it takes new drives of those however slow they are. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_named_classes: bool,
    /// The pool that takes the small writes and the page maps of its volumes. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_pool: Option<FastPool>,
    /// Little is left of what host writes may use: owners compact ahead of need, each for all of them.
    pub tight: bool,
    /// For how long a deleted volume stays in the trash, in seconds. Level 5.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub trash_seconds: u64,
    /// The compression of new volumes. Level 5.
    #[serde(default, skip_serializing_if = "Compression::is_off")]
    pub compression: Compression,
    /// Most columns of a band in one failure domain. A band never has more there than its m. Level 7.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub shards_per_domain: u8,
    /// Bands may have more columns in one domain than that: they were exposed, or the rule has changed. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_exceed_limit: bool,
    /// `geometry` follows the number of servers, until an operator sets it. Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic_geometry: bool,
    /// What it asks of the engines of its volumes. Level 7.
    #[serde(default, skip_serializing_if = "Pressure::is_none")]
    pub pressure: Pressure,
    /// Most data that its volumes may store, after compression and without parity; 0 for no limit. Level 7.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub quota_bytes: u64,
    /// The loss after which its data should still fit. Level 7.
    #[serde(default, skip_serializing_if = "RebuildRoom::is_default")]
    pub rebuild_room: RebuildRoom,
    /// The schedules of its volumes' backups, by repository. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backup_schedules: BTreeMap<String, BackupSchedule>,
    /// Its volumes share equal blocks. Level 7.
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
    /// Never reused.
    pub id: VolumeId,
    /// Unique in the cluster.
    pub name: String,
    /// Where its bands lie.
    pub pool: PoolId,
    /// What hosts see, in bytes; whole [`Volume::block_bytes`].
    pub size_bytes: u64,
    /// Logical block size presented, 512 or 4096.
    pub block_bytes: u32,
    /// What its bands ask for.
    pub geometry: Geometry,
    /// The namespace's UUID.
    pub uuid: [u8; 16],
    /// The subsystem that presents it, on every path the same.
    pub subnqn: Nqn,
    /// Hosts it serves. An empty set is nobody.
    pub allowed_hosts: BTreeSet<Nqn>,
    /// Nodes that present it.
    pub presentation: Presentation,
    /// The slots of the presenting nodes whose [place](Node::place) was taken. Level 6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<NodeId, u16>,
    /// The layer that is written.
    pub layer: LayerId,
    /// The last epoch granted; 0 before the first.
    pub epoch: Epoch,
    /// Who owns it.
    pub phase: Phase,
    /// The owner of choice where there is one.
    pub preferred: Option<NodeId>,
    /// An operator's wish, until the owner has handed over to it.
    pub move_to: Option<NodeId>,
    /// The node that an operator has tied it to. The leader moves it nowhere else, and back there after a failure.
    #[serde(default)]
    pub pinned: Option<NodeId>,
    /// The geometry that it gets with its next epoch.
    #[serde(default)]
    pub next_geometry: Option<Geometry>,
    /// The first epoch of its present geometry, if that was ever changed. Older bands are re-encoded.
    #[serde(default)]
    pub geometry_since: Option<Epoch>,
    /// When it was verified, and the pass in progress.
    #[serde(default)]
    pub scrub: ScrubState,
    /// What an operator has given up of it.
    #[serde(default, skip_serializing_if = "SalvageState::is_unused")]
    pub salvage: SalvageState,
    /// Its snapshots, base and limits. Level 5.
    #[serde(default, skip_serializing_if = "Services::is_unused")]
    pub services: Services,
    /// Its fast tier, and its move to another pool. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tiers: VolumeTiers,
}

/// Which nodes present a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presentation {
    /// Every node.
    All,
    /// These.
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

/// Who owns a volume and how far it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Nobody has owned it yet.
    Unowned,
    /// `owner` fences, loads and recovers; nothing of its epoch counts yet.
    Recovering {
        /// Of the new epoch.
        owner: Owner,
        /// The last epoch that served; `None` for a volume never opened and after a clean hand-over.
        recover: Option<Epoch>,
    },
    /// `owner` serves.
    Serving {
        /// Of the current epoch.
        owner: Owner,
    },
    /// To disappear once `owner` has stopped sending, or at once where there is none.
    Deleting {
        /// Who may still be sending.
        owner: Option<Owner>,
    },
}

impl Phase {
    /// Whoever holds the current epoch.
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
    /// Of the volume.
    pub epoch: Epoch,
    /// The server.
    pub node: NodeId,
    /// The process.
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

    /// Whether nothing of `incarnation` can reach `drive` any more: it is fenced there, or gone.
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

    /// Whether the agent that serves `drive` is up. The map does not know that of an external target.
    #[must_use]
    pub fn is_home_up(&self, drive: &Drive) -> bool {
        match &drive.home {
            DriveHome::Node(node) => self
                .nodes
                .get(node)
                .is_some_and(|node| node.state == NodeState::Up),
            DriveHome::ThirdParty { .. } => true,
        }
    }

    /// Whether a band of `pool` may have a chunk on `drive` that `writer` writes. Placement avoids drives that are
    /// leaving, but using one is safe.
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

    /// Node or box of `drive`: what fails together with it at least.
    #[must_use]
    pub fn home(&self, drive: &Drive) -> Home {
        match &drive.home {
            DriveHome::Node(node) => Home::Node(*node),
            DriveHome::ThirdParty { box_name, .. } => Home::Box(box_name.clone()),
        }
    }

    /// The rack of `drive`, if the operator named one. A third-party box has none.
    #[must_use]
    pub fn rack(&self, drive: &Drive) -> Option<&str> {
        match &drive.home {
            DriveHome::Node(node) => self.nodes.get(node)?.rack.as_deref(),
            DriveHome::ThirdParty { .. } => None,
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

    /// Dead incarnations still on record as registered with `drive`: to be fenced there by whoever reaches it.
    pub fn fences_due(&self, drive: DriveId) -> impl Iterator<Item = &Incarnation> {
        self.drives
            .get(&drive)
            .into_iter()
            .flat_map(|drive| &drive.registrations)
            .filter(|(_, registration)| **registration == Registration::Registered)
            .filter_map(|(id, _)| self.incarnations.get(id))
            .filter(|incarnation| incarnation.state == IncarnationState::Dead)
    }

    /// The volumes that `incarnation` owns, by whatever phase.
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
