//! What the cluster has recorded, for drivers. Reading it asks no agent, and so does not depend on the volumes' owners.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::compression::Compression;
use weft_proto::id::{ClusterId, DriveId, NodeId};
use weft_proto::nqn::Nqn;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::services::Qos;
use weft_state::{ClusterMap, Feature, Scope};

use crate::cluster::cluster_id;
use crate::snapshot::Clones;
use crate::{Client, Result, SnapshotInfo, view};

/// A volume with its snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRecord {
    /// The volume's name.
    pub name: String,
    /// The name of the volume's pool.
    pub pool: String,
    /// The volume's subsystem NQN.
    pub subnqn: Nqn,
    /// The volume's size.
    pub size_bytes: u64,
    /// The volume's I/O limits.
    pub qos: Qos,
    /// The compression of new writes.
    pub compression: Compression,
    /// The hosts and guests that may connect.
    pub allowed_hosts: BTreeSet<Nqn>,
    /// Whether the volume is a share.
    pub is_share: bool,
    /// The IDs of the Kubernetes nodes that may mount the share.
    pub share_nodes: Vec<Nqn>,
    /// Whether lists show the volume.
    pub is_listed: bool,
    /// Whether a platform may use the volume as a disk.
    pub is_provisioned: bool,
    /// Whether the volume is a clone that nothing is making independent.
    pub stays_clone: bool,
    /// The snapshots, oldest first. Their `clones` are complete only if the scope has asked for clones.
    pub snapshots: Vec<SnapshotInfo>,
}

impl VolumeRecord {
    fn new(map: &ClusterMap, clones: &Clones<'_>, volume: &Volume) -> Self {
        let services = &volume.services;
        let snapshots = services.snapshots.iter();
        Self {
            name: volume.name.clone(),
            pool: view::pool_name(map, volume.pool),
            subnqn: volume.subnqn.clone(),
            size_bytes: volume.size_bytes,
            qos: services.qos,
            compression: services.compression,
            allowed_hosts: volume.allowed_hosts.clone(),
            is_share: volume.share().is_some(),
            share_nodes: volume.share_nodes().cloned().collect(),
            is_listed: volume.allows(Operation::List),
            is_provisioned: volume.allows(Operation::Provision),
            stays_clone: services.cloned_from().is_some_and(|base| !base.is_flattening),
            snapshots: snapshots
                .map(|(id, one)| clones.describe(volume, *id, one))
                .collect(),
        }
    }
}

/// The cluster without its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline {
    /// The cluster's ID.
    pub id: ClusterId,
    /// The cluster's name.
    pub name: String,
    /// The nodes, by name.
    pub nodes: BTreeMap<String, NodeRecord>,
    /// The names of the pools.
    pub pools: BTreeSet<String>,
    /// All drives that were ever added.
    pub drives: BTreeSet<DriveId>,
    /// Whether all agents accept a token for their metrics.
    pub has_private_metrics: bool,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node's ID.
    pub id: NodeId,
    /// The address of the node's gRPC service.
    pub control_address: String,
    /// The address of the node's NVMe/TCP target.
    pub nvme_address: String,
    /// Whether the node's agent is up.
    pub is_up: bool,
    /// Whether the node's agent has ever served. After an interrupted join it has not.
    pub has_served: bool,
}

impl Client {
    /// Returns at least the volumes of `scope`, or all for `None`. Hidden volumes, such as those in the trash, are included.
    pub async fn records(&self, scope: Option<&Scope>) -> Result<Vec<VolumeRecord>> {
        let map = self.read_map(scope).await?;
        let clones = Clones::of(&map);
        Ok(map
            .existing_volumes()
            .map(|volume| VolumeRecord::new(&map, &clones, volume))
            .collect())
    }

    /// Returns the volume called `name`, if there is one.
    pub async fn record(&self, name: &str) -> Result<Option<VolumeRecord>> {
        let records = self.records(Some(&Scope::named(name))).await?;
        Ok(records.into_iter().find(|record| record.name == name))
    }

    /// Returns the names of the nodes through which hosts reach a volume.
    pub async fn presenting_nodes(&self, name: &str) -> Result<Vec<String>> {
        let map = self.map_with(name).await?;
        let volume = crate::volume::volume_named(&map, name)?;
        let nodes = map.nodes.values().filter(|node| volume.is_presented_by(node));
        Ok(nodes.map(|node| node.name.clone()).collect())
    }

    /// Whether an attach can give `host` a proof, because the cluster issues proofs and keeps no secrets for the host.
    pub async fn can_issue_proof(&self, host: &Nqn) -> Result<bool> {
        let map = self.map_of(&Scope::default().and_host(host)).await?;
        Ok(map.issues_proofs() && !map.has_secrets(host))
    }

    /// Returns the cluster without its volumes.
    pub async fn outline(&self) -> Result<Outline> {
        let map = self.map_without_volumes().await?;
        let nodes = map.nodes.values().map(|node| {
            let record = NodeRecord {
                id: node.id,
                control_address: node.control_address.clone(),
                nvme_address: node.nvme_address.clone(),
                is_up: view::node_is_up(node),
                has_served: node.incarnation.is_some(),
            };
            (node.name.clone(), record)
        });
        Ok(Outline {
            id: cluster_id(&map)?,
            name: map.cluster.iter().map(|cluster| cluster.name.as_str()).collect(),
            nodes: nodes.collect(),
            pools: map.pools.values().map(|pool| pool.name.clone()).collect(),
            drives: map.drives.keys().copied().collect(),
            has_private_metrics: map.supports(Feature::PrivateMetrics),
        })
    }
}
