//! The cluster map: the part of the state that every agent follows.
//!
//! The map has the nodes, the incarnations, the drives with their committed registrations, the pools and the volumes. It
//! says who owns each volume, but not where a band lies. Only Raft members hold the band directory ([`super::layout`]), so
//! the map's size does not depend on the amount of stored data.

pub(crate) mod cluster;
mod drive;
pub(crate) mod hosts;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod options;
pub(crate) mod policy;
pub(crate) mod pool;
pub(crate) mod qos;
pub(crate) mod replication;
pub(crate) mod salvage;
pub(crate) mod schedules;
pub(crate) mod scrub;
pub(crate) mod security;
pub(crate) mod services;
pub(crate) mod share;
pub(crate) mod time_of_day;
mod trail;
pub(crate) mod volume;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, IncarnationId, MapVersion, NodeId, PoolId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::constants::Constants;
use crate::hash::mix;
use crate::labels::Selector;
use crate::level::Level;
use crate::replay::OldFeature;
use cluster::{Outdated, Shutdown, StopReservation};
use hosts::{Holder, HostRecord, ManagedAdapter, SecretStatus};
use policy::Policy;
use schedules::{RepositoryStatus, Selection};
use security::Summary;

pub use crate::constants::{CLUSTER_NODES_MAX, NODES_MAX, VOLUMES_MAX};
pub use crate::defaults::is_default;
pub use cluster::{Cluster, Settings};
pub use drive::{Drive, DriveCondition, DriveHome, DriveState, Origin, Registration};
pub use node::{Incarnation, IncarnationState, Node, NodeState, host_part, member, node_of};
pub use pool::Pool;
pub use trail::Trail;
pub use volume::{Owner, Phase, Presentation, Volume};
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
    pub secrets: BTreeMap<Holder, SecretStatus>,
    /// The hosts that are bound to addresses, or of which more is known than their secrets. Level 9.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<Nqn, HostRecord>,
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
    pub stop_reservation: Option<StopReservation>,
    /// The cluster is shut down, and serves no volume. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<Shutdown>,
    /// The schedules that select volumes by their labels. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selections: BTreeMap<Selector, Selection>,
    /// The adapters that are managed over the network, by name. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adapters: BTreeMap<String, ManagedAdapter>,
    /// The node that runs the replications from each peer, by the peer's name. Level 8.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, NodeId>,
    /// How this copy of the map has come about. It is not stored, sent, copied or compared.
    #[serde(skip)]
    pub trail: Trail,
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
            trail: Trail::default(),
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
            .any(|(_, geometry)| !rule.terms(geometry).fit(staying))
    }

    /// Returns the node or external target of `drive`, whose drives can all fail together.
    #[must_use]
    pub fn home(&self, drive: &Drive) -> Home {
        match &drive.home {
            DriveHome::Node(node) => Home::Node(*node),
            DriveHome::External { target_name, .. } => Home::External(target_name.clone()),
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

    /// Returns the node of `drive`, unless the drive is external.
    #[must_use]
    pub fn home_node(&self, drive: &Drive) -> Option<&Node> {
        match drive.home {
            DriveHome::Node(node) => self.nodes.get(&node),
            DriveHome::External { .. } => None,
        }
    }

    /// Returns the drives of `node` that are not removed.
    #[must_use]
    pub fn drives_at(&self, node: &Node) -> Vec<&Drive> {
        let drives = self.drives.values();
        drives
            .filter(|drive| drive.state != DriveState::Removed && drive.home == DriveHome::Node(node.id))
            .collect()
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

    /// Whether the entry that is being applied falls under `feature`.
    pub(crate) fn has(&self, feature: OldFeature) -> bool {
        self.level.has(feature)
    }
}
