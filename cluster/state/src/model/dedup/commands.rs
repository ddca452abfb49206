//! The commands of de-duplication.

use std::collections::BTreeMap;

use weft_message::message;
use weft_proto::band::Geometry;
use weft_proto::dedup::STORE_BYTES;
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::units::BLOCK_BYTES;

use crate::command::services::{DedupCommand, ServiceCommand};
use crate::command::{Command, NewVolume, Reply};
use crate::hash::mix;
use crate::map::services::Base;
use crate::map::{Presentation, Volume};
use crate::model::kind::Kind;
use crate::model::promise::Promises;
use crate::model::record::{PassResult, Services, Sharing, Snapshot, Store};
use crate::refusal::{Refusal, busy, conflict, invalid};
use crate::state::ClusterState;

/// Bytes of a pool's name that are part of its store's.
const STEM_BYTES: usize = 80;

impl From<DedupCommand> for Command {
    fn from(command: DedupCommand) -> Self {
        ServiceCommand::Dedup(command).into()
    }
}

impl ClusterState {
    pub(crate) fn change_dedup(&mut self, command: DedupCommand) -> Result<Reply, Refusal> {
        match command {
            DedupCommand::SetPool { pool, is_on } => self.set_pool_dedup(pool, is_on),
            DedupCommand::Start { pool, pass, at } => self.start_pass(pool, pass, at),
            DedupCommand::Progress {
                volume, done_bytes, ..
            } => {
                let store = self.store_mut(volume)?;
                let has_changed =
                    store.is_running() && std::mem::replace(&mut store.done_bytes, done_bytes) != done_bytes;
                Ok(self.reply_to_change(has_changed))
            }
            DedupCommand::Finish {
                volume,
                pass,
                result,
                uuid,
                ..
            } => self.finish_pass(volume, pass, result, uuid),
            DedupCommand::Hold {
                volume,
                serial,
                snapshot,
                ..
            } => {
                let is_wanted = self.map.wanted_store_snapshot(self.volume(volume)?) == Some(snapshot);
                self.change_sharing(volume, serial, |sharing| {
                    sharing.holds.extend(is_wanted.then_some(snapshot));
                })
            }
            DedupCommand::Release {
                volume, serial, keep, ..
            } => {
                let stays = self.map.joined_store(self.volume(volume)?).is_some();
                self.change_sharing(volume, serial, |sharing| {
                    sharing.holds.retain(|hold| keep.contains(&hold.uuid));
                    sharing.matched.take_if(|uuid| !keep.contains(uuid));
                    sharing.store.take_if(|_| !stays);
                })
            }
            DedupCommand::Matched {
                volume, serial, uuid, ..
            } => self.change_sharing(volume, serial, |sharing| sharing.matched = Some(uuid)),
            DedupCommand::Stalled {
                volume,
                serial,
                obstacle,
                ..
            } => self.change_sharing(volume, serial, |sharing| sharing.obstacle = Some(obstacle)),
            DedupCommand::Collect { store } => self.collect_store(store),
            DedupCommand::SetSound { store, is_sound } => self.set_sound(store, is_sound),
        }
    }

    pub(super) fn store_mut(&mut self, id: VolumeId) -> Result<&mut Store, Refusal> {
        let store = self.volume_mut(id)?.services.store.as_mut();
        store.ok_or_else(|| invalid("volume", "the store of a pool"))
    }

    /// Each change that is not a repetition counts, so its owner can tell from the map that it has been applied.
    fn change_sharing(
        &mut self,
        id: VolumeId,
        serial: u64,
        change: impl FnOnce(&mut Sharing),
    ) -> Result<Reply, Refusal> {
        if serial != self.volume(id)?.services.sharing.serial + 1 {
            return Ok(Reply::Unchanged);
        }
        let sharing = &mut self.volume_mut(id)?.services.sharing;
        sharing.serial = serial;
        sharing.obstacle = None;
        change(sharing);
        Ok(self.reply_to_change(true))
    }

