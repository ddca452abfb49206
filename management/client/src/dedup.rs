//! De-duplication: starting a pass, and what a pool saves.

mod estimate;

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::{ClusterHealth, Savings};
use weft_message::message;
use weft_proto::space::Admission;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::map::{Pool, Volume};
use weft_state::redundancy::VolumeHealth;
use weft_state::scope::Listing;
use weft_state::services::DedupCommand;

use crate::pool::pool_named;
use crate::{Client, Error, Result, unix_now};

pub use estimate::DedupEstimate;

/// What de-duplication is doing in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DedupState {
    /// It is turned off, and nothing is shared.
    Off,
    /// It waits for the next pass.
    Idle,
    /// A pass is looking for equal blocks.
    Scanning,
    /// Volumes are following the last pass.
    Sharing,
    /// It was turned off, and volumes are copying their shared blocks back.
    CopyingBack,
}

impl std::fmt::Display for DedupState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Idle => "idle",
            Self::Scanning => "scanning",
            Self::Sharing => "sharing",
            Self::CopyingBack => "copying back",
        })
    }
}

/// De-duplication in one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DedupStatus {
    /// The pool's name.
    pub pool: String,
    /// What it is doing.
    pub state: DedupState,
    /// The name of the volume that holds the shared blocks, if there is one.
    pub store: Option<String>,
    /// What it saves.
    #[serde(flatten)]
    pub savings: Savings,
    /// The volumes that take part.
    pub volumes: usize,
    /// The volumes that have yet to follow the last pass, or to copy their blocks back.
    pub volumes_left: usize,
    /// The number of encrypted volumes, which it leaves out.
    pub encrypted_volumes: usize,
    /// The data that the running pass has yet to look at, or that is to be copied back.
    pub remaining_bytes: u64,
    /// The last pass that has finished.
    #[serde(serialize_with = "crate::shapes::shaped_option::<crate::shapes::DedupPass, _, _>")]
    #[schemars(with = "Option<crate::shapes::DedupPass>")]
    pub last_pass: Option<weft_state::services::PassResult>,
    /// Why it makes no progress.
    pub blocked: Option<String>,
}

impl DedupStatus {
    /// Whether no pass is running, and all volumes have followed the last one.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.state, DedupState::Off | DedupState::Idle)
    }

    fn new(map: &ClusterMap, health: &ClusterHealth, pool: &Pool) -> Self {
        let volume = map.store_of_pool(pool.id);
        let store = volume.and_then(|volume| volume.services.store.as_ref());
        let members = Vec::from_iter(volume.iter().flat_map(|store| map.members_of(store.id)));
        let is_tied = |other: &&Volume| {
            other
                .services
                .sources()
                .any(|id| volume.is_some_and(|store| store.id == id))
        };
        let left = Vec::from_iter(
            map.user_volumes()
                .filter(is_tied)
                .filter(|other| map.has_sharing_work(other)),
        );
        // The leader starts that pass within seconds.
        let is_due = store.is_none_or(|store| store.is_due || store.last.is_none())
            && map
                .user_volumes()
                .any(|other| other.pool == pool.id && map.may_share(other));
        let state = if !pool.dedup {
            volume.map_or(DedupState::Off, |_| DedupState::CopyingBack)
        } else if is_due || store.is_some_and(|store| store.is_running()) {
            DedupState::Scanning
        } else if !left.is_empty() || volume.is_some_and(|store| store.services.snapshots.len() > 1) {
            DedupState::Sharing
        } else {
            DedupState::Idle
        };
        let savings = health.savings.get(&pool.id).copied().unwrap_or_default();
        let statuses = members.iter().filter_map(|member| health.volumes.get(&member.id));
        let data_bytes: u64 = statuses
            .map(|status| status.logical_bytes.unwrap_or(0) + status.shared_bytes)
            .sum();
        let mut in_pool = Vec::from_iter(map.user_volumes().filter(|volume| volume.pool == pool.id));
        in_pool.retain(|volume| volume.services.is_encrypted());
        let lacks_room =
            is_due && store.is_none() && (pool.is_low_on_space || pool.pressure.admission != Admission::Open);
        let wait = if lacks_room {
            Some("the pool has no room for a store; add drives, or delete data")
        } else if is_due
            && store
                .is_some_and(|store| !store.is_running() && store.last.is_some_and(|last| last.seconds > 1))
        {
            Some(
                "the next pass waits for ten times the length of the last pass; `weft dedup start` starts the pass now",
            )
        } else {
            let status = volume.and_then(|store| health.volumes.get(&store.id));
            let is_impaired = status.is_some_and(|status| status.health != VolumeHealth::Healthy)
                || volume.is_some_and(|store| map.has_unrepaired(store));
            (state == DedupState::Sharing && is_impaired)
                .then_some("no more blocks are shared until the store has full redundancy and no damage; see `weft health`")
        };
        let awaited = volume
            .filter(|_| state != DedupState::Idle)
            .into_iter()
            .chain(left.iter().copied());
        Self {
            pool: pool.name.clone(),
            state,
            store: volume.map(|store| store.name.clone()),
            savings,
            volumes: members.len(),
            volumes_left: left.len(),
            encrypted_volumes: in_pool.len(),
            remaining_bytes: match state {
                DedupState::Scanning => data_bytes.saturating_sub(store.map_or(0, |store| store.done_bytes)),
                DedupState::CopyingBack => savings.shared_bytes,
                DedupState::Off | DedupState::Idle | DedupState::Sharing => 0,
            },
            last_pass: store.and_then(|store| store.last),
            blocked: awaited
                .filter_map(|volume| obstacle(health, volume))
                .next()
                .or(wait.map(str::to_owned)),
        }
    }
}

