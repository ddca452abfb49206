//! Volumes: creating, listing, moving, resizing and deleting them.

use std::collections::BTreeSet;
use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::ClusterHealth;
use weft_message::{Reason, message};
use weft_metadata::client::ClientError;
use weft_proto::nqn::Nqn;
use weft_state::command::{NewVolume, Refusal};
use weft_state::hosts::HostKind;
use weft_state::labels::Selector;
use weft_state::map::{Phase, Presentation, Volume};
use weft_state::model::{Kind, Operation};
use weft_state::redundancy::VolumeHealth;
use weft_state::scope::{Listing, Page};
use weft_state::services::ServiceCommand;
use weft_state::{ClusterMap, Command, Scope};

use crate::cluster::cluster_id;
use crate::node::node_named;
use crate::owners::Owners;
use crate::plan::Plan;
use crate::pool::pool_named;
use crate::{
    Client, Error, Result, TrashedVolume, VolumeChange, VolumeInfo, VolumeOptions, connect_lines,
    format_count, format_names, guest, refusal, validate, view,
};

const DEFAULT_POOL: &str = "default";

/// What a forced deletion does to a volume that is in use.
const CUTS_HOSTS: &str = "cut those hosts off";

/// A volume to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSpec {
    /// The volume's name; see [`validate::name`].
    pub name: String,
    /// The volume's settings. Those that are not set come from the pool.
    pub options: VolumeOptions,
}

impl VolumeSpec {
    /// Returns the settings for a volume in the pool `default`, with the pool's erasure code, 4096-byte blocks and no hosts.
    #[must_use]
    pub fn new(name: impl Into<String>, size_bytes: u64) -> Self {
        let options = VolumeOptions {
            size_bytes: Some(size_bytes),
            ..VolumeOptions::default()
        };
        Self::with_options(name, options)
    }

    /// Returns the settings for a volume that has `options`, and otherwise the defaults of [`Self::new`].
    #[must_use]
    pub fn with_options(name: impl Into<String>, mut options: VolumeOptions) -> Self {
        // A later choice of this pool is then no change of the pool, which would drop an inherited erasure code.
        options.pool.get_or_insert_with(|| DEFAULT_POOL.to_owned());
        Self {
            name: name.into(),
            options,
        }
    }

    /// The volume's size; 0 if none is set.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.options.size_bytes.unwrap_or(0)
    }

    /// The name of the volume's pool.
    #[must_use]
    pub fn pool(&self) -> &str {
        self.options.pool.as_deref().unwrap_or(DEFAULT_POOL)
    }

    /// The logical block size that hosts see.
    #[must_use]
    pub fn block_bytes(&self) -> u32 {
        self.options.block_bytes.unwrap_or(4096)
    }

    /// Builds the argument of [`Command::CreateVolume`], with a random UUID, for callers that propose it themselves.
    ///
    /// # Errors
    /// `Invalid` for a malformed field. `NotFound` if `map` does not have the pool.
    pub fn resolve(&self, map: &ClusterMap) -> Result<NewVolume> {
        validate::name("volume name", &self.name)?;
        validate::options(|options| {
            *options = self.options.clone();
            options.size_bytes = Some(self.size_bytes());
        })?;
        crate::rooms::check_room(map, self.options.room.as_deref())?;
        Ok(NewVolume {
            name: self.name.clone(),
            pool: pool_named(map, self.pool())?.id,
            size_bytes: self.size_bytes(),
            block_bytes: self.block_bytes(),
            geometry: self.options.geometry,
            uuid: rand::random(),
            subnqn: view::volume_subnqn(cluster_id(map)?, &self.name),
            allowed_hosts: BTreeSet::new(),
            presentation: Presentation::All,
            preferred: None,
            compression: self.options.compression,
            labels: self.options.labels.clone(),
            filters: crate::filters::resolve(map, &self.options.filters)?,
            extra: self.options.stored(),
        })
    }
}

