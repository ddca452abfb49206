//! Changing the settings of a volume: the one operation behind every front end.

use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;
use weft_state::labels::{self, LabelChanges, Labels};
use weft_state::map::Volume;
use weft_state::security::Role;
use weft_state::services::{LabelCommand, ServiceCommand};
use weft_state::settings::StoredOptions;
use weft_state::tiers::{Placement, TierCommand};
use weft_state::{ClusterMap, Command, Scope};

use crate::plan::{APPLIED, Plan};
use crate::pool::pool_named;
use crate::volume::volume_named;
use crate::{Client, Error, QosChange, Result, VolumeDetails, validate, view};

/// The settings of a volume to change. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeChange {
    /// The new name. The NQN stays.
    pub name: Option<String>,
    /// The new size, a multiple of 1 MiB. Volumes cannot shrink.
    pub size_bytes: Option<u64>,
    /// The erasure code to which the owner re-encodes the data in the background.
    pub geometry: Option<Geometry>,
    /// The pool to which the owner moves the data in the background. Without `geometry`, the volume gets that of the pool.
    pub pool: Option<String>,
    /// Whether to send the volume back to the pool that it is being moved from.
    pub cancel_move: bool,
    /// Whether `geometry` may be `K+0`.
    pub no_redundancy: bool,
    /// The codec of later writes.
    pub compression: Option<Compression>,
    /// The limits and the weight.
    pub qos: QosChange,
    /// Whether the cluster chooses the owner again after [`Client::move_volume`].
    pub unpin: bool,
    /// The labels to set or remove. The others stay.
    pub labels: LabelChanges,
    /// Whether a clone keeps reading from a base that is less protected than the clone.
    pub no_flatten: Option<bool>,
    /// Whether the pool sets the whole size aside.
    pub guarantee: Option<bool>,
    /// The rack in which the volume prefers its owner. The empty name stands for any rack.
    pub room: Option<String>,
}

/// A volume that was changed, with the values that the [`VolumeChange`] does not tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedVolume {
    id: VolumeId,
    /// Its name after the change.
    pub volume: String,
    /// Its subsystem NQN.
    pub subnqn: Nqn,
    /// Its limits and weight after the change.
    pub qos: weft_state::services::Qos,
    /// Its erasure code before the change.
    pub previous_ec: Geometry,
    /// Its pool before the change.
    pub previous_pool: String,
    /// The pool and the erasure code that it moves to, if the change has started or reversed a move.
    pub destination: Option<(String, Geometry)>,
    /// The name of the node that the change has unpinned it from.
    pub unpinned_from: Option<String>,
    /// Its labels after the change.
    pub labels: Labels,
    /// The protection or retention that volumes have lost beyond what the change asked for.
    pub warnings: Vec<String>,
}

impl Client {
    /// Changes settings of a volume, which hosts keep using. If one setting is refused, none is changed.
    ///
    /// Only a concurrent change or the loss of the leader can leave a part in force. The error then lists the settings
    /// that were applied, possibly applied and not applied.
    ///
    /// # Errors
    /// `Invalid` for a malformed value. `Refused` if the caller's role, or the cluster's level or state, forbids a
    /// setting, and without [consent](Client::allowing_less_protection) if a volume would lose protection or retention.
    pub async fn change_volume(&self, name: &str, change: &VolumeChange) -> Result<ChangedVolume> {
        change.validate()?;
        let map = self.map_for_change(name, change).await?;
        let volume = volume_named(&map, name)?;
        let labels = labels::changed(&volume.services.labels, &change.labels_of(volume));
        let destination = change.destination(&map, volume)?;
        // The schedules that a move ends depend on the labels that the volume has afterwards.
        let relabelled = (destination.is_some() && labels != volume.services.labels).then(|| {
            let mut relabelled = map.clone();
            let entry = relabelled.volumes.entry(volume.id);
            entry.and_modify(|volume| volume.services.labels.clone_from(&labels));
            relabelled
        });
        let mut plan = change.plan(relabelled.as_ref().unwrap_or(&map), volume)?;
        plan.is_judged_by_client = relabelled.is_some();
        let mut warnings = self.execute(plan).await?;
        warnings.extend(ended_backups(&map, volume, &labels, destination));
        warnings.extend(change.name.as_deref().and_then(|name| volume.after_rename(name)));
        let unpinned_from = volume.pinned.filter(|_| change.unpin);
        Ok(ChangedVolume {
            id: volume.id,
            volume: change.name.as_deref().unwrap_or(name).to_owned(),
            subnqn: volume.subnqn.clone(),
            qos: change.qos.applied_to(volume.services.qos),
            previous_ec: volume.geometry,
            previous_pool: view::pool_name(&map, volume.next_placement().pool),
            destination: destination.map(|to| (view::pool_name(&map, to.pool), to.geometry)),
            labels,
            warnings,
            unpinned_from: unpinned_from.map(|node| view::node_name(&map, node)),
        })
    }

