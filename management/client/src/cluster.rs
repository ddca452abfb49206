//! Creating a cluster, joining a node to a cluster, and reading a cluster's overall status.

use std::collections::BTreeMap;

use crate::{ErrorKind, IN_NO_CLUSTER};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;
use tonic::transport::Channel;
use weft_metadata::Status;
use weft_proto::band::{BandPurpose, Geometry};
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::grpc::admin::{InitRequest, JoinRequest};
use weft_proto::id::{ClusterId, NodeId};
use weft_security::{Credential, Identity, JoinToken, Key};
use weft_state::ClusterMap;
use weft_state::capacity::PoolCapacity;
use weft_state::health::{ClusterHealth, TierStatus};
use weft_state::map::{Cluster, DomainLevel, Pool};
use weft_state::model::Operation;
use weft_state::redundancy::VolumeHealth;
use weft_state::report::IoRates;
use weft_state::reserve::PoolSpace;
use weft_state::security::TrustList;

use crate::health::count_by_health;
use crate::owners::Owners;
use crate::text::as_display;
use crate::{Client, Error, HealthReport, RebuildStatus, Result, agent, refusal, validate, view};

/// The identity of an agent that has created or joined a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct Membership {
    /// The cluster's ID.
    pub cluster: String,
    /// The ID of the agent's node.
    #[schemars(with = "u32")]
    pub node: NodeId,
    /// Whether the agent was in this cluster before the request.
    pub already_member: bool,
}

/// Health and capacity of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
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
    /// Number of volumes.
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
#[non_exhaustive]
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
    /// Space that was freed and cannot be reused until its last writer is fenced.
    pub quarantined_bytes: u64,
    /// Space reserved for compaction, takeovers and checkpoints, and below level 7 for rebuilds.
    pub reserved_bytes: u64,
    /// Total host data that the pool can store.
    pub usable_bytes: u64,
    /// Host data that is stored; `None` if the leader's release does not report it.
    pub stored_bytes: Option<u64>,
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
    pub dedup: Option<weft_state::health::Savings>,
}

/// How full a pool's two tiers are, and the bytes written to them. Each volume's writes count since its owner opened it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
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

/// The lifetime of the join token that `Client::join` creates for an administrator.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The settings of a cluster to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitSpec<'a> {
    /// The cluster's name.
    pub name: &'a str,
    /// The number of Raft voters to aim for: 1, 3 or 5.
    pub voters: u32,
    /// Overwrite drives that hold data.
    pub force: bool,
    /// Succeed without a change if the agent is already in a cluster of this name.
    pub if_not_exists: bool,
}

impl Client {
    /// Creates a cluster from the agent at the control address `agent` and the drives in its configuration.
    ///
    /// `voters` is the number of Raft voters to aim for: 1, 3 or 5. `force` overwrites drives that hold data.
    ///
    /// # Errors
    /// `Invalid` for a malformed argument. `Refused` if the agent is in a cluster, or a drive is unusable or not empty.
    pub async fn init(&self, agent: &str, name: &str, voters: u32, force: bool) -> Result<Membership> {
        Ok(self
            .send_init(
                agent,
                InitSpec {
                    name,
                    voters,
                    force,
                    if_not_exists: false,
                },
                None,
            )
            .await?
            .0)
    }

    /// Like [`Client::init`], but succeeds without a change if the agent is already in a cluster of this name.
    ///
    /// # Errors
    /// As [`Client::init`].
    pub async fn init_if_not_exists(
        &self,
        agent: &str,
        name: &str,
        voters: u32,
        force: bool,
    ) -> Result<Membership> {
        let spec = InitSpec {
            name,
            voters,
            force,
            if_not_exists: true,
        };
        Ok(self.send_init(agent, spec, None).await?.0)
    }

    /// Like [`Client::init`], but the cluster is secure. Also returns the credential of the first administrator, unless
    /// the agent was already in the cluster.
    ///
    /// # Errors
    /// As [`Client::init`].
    pub async fn init_secure(
        &self,
        agent: &str,
        spec: InitSpec<'_>,
        administrator: &str,
    ) -> Result<(Membership, Option<Credential>)> {
        validate::name("administrator's name", administrator)?;
        self.send_init(agent, spec, Some(administrator)).await
    }

    async fn send_init(
        &self,
        agent: &str,
        spec: InitSpec<'_>,
        administrator: Option<&str>,
    ) -> Result<(Membership, Option<Credential>)> {
        validate::address(agent)?;
        validate::cluster_name(spec.name)?;
        validate::voters(spec.voters)?;
        let key = administrator.map(|_| Key::generate());
        let request = InitRequest {
            cluster_name: spec.name.to_owned(),
            voters: spec.voters,
            force: spec.force,
            if_not_exists: spec.if_not_exists,
            administrator_key: key.as_ref().map(|key| key.public().0).unwrap_or_default(),
            administrator_name: administrator.unwrap_or_default().to_owned(),
        };
        // TLS also keeps the request from reaching a release that would ignore the key and create an open cluster.
        let mut admin = self.admin_of_new_agent(agent, key.is_some()).await?;
        let reply = agent::reply(agent, admin.init(request).await)?;
        let trust = serde_json::from_str::<TrustList>(&reply.trust_list).unwrap_or_default();
        let credential = key
            .filter(|_| !reply.already_member)
            .map(|key| Credential::from_trust_list(&key, &trust));
        let membership = Membership {
            cluster: reply.cluster_id,
            node: NodeId(reply.node_id),
            already_member: reply.already_member,
        };
        Ok((membership, credential.transpose()?))
    }