/// Whether a volume serves I/O, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// No owner has been assigned yet.
    Unowned,
    /// A new owner is fencing its predecessor and recovering.
    Recovering,
    /// The owner is down, or too many drives are missing to read all data.
    WaitingForDrives,
    /// The volume serves I/O.
    Serving,
    /// The volume is being deleted.
    Deleting,
    /// The volume is encrypted, and its owner lacks the key.
    Locked,
    /// The volume reads from a clone's base or from the pool's store of shared blocks, and that source is unavailable.
    WaitingForBase,
    /// An import or a restore has not finished writing the volume, so no host can use it.
    Unfinished,
    /// The volume has a filter that its owner cannot run.
    WaitingForFilter,
    /// The cluster is shut down, and opens the volume when it resumes.
    Closed,
    /// The volume follows another site, so no host can use it before a promotion.
    Replica,
}

impl fmt::Display for VolumeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unowned => "unowned",
            Self::Recovering => "recovering",
            Self::WaitingForDrives => "waiting for drives",
            Self::Serving => "serving",
            Self::Closed => "closed",
            Self::Deleting => "deleting",
            Self::Locked => "locked",
            Self::WaitingForBase => "waiting for its base or store",
            Self::Unfinished => "unfinished",
            Self::Replica => "replica",
            Self::WaitingForFilter => "waiting for a filter",
        })
    }
}

/// A volume with its state and usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VolumeDetails {
    /// The volume's entry in the cluster map.
    #[serde(skip)]
    pub volume: Volume,
    /// The volume's state.
    #[serde(skip)]
    pub state: VolumeState,
    /// The health of the volume's weakest band; `None` while the volume is being deleted.
    #[serde(skip)]
    pub health: Option<VolumeHealth>,
    /// How many more failure domains may fail without making any of the volume's data unreadable.
    #[serde(skip)]
    pub failures_to_spare: Option<u8>,
    /// Data that hosts have stored; `None` if the owner did not report it.
    #[serde(skip)]
    pub stored_bytes: Option<u64>,
    /// The name of the node that the volume is pinned to.
    #[serde(skip)]
    pub pinned_to: Option<String>,
    /// Drive space of the data that still has to be re-encoded in the volume's erasure code.
    #[serde(skip)]
    pub reencode_bytes: u64,
    /// As [`OwnedVolume::live_bytes`](crate::OwnedVolume::live_bytes); `None` if the owner did not report it.
    #[serde(skip)]
    pub live_bytes: Option<u64>,
    /// As [`OwnedVolume::allocated_bytes`](crate::OwnedVolume::allocated_bytes); `None` if the owner did not report it.
    #[serde(skip)]
    pub allocated_bytes: Option<u64>,
    /// The name of the owner's node.
    #[serde(skip)]
    pub owner: Option<String>,
    /// Whether an allowed host has a secret, which `connect` lacks.
    #[serde(skip)]
    pub has_host_with_secret: bool,
    /// The volume's [`connect_lines`].
    #[serde(skip)]
    pub connect: Vec<String>,
    /// What salvages have given up.
    pub salvage: Salvaged,
    /// The volume in its documented JSON shape.
    pub info: VolumeInfo,
}

/// What the salvages of a volume have given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Salvaged {
    /// The current loss; `None` if the volume was never salvaged.
    #[serde(serialize_with = "crate::shapes::shaped_option::<crate::shapes::LossInfo, _, _>")]
    pub loss: Option<weft_state::salvage::Loss>,
}

/// A volume that was created or resized.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SizedVolume {
    /// The volume's size.
    pub bytes: u64,
    /// The volume's name.
    pub volume: String,
    /// The volume's erasure code, if this call created the volume and it is not a clone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ec: Option<String>,
}

/// A volume that was moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct MovedVolume {
    /// The name of the node that now owns the volume.
    pub owner: String,
    /// The volume's name.
    pub volume: String,
    /// Whether the volume is pinned to that node, which a move always does.
    pub pinned: bool,
}

/// A volume that was unpinned, so that the cluster chooses its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UnpinnedVolume {
    /// The volume's name.
    pub volume: String,
    /// The name of the node that the volume was pinned to.
    pub unpinned_from: Option<String>,
}

/// A volume that was renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RenamedVolume {
    /// The volume's new name.
    pub volume: String,
    /// The volume's former name.
    pub previous_name: String,
    /// The volume's subsystem NQN, which has not changed.
    pub subnqn: Nqn,
    /// What the caller should also do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A volume that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DeletedVolume {
    /// The volume's name.
    pub volume: String,
    /// The volume's entry in the trash; `None` if the volume was deleted permanently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash: Option<TrashedVolume>,
}

