//! Clones: creating and flattening them.

use serde::Serialize;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::services::ServiceCommand;
use weft_state::settings::Derivation;

use crate::owners::Owners;
use crate::snapshot::snapshot_named;
use crate::volume::volume_named;
use crate::{Client, Error, Result, VolumeOptions, VolumeSpec, format_bytes, view};

/// How far a clone is from being independent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct FlattenProgress {
    /// Its name.
    pub volume: String,
    /// It reads from no base.
    pub done: bool,
    /// The part of the base that has not been looked at, data or not.
    pub remaining_bytes: u64,
    /// Why it makes no progress.
    pub blocked: Option<String>,
    /// Whether the volume is a clone that is not being flattened.
    #[serde(skip)]
    pub is_stopped: bool,
}

impl Client {
    /// Returns what a clone called `name` is like unless the caller changes it: as the snapshot's volume, with the
    /// snapshot's size. Without a snapshot it has the volume's size.
    pub async fn clone_spec(&self, volume: &str, snapshot: Option<&str>, name: &str) -> Result<VolumeSpec> {
        let map = self.map_with(volume).await?;
        let source = volume_named(&map, volume)?;
        let mut options = VolumeOptions::of(&map, source).inherited(Derivation::Clone);
        let snapshot = snapshot.map(|name| snapshot_named(source, name)).transpose()?;
        options.size_bytes = Some(snapshot.map_or(source.size_bytes, |(_, found)| found.size_bytes));
        Ok(VolumeSpec::with_options(name, options))
    }

    /// Gives `spec` its pool's erasure code if that has more parity than the code which `spec` has inherited. A platform's
    /// class without a code asks for the pool's protection, whatever the source of a clone has.
    pub async fn raise_to_pool_parity(&self, spec: &mut VolumeSpec) -> Result<()> {
        let map = self.map_without_volumes().await?;
        if let Some((pool, inherited)) = map.pool_named(spec.pool()).zip(spec.options.geometry)
            && inherited.m < pool.geometry.m
        {
            (spec.options.geometry, spec.options.no_redundancy) = (None, false);
        }
        Ok(())
    }

    /// Creates a volume that starts with the contents of a snapshot. The call copies nothing.
    /// If the clone is to be safer than the snapshot, the cluster flattens it afterwards.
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
        let map = self.map_with(volume).await?;
        let source = volume_named(&map, volume)?;
        let snapshot = snapshot_named(source, snapshot)?.0;
        let new = Box::new(self.new_volume(&map, spec).await?);
        let key = match spec.options.encrypt {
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

    /// Has a clone copy what it reads from its base, in the background. Any other volume is independent already. A
    /// flattening that the cluster has started goes on without the rates of healing.
    ///
    /// # Errors
    /// `Refused` if the pool has no room for the copies.
    pub async fn flatten_volume(&self, name: &str) -> Result<FlattenProgress> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let is_automatic = volume.services.flattening.closes_gap;
        if volume
            .services
            .cloned_from()
            .is_some_and(|base| !base.is_flattening || is_automatic)
        {
            self.check_bases(&map, volume).await?;
            self.check_room_to_flatten(&map, volume).await?;
            self.propose(ServiceCommand::Flatten { volume: volume.id }.into())
                .await?;
        }
        self.flatten_progress(name).await
    }

    /// Refuses only what is sure not to fit. The owner pauses any other flattening in time.
    async fn check_room_to_flatten(&self, map: &ClusterMap, clone: &Volume) -> Result<()> {
        let base = clone.services.cloned_from().and_then(|base| map.base(&base));
        let (Some((source, snapshot)), Ok(health)) = (base, self.assessment_of_pools(&[clone.id]).await)
        else {
            return Ok(());
        };
        let room = health
            .pools
            .get(&clone.pool)
            .and_then(|pool| pool.free_for_copies_bytes);
        let Some(room) =
            room.filter(|room| *room < snapshot.size_bytes && clone.services.compression.is_off())
        else {
            return Ok(());
        };
        let data_of = |volume: &Volume| {
            health
                .volumes
                .get(&volume.id)
                .and_then(|status| Some(status.logical_bytes? + status.shared_bytes))
        };
        let contents = self
            .contents(&format!("{}@{}", source.name, snapshot.name))
            .await?;
        let mut inherited = 0;
        let mut next = Some(0);
        while let Some(offset) = next {
            let ranges;
            (ranges, next) = contents.changes(None, offset).await?;
            inherited += ranges.iter().map(|range| range.length).sum::<u64>();
        }
        let needed = inherited
            .min(data_of(source).unwrap_or(0))
            .saturating_sub(data_of(clone).unwrap_or(0));
        if needed <= room {
            return Ok(());
        }
        let message = format!(
            "flattening volume {} copies {}, and pool {} has room for {}",
            clone.name,
            format_bytes(needed),
            view::pool_name(map, clone.pool),
            format_bytes(room)
        );
        Err(Error::refused(message)
            .with_hint("add drives or delete data first, or raise the pool's quota if it has one"))
    }

    /// Stops a flattening. The clone keeps its base and what it has copied, so a later one copies only the rest.
    /// The cluster then starts no flattening of this clone by itself.
    pub async fn cancel_flatten(&self, name: &str) -> Result<FlattenProgress> {
        let volume = volume_named(&self.map_with(name).await?, name)?.id;
        self.propose(ServiceCommand::CancelFlatten { volume }.into())
            .await?;
        self.flatten_progress(name).await
    }

    /// Reads the progress of [`Client::flatten_volume`].
    pub async fn flatten_progress(&self, name: &str) -> Result<FlattenProgress> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let mut remaining_bytes = volume.services.cloned_from().map_or(0, |base| base.size_bytes);
        let mut obstacle = None;
        if remaining_bytes > 0
            && let Some(agent) = Owners::query(self, &map, &[volume])
                .await
                .agents
                .into_values()
                .flatten()
                .next()
        {
            remaining_bytes = remaining_bytes.saturating_sub(agent.flattened_bytes(volume.id));
            obstacle = agent.flatten_obstacle(volume.id).map(str::to_owned);
        }
        let pool = map
            .pools
            .get(&volume.pool)
            .filter(|pool| pool.pressure.admission.refuses_copies());
        let blocked = match volume.services.cloned_from() {
            Some(base) if base.is_flattening => pool
                .map(|pool| format!("the rest of pool {} is kept for hosts", pool.name))
                .or(obstacle),
            Some(_) => Some("it is not being flattened".to_owned()),
            None => None,
        };
        Ok(FlattenProgress {
            blocked,
            volume: name.to_owned(),
            done: volume.services.cloned_from().is_none(),
            is_stopped: volume.services.cloned_from().is_some() && !volume.is_flattening(),
            remaining_bytes,
        })
    }
}
