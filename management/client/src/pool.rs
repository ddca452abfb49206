//! Pools: a default erasure code and a failure domain level.

use schemars::JsonSchema;
use serde::Serialize;
use weft_proto::band::Geometry;
use weft_state::command::NewPool;
use weft_state::map::{DomainLevel, DriveClass, Pool};
use weft_state::{ClusterMap, Command};

use crate::text::as_display;
use crate::{Client, Error, PoolInfo, Result, existing, refusal, validate};

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PoolSummary {
    /// The pool's entry in the cluster map.
    #[serde(flatten)]
    pub pool: Pool,
    /// Number of its volumes.
    #[serde(skip)]
    pub volumes: usize,
    /// The pool in its documented JSON shape.
    pub info: PoolInfo,
}

/// A pool that was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CreatedPool {
    /// Its name.
    pub pool: String,
    /// Whether it already existed with the same settings.
    pub existed: bool,
}

/// A pool whose default erasure code was set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ChangedPool {
    /// Its name.
    pub pool: String,
    /// Its default erasure code.
    #[serde(serialize_with = "as_display")]
    pub ec: Geometry,
    /// Number of its volumes that keep another erasure code.
    pub volumes_unchanged: usize,
    /// As [`PoolStatus::too_few_domains`](crate::PoolStatus::too_few_domains).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub too_few_domains: Option<String>,
}

/// A pool that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct DeletedPool {
    /// Its name.
    pub pool: String,
}

impl Client {
    /// Lists all pools.
    pub async fn pools(&self) -> Result<Vec<PoolSummary>> {
        let map = self.map().await?;
        Ok(map
            .pools
            .values()
            .map(|pool| PoolSummary::new(&map, pool))
            .collect())
    }

    /// Returns one pool.
    pub async fn pool(&self, name: &str) -> Result<PoolSummary> {
        let map = self.map().await?;
        Ok(PoolSummary::new(&map, pool_named(&map, name)?))
    }

    /// Creates a pool over drives of all classes. Succeeds if the pool exists with the same settings.
    ///
    /// `geometry` is the default for its volumes. The shards of a stripe are placed in distinct domains of `domain`.
    ///
    /// # Errors
    /// `Invalid` for a malformed name or erasure code. `Refused` if a pool with other settings has the name.
    pub async fn create_pool(
        &self,
        name: &str,
        geometry: Geometry,
        domain: DomainLevel,
    ) -> Result<CreatedPool> {
        validate::name("pool name", name)?;
        validate::geometry(geometry)?;
        let pool = NewPool {
            name: name.to_owned(),
            geometry,
            domain,
            classes: DriveClass::ALL.into(),
        };
        let map = self.map().await?;
        let known = map.pool_named(name);
        known.map_or(Ok(()), |known| existing::compare_pool(known, &pool))?;
        let existed = known.is_some();
        self.propose(Command::CreatePool(pool)).await?;
        Ok(CreatedPool {
            pool: name.to_owned(),
            existed,
        })
    }

    /// Changes the erasure code that the pool's new volumes get by default.
    ///
    /// # Errors
    /// `Invalid` for a malformed erasure code.
    pub async fn set_pool_geometry(&self, name: &str, geometry: Geometry) -> Result<ChangedPool> {
        validate::geometry(geometry)?;
        let map = self.map().await?;
        let mut pool = pool_named(&map, name)?.clone();
        pool.geometry = geometry;
        self.propose(Command::SetPoolGeometry {
            pool: pool.id,
            geometry,
        })
        .await?;
        let volumes = map.volumes.values().filter(|volume| volume.pool == pool.id);
        Ok(ChangedPool {
            ec: geometry,
            volumes_unchanged: volumes.filter(|volume| volume.geometry != geometry).count(),
            too_few_domains: refusal::unusable_default(&map, &pool).map(|error| error.to_string()),
            pool: pool.name,
        })
    }

    /// Deletes a pool.
    ///
    /// # Errors
    /// `Refused` if it has volumes.
    pub async fn delete_pool(&self, name: &str) -> Result<DeletedPool> {
        let pool = pool_named(&self.map().await?, name)?.id;
        self.propose(Command::DeletePool { pool }).await?;
        Ok(DeletedPool {
            pool: name.to_owned(),
        })
    }
}

impl PoolSummary {
    pub(crate) fn new(map: &ClusterMap, pool: &Pool) -> Self {
        let info = PoolInfo::new(map, pool);
        Self {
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
