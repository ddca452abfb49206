//! Pools: a default erasure code, a failure domain level, and classes of drives.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_metadata::VolumeCounts;
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_state::admission::{RebuildRoom, SpaceCommand};
use weft_state::command::NewPool;
use weft_state::map::{DomainLevel, DriveClass, Pool};
use weft_state::model::Operation;
use weft_state::rule::PlacementCommand;
use weft_state::services::{DedupCommand, ServiceCommand};
use weft_state::tiers::{FastPool, TierCommand};
use weft_state::{ClusterMap, Command};

use crate::plan::{APPLIED, Plan};
use crate::text::as_display;
use crate::{Client, Error, PoolInfo, Result, Stretch, existing, format_bytes, refusal, validate};

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PoolSummary {
    /// The pool's entry in the cluster map.
    #[serde(skip)]
    pub pool: Pool,
    /// Number of volumes in the pool.
    #[serde(skip)]
    pub volumes: usize,
    /// The pool in its documented JSON shape.
    pub info: PoolInfo,
    /// How full the pool is. Only [`Client::pools_with_usage`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<PoolUsage>,
}

/// How full a pool is, and how fast it fills. The fields are those of [`PoolStatus`](crate::PoolStatus).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "`PoolStatus` describes the fields")]
pub struct PoolUsage {
    pub stored_bytes: u64,
    pub free_for_hosts_bytes: u64,
    pub growth_bytes_per_day: Option<i64>,
    pub full_in_seconds: Option<u64>,
}

/// A pool to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolSpec {
    /// The pool's name.
    pub name: String,
    /// The default erasure code of the pool's volumes.
    pub geometry: Geometry,
    /// The level of the pool's failure domains.
    pub domain: DomainLevel,
    /// The maximum number of a stripe's shards in one failure domain.
    pub shards_per_domain: u8,
    /// The classes of the pool's drives. If empty, the pool takes all classes but `zoned`, and once in use takes no new
    /// drive that is slower than all its drives.
    pub classes: BTreeSet<DriveClass>,
    /// The pool's fast pool. Setting one requires `classes`.
    pub fast_pool: Option<FastPoolSpec>,
}

impl PoolSpec {
    /// Returns the settings for a pool that names no drive classes, and puts at most one shard of a stripe on each node.
    #[must_use]
    pub fn new(name: &str, geometry: Geometry) -> Self {
        Self {
            name: name.to_owned(),
            geometry,
            domain: DomainLevel::Node,
            shards_per_domain: 1,
            classes: BTreeSet::new(),
            fast_pool: None,
        }
    }
}

/// The choice of a fast pool, which takes the small writes and page maps of another pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FastPoolSpec {
    /// The fast pool's name.
    pub name: String,
    /// Whether the fast pool may survive fewer failures than the volumes that use it.
    pub may_be_weaker: bool,
}

impl FastPoolSpec {
    /// Chooses the pool called `name` as the fast pool.
    #[must_use]
    pub fn new(name: String, may_be_weaker: bool) -> Self {
        Self { name, may_be_weaker }
    }

    fn resolve(&self, map: &ClusterMap) -> Result<FastPool> {
        Ok(FastPool {
            pool: pool_named(map, &self.name)?.id,
            may_be_weaker: self.may_be_weaker,
        })
    }
}

/// A pool that was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CreatedPool {
    /// The pool's name.
    pub pool: String,
    /// Whether the pool already existed with the same settings.
    pub existed: bool,
    /// If the pool's erasure code does not fit its drives: an explanation that names a code that fits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub too_few_domains: Option<String>,
    /// What the pool holds, if it is stretched over two rooms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stretch: Option<Stretch>,
}

