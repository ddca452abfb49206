//! A cluster's overall status.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::{ClusterHealth, TierStatus};
use weft_message::message;
use weft_metadata::Status;
use weft_proto::band::{BandPurpose, Geometry};
use weft_proto::id::ClusterId;
use weft_state::ClusterMap;
use weft_state::capacity::PoolCapacity;
use weft_state::map::{Cluster, DomainLevel, Pool};
use weft_state::model::Operation;
use weft_state::redundancy::VolumeHealth;
use weft_state::report::IoRates;
use weft_state::reserve::PoolSpace;

use crate::health::count_by_health;
use crate::owners::Owners;
use crate::text::as_display;
use crate::{Client, Error, HealthReport, RebuildStatus, Result, refusal, view};

/// Health and capacity of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ClusterStatus {
    /// The cluster's ID; `None` until it is initialised.
    #[schemars(with = "Option<String>")]
    pub cluster: Option<ClusterId>,
    /// The cluster's name; `None` until it is initialised.
    pub name: Option<String>,
    /// Name of the Raft leader's node.
    pub leader: String,
    /// Names of the Raft voters' nodes.
    pub voters: Vec<String>,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of nodes that are up.
    pub nodes_up: usize,
    /// Names of the nodes that are down.
    pub nodes_down: Vec<String>,
    /// Number of drives, not counting removed ones.
    pub drives: usize,
    /// Number of drives in service.
    pub drives_online: usize,
    /// Names of the drives that are offline, failed, unreachable, or on a node that is down.
    pub drives_down: Vec<String>,
    /// Number of volumes, without those in the trash.
    pub volumes: usize,
    /// Names of the volumes that do not serve all their data, because they wait for drives or an owner.
    pub volumes_waiting: Vec<String>,
    /// Number of volumes by health. A health that no volume has is left out.
    pub volumes_by_health: BTreeMap<VolumeHealth, usize>,
    /// Capacity of each pool.
    pub pools: Vec<PoolStatus>,
    /// The overall health verdict, and the findings behind it.
    #[serde(flatten)]
    pub health: HealthReport,
    /// The data that is left to move.
    pub recovery: RebuildStatus,
    /// Host I/O over the last few seconds; `None` if there are volumes and no owner reports I/O.
    pub io: Option<IoRates>,
}

/// Capacity of a pool, over its drives in service. Sizes are raw, that is with parity, unless they are
/// described as host data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PoolStatus {
    /// The pool's name; `None` if it was created while the status was being read.
    pub name: Option<String>,
    /// The default erasure code.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub ec: Geometry,
    /// The level of the pool's failure domains.
    #[schemars(with = "String")]
    pub domain: DomainLevel,
    /// Number of failure domains with drives.
    pub domains: u32,
    /// Number of failure domains that the default erasure code needs.
    pub domains_needed: u8,
    /// Total capacity.
    pub raw_bytes: u64,
    /// Space that is neither allocated nor in quarantine.
    pub free_bytes: u64,
    /// Free space that is spread over enough failure domains to form bands.
    #[serde(rename = "free_in_reach_bytes")]
    pub allocatable_bytes: u64,
    /// Host data that can still be added.
    pub free_for_hosts_bytes: u64,
    /// Host data for which guaranteed volumes have space set aside, and which they have not stored yet.
    pub guaranteed_bytes: u64,
    /// Space that was freed and cannot be reused until its last writer is fenced.
    pub quarantined_bytes: u64,
    /// Space reserved for compaction, takeovers and checkpoints.
    pub reserved_bytes: u64,
    /// Total host data that the pool can store.
    pub usable_bytes: u64,
    /// Host data that is stored; `None` if the leader's release does not report it.
    pub stored_bytes: Option<u64>,
    /// Host data by which the pool grows in a day; `None` until the pool has two days of history.
    pub growth_bytes_per_day: Option<i64>,
    /// The time until the pool is full; `None` if the pool does not grow, is full, or lasts ten years.
    pub full_in_seconds: Option<u64>,
    /// The part of `usable_bytes` that a rebuild would need; `None` if the pool plans no rebuild room, or has no spare
    /// failure domain.
    pub rebuild_room_bytes: Option<u64>,
    /// Host data that can still be overwritten while one server is down, or one rack if `domain` is `rack`; `None` if the
    /// pool would not be writable then.
    pub outage_bytes: Option<u64>,
    /// Like `outage_bytes`, after the worst failures that the volumes tolerate.
    pub worst_outage_bytes: Option<u64>,
    /// The pool's limit on host data, if it has one.
    pub quota_bytes: Option<u64>,
    /// The erasure code that the figures of host data assume: the least efficient code among the pool's volumes.
    #[serde(serialize_with = "as_display")]
    #[schemars(with = "String")]
    pub capacity_ec: Geometry,
    /// If the default erasure code does not fit the pool: an explanation that names a code that fits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub too_few_domains: Option<String>,
    /// The usage of the pool's two tiers, if the pool has a fast pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tiers: Option<PoolTiers>,
    /// The savings from de-duplication, if the pool uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup: Option<weft_health::Savings>,
}

