//! The default geometry of a new cluster's pool, which follows the number of servers until an operator sets it.

use weft_proto::band::Geometry;

use crate::map::{ClusterMap, Pool};
use crate::state::ClusterState;

/// The geometry of six servers and more, and of a pool that is created without naming one.
const WIDE: Geometry = Geometry { k: 4, m: 2 };

impl Pool {
    /// Returns the geometry that the pool was created with or set to. It does not change when servers join.
    #[must_use]
    pub fn configured_geometry(&self) -> Geometry {
        if self.automatic_geometry {
            WIDE
        } else {
            self.geometry
        }
    }
}

impl ClusterMap {
    /// Servers that are down count, so that an outage changes nothing. Those that are being drained do not.
    fn automatic_geometry(&self, pool: &Pool) -> Geometry {
        let kept = self
            .installed_drives(pool)
            .filter(|drive| drive.draining.is_none());
        match self.count_servers(kept, WIDE.n().into()) {
            0..=2 => Geometry { k: 1, m: 1 },
            3..=5 => Geometry { k: 2, m: 1 },
            _ => WIDE,
        }
    }
}

impl ClusterState {
    /// Call it after each command that has changed the map.
    pub(crate) fn update_automatic_geometries(&mut self) {
        let automatic = self.map.pools.values().filter(|pool| pool.automatic_geometry);
        for (id, geometry) in
            Vec::from_iter(automatic.map(|pool| (pool.id, self.map.automatic_geometry(pool))))
        {
            self.map
                .pools
                .entry(id)
                .and_modify(|pool| pool.geometry = geometry);
        }
    }
}