    fn set_pool_dedup(&mut self, id: PoolId, is_on: bool) -> Result<Reply, Refusal> {
        let pool = self.map.pools.get(&id).ok_or(Refusal::NoSuchPool(id))?;
        if pool.dedup == is_on {
            return Ok(Reply::Unchanged);
        }
        if !is_on {
            self.check_shared_blocks_fit(pool)?;
        }
        self.map.pools.entry(id).and_modify(|pool| pool.dedup = is_on);
        if let Some(store) = self.map.store_of_pool(id).map(|store| store.id) {
            let store = self.store_mut(store)?;
            store.is_due = is_on;
            store.finished = store.requested;
        }
        Ok(self.reply_to_change(true))
    }

    fn start_pass(&mut self, pool: PoolId, pass: u64, at: u64) -> Result<Reply, Refusal> {
        let found = self.map.pools.get(&pool).ok_or(Refusal::NoSuchPool(pool))?;
        let name = &found.name;
        if !found.dedup {
            return Err(conflict(message!(
                "de-duplication is off in pool {name}; run `weft pool set {name} --dedup on` first"
            )));
        }
        if self.is_restoring() {
            return Err(busy(message!(
                "`weft recover` has not finished; try again afterwards"
            )));
        }
        let volumes = self
            .map
            .existing_volumes()
            .filter(|volume| volume.pool == pool && self.map.may_share(volume));
        let volumes = Vec::from_iter(volumes.map(|volume| {
            (
                volume.id,
                volume.next_placement().geometry,
                volume.services.compression,
            )
        }));
        let Some(strongest) = self.map.geometry_for_store(found) else {
            return Ok(Reply::Unchanged);
        };
        let id = match self.map.store_of_pool(pool) {
            Some(store)
                if store
                    .services
                    .store
                    .as_ref()
                    .is_some_and(|store| store.requested >= pass) =>
            {
                return Ok(Reply::Unchanged);
            }
            Some(store) => store.id,
            None => self.create_store(pool, strongest)?,
        };
        if self.map.has_other_strength(self.volume(id)?, strongest) {
            // If more parity does not fit, the volumes that have it stay out. Less is refused while a volume that is leaving
            // has more.
            _ = self.set_geometry(id, strongest);
        }
        let of_store = self.volume(id)?.next_placement().geometry;
        let strengths = self.strengths_of_store(self.volume(id)?);
        let mut has_deferred_volumes = false;
        let mut may_join = BTreeMap::new();
        for (member, geometry, _) in &volumes {
            let is_served = |geometry| {
                self.map
                    .takes_writes_in_an_outage(&self.map.pools[&pool], geometry)
            };
            let is_as_safe = || {
                let is_promised = geometry.m <= of_store.m && (is_served(of_store) || !is_served(*geometry));
                is_promised
                    && strengths.is_none_or(|store| {
                        let needed = Promises::new(&self.map).in_pool(pool, *geometry);
                        has_deferred_volumes |=
                            store.promised.covers(needed) && !store.achieved.covers(needed);
                        store.achieved.covers(needed)
                    })
            };
            if !*may_join.entry(*geometry).or_insert_with(is_as_safe) {
                continue;
            }
            if self.volume(*member)?.services.sharing.store != Some(id) {
                self.volume_mut(*member)?.services.sharing.store = Some(id);
            }
        }
        // Otherwise a shared block could take more space than its compressed copies.
        let compression = volumes
            .iter()
            .map(|(.., compression)| *compression)
            .find(|codec| !codec.is_off());
        self.volume_mut(id)?
            .services
            .set_compression(compression.unwrap_or_default());
        let store = self.store_mut(id)?;
        store.requested += 1;
        store.requested_at = at;
        store.is_due = false;
        store.may_have_garbage = false;
        store.has_deferred_volumes = has_deferred_volumes;
        Ok(self.reply_to_change(true))
    }