/// How full a pool's two tiers are, and the bytes written to them. Each volume's writes count since its owner opened it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PoolTiers {
    /// The name of the fast pool.
    pub fast_pool: String,
    /// The percentage of the fast pool's drive space that is allocated, to volumes of any pool.
    pub fast_percent: u8,
    /// The percentage of this pool's drive space that is allocated.
    pub capacity_percent: u8,
    /// The drive space that this pool's volumes hold in the fast pool.
    pub fast_bytes: u64,
    /// Bytes that hosts have written.
    pub host_written_bytes: u64,
    /// The part of `host_written_bytes` that bypassed the fast pool.
    pub bypassed_bytes: u64,
    /// Bytes written to the fast pool's drives, including parity, headers and page maps.
    pub fast_written_bytes: u64,
    /// Bytes written to this pool's drives, including parity, headers and compaction.
    pub capacity_written_bytes: u64,
}

impl PoolTiers {
    fn new(map: &ClusterMap, pool: &Pool, status: &TierStatus) -> Option<Self> {
        Some(Self {
            fast_pool: view::pool_name(map, pool.fast_pool?.pool),
            fast_percent: status.fast_percent,
            capacity_percent: status.capacity_percent,
            fast_bytes: status.fast_bytes,
            host_written_bytes: status.written.host_bytes,
            bypassed_bytes: status.written.bypassed_bytes,
            fast_written_bytes: status.written.fast_bytes,
            capacity_written_bytes: status.written.capacity_bytes,
        })
    }
}

impl Client {
    /// Returns the health and capacity of the cluster.
    pub async fn status(&self) -> Result<ClusterStatus> {
        let map = self.map().await?;
        let status = self.metadata_status().await?;
        let health = self.assessment().await?;
        let volumes: Vec<_> = map.volumes.values().collect();
        let owners = Owners::query(self, &map, &volumes).await;
        Ok(ClusterStatus::new(&map, &status, &owners, &health))
    }

    /// Returns the capacity of one pool, without its `tiers` and `dedup`.
    pub async fn pool_capacity(&self, name: &str) -> Result<PoolStatus> {
        let map = self.map_without_volumes().await?;
        let pool = crate::pool::pool_named(&map, name)?;
        let (status, health) = (
            self.metadata_status().await?,
            self.assessment_of_pools(&[]).await?,
        );
        let space = status
            .pools
            .get(&pool.id)
            .ok_or_else(|| Error::missing("pool", name))?;
        Ok(PoolStatus::new(
            &map,
            Some(pool),
            space,
            health.pools.get(&pool.id),
            None,
        ))
    }
}

