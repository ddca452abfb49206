//! The keys of encrypted volumes, which the state knows only wrapped, and their rotation.
//!
//! The map names the current cluster key. An owner wraps its volume's key with that one, and confirms when a root has the
//! new wrapping. Until then a recovery from the drives needs the previous key.

use std::collections::BTreeMap;

use weft_proto::id::VolumeId;

use super::record::Services;
use super::sources::Need;
use crate::command::{NewVolume, Reply};
use crate::map::services::{WrappedKey, check_id};
use crate::map::{ClusterMap, Volume};
use crate::refusal::Refusal;
use crate::replay::OldFeature;
use crate::state::ClusterState;

impl ClusterMap {
    /// Returns the cluster keys that are needed, each with the volumes that need it.
    #[must_use]
    pub fn needed_keys(&self) -> BTreeMap<&str, Vec<&Volume>> {
        let mut needed: BTreeMap<&str, Vec<&Volume>> = BTreeMap::new();
        for volume in self.existing_volumes() {
            for need in volume.needs() {
                if let Need::Key(id) = need {
                    needed.entry(id).or_default().push(volume);
                }
            }
        }
        needed
    }
}

impl ClusterState {
    /// Adds a volume, and returns whether it is new. It is encrypted if it has a `key`.
    pub(crate) fn create_with_key(
        &mut self,
        new: NewVolume,
        key: Option<WrappedKey>,
    ) -> Result<(Reply, bool), Refusal> {
        key.iter().try_for_each(WrappedKey::check)?;
        let id = VolumeId(self.next.volume);
        let reply = self.create_volume(new)?;
        let is_new = reply == Reply::Volume(id);
        if let Some(key) = key.filter(|_| is_new) {
            self.map
                .cluster_key
                .get_or_insert_with(|| key.cluster_key.clone());
            self.volume_mut(id)?.services.key = Some(key);
        }
        Ok((reply, is_new))
    }

    pub(crate) fn set_cluster_key(&mut self, id: String) -> Result<Reply, Refusal> {
        check_id(&id)?;
        let former = self.map.cluster_key.replace(id.clone());
        let changed = former != Some(id);
        if changed && self.map.has(OldFeature::FormerClusterKey) {
            self.map.former_cluster_key = former;
        }
        Ok(self.reply_to_change(changed))
    }

    pub(crate) fn rewrap(&mut self, id: VolumeId, new: WrappedKey) -> Result<Reply, Refusal> {
        new.check()?;
        let is_current = self.map.cluster_key.as_ref() == Some(&new.cluster_key);
        let services = &mut self.volume_mut(id)?.services;
        let is_due = |key: &&mut WrappedKey| key.cluster_key != new.cluster_key && is_current;
        // One step at a time, so that no key is forgotten that a root may still have.
        let Some(key) = services
            .key
            .as_mut()
            .filter(is_due)
            .filter(|_| services.previous_cluster_key.is_none())
        else {
            return Ok(Reply::Unchanged);
        };
        services.previous_cluster_key = Some(std::mem::replace(key, new).cluster_key);
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn confirm_key(&mut self, id: VolumeId, published: &WrappedKey) -> Result<Reply, Refusal> {
        let services = &mut self.volume_mut(id)?.services;
        let changed =
            services.key.as_ref() == Some(published) && services.previous_cluster_key.take().is_some();
        Ok(self.reply_to_change(changed))
    }
}

impl Services {
    /// Whether the volume's own blocks are encrypted. [`super::Protection::is_encrypted`] also covers its sources.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the key of the volume's own blocks. [`Volume::needs`] has all cluster keys that the volume's owner needs.
    #[must_use]
    pub fn own_key(&self) -> Option<&WrappedKey> {
        self.key.as_ref()
    }

    /// Whether the volume's root may still have the key's former wrapping.
    #[must_use]
    pub fn is_rewrapping(&self) -> bool {
        self.previous_cluster_key.is_some()
    }
}
