//! When a host has lost its access or a secret, the volume's owner confirms that the host can change nothing any more.
//!
//! The commit alone does not say so: the owner may lag behind the map, and commands of the host may be on their way. Every
//! command passes the owner, so no other node has to confirm. `docs/design/fencing.md`, "Withdrawn access".

#[cfg(test)]
mod tests;

use weft_proto::id::{Epoch, MapVersion, VolumeId};
use weft_proto::nqn::Nqn;

use crate::map::{Phase, Volume};
use crate::replay::OldFeature;
use crate::salvage::node_that_may_run;
use crate::{ClusterState, Refusal, Reply};

pub use crate::map::volume::Withdrawal;

impl Volume {
    /// Whether the withdrawals up to the map's `version` are confirmed.
    #[must_use]
    pub fn has_withdrawn(&self, version: MapVersion) -> bool {
        self.withdrawal
            .is_none_or(|withdrawal| withdrawal.confirmed >= version)
    }
}

impl ClusterState {
    /// Asks the owner for a confirmation of the change that the caller is making to the map.
    pub(crate) fn begin_withdrawal(&mut self, id: VolumeId) {
        let (version, is_supported) = (self.map.version, self.map.has(OldFeature::Withdrawals));
        if is_supported
            && let Ok(volume) = self.volume_mut(id)
            && volume.phase.owner().is_some()
        {
            volume.withdrawal = Some(Withdrawal {
                requested: MapVersion(version.0 + 1),
                confirmed: volume.withdrawal.map_or(version, |earlier| earlier.confirmed),
            });
        }
    }

    /// Does [`Self::begin_withdrawal`] for each volume that `host` may change.
    pub(crate) fn begin_withdrawals_of(&mut self, host: &Nqn) {
        let volumes = self
            .map
            .volumes
            .values()
            .filter(|volume| volume.allowed_hosts.contains(host));
        for id in Vec::from_iter(volumes.map(|volume| volume.id)) {
            self.begin_withdrawal(id);
        }
    }

    pub(crate) fn confirm_withdrawal(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        version: MapVersion,
    ) -> Result<Reply, Refusal> {
        self.owner_at(id, epoch)?;
        if self.volume(id)?.has_withdrawn(version) {
            return Ok(Reply::Unchanged);
        }
        if self.former_owner_may_write(id) {
            return Err(Refusal::WrongPhase(id));
        }
        let withdrawal = &mut self.volume_mut(id)?.withdrawal;
        *withdrawal = withdrawal
            .filter(|pending| pending.requested > version)
            .map(|pending| Withdrawal {
                confirmed: version,
                ..pending
            });
        Ok(self.reply_to_change(true))
    }

    /// Whether a former owner may still take a host's write that the recovery will find.
    fn former_owner_may_write(&self, id: VolumeId) -> bool {
        let Phase::Recovering {
            recover: Some(epoch), ..
        } = self.map.volumes[&id].phase
        else {
            return false;
        };
        let records = self
            .layouts
            .get(&id)
            .into_iter()
            .flat_map(|layout| layout.bands.values());
        let mut of_epoch = records.filter(|record| record.band.epoch == epoch);
        !self.is_surrendered(id, epoch)
            && of_epoch.any(|record| node_that_may_run(&self.map, record.writer).is_some())
    }
}
