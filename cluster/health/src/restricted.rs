//! The health that a volume operator gets: that of its own pools and their volumes.

use std::collections::BTreeSet;

use weft_proto::id::PoolId;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::redundancy::VolumeHealth;

use super::check::{Check, Code, Severity};
use super::findings::Findings;
use super::{ClusterHealth, HealthStatus, protection};

const ACTION: &str = "ask an administrator, who sees the cause";

impl ClusterHealth {
    /// Leaves only `pools` and their volumes. The checks are made again, because they name the objects of all pools.
    pub fn restrict_to(&mut self, map: &ClusterMap, pools: &BTreeSet<PoolId>) {
        let own = |id: &_| map.volumes.get(id).filter(|volume| pools.contains(&volume.pool));
        self.volumes.retain(|id, _| own(id).is_some());
        self.protection.retain(|id, _| own(id).is_some());
        self.shares.statuses.retain(|id, _| own(id).is_some());
        self.pools.retain(|pool, _| pools.contains(pool));

        let mut found = Findings::default();
        // The members of a store have its health.
        for (id, status) in self
            .volumes
            .iter()
            .filter(|(id, _)| map.volumes[*id].allows(Operation::Count))
        {
            let (code, severity) = match status.health {
                VolumeHealth::Healthy => continue,
                VolumeHealth::Degraded => (Code::VolumeDegraded, Severity::Warning),
                VolumeHealth::Critical => (Code::VolumeCritical, Severity::Warning),
                VolumeHealth::Unavailable if status.is_locked => (Code::VolumeLocked, Severity::Error),
                VolumeHealth::Unavailable => (Code::VolumeUnavailable, Severity::Error),
                VolumeHealth::Lost => (Code::VolumeLost, Severity::Error),
            };
            found.add(code, severity, &map.volumes[id].name, "", ACTION);
        }
        let failing = self
            .shares
            .statuses
            .iter()
            .filter(|(_, status)| !status.is_serving && status.problem.is_some());
        for (id, _) in failing {
            found.add(
                Code::ShareUnavailable,
                Severity::Error,
                &map.volumes[id].name,
                "",
                ACTION,
            );
        }
        let is_own = |volume: &Volume| pools.contains(&volume.pool);
        protection::check_gaps(map, &self.protection, is_own, &mut found);
        for (id, protection) in &self.protection {
            let volume = &map.volumes[id];
            if !protection.is_damaged || !volume.allows(Operation::Count) {
                continue;
            }
            if protection.has_unrepaired {
                found.add(Code::DataDamaged, Severity::Error, &volume.name, "", ACTION);
            } else {
                found.add(Code::BlocksLost, Severity::Warning, &volume.name, "", ACTION);
            }
        }
        let full = self.pools.iter().filter(|(_, capacity)| capacity.full);
        for pool in full.filter_map(|(id, _)| map.pools.get(id)) {
            let action = "delete or trim data, or ask an administrator for more space";
            found.add(Code::PoolFull, Severity::Error, &pool.name, "", action);
        }
        self.checks = match map.shutdown {
            Some(_) => vec![Check::shut_down()],
            None => found.into_checks(),
        };
        self.status = HealthStatus::of(&self.checks);
    }
}