/// The settings of a pool to change; `None` keeps a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolChange {
    /// The erasure code of new volumes.
    pub geometry: Option<Geometry>,
    /// How long the pool keeps volumes that are deleted from now on. With zero, their space is freed at once.
    pub trash_period: Option<Duration>,
    /// The compression of new volumes.
    pub compression: Option<Compression>,
    /// The level of the failure domains. Stored data moves until it satisfies the new placement rule.
    pub domain: Option<DomainLevel>,
    /// The maximum number of a stripe's shards in one failure domain.
    pub shards_per_domain: Option<u8>,
    /// Whether to stretch the pool over two rooms, with `geometry` or the code that [`Client::stretch`] chooses.
    pub stretches: bool,
    /// The least parity with which new data is written during an outage. Below that, writes wait.
    pub min_parity: Option<u8>,
    /// The limit on the data that the pool's volumes store; 0 for no limit.
    pub quota_bytes: Option<u64>,
    /// The loss for which the pool plans rebuild room: the data should still fit after that loss.
    pub rebuild_room: Option<RebuildRoom>,
    /// The classes of the pool's drives. Data on drives of other classes is moved off those drives.
    pub classes: Option<BTreeSet<DriveClass>>,
    /// The pool's fast pool. `Some(None)` removes the fast pool, and moves the data from there into this pool.
    pub fast_pool: Option<Option<FastPoolSpec>>,
    /// Whether the pool's volumes share equal blocks. Turning this off copies shared blocks back into each volume.
    pub dedup: Option<bool>,
}

impl PoolChange {
    fn plan<'a>(&self, map: &'a ClusterMap, current: &Pool) -> Result<Plan<'a>> {
        let pool = current.id;
        let mut plan = Plan::new(map, format!("pool {}", current.name));
        // The order matters. Remove the fast pool before changing the classes, because a pool without a fast pool may
        // have any class. Set a new fast pool afterwards, so that it is checked against the new classes.
        if self.fast_pool == Some(None) {
            plan.add(
                "fast pool",
                TierCommand::SetFastPool {
                    pool,
                    fast_pool: None,
                },
            );
        }
        if let Some(classes) = self.classes.clone() {
            plan.add("classes", TierCommand::SetClasses { pool, classes });
        }
        if let Some(Some(fast)) = &self.fast_pool {
            let fast_pool = Some(fast.resolve(map)?);
            plan.add("fast pool", TierCommand::SetFastPool { pool, fast_pool });
        }
        if let Some(geometry) = self.geometry {
            plan.add("erasure code", Command::SetPoolGeometry { pool, geometry });
        }
        if let Some(period) = self.trash_period {
            let seconds = period.as_secs();
            plan.add("trash period", ServiceCommand::SetTrashPeriod { pool, seconds });
        }
        if let Some(compression) = self.compression {
            plan.add(
                "compression",
                ServiceCommand::SetPoolCompression { pool, compression },
            );
        }
        if let Some(bytes) = self.quota_bytes {
            plan.add("quota", SpaceCommand::SetQuota { pool, bytes });
        }
        if let Some(is_on) = self.dedup {
            plan.add("de-duplication", DedupCommand::SetPool { pool, is_on });
        }
        if let Some(room) = self.rebuild_room {
            plan.add("rebuild room", SpaceCommand::SetRebuildRoom { pool, room });
        }
        if let Some(parity) = self.min_parity {
            plan.add("lowest parity", PlacementCommand::SetMinParity { pool, parity });
        }
        if self.domain.is_some() || self.shards_per_domain.is_some() {
            plan.add(
                "placement rule",
                PlacementCommand::SetRule {
                    pool,
                    domain: self.domain,
                    shards_per_domain: self.shards_per_domain,
                },
            );
        }
        Ok(plan)
    }
}

/// A pool that was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChangedPool {
    /// The pool's name.
    pub pool: String,
    /// The pool's default erasure code.
    #[serde(serialize_with = "as_display")]
    pub ec: Geometry,
    /// Number of the pool's volumes that keep a different erasure code.
    pub volumes_unchanged: usize,
    /// As [`PoolStatus::too_few_domains`](crate::PoolStatus::too_few_domains).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub too_few_domains: Option<String>,
    /// What the pool holds, if the change has stretched it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stretch: Option<Stretch>,
    /// The protection or retention that volumes have lost beyond what the change asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A pool that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DeletedPool {
    /// The pool's name.
    pub pool: String,
}

impl Client {
    /// Lists all pools.
    pub async fn pools(&self) -> Result<Vec<PoolSummary>> {
        let (map, counts) = self.map_and_counts().await?;
        Ok(map
            .pools
            .values()
            .map(|pool| PoolSummary::new(&map, &counts, pool))
            .collect())
    }

