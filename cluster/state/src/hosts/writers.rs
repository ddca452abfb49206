//! A volume has one writer, unless an attachment asks to share it (`docs/design/shared-volumes.md`, "One writer").

#[cfg(test)]
mod tests;

use weft_message::{Reason, message};
use weft_proto::id::{ClusterId, NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use super::{CSI_PREFIX, HostKind, MOUNT_PREFIX};
use crate::labels::LOST_WRITES;
use crate::map::Volume;
use crate::model::Operation;
use crate::{ClusterMap, ClusterState, Feature, Refusal};

/// Returns the host NQN of the guests that the agent of `node` serves. Level 9.
#[must_use]
pub fn guest_of_node(cluster: ClusterId, node: NodeId) -> Nqn {
    format!("nqn.2026-11.io.weft:{cluster}:guest:node:{}", node.0)
        .parse()
        .expect("two IDs make a short NQN")
}

/// Whether `host` is a machine that Weft connects by itself: for a mount, a mapping or a claim.
fn is_connected_by_weft(host: &Nqn) -> bool {
    [MOUNT_PREFIX, CSI_PREFIX]
        .iter()
        .any(|prefix| host.as_str().starts_with(prefix))
}

impl Volume {
    /// Returns the hosts that may write the volume, except `host` under any of its names.
    pub fn other_writers(&self, host: &Nqn) -> impl Iterator<Item = &Nqn> + use<'_> {
        let own = host.plain();
        self.allowed_hosts
            .iter()
            .filter(move |other| other.plain() != own)
    }

    /// Returns the refusal of a new writer while the volume has the label [`LOST_WRITES`].
    #[must_use]
    pub fn lost_writes(&self) -> Refusal {
        Refusal::Conflict(message!(
            "WRITES WERE LOST: cached writes to volume {0} have failed, as in a full pool, so its contents may be wrong; to use \
             it, for example to write the data again, run `weft volume set {0} --unlabel {LOST_WRITES}`",
            self.name
        ).because(Reason::WritesLost { volume: self.name.clone() }))
    }

    /// Whether the volume has the name and the label that the Cinder driver gives.
    #[must_use]
    pub fn is_of_cinder(&self) -> bool {
        self.name.starts_with("volume-") && self.services.labels.contains_key("project")
    }
}

impl ClusterMap {
    /// Whether an operator has chosen the name `host`, and not one of Weft's own tools.
    fn is_named_by_operator(&self, host: &Nqn) -> bool {
        self.host_kind(host) == HostKind::Network && !is_connected_by_weft(host)
    }

    /// Checks that `host` may write `volume` beside the volume's other hosts.
    ///
    /// `shared` is `None` in the commands of 0.3.0. That release has checked a mount, a mapping or a claim by itself, and a guest
    /// against all but the hosts that operators name. Its Cinder driver attaches a second host for each migration.
    ///
    /// # Errors
    /// The refusal names another writer, or says that the volume has lost writes.
    pub fn check_writer(&self, volume: &Volume, host: &Nqn, shared: Option<bool>) -> Result<(), Refusal> {
        if volume.share().is_some() {
            volume.check_allows(Operation::Attach)?;
        }
        let is_new = volume.other_writers(host).count() == volume.allowed_hosts.len();
        if is_new && volume.services.labels.contains_key(LOST_WRITES) {
            return Err(volume.lost_writes());
        }
        let is_named = self.is_named_by_operator(host);
        let others = volume.other_writers(host);
        let named = others.filter(|other| self.is_named_by_operator(other)).count();
        let was_checked = is_connected_by_weft(host) || !is_named && named == 0;
        let is_asked = shared.unwrap_or(was_checked || volume.is_of_cinder());
        // A repeated mount would open a file system again, and any other repetition changes nothing.
        let is_repeated = volume.allowed_hosts.contains(host) && !is_connected_by_weft(host);
        let joins_shared_volume = is_named && named > 1;
        match volume.other_writers(host).next() {
            Some(other) if !(is_asked || is_repeated || joins_shared_volume) => {
                Err(self.second_writer(volume, other))
            }
            _ => Ok(()),
        }
    }

    /// Returns the refusal of a writer beside `other`.
    #[must_use]
    pub fn second_writer(&self, volume: &Volume, other: &Nqn) -> Refusal {
        Refusal::Conflict(message!(
            "volume {} is in use by {other}, and a second writer corrupts a file system that is not made for sharing; \
             detach it there first, or attach it with --shared for a cluster file system",
            volume.name
        ).because(Reason::InUse { noun: "volume".into(), name: volume.name.clone() }))
    }

    /// Returns what a command of this cluster says about sharing.
    #[must_use]
    pub fn stated_sharing(&self, shared: Option<bool>) -> Option<bool> {
        shared.filter(|_| self.supports(Feature::OneWriter))
    }
}

impl ClusterState {
    /// Call it before any change of a command that allows `host` to write volume `id`.
    pub(super) fn admit_writer(&self, id: VolumeId, host: &Nqn, shared: Option<bool>) -> Result<(), Refusal> {
        let volume = self.check_usable(id)?;
        if self.map.supports(Feature::OneWriter) {
            self.map.check_writer(volume, host, shared)?;
            self.check_guarantee_for_host(volume, host)?;
        }
        Ok(())
    }
}