    /// Reads the volumes on which the dry run of `change` depends.
    async fn map_for_change(&self, name: &str, change: &VolumeChange) -> Result<ClusterMap> {
        let scope = Scope {
            has_clones: change.geometry.is_some()
                || change.pool.is_some()
                || change.cancel_move
                || change.no_flatten.is_some(),
            ..Scope::named(name).and_named(change.name.as_deref().unwrap_or(name))
        };
        let map = self.map_of(&scope).await?;
        // A volume operator sees only the selectors of the volumes that it reads, and new labels may match others.
        let is_operator = matches!(self.role(&map), Some(Role::VolumeOperator(_)));
        if is_operator && !change.labels.is_empty() && (change.pool.is_some() || !map.selections.is_empty()) {
            return self.map().await;
        }
        Ok(map)
    }

    /// Returns the volume that was `changed`, even if another one has its name by now.
    ///
    /// # Errors
    /// Each says that the change was applied.
    pub async fn volume_after(&self, changed: &ChangedVolume) -> Result<VolumeDetails> {
        let details = async {
            let map = self.map_of(&Scope::of([changed.id])).await?;
            let deleted = || Error::refused(format!("volume {} has been deleted meanwhile", changed.volume));
            self.volume_details(&map, map.volumes.get(&changed.id).ok_or_else(deleted)?)
                .await
        };
        details.await.map_err(|error| error.with_detail(APPLIED))
    }
}

/// Names the repositories to which no schedule backs `volume` up once it has `labels`, in its pool or at its `destination`.
fn ended_backups(
    map: &ClusterMap,
    volume: &Volume,
    labels: &Labels,
    destination: Option<Placement>,
) -> Vec<String> {
    let mut relabelled = volume.clone();
    relabelled.services.labels.clone_from(labels);
    let mut after = map.backup_schedules_in(&relabelled, volume.pool);
    after.extend(map.backup_schedules_in(&relabelled, destination.map_or(volume.pool, |to| to.pool)));
    let before = map.backup_schedules_in(volume, volume.pool).into_keys();
    before
        .filter(|repository| !after.contains_key(repository))
        .map(|repository| {
            format!(
                "volume {} gets no more backups in repository {repository}",
                volume.name
            )
        })
        .collect()
}

impl VolumeChange {
    /// Checks the values that do not depend on the volume.
    fn validate(&self) -> Result<()> {
        if let Some(name) = &self.name {
            validate::name("volume name", name)?;
        }
        if self.cancel_move && (self.pool.is_some() || self.geometry.is_some()) {
            return Err(
                Error::invalid("a move that is cancelled restores the former pool and erasure code")
                    .with_hint("give neither"),
            );
        }
        validate::options(|options| {
            options.size_bytes = self.size_bytes;
            options.geometry = self.geometry;
            options.no_redundancy = self.no_redundancy;
        })?;
        for (key, value) in &self.labels {
            labels::check_key(key).map_err(Error::invalid)?;
            labels::check_value(value.as_deref().unwrap_or_default()).map_err(Error::invalid)?;
        }
        Ok(())
    }