    pub(crate) async fn admin_of_new_agent(
        &self,
        agent: &str,
        needs_tls: bool,
    ) -> Result<AdminClient<Channel>> {
        let identity = match (needs_tls, &self.bootstrap_secret) {
            (false, None) if !self.identity().dials_tls() => self.identity().clone(),
            (false, _) => self.identity_for_any_agent(),
            (true, _) => self.bootstrap_identity(false),
        };
        match agent::connect(agent, &identity).await {
            // Ask again without TLS: the agent's reply explains the problem better than a failed handshake does.
            Err(error) if needs_tls => match agent::inspect_patiently(agent, &Identity::default()).await {
                Err(denied) if denied.kind() == ErrorKind::Refused && self.bootstrap_secret.is_none() => {
                    Err(denied)
                }
                Ok(state) if state.state() != Some(IN_NO_CLUSTER) => {
                    let message = format!("the agent at {agent} is in an open cluster");
                    Err(Error::refused(message).with_hint("`weft security enable` makes that one secure"))
                }
                _ => Err(error),
            },
            connected => connected,
        }
    }

    /// Adds the agent at the control address `agent`, and the drives in its configuration, to this client's cluster. An
    /// agent that is already a member only learns this client's addresses. In a secure cluster the client must be an
    /// administrator.
    ///
    /// # Errors
    /// As [`Client::init`].
    pub async fn join(&self, agent: &str, force: bool) -> Result<Membership> {
        validate::address(agent)?;
        // An agent that does not reply may be new, and so gets a token. If the agent is not new, the token expires unused.
        let may_be_new = async || match agent::inspect_patiently(agent, &self.identity_for_any_agent()).await
        {
            Ok(state) => state.state() == Some(IN_NO_CLUSTER),
            Err(error) => error.kind() == ErrorKind::Unreachable,
        };
        if !self.identity().dials_tls() || !may_be_new().await || self.map().await?.security.is_open() {
            return self.send_join(agent, force, None).await;
        }
        let (_, token) = self.create_token(JOIN_TIMEOUT).await?;
        let joined = self.send_join(agent, force, Some(&token)).await;
        if joined.is_err() {
            let _ = self.revoke_token(&token.id()).await;
        }
        joined
    }

    /// Like [`Client::join`], for a client that has a join token instead of a credential.
    ///
    /// # Errors
    /// As [`Client::init`].
    pub async fn join_with_token(&self, agent: &str, force: bool, token: &JoinToken) -> Result<Membership> {
        validate::address(agent)?;
        self.send_join(agent, force, Some(token)).await
    }

    async fn send_join(&self, agent: &str, force: bool, token: Option<&JoinToken>) -> Result<Membership> {
        let request = JoinRequest {
            members: self.seeds.clone(),
            force,
            token: token.map(JoinToken::reveal).unwrap_or_default(),
        };
        let mut admin = self.admin_of_new_agent(agent, token.is_some()).await?;
        let reply = agent::reply(agent, admin.join(request).await)?;
        Ok(Membership {
            cluster: reply.cluster_id,
            node: NodeId(reply.node_id),
            already_member: reply.already_member,
        })
    }

    /// Returns the health and capacity of the cluster.
    pub async fn status(&self) -> Result<ClusterStatus> {
        self.status_of(self.map().await?).await
    }

    pub(crate) async fn status_of(&self, map: ClusterMap) -> Result<ClusterStatus> {
        let map = self.observe_external_drives(map).await;
        let status = self.metadata_status().await?;
        let health = self.assessment(&map).await?;
        let volumes: Vec<_> = map.volumes.values().collect();
        let owners = Owners::query(self, &map, &volumes).await;
        Ok(ClusterStatus::new(&map, &status, &owners, &health))
    }
}

impl ClusterStatus {
    pub(crate) fn new(map: &ClusterMap, status: &Status, owners: &Owners, health: &ClusterHealth) -> Self {
        let (up, down): (Vec<_>, Vec<_>) = map.nodes.values().partition(|node| view::node_is_up(node));
        let (online, offline): (Vec<_>, Vec<_>) = view::drives(map).partition(|drive| map.in_service(drive));
        let waiting = map
            .volumes
            .values()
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
            volumes: map.volumes_for(Operation::Count).count(),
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
            // De-duplication stores are left out: a store's health shows in the volumes that use the store.
            volumes_by_health: count_by_health(health, |id| {
                map.volumes
                    .get(id)
                    .is_none_or(|volume| volume.allows(Operation::Count))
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
            allocatable_bytes: space.free_reach_mib << 20,
            free_for_hosts_bytes: capacity.map_or(without_parity, |capacity| capacity.free_bytes),
            quarantined_bytes: space.quarantined_mib << 20,
            reserved_bytes: space.reserve_mib() << 20,
            usable_bytes: capacity.map_or(space.usable_bytes(), |capacity| capacity.total_bytes),
            stored_bytes: capacity.map(|capacity| capacity.stored_bytes),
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
    cluster.ok_or_else(|| Error::refused("the cluster has not been initialised").with_hint("run `weft init`"))
}

/// The ID of the map's cluster.
pub(crate) fn cluster_id(map: &ClusterMap) -> Result<ClusterId> {
    Ok(cluster_of(map)?.id)
}