fn obstacle(health: &ClusterHealth, volume: &Volume) -> Option<String> {
    let name = &volume.name;
    if let Some(obstacle) = volume.services.sharing.obstacle {
        return Some(format!("volume {name} waits: {}", obstacle.describe()));
    }
    let found = health.volumes.get(&volume.id)?.health;
    (found >= VolumeHealth::Unavailable).then(|| format!("volume {name} is {found}; see `weft health`"))
}

/// Returns the named pool, or without a name those that use de-duplication.
fn select<'a>(map: &'a ClusterMap, name: Option<&str>) -> Result<Vec<&'a Pool>> {
    let is_used = |pool: &&Pool| pool.dedup || map.store_of_pool(pool.id).is_some();
    Ok(match name {
        Some(name) => vec![pool_named(map, name)?],
        None => map.pools.values().filter(is_used).collect(),
    })
}

impl Client {
    /// Asks for a pass over the named pool, or over each that has de-duplication turned on. Returns their names. If a
    /// pass is running, the new one follows it.
    ///
    /// # Errors
    /// `Refused` if it is turned off, or if the pool has no room for a store.
    pub async fn start_dedup(&self, pool: Option<&str>) -> Result<Vec<String>> {
        let map = self.map_of(&Scope::of_list(Listing::Stores)).await?;
        let mut pools = select(&map, pool)?;
        pools.retain(|found| found.dedup || pool.is_some());
        if pools.is_empty() {
            return Err(
                Error::refused("no pool has de-duplication turned on").with_hint(message!(
                    "see `weft dedup estimate POOL`, then run `weft pool set POOL --dedup on`"
                )),
            );
        }
        for pool in &pools {
            let store = map
                .store_of_pool(pool.id)
                .and_then(|store| store.services.store.as_ref());
            let start = DedupCommand::Start {
                pool: pool.id,
                pass: store.map_or(0, |store| store.requested) + 1,
                at: unix_now(),
            };
            self.propose(start.into()).await?;
        }
        Ok(pools.iter().map(|pool| pool.name.clone()).collect())
    }

    /// Returns the state of the named pool, or of each that uses de-duplication.
    pub async fn dedup_status(&self, pool: Option<&str>) -> Result<Vec<DedupStatus>> {
        let map = self.map().await?;
        let pools = select(&map, pool)?;
        let health = self.assessment().await?;
        Ok(pools
            .into_iter()
            .map(|pool| DedupStatus::new(&map, &health, pool))
            .collect())
    }
}