    /// Lists the pools with their usage, which the leader has to add up over all volumes.
    pub async fn pools_with_usage(&self) -> Result<Vec<PoolSummary>> {
        let mut pools = self.pools().await?;
        let capacities = self.assessment_of_pools(&[]).await?.pools;
        for summary in &mut pools {
            summary.usage = capacities.get(&summary.pool.id).map(|capacity| PoolUsage {
                stored_bytes: capacity.stored_bytes,
                free_for_hosts_bytes: capacity.free_bytes,
                growth_bytes_per_day: capacity.growth_bytes_per_day,
                full_in_seconds: capacity.full_in_seconds,
            });
        }
        Ok(pools)
    }

    /// Returns one pool.
    pub async fn pool(&self, name: &str) -> Result<PoolSummary> {
        let (map, counts) = self.map_and_counts().await?;
        Ok(PoolSummary::new(&map, &counts, pool_named(&map, name)?))
    }

    /// Creates a pool. Succeeds if the pool exists with the same settings.
    ///
    /// # Errors
    /// `Invalid` for a malformed name or erasure code, or if a volume would not survive the loss of one failure domain.
    /// `Refused` if a pool with other settings has the name, or the fast pool does not suit the new pool.
    pub async fn create_pool(&self, spec: &PoolSpec) -> Result<CreatedPool> {
        let PoolSpec {
            ref name,
            geometry,
            domain,
            shards_per_domain,
            ..
        } = *spec;
        validate::name("pool name", name)?;
        validate::geometry(geometry)?;
        if spec.fast_pool.is_some() && spec.classes.is_empty() {
            return Err(
                Error::invalid("a pool with a fast pool cannot take drives of all classes")
                    .with_hint("name its own, such as qlc or hdd"),
            );
        }
        if shards_per_domain > geometry.m {
            let message = format!(
                "{geometry} does not survive a {domain} that holds {shards_per_domain} of its shards"
            );
            return Err(Error::invalid(message).with_hint(format!(
                "allow at most {} per domain, or choose more parity",
                geometry.m
            )));
        }
        let new = NewPool {
            name: name.to_owned(),
            geometry,
            domain,
            classes: if spec.classes.is_empty() {
                DriveClass::ALL.into()
            } else {
                spec.classes.clone()
            },
        };
        let map = self.map_without_volumes().await?;
        let known = map.pool_named(name);
        known.map_or(Ok(()), |known| {
            existing::compare_pool(known, &new, shards_per_domain)
        })?;
        let existed = known.is_some();
        let fast_pool = spec
            .fast_pool
            .as_ref()
            .map(|fast| fast.resolve(&map))
            .transpose()?;
        if known.is_some_and(|known| fast_pool.is_some() && known.fast_pool != fast_pool) {
            return Err(
                Error::refused(format!("pool {name} exists, and does not have this fast pool"))
                    .with_hint(message!("change that with `weft pool set {name} --fast-pool`")),
            );
        }
        let command = match shards_per_domain {
            _ if !spec.classes.is_empty() => TierCommand::CreatePool {
                new,
                shards_per_domain,
                fast_pool,
            }
            .into(),
            1 => Command::CreatePool(new),
            _ => PlacementCommand::CreatePool {
                new,
                shards_per_domain,
            }
            .into(),
        };
        self.propose(command).await?;
        // The pool exists even if this read fails.
        let map = self.map_without_volumes().await.ok();
        let created = map.as_ref().and_then(|map| Some((map, map.pool_named(name)?)));
        let unusable = created.and_then(|(map, pool)| refusal::unusable_default(map, pool));
        Ok(CreatedPool {
            pool: name.to_owned(),
            existed,
            stretch: created.and_then(|(map, pool)| Stretch::of(map, pool)),
            too_few_domains: unusable.map(|error| error.to_string()),
        })
    }

    /// Changes the erasure code that the pool's new volumes get by default.
    ///
    /// # Errors
    /// `Invalid` for a malformed erasure code.
    pub async fn set_pool_geometry(&self, name: &str, geometry: Geometry) -> Result<ChangedPool> {
        let change = PoolChange {
            geometry: Some(geometry),
            ..PoolChange::default()
        };
        self.change_pool(name, &change).await
    }