impl ClusterStatus {
    pub(crate) fn new(map: &ClusterMap, status: &Status, owners: &Owners, health: &ClusterHealth) -> Self {
        let (up, down): (Vec<_>, Vec<_>) = map.nodes.values().partition(|node| view::node_is_up(node));
        let (online, offline): (Vec<_>, Vec<_>) = view::drives(map).partition(|drive| map.in_service(drive));
        let waiting = map
            .volumes_for(Operation::List)
            .filter(|volume| !owners.is_readable(volume, health));
        let mut volumes = health.volumes.values();
        let knows_io = health.volumes.is_empty() || volumes.any(|volume| volume.stored_bytes.is_some());
        let pools = status.pools.iter();
        Self {
            cluster: map.cluster.as_ref().map(|cluster| cluster.id),
            name: map.cluster.as_ref().map(|cluster| cluster.name.clone()),
            leader: view::node_name(map, status.leader),
            voters: status
                .voters
                .iter()
                .map(|node| view::node_name(map, *node))
                .collect(),
            nodes: map.nodes.len(),
            nodes_up: up.len(),
            nodes_down: down.into_iter().map(|node| node.name.clone()).collect(),
            drives: online.len() + offline.len(),
            drives_online: online.len(),
            drives_down: offline.into_iter().map(|drive| drive.name.clone()).collect(),
            volumes: map.volumes_for(Operation::List).count(),
            volumes_waiting: waiting.map(|volume| volume.name.clone()).collect(),
            pools: pools
                .map(|(id, space)| PoolStatus {
                    dedup: health.savings.get(id).copied(),
                    ..PoolStatus::new(
                        map,
                        map.pools.get(id),
                        space,
                        health.pools.get(id),
                        health.tiers.get(id),
                    )
                })
                .collect(),
            // The trash and the stores are left out: their health shows in the volumes that read from them.
            volumes_by_health: count_by_health(health, |id| {
                map.volumes
                    .get(id)
                    .is_none_or(|volume| volume.allows(Operation::List))
            }),
            health: HealthReport::of(health),
            recovery: RebuildStatus::new(map, status, health),
            io: knows_io.then_some(health.io),
        }
    }
}

impl PoolStatus {
    fn new(
        map: &ClusterMap,
        pool: Option<&Pool>,
        space: &PoolSpace,
        capacity: Option<&PoolCapacity>,
        tiers: Option<&TierStatus>,
    ) -> Self {
        // The fallback if the leader's release reports no capacity: an upper bound that ignores headers and garbage.
        let raw_for_hosts = space.available_mib(BandPurpose::User) << 20;
        let without_parity = raw_for_hosts / u64::from(space.geometry.n()) * u64::from(space.geometry.k);
        Self {
            name: pool.map(|pool| pool.name.clone()),
            ec: space.geometry,
            domain: pool.map_or(DomainLevel::Node, |pool| pool.domain),
            domains: space.domains,
            domains_needed: space.geometry.n(),
            raw_bytes: space.capacity_mib << 20,
            free_bytes: space.free_mib << 20,
            allocatable_bytes: space.free_allocatable_mib << 20,
            free_for_hosts_bytes: capacity.map_or(without_parity, |capacity| capacity.free_bytes),
            guaranteed_bytes: capacity.map_or(0, |capacity| capacity.guaranteed_bytes),
            quarantined_bytes: space.quarantined_mib << 20,
            reserved_bytes: space.reserve_mib() << 20,
            usable_bytes: capacity.map_or(space.usable_bytes(), |capacity| capacity.total_bytes),
            stored_bytes: capacity.map(|capacity| capacity.stored_bytes),
            growth_bytes_per_day: capacity.and_then(|capacity| capacity.growth_bytes_per_day),
            full_in_seconds: capacity.and_then(|capacity| capacity.full_in_seconds),
            rebuild_room_bytes: capacity.and_then(PoolCapacity::rebuild_room_bytes),
            outage_bytes: capacity.and_then(|capacity| capacity.outage_bytes),
            worst_outage_bytes: capacity.and_then(|capacity| capacity.worst_outage_bytes),
            quota_bytes: pool.map(|pool| pool.quota_bytes).filter(|bytes| *bytes > 0),
            capacity_ec: capacity.map_or(space.geometry, |capacity| capacity.geometry),
            too_few_domains: pool
                .and_then(|pool| refusal::unusable_default(map, pool))
                .map(|error| error.to_string()),
            dedup: None,
            tiers: pool
                .zip(tiers)
                .and_then(|(pool, status)| PoolTiers::new(map, pool, status)),
        }
    }
}

/// The identity and settings of the map's cluster.
pub(crate) fn cluster_of(map: &ClusterMap) -> Result<&Cluster> {
    let cluster = map.cluster.as_ref();
    cluster.ok_or_else(|| {
        Error::refused("the cluster has not been initialised").with_hint(message!("run `weft init`"))
    })
}

/// The ID of the map's cluster.
pub(crate) fn cluster_id(map: &ClusterMap) -> Result<ClusterId> {
    Ok(cluster_of(map)?.id)
}
