//! The savings and the checks of de-duplication.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_message::{Message, message};
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::space::Admission;
use weft_proto::units::format_bytes;
use weft_state::ClusterState;
use weft_state::capacity::PoolCapacity;
use weft_state::map::{Pool, Volume};
use weft_state::services::Obstacle;

use super::VolumeStatus;
use super::check::{Code, Severity};
use super::findings::Findings;
use super::pools::OVERCOMMITTED_WARNING_PERCENT;

/// Only Weft writes to a store, so its damage goes with it.
pub(crate) fn store_damage_action() -> Message {
    message!(
        "export each volume that shares its blocks to find those that cannot be read, rewrite them from a backup, and \
         delete its older snapshots; then run `weft pool set POOL --dedup off` and `weft dedup status --wait`, and turn \
         de-duplication on again"
    )
}

/// What de-duplication saves in one pool. All sizes are without parity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Savings {
    /// The space that the shared blocks would take in their volumes. Hosts need it again if they overwrite them all.
    pub shared_bytes: u64,
    /// The space that the store takes for them, and for its lists.
    pub store_bytes: u64,
    /// The difference.
    pub saved_bytes: u64,
}

/// Records how much each volume shares, and names the volumes that cannot copy their shared blocks back.
pub(crate) fn check_members(
    state: &ClusterState,
    chosen: &[&Volume],
    volumes: &mut BTreeMap<VolumeId, VolumeStatus>,
    found: &mut Findings,
) {
    for member in chosen {
        let sharing = &member.services.sharing;
        let shared_bytes = state.shared_bytes(member.id);
        volumes
            .entry(member.id)
            .and_modify(|status| status.shared_bytes = shared_bytes.unwrap_or(0));
        if let Some(obstacle) = sharing.obstacle {
            let action = match obstacle {
                Obstacle::NoRoom => message!("add drives (`weft drive add`), or delete or trim data"),
                Obstacle::LostBlocks => {
                    message!("restore the volume from a backup, or overwrite the blocks that cannot be read")
                }
            };
            found.add(
                Code::DedupStalled,
                Severity::Warning,
                &member.name,
                obstacle.describe(),
                action,
            );
        }
    }
}

pub(crate) fn assess_all(
    state: &ClusterState,
    volumes: &BTreeMap<VolumeId, VolumeStatus>,
    capacities: &BTreeMap<PoolId, PoolCapacity>,
    found: &mut Findings,
) -> BTreeMap<PoolId, Savings> {
    let mut all = BTreeMap::new();
    for pool in state.map.pools.values() {
        let stores = Vec::from_iter(state.volumes_of(pool).filter(|volume| volume.is_store()));
        if !pool.dedup && stores.is_empty() {
            continue;
        }
        let stored_bytes = |store: &&Volume| {
            let published = || Some(state.layouts.get(&store.id)?.usage?.published.stored_bytes);
            volumes
                .get(&store.id)
                .and_then(|status| status.stored_bytes)
                .or_else(published)
        };
        let shared_bytes: u64 = state
            .volumes_of(pool)
            .map(|volume| state.unshared_bytes(volume))
            .sum();
        let store_bytes = stores.iter().filter_map(stored_bytes).sum();
        let savings = Savings {
            shared_bytes,
            store_bytes,
            saved_bytes: shared_bytes.saturating_sub(store_bytes),
        };
        check_room(pool, savings, &capacities[&pool.id], found);
        let mut passes = stores
            .iter()
            .filter_map(|store| store.services.store.as_ref()?.last);
        if pool.dedup && passes.any(|pass| pass.lacked_room) {
            let detail = "the last pass had no room to copy duplicates into the store";
            let action = &message!(
                "add drives (`weft drive add`), or delete or trim data; then run `weft dedup start {}`",
                pool.name
            );
            found.add(Code::DedupStalled, Severity::Note, &pool.name, detail, action);
        }
        let is_short = pool.is_low_on_space || pool.pressure.admission != Admission::Open;
        if stores.is_empty() && is_short && state.volumes_of(pool).any(|volume| state.map.may_share(volume)) {
            let action = message!("add drives (`weft drive add`), or delete or trim data");
            found.add(
                Code::DedupStalled,
                Severity::Note,
                &pool.name,
                "no room for a store",
                action,
            );
        }
        all.insert(pool.id, savings);
    }
    all
}

/// A full pool takes overwrites, but not those of shared blocks.
fn check_room(pool: &Pool, savings: Savings, capacity: &PoolCapacity, found: &mut Findings) {
    // With too few domains in service there is no capacity to compare with.
    let is_writable = capacity.free_bytes > 0 || capacity.used_percent > 0;
    if is_writable && savings.shared_bytes > capacity.free_bytes {
        let severity = if capacity.used_percent >= OVERCOMMITTED_WARNING_PERCENT {
            Severity::Warning
        } else {
            Severity::Note
        };
        let detail = format!(
            "{} shared, room for {}",
            format_bytes(savings.shared_bytes),
            format_bytes(capacity.free_bytes)
        );
        let action = message!(
            "add drives (`weft drive add`) before hosts rewrite their data, as when they encrypt their disks"
        );
        found.add(Code::SharedOvercommitted, severity, &pool.name, &detail, action);
    }
}