    /// Changes settings of a pool. If one setting is refused, none is changed.
    pub async fn change_pool(&self, name: &str, change: &PoolChange) -> Result<ChangedPool> {
        change.geometry.map_or(Ok(()), validate::geometry)?;
        let map = self.map().await?;
        let mut pool = pool_named(&map, name)?.clone();
        let change = &change.with_rule(&map, &pool)?;
        let warnings = self.execute(change.plan(&map, &pool)?).await?;
        if change.classes.is_some() {
            pool = pool_named(
                &self
                    .map_without_volumes()
                    .await
                    .map_err(|error| error.with_detail(APPLIED))?,
                name,
            )?
            .clone();
        }
        pool.domain = change.domain.unwrap_or(pool.domain);
        pool.shards_per_domain = change.shards_per_domain.unwrap_or(pool.shards_per_domain);
        let geometry = change.geometry.unwrap_or(pool.geometry);
        pool.geometry = geometry;
        pool.automatic_geometry &= change.geometry.is_none();
        let volumes = map
            .volumes_for(Operation::Count)
            .filter(|volume| volume.pool == pool.id);
        Ok(ChangedPool {
            ec: geometry,
            volumes_unchanged: volumes.filter(|volume| volume.geometry != geometry).count(),
            too_few_domains: refusal::unusable_default(&map, &pool).map(|error| error.to_string()),
            stretch: Stretch::of(&map, &pool).filter(|_| change.stretches),
            pool: pool.name,
            warnings,
        })
    }

    /// Reads the current state of the pool that `changed` names.
    ///
    /// # Errors
    /// Every error says that the change itself was applied.
    pub async fn pool_after(&self, changed: &ChangedPool) -> Result<PoolSummary> {
        self.pool(&changed.pool)
            .await
            .map_err(|error| error.with_detail(APPLIED))
    }

    /// Checks that a pool has room for an import or a restore of up to `bytes`. Too little room only returns a warning,
    /// because it is unknown before the copy how much of the source is zeroes.
    ///
    /// # Errors
    /// `Refused` if the pool has no room for copies at all.
    pub async fn check_room_for_copy(&self, name: &str, bytes: u64) -> Result<Option<String>> {
        let map = self.map_without_volumes().await?;
        let pool = pool_named(&map, name)?;
        if pool.pressure.admission.refuses_copies() {
            let message = format!("pool {name} is full, or the rest of it is kept for hosts");
            return Err(
                Error::refused(message).with_hint(message!("see `weft health` for ways to make room"))
            );
        }
        // Errors are ignored, since the caller may lack the right to read the health. The owner stops the copy in time
        // anyway.
        let health = self.assessment_of_pools(&[]).await.ok();
        let room = health.and_then(|health| health.pools.get(&pool.id)?.free_for_copies_bytes);
        Ok(room.filter(|room| *room < bytes).map(|room| {
            format!(
                "pool {name} has room for {} of the {}; the copy stops if it has more data than that",
                format_bytes(room),
                format_bytes(bytes)
            )
        }))
    }

    /// Deletes a pool.
    ///
    /// # Errors
    /// `Refused` if the pool has volumes.
    pub async fn delete_pool(&self, name: &str) -> Result<DeletedPool> {
        let pool = pool_named(&self.map_without_volumes().await?, name)?.id;
        self.propose(Command::DeletePool { pool }).await?;
        Ok(DeletedPool {
            pool: name.to_owned(),
        })
    }
}

impl PoolSummary {
    pub(crate) fn new(map: &ClusterMap, counts: &VolumeCounts, pool: &Pool) -> Self {
        let info = PoolInfo::new(map, counts, pool);
        Self {
            usage: None,
            pool: pool.clone(),
            volumes: info.volumes,
            info,
        }
    }
}

pub(crate) fn pool_named<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Pool> {
    map.pool_named(name)
        .ok_or_else(|| Error::not_found("pool", name, map.pools.values().map(|pool| &pool.name)))
}