impl Client {
    /// Lists all volumes, except those in the trash and the hidden stores of de-duplication.
    pub async fn volumes(&self) -> Result<Vec<VolumeDetails>> {
        self.selected_volumes(None).await
    }

    /// Returns the first `limit` of [`Self::volumes`] that `selector` selects, and whose names follow `after`.
    pub async fn volume_page(
        &self,
        selector: Option<Selector>,
        after: Option<String>,
        limit: usize,
    ) -> Result<Vec<VolumeDetails>> {
        let listing = Listing::Volumes(selector);
        let page = Page {
            listing,
            after,
            limit,
        };
        let map = self.map_of(&Scope::of_page(page.clone())).await?;
        self.details_of(&map, page.select(&map, map.volumes.values(), &BTreeSet::new()))
            .await
    }

    pub(crate) async fn details_of(
        &self,
        map: &ClusterMap,
        volumes: Vec<&Volume>,
    ) -> Result<Vec<VolumeDetails>> {
        let owners = Owners::query_all(self, map).await;
        let health = self.assessment_for(map).await?;
        let details = |volume| VolumeDetails::new(map, volume, &owners, &health);
        Ok(volumes.into_iter().map(details).collect())
    }

    /// Returns one volume.
    pub async fn volume(&self, name: &str) -> Result<VolumeDetails> {
        let map = self.map_with(name).await?;
        self.volume_details(&map, volume_named(&map, name)?).await
    }

    pub(crate) async fn volume_details(&self, map: &ClusterMap, volume: &Volume) -> Result<VolumeDetails> {
        Ok(self.details_of(map, vec![volume]).await?.remove(0))
    }

    /// Creates a thin-provisioned volume. Returns without waiting for an owner to serve it.
    ///
    /// # Errors
    /// As [`VolumeSpec::resolve`]. `Refused` if the name is taken, the volume is too large, or the pool has too few
    /// failure domains for its erasure code.
    pub async fn create_volume(&self, spec: &VolumeSpec) -> Result<SizedVolume> {
        let map = self.map_without_volumes().await?;
        let mut new = self.new_volume(&map, spec).await?;
        // Choose the erasure code now: the pool's default may change when a server joins, and the result must name the
        // actual code.
        let geometry = *new
            .geometry
            .get_or_insert(pool_named(&map, spec.pool())?.geometry);
        let command = match spec.options.encrypt {
            true => {
                let (key, new) = (self.new_volume_key(&map, new.uuid).await?, Box::new(new));
                ServiceCommand::CreateEncrypted { new, key }.into()
            }
            false => Command::CreateVolume(new),
        };
        let created = self.propose_volume(&map, spec, command).await?;
        Ok(SizedVolume {
            ec: Some(geometry.to_string()),
            ..created
        })
    }

    /// Proposes `command`, which creates the volume that `spec` describes.
    pub(crate) async fn propose_volume(
        &self,
        map: &ClusterMap,
        spec: &VolumeSpec,
        command: Command,
    ) -> Result<SizedVolume> {
        let result = self.metadata.propose(command).await;
        if let Err(ClientError::Refused(Refusal::TooFewDomains { available, .. })) = result {
            let pool = pool_named(map, spec.pool())?;
            let geometry = spec.options.geometry.unwrap_or(pool.geometry);
            return Err(refusal::too_few_domains(map, pool, geometry, available));
        }
        self.explain(result).await?;
        Ok(SizedVolume {
            bytes: spec.size_bytes(),
            volume: spec.name.clone(),
            ec: None,
        })
    }

