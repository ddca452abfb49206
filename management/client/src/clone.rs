//! Clones: creating and flattening them.

use serde::Serialize;
use weft_state::services::ServiceCommand;

use crate::snapshot::snapshot_named;
use crate::volume::volume_named;
use crate::{Client, Result, VolumeSpec, view};

/// How far a clone is from being independent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FlattenProgress {
    /// Its name.
    pub volume: String,
    /// It reads from no base.
    pub done: bool,
    /// The part of the base that has not been looked at, data or not.
    pub remaining_bytes: u64,
}

impl Client {
    /// Returns what a clone called `name` is like unless the caller changes it: as the snapshot's volume, with the
    /// snapshot's size.
    pub async fn clone_spec(&self, volume: &str, snapshot: &str, name: &str) -> Result<VolumeSpec> {
        let map = self.map().await?;
        let source = volume_named(&map, volume)?;
        let mut spec = VolumeSpec::new(name, snapshot_named(source, snapshot)?.1.size_bytes);
        spec.pool = view::pool_name(&map, source.pool);
        spec.geometry = Some(source.next_geometry.unwrap_or(source.geometry));
        spec.no_redundancy = spec.geometry.is_some_and(|geometry| geometry.m == 0);
        spec.block_bytes = source.block_bytes;
        spec.encrypt = source.services.key.is_some();
        spec.compression = Some(source.services.compression);
        Ok(spec)
    }

    /// Creates a volume that starts with the contents of a snapshot. It copies nothing.
    ///
    /// # Errors
    /// As [`Client::create_volume`]. `Refused` if `spec` is smaller than the snapshot, or would not be encrypted although
    /// the snapshot is.
    pub async fn clone_volume(
        &self,
        volume: &str,
        snapshot: &str,
        spec: &VolumeSpec,
    ) -> Result<crate::SizedVolume> {
        let map = self.map().await?;
        let source = volume_named(&map, volume)?;
        let (snapshot, new) = (snapshot_named(source, snapshot)?.0, Box::new(spec.resolve(&map)?));
        let key = match spec.encrypt {
            true => Some(self.new_volume_key(&map, new.uuid).await?),
            false => None,
        };
        let command = ServiceCommand::Clone {
            volume: source.id,
            snapshot,
            new,
            key,
        };
        self.propose_volume(&map, spec, command.into()).await
    }

    /// Has a clone copy what it reads from its base, in the background. Any other volume is independent already.
    pub async fn flatten_volume(&self, name: &str) -> Result<FlattenProgress> {
        let map = self.map().await?;
        let volume = volume_named(&map, name)?;
        if volume.services.base.is_some() {
            self.propose(ServiceCommand::Flatten { volume: volume.id }.into())
                .await?;
        }
        self.flatten_progress(name).await
    }

    /// Reads the progress of [`Client::flatten_volume`].
    pub async fn flatten_progress(&self, name: &str) -> Result<FlattenProgress> {
        let map = self.map().await?;
        let volume = volume_named(&map, name)?;
        let mut remaining_bytes = volume.services.base.map_or(0, |base| base.size_bytes);
        if let Some(node) = volume.phase.owner().and_then(|owner| map.nodes.get(&owner.node))
            && remaining_bytes > 0
            && let Ok(agent) = self.inspect(&node.control_address).await
        {
            remaining_bytes = remaining_bytes.saturating_sub(agent.flattened_bytes(volume.id));
        }
        Ok(FlattenProgress {
            volume: name.to_owned(),
            done: volume.services.base.is_none(),
            remaining_bytes,
        })
    }
}