    /// Returns where the change sends `volume`, if that is another pool.
    fn destination(&self, map: &ClusterMap, volume: &Volume) -> Result<Option<Placement>> {
        let Some(pool) = &self.pool else {
            return Ok(volume.tiers.origin.filter(|_| self.cancel_move));
        };
        let pool = pool_named(map, pool)?;
        let geometry = self.geometry.unwrap_or(volume.geometry_in(pool));
        Ok((pool.id != volume.next_placement().pool).then_some(Placement {
            pool: pool.id,
            geometry,
        }))
    }

    pub(crate) fn plan<'a>(&self, map: &'a ClusterMap, current: &Volume) -> Result<Plan<'a>> {
        let volume = current.id;
        let mut plan = Plan::new(map, format!("volume {}", current.name));
        if let Some(pool) = &self.pool {
            let pool = pool_named(map, pool)?.id;
            plan.add(
                "pool",
                TierCommand::MoveVolume {
                    volume,
                    pool,
                    geometry: self.geometry,
                },
            );
        } else if self.cancel_move {
            plan.add("pool", TierCommand::CancelMove { volume });
        } else if let Some(geometry) = self.geometry {
            plan.add("erasure code", Command::SetGeometry { volume, geometry });
        }
        if self.qos != QosChange::default() {
            let qos = self.qos.applied_to(current.services.qos);
            qos.check()
                .map_err(|refusal| Error::invalid(refusal.to_string()))?;
            let command = ServiceCommand::ChangeQos {
                volume,
                max_iops: self.qos.max_iops,
                max_bytes_per_second: self.qos.max_bytes_per_second,
                burst_ms: self.qos.burst_ms,
                weight: self.qos.weight,
            };
            plan.add("limits", command);
        }
        // Only the leader knows whether the pool has room for a guarantee. A guarantee ends before the volume grows.
        let set_guarantee = |guarantee| {
            let chosen = StoredOptions {
                guarantee: Some(guarantee),
                ..StoredOptions::default()
            };
            Command::from(ServiceCommand::SetExtraOptions { volume, chosen })
        };
        if let Some(guarantee) = self.guarantee {
            let step = plan.add("guarantee", set_guarantee(guarantee));
            if guarantee && !current.is_guaranteed() {
                step.leave_to_leader(Some(set_guarantee(false)));
            }
        }
        if let Some(size_bytes) = self.size_bytes {
            let step = plan.add("size", Command::ResizeVolume { volume, size_bytes });
            if self.guarantee.unwrap_or(current.is_guaranteed()) {
                step.leave_to_leader(None);
            }
        }
        if let Some(compression) = self.compression {
            plan.add(
                "compression",
                ServiceCommand::SetCompression { volume, compression },
            );
        }
        let changes = self.labels_of(current);
        if !changes.is_empty() {
            plan.add("labels", LabelCommand::Change { volume, changes });
        }
        crate::rooms::check_room(map, self.room.as_deref())?;
        let chosen = StoredOptions {
            no_flatten: self.no_flatten,
            room: self.room.clone(),
            ..StoredOptions::default()
        };
        if !chosen.is_empty() {
            plan.add("options", ServiceCommand::SetExtraOptions { volume, chosen });
        }
        if self.unpin && current.pinned.is_some() {
            plan.add("pin", Command::SetPin { volume, node: None });
        }
        if let Some(name) = self.name.clone() {
            plan.add("name", Command::RenameVolume { volume, name });
        }
        Ok(plan)
    }

    /// Returns the changes of the labels of `volume`. A guarantee that the caller chooses is no longer the Proxmox plugin's.
    fn labels_of(&self, volume: &Volume) -> LabelChanges {
        let mut changes = self.labels.clone();
        if self.guarantee.is_some() && volume.services.labels.contains_key(labels::PROXMOX_NEW) {
            changes.entry(labels::PROXMOX_NEW.to_owned()).or_default();
        }
        changes
    }
}