    /// Moves a volume to the node named `to`, pins the volume there, and waits until that node serves the volume. Only the
    /// ownership moves; no data is copied.
    ///
    /// # Errors
    /// `Refused` if the node is down, is being drained or lacks a filter, or if the move has not finished at the timeout.
    pub async fn move_volume(&self, name: &str, to: &str) -> Result<MovedVolume> {
        let map = self.map_with(name).await?;
        let (volume, node) = (volume_named(&map, name)?.id, node_named(&map, to)?.id);
        if !view::node_is_up(&map.nodes[&node]) {
            return Err(refusal::to_error(&Refusal::NodeIsDown(node), &map));
        }
        if map.nodes[&node].draining {
            return Err(
                Error::refused(format!("node {to} is being drained")).with_hint(message!(
                    "choose another node, or run `weft node drain {to} --cancel`"
                )),
            );
        }
        if let Some(filter) = map.nodes[&node].missing_filter(&map.volumes[&volume]) {
            let message = format!(
                "node {to} lacks filter {}, which volume {name} has",
                filter.title()
            );
            return Err(
                Error::refused(message).with_hint(message!("choose a node that `weft filter list` names"))
            );
        }
        for filter in &map.volumes[&volume].services.filters {
            self.check_filter(&map.nodes[&node], name, filter).await?;
        }
        let target = Some(node);
        let mut plan = Plan::new(&map, format!("volume {name}"));
        plan.add("owner", Command::RequestMove { volume, to: target });
        plan.add("pin", Command::SetPin { volume, node: target });
        self.execute(plan).await?;
        let moved_or_deleted = |map: &ClusterMap| {
            map.volume_named(name)
                .is_none_or(|volume| matches!(volume.phase, Phase::Serving { owner } if owner.node == node))
        };
        let (finished, map) = self
            .wait_until(Some(&Scope::named(name)), moved_or_deleted)
            .await?;
        let volume = volume_named(&map, name)?;
        if !finished {
            let outcome = if volume.move_to == Some(node) {
                "is still in progress"
            } else {
                "is no longer pending, possibly because that node failed"
            };
            let reason = if volume.move_to == Some(node) {
                Reason::InProgress
            } else {
                Reason::Refused
            };
            return Err(Error::refused(format!(
                "the move of volume {name} to {to} did not finish within {} s and {outcome}",
                self.timeout.as_secs()
            ))
            .because(reason)
            .with_hint(message!("see `weft volume show {name}`")));
        }
        Ok(MovedVolume {
            owner: to.to_owned(),
            volume: name.to_owned(),
            pinned: true,
        })
    }

    /// Lets the cluster choose the volume's owner again after [`Client::move_volume`].
    pub async fn unpin_volume(&self, name: &str) -> Result<UnpinnedVolume> {
        let change = VolumeChange {
            unpin: true,
            ..VolumeChange::default()
        };
        let changed = self.change_volume(name, &change).await?;
        Ok(UnpinnedVolume {
            volume: changed.volume,
            unpinned_from: changed.unpinned_from,
        })
    }

    /// Grows a volume to `size_bytes`, a multiple of 1 MiB.
    ///
    /// # Errors
    /// `Invalid` for a malformed size. `Refused` if `size_bytes` is below the current size or above the maximum.
    pub async fn resize_volume(&self, name: &str, size_bytes: u64) -> Result<SizedVolume> {
        let change = VolumeChange {
            size_bytes: Some(size_bytes),
            ..VolumeChange::default()
        };
        self.change_volume(name, &change).await?;
        Ok(SizedVolume {
            bytes: size_bytes,
            ec: None,
            volume: name.to_owned(),
        })
    }

    /// Renames a volume. The NQN does not change, and hosts and guests keep using the volume.
    ///
    /// # Errors
    /// `Invalid` for a malformed name. `Refused` if another volume has the name.
    pub async fn rename_volume(&self, name: &str, new_name: &str) -> Result<RenamedVolume> {
        let change = VolumeChange {
            name: Some(new_name.to_owned()),
            ..VolumeChange::default()
        };
        let changed = self.change_volume(name, &change).await?;
        Ok(RenamedVolume {
            volume: new_name.to_owned(),
            previous_name: name.to_owned(),
            subnqn: changed.subnqn,
            warnings: changed.warnings,
        })
    }

