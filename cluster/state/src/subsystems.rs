//! The choice of a new volume's subsystem NQN. Level 3.
//!
//! A host that still reconnects to a deleted volume keeps its queued writes, and would send them to any subsystem of
//! that NQN. So an NQN serves one volume only. `docs/design/volume-names.md`.

#[cfg(test)]
mod tests;

use weft_proto::nqn::Nqn;

use crate::command::NewVolume;
use crate::map::Volume;
use crate::replay::OldFeature;
use crate::{ClusterState, Refusal, invalid};

pub use crate::state::RetiredNqns;

/// Room that a volume's NQN leaves for the suffix of its owner's subsystem.
const OWNER_SUFFIX_BYTES: usize = ":owner".len();

/// The proposed NQN, followed by the first 16 hexadecimal digits of the volume's UUID.
fn with_suffix(new: &NewVolume) -> String {
    let digits: String = new.uuid[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}:{digits}", new.subnqn.as_str())
}

impl NewVolume {
    /// Whether this request has created `volume`, which may have been renamed since.
    pub(crate) fn has_created(&self, volume: &Volume) -> bool {
        volume.uuid == self.uuid
            && (volume.subnqn == self.subnqn || volume.subnqn.as_str() == with_suffix(self))
    }
}

impl ClusterState {
    /// Returns the volume that an earlier copy of this request has created.
    pub(crate) fn created_by(&self, new: &NewVolume) -> Option<weft_proto::id::VolumeId> {
        let known = self.volumes_with(new.uuid).find(|volume| new.has_created(volume));
        known.map(|volume| volume.id)
    }

    /// Returns the proposed NQN if no volume has or had it, and otherwise one with a suffix.
    pub(crate) fn choose_subnqn(&self, new: &NewVolume) -> Result<Nqn, Refusal> {
        let is_used = |subnqn: &Nqn| {
            self.retired_nqns.contains(subnqn)
                || self
                    .volumes_with(subnqn.as_str())
                    .any(|volume| volume.subnqn == *subnqn)
        };
        let mut subnqn = new.subnqn.clone();
        if self.map.has(OldFeature::UniqueNqns) {
            let text = if is_used(&subnqn) {
                with_suffix(new)
            } else {
                subnqn.into()
            };
            let fitting = text
                .parse()
                .ok()
                .filter(|_| text.len() + OWNER_SUFFIX_BYTES <= Nqn::LEN_MAX);
            subnqn = fitting
                .ok_or_else(|| invalid("subnqn", "at most 217 bytes, or 200 if it was used before"))?;
        }
        match is_used(&subnqn) {
            true => Err(Refusal::NameTaken(subnqn.into())),
            false => Ok(subnqn),
        }
    }
}
