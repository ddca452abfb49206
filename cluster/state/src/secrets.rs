//! Secrets for NVMe authentication: of hosts, and of the agents at external targets. Level 4.
//!
//! The secrets are in [`Secrets`], which only Raft members hold. The map has a [`SecretStatus`] for each holder, from which
//! agents learn who has to authenticate and when to fetch the secrets again. To the state a secret is opaque text.
//!
//! `docs/operating/host-authentication.md`.

mod apply;
#[cfg(test)]
mod tests;

use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Feature};

pub use crate::command::hosts::{Secret, SecretChange, SecretCommand, SecretSet};
pub use crate::map::hosts::{Holder, Kind, Kinds, Requirement, SecretStatus};
pub use crate::state::trust::{Held, Secrets};

/// Most holders of secrets that the catalog lists: external targets, and below level 9 also hosts other than adapters.
/// Derived: each takes up to 350 bytes, and a label has 508 KiB.
pub const HOLDERS_MAX: usize = 1000;

/// The DHgID of ffdhe2048, the group of a host for which none was set.
pub const DH_GROUP_DEFAULT: u8 = 1;

/// Names kinds in a message.
pub fn list<'a>(kinds: impl IntoIterator<Item = &'a Kind>) -> String {
    Vec::from_iter(kinds.into_iter().map(Kind::to_string)).join(", ")
}

impl From<Holder> for String {
    fn from(holder: Holder) -> Self {
        match holder {
            Holder::Host(nqn) => nqn.into(),
            Holder::Target { address, subnqn } => format!("@{address} {}", subnqn.as_str()),
        }
    }
}

impl ClusterMap {
    /// Whether the catalog says what `holder` has to prove. Otherwise only the roots of the holder's volumes do.
    pub(crate) fn is_in_catalog(&self, holder: &Holder) -> bool {
        matches!(holder, Holder::Target { .. })
            || !self.supports(Feature::HostProofs) && !self.is_managed(holder)
    }
}

/// The map describes exactly the secrets that are stored, and there are none below level 4.
#[must_use]
pub fn the_map_describes_the_secrets(state: &ClusterState) -> Vec<String> {
    let agrees = |holder: &&Holder| {
        let (Some(status), Some(held)) = (state.map.secrets.get(*holder), state.secrets.get(*holder)) else {
            return false;
        };
        state.map.has(OldFeature::HostSecrets)
            && status.version == held.version
            && status
                .required
                .kinds
                .difference(&status.lost)
                .eq(held.current.keys())
            && status.rotating.iter().eq(held.previous.keys())
            && held.previous.keys().all(|kind| held.current.contains_key(kind))
    };
    let holders = state.map.secrets.keys().chain(state.secrets.keys());
    let differing = holders.filter(|holder| !agrees(holder));
    differing
        .map(|holder| format!("the map misdescribes the secrets of {holder}"))
        .collect()
}