    /// Deletes a volume with its snapshots, and waits until the volume is gone.
    ///
    /// The volume goes to the trash instead if its pool keeps deleted volumes, if the volume has clones, or during an export
    /// or a backup of the volume.
    ///
    /// # Errors
    /// `Refused` if `force` is not set and the volume is attached or would lose snapshots, or if the deletion has not
    /// finished at the timeout.
    pub async fn delete_volume(&self, name: &str, force: bool) -> Result<DeletedVolume> {
        let map = self.map_of(&Scope::named(name).and_clones()).await?;
        let volume = volume_named(&map, name)?;
        // Skip the check for a volume that is already being deleted, so that a repeated call waits for the first deletion.
        if volume.allows(Operation::Maintain) {
            volume.check_deletable(&map)?;
        }
        let id = volume.id;
        let is_recoverable = map
            .pools
            .get(&volume.pool)
            .is_some_and(|pool| pool.trash_seconds > 0);
        if !force {
            self.check_deletion_is_plain(&map, volume, is_recoverable).await?;
        }
        self.stop_for_deletion(volume, force).await?;
        let mut trash = None;
        let is_needed = volume.is_held() || map.clones_of(id, None).next().is_some();
        if volume.allows(Operation::Trash) && (is_recoverable || is_needed) {
            let at = crate::unix_now();
            self.propose(ServiceCommand::Trash { volume: id, at }.into())
                .await?;
            let map = self.map_of(&Scope::of([id]).and_clones()).await?;
            self.wait_for_withdrawals(&map, |volume| volume.id == id).await?;
            trash = map
                .volumes
                .get(&id)
                .and_then(|volume| TrashedVolume::of(&map, volume));
        } else {
            self.propose(Command::DeleteVolume { volume: id }).await?;
            self.wait_for_deletion(volume).await?;
        }
        Ok(DeletedVolume {
            volume: name.to_owned(),
            trash,
        })
    }

    /// Refuses a deletion that takes more than the volume's contents, and names all that it would take.
    async fn check_deletion_is_plain(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        is_recoverable: bool,
    ) -> Result<()> {
        let name = &volume.name;
        let snapshots = volume.services.snapshots.values();
        let mut obstacles = Vec::new();
        // A share's own host is its server, which gives the volume up.
        if !volume.allowed_hosts.is_empty() && volume.share().is_none() {
            obstacles.push(format!(
                "is in use by {}",
                users(self, map, volume).await.join(", ")
            ));
        }
        let readers = BTreeSet::from_iter(snapshots.clone().flat_map(|snapshot| &snapshot.allowed_hosts));
        if !readers.is_empty() {
            let readers = Vec::from_iter(readers.into_iter().map(Nqn::to_string));
            obstacles.push(format!(
                "has a snapshot that is in use by {}",
                format_names(&readers)
            ));
        }
        let mut effects = Vec::from_iter((!obstacles.is_empty()).then_some(CUTS_HOSTS));
        let lost = snapshots.filter(|snapshot| !is_recoverable && !snapshot.purpose().is_internal());
        let lost = Vec::from_iter(lost.map(|snapshot| &snapshot.name));
        if !lost.is_empty() {
            obstacles.push(format!(
                "has {} ({})",
                format_count(lost.len(), "snapshot"),
                format_names(&lost)
            ));
        }
        if obstacles.is_empty() {
            return Ok(());
        }
        effects.extend(volume.allows(Operation::Lead).then_some("stop its replication"));
        effects.push(match (is_recoverable, lost.is_empty()) {
            (true, _) => "move the volume to the trash",
            (false, true) => "destroy the volume for good",
            (false, false) => "destroy the volume and those snapshots for good",
        });
        let first_step = if effects.contains(&CUTS_HOSTS) {
            message!("run `weft volume detach` first")
        } else {
            message!("see `weft snapshot list {name}`")
        };
        Err(
            Error::refused(format!("volume {name} {}", obstacles.join(", and ")))
                .because(Reason::InUse {
                    noun: "volume".into(),
                    name: name.clone(),
                })
                .with_hint(message!(
                    "{first_step}, or delete it with --force to {}",
                    effects.join(" and ")
                )),
        )
    }

    /// Deletes a volume that holds nothing of value, for example after a failed import. Bypasses the trash.
    pub async fn discard_volume(&self, name: &str) -> Result<()> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        self.propose(Command::DeleteVolume { volume: volume.id }).await?;
        self.wait_for_deletion(volume).await
    }

    pub(crate) async fn wait_for_deletion(&self, volume: &Volume) -> Result<()> {
        let (deleted, _) = self
            .wait_until(Some(&Scope::of([volume.id])), |map| {
                !map.volumes.contains_key(&volume.id)
            })
            .await?;
        if !deleted {
            return Err(Error::refused(format!(
                "the deletion of volume {} did not finish within {} s and is still in progress",
                volume.name,
                self.timeout.as_secs()
            ))
            .because(Reason::InProgress));
        }
        Ok(())
    }
}

