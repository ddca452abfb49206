//! The commands that choose a pool's drives and its fast pool, and move a volume to another pool.

use weft_proto::band::Geometry;
use weft_proto::id::{PoolId, VolumeId};

use crate::command::pools::{PlacementCommand, TierCommand};
use crate::map::Pool;
use crate::map::pool::FastPool;
use crate::model::Operation;
use crate::replay::OldFeature;
use crate::rule::check_shards;
use crate::{ClusterState, Command, Refusal, Reply};

impl From<TierCommand> for Command {
    fn from(command: TierCommand) -> Self {
        PlacementCommand::Tier(command).into()
    }
}

impl ClusterState {
    pub(crate) fn change_tiers(&mut self, command: TierCommand) -> Result<Reply, Refusal> {
        match command {
            TierCommand::CreatePool {
                new,
                shards_per_domain,
                fast_pool,
            } => {
                let classes = new.classes.clone();
                let mut pool = Pool {
                    shards_per_domain,
                    fast_pool,
                    has_named_classes: true,
                    ..Pool::new(PoolId(self.next.pool), new)
                };
                pool.set_classes(&classes);
                check_shards(&pool)?;
                let reply = self.add_pool(pool)?;
                self.fix_geometry_of(fast_pool);
                Ok(reply)
            }
            TierCommand::SetClasses { pool, classes } => self.set_pool_classes(pool, &classes),
            TierCommand::SetFastPool { pool, fast_pool } => self.set_fast_pool(pool, fast_pool),
            TierCommand::MoveVolume {
                volume,
                pool,
                geometry,
            } => self.move_volume(volume, pool, geometry),
            TierCommand::CancelMove { volume } => match self.volume(volume)?.tiers.origin {
                Some(origin) => self.move_volume(volume, origin.pool, Some(origin.geometry)),
                None => Ok(Reply::Unchanged),
            },
        }
    }

    fn set_fast_pool(&mut self, id: PoolId, fast_pool: Option<FastPool>) -> Result<Reply, Refusal> {
        let old = self.map.pools.get(&id).ok_or(Refusal::NoSuchPool(id))?;
        if old.fast_pool == fast_pool {
            return Ok(Reply::Unchanged);
        }
        let new = Pool {
            fast_pool,
            ..old.clone()
        };
        self.map.check_zoned_change(old, &new)?;
        self.check_fast_pool(&new)?;
        self.map.pools.insert(id, new);
        self.fix_geometry_of(fast_pool);
        Ok(self.reply_to_change(true))
    }

    /// The operator has chosen a fast pool for the parity that it has now.
    fn fix_geometry_of(&mut self, fast_pool: Option<FastPool>) {
        if let Some(pool) = fast_pool.and_then(|fast| self.map.pools.get_mut(&fast.pool)) {
            pool.automatic_geometry = false;
        }
    }

    fn move_volume(
        &mut self,
        id: VolumeId,
        to: PoolId,
        geometry: Option<Geometry>,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let pool = self.map.pools.get(&to).ok_or(Refusal::NoSuchPool(to))?;
        let from = volume.next_placement();
        let origin = volume.tiers.origin;
        let geometry = geometry.unwrap_or(volume.geometry_in(pool));
        if from.pool == to {
            return self.set_geometry(id, geometry);
        }
        volume.check_allows(Operation::Move)?;
        self.check_geometry(geometry)?;
        self.check_size(volume.size_bytes, geometry)?;
        self.map.check_fast_parity(pool, geometry)?;
        self.map.check_zones_for(pool, Some(id), geometry)?;
        // Until its next epoch nothing has moved.
        if (volume.pool, volume.geometry) != (to, geometry) {
            self.check_move_fits(volume, pool, geometry)?;
            let mut moved = volume.clone();
            moved.tiers.next_pool = Some(to);
            moved.next_geometry = Some(geometry);
            self.check_changed_guarantee(volume, &moved)?;
        }
        let has_protection = self.map.has(OldFeature::Protection);
        let volume = self.volume_mut(id)?;
        if has_protection {
            let services = &mut volume.services;
            let is_clone = services.cloned_from().is_some();
            let flattening = &mut services.flattening;
            if origin.is_none() {
                flattening.followed_earlier_move = flattening.follows_move;
            }
            let is_way_back = origin.is_some_and(|origin| origin.pool == to);
            flattening.follows_move = is_clone && (!is_way_back || flattening.followed_earlier_move);
        }
        volume.next_geometry = (geometry != volume.geometry).then_some(geometry);
        volume.tiers.next_pool = (to != volume.pool).then_some(to);
        // The way back cannot be cancelled in its turn, so repeating a cancellation changes nothing.
        volume.tiers.origin = match origin {
            Some(origin) => (origin.pool != to).then_some(origin),
            None => (to != volume.pool).then_some(from),
        };
        Ok(self.reply_to_change(true))
    }

    /// Gives volume `id` the pool and the fast tier of the epoch that begins.
    pub(crate) fn start_tiers(&mut self, id: VolumeId) {
        let old = self.map.volumes[&id].tiers;
        let fast = self.map.next_fast_tier(&self.map.volumes[&id]);
        if old.next_pool.is_none() && old.fast == fast {
            return;
        }
        let has_root = self.layout_mut(id).root.is_some();
        if let Some(volume) = self.any_volume_mut(id) {
            volume.pool = volume.tiers.next_pool.take().unwrap_or(volume.pool);
            volume.tiers.fast = fast;
            volume.tiers.was_moved |= has_root && old.next_pool.is_some();
        }
        // Bands that stay on their drives may break the rule of their new pool.
        if let Some(pool) = old.next_pool.and_then(|pool| self.map.pools.get_mut(&pool)) {
            pool.may_exceed_limit = true;
        }
        self.recount_spread(id);
    }
}
