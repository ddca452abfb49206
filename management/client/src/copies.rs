//! Where the copy of a volume goes, when it comes from a backup or from another site.

use weft_message::message;
use weft_proto::band::Geometry;
use weft_proto::id::PoolId;
use weft_state::ClusterMap;

use crate::pool::pool_named;
use crate::{Error, Result, VolumeOptions, format_names};

/// What is known of the volume that is copied.
#[derive(Clone, Copy, Debug)]
pub struct Original<'a> {
    /// How messages name the original.
    pub name: &'a str,
    /// The original's pool, if that is a pool of this cluster.
    pub pool: Option<PoolId>,
    /// The original's erasure code.
    pub geometry: Geometry,
}

impl Original<'_> {
    /// Completes the options that a user has `chosen` for the copy with a pool, and if necessary with an erasure code. A
    /// pool decides who can read its volumes, so the pool is never guessed. The copy has at least the original's parity.
    ///
    /// # Errors
    /// `Refused` if the user has to choose the pool or the code. `NotFound` if the chosen pool does not exist.
    pub fn place_copy(self, map: &ClusterMap, chosen: &VolumeOptions) -> Result<VolumeOptions> {
        let Self { name, geometry, .. } = self;
        let only = map.pools.values().next().filter(|_| map.pools.len() == 1);
        let pool = match &chosen.pool {
            Some(pool) => pool_named(map, pool)?,
            None => self.pool.and_then(|id| map.pools.get(&id)).or(only).ok_or_else(|| {
                let pools = Vec::from_iter(map.pools.values().map(|pool| &pool.name));
                Error::refused(format!(
                    "it is not known in which pool {name} belongs, and a pool's volume operators can read its volumes"
                ))
                .with_hint(message!("choose among {} with --pool", format_names(&pools)))
            })?,
        };
        let mut options = chosen.clone();
        options.pool = Some(pool.name.clone());
        if chosen.geometry.is_none() && pool.geometry.m < geometry.m {
            if map.widest_new_volume(pool, geometry) < usize::from(geometry.n()) {
                return Err(Error::refused(format!(
                    "{name} has the erasure code {geometry}, for which pool {} has too few servers or drives",
                    pool.name
                ))
                .with_hint(message!(
                    "choose a code; the pool's own has less parity: --ec {}",
                    pool.geometry
                )));
            }
            options.geometry = Some(geometry);
        }
        Ok(options)
    }
}