impl VolumeState {
    pub(crate) fn of(map: &ClusterMap, volume: &Volume, owners: &Owners, health: &ClusterHealth) -> Self {
        let status = health.volumes.get(&volume.id).copied().unwrap_or_default();
        match volume.phase {
            Phase::Unowned => Self::Unowned,
            Phase::Recovering { .. } if map.shutdown.is_some() => Self::Closed,
            Phase::Recovering { .. } => Self::Recovering,
            Phase::Serving { .. } if status.is_locked => Self::Locked,
            Phase::Serving { .. } if status.lacks_filter => Self::WaitingForFilter,
            Phase::Serving { .. } if status.lacks_base => Self::WaitingForBase,
            Phase::Serving { .. } if !owners.is_readable(volume, health) => Self::WaitingForDrives,
            Phase::Serving { .. } if volume.services.writer().is_some() => Self::Unfinished,
            Phase::Serving { .. } if volume.kind() == Kind::Replica => Self::Replica,
            Phase::Serving { .. } => Self::Serving,
            Phase::Deleting { .. } => Self::Deleting,
        }
    }
}

impl VolumeDetails {
    /// As [`VolumeRecord::is_provisioned`](crate::VolumeRecord::is_provisioned).
    #[must_use]
    pub fn is_provisioned(&self) -> bool {
        self.volume.allows(Operation::Provision)
    }

    pub(crate) fn new(map: &ClusterMap, volume: &Volume, owners: &Owners, health: &ClusterHealth) -> Self {
        let info = VolumeInfo::new(map, volume, owners, health);
        let status = health.volumes.get(&volume.id);
        Self {
            volume: volume.clone(),
            state: info.state,
            health: info.health,
            failures_to_spare: info.failures_to_spare,
            stored_bytes: info.stored_bytes,
            pinned_to: info.pinned_to.clone(),
            reencode_bytes: status.map_or(0, |status| status.recovery.progress.reencode_bytes),
            live_bytes: owners.report(volume).live_bytes,
            allocated_bytes: info.allocated_bytes,
            owner: info.owner.clone(),
            has_host_with_secret: volume
                .allowed_hosts
                .iter()
                .any(|host| map.host_kind(host) == HostKind::Network && map.has_secrets(host)),
            connect: connect_lines(map, volume),
            salvage: Salvaged {
                loss: volume.salvage.loss.clone(),
            },
            info,
        }
    }
}

pub(crate) fn volume_named<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Volume> {
    map.volume_named(name).ok_or_else(|| {
        let mut deletions = map
            .volumes
            .values()
            .filter(|volume| volume.services.kind() == Kind::Trashed);
        let is_trashed = deletions.any(|volume| {
            volume
                .services
                .deletion()
                .is_some_and(|trashed| trashed.name == name)
        });
        let unfinished = map.existing_volumes().find(|volume| {
            let filling = volume.services.filling.as_ref();
            filling.is_some_and(|filling| filling.name == name)
        });
        Error::missing("volume", name).with_hint(if let Some(unfinished) = unfinished {
            let other = &unfinished.name;
            message!("its import or restore has not finished; see `weft volume show {other}`")
        } else if is_trashed {
            message!("it is in the trash; `weft trash restore {name}` brings it back")
        } else {
            message!("see `weft volume list`")
        })
    })
}

/// Describes the users of a volume that has allowed hosts: hosts by NQN, guests by node and socket.
async fn users(client: &Client, map: &ClusterMap, volume: &Volume) -> Vec<String> {
    let is_guest = |host: &&Nqn| map.host_kind(host) == HostKind::Guest;
    let (guests, hosts): (Vec<_>, Vec<_>) = volume.allowed_hosts.iter().partition(is_guest);
    let mut users = Vec::from_iter(hosts.iter().map(ToString::to_string));
    if !guests.is_empty() {
        for (node, socket) in guest::locate(client, map, &volume.name).await {
            users.push(match socket {
                Some(socket) => format!("a guest on {} at {socket}", node.name),
                None => format!("possibly a guest on {} (its agent is unreachable)", node.name),
            });
        }
    }
    if users.is_empty() {
        users.push("a guest that no node reports".to_owned());
    }
    users
}