    fn create_store(&mut self, pool: PoolId, geometry: Geometry) -> Result<VolumeId, Refusal> {
        let cluster = self.map.cluster.as_ref().ok_or(Refusal::NotInitialised)?.id;
        let id = VolumeId(self.next.volume);
        let pool_name = &self.map.pools[&pool].name;
        let stem = format!("dedup-store.{}", pool_name.get(..STEM_BYTES).unwrap_or(pool_name));
        let mut names = (1_u32..).map(|attempt| match attempt {
            1 => stem.clone(),
            _ => format!("{stem}.{attempt}"),
        });
        let name = names.find(|name| self.map.volume_named(name).is_none());
        let subnqn = format!("nqn.2026-11.io.weft:{cluster}:store:{}", id.0);
        let unique = u128::from(mix(self.generation(), id.0)) << 64 | u128::from(id.0);
        self.create_volume(NewVolume {
            name: name.expect("there are fewer volumes than names"),
            pool,
            size_bytes: BLOCK_BYTES as u64,
            block_bytes: BLOCK_BYTES as u32,
            geometry: Some(geometry),
            uuid: (u128::from_be_bytes(cluster.0) ^ unique).to_be_bytes(),
            subnqn: subnqn.parse().expect("a UUID and a number make a short NQN"),
            allowed_hosts: Default::default(),
            presentation: Presentation::All,
            preferred: None,
            compression: None,
            labels: Default::default(),
            filters: Default::default(),
            extra: Default::default(),
        })?;
        let store = self.volume_mut(id)?;
        store.size_bytes = STORE_BYTES;
        store.services = Services {
            store: Some(Store::default()),
            ..Default::default()
        };
        Ok(id)
    }

    fn finish_pass(
        &mut self,
        id: VolumeId,
        pass: u64,
        result: PassResult,
        uuid: [u8; 16],
    ) -> Result<Reply, Refusal> {
        let store = self.store_mut(id)?;
        if !(store.finished + 1..=store.requested).contains(&pass) {
            return Ok(Reply::Unchanged);
        }
        store.finished = pass;
        store.done_bytes = 0;
        store.last = Some(result);
        let services = &mut self.volume_mut(id)?.services;
        let name = format!("pass-{}", services.last_snapshot + 1);
        let created_at = result.started_at.saturating_add(result.seconds);
        services.add_snapshot(Snapshot::requested(name, uuid, created_at, STORE_BYTES));
        Ok(self.reply_to_change(true))
    }

    /// While a recovery restores volumes one by one, a store's members may still be missing.
    fn collect_store(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let Some(store) = self
            .volume(id)
            .ok()
            .filter(|store| store.kind() == Kind::Store && !self.is_restoring())
        else {
            return Ok(Reply::Unchanged);
        };
        if self.map.is_unused_store(store) {
            return self.delete_volume(id);
        }
        let unused = Vec::from_iter(self.map.unused_store_snapshots(store));
        for snapshot in &unused {
            self.volume_mut(id)?.services.snapshots.remove(snapshot);
        }
        Ok(self.reply_to_change(!unused.is_empty()))
    }

    /// Has the next pass of the store that `member` has joined come soon.
    pub(crate) fn hasten_pass(&mut self, member: VolumeId) {
        let store = self
            .volume(member)
            .ok()
            .and_then(|member| member.services.sharing.store);
        if let Some(store) = store.and_then(|store| self.store_mut(store).ok()) {
            store.is_due = true;
        }
    }

    /// Returns the space that the shared blocks of `volume` would take in its own bands, without parity.
    pub fn unshared_bytes(&self, volume: &Volume) -> u64 {
        let usage = self.layouts.get(&volume.id).and_then(|layout| layout.usage);
        let shared_bytes = usage.map_or(0, |usage| usage.published.shared_bytes);
        let compressed = |hold: &Base| {
            let store = self.volume(hold.volume).ok()?.services.store.as_ref()?;
            Some(shared_bytes * u64::from(store.last?.stored_per_mille?.min(1000)) / 1000)
        };
        let hold = volume.services.sharing.holds.first();
        let hold = hold.filter(|_| !volume.services.compression.is_off());
        hold.and_then(compressed).unwrap_or(shared_bytes)
    }
}
