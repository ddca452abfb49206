//! Draining: moving everything off a drive or node that still works, so that it can be removed.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use weft_health::{ClusterHealth, Code};
use weft_message::message;
use weft_metadata::Status;
use weft_proto::id::DriveId;
use weft_state::healing::HealCommand;
use weft_state::map::{Drive, DriveHome, Node, Origin};
use weft_state::{ClusterMap, Command};

use crate::drive::drive_named;
use crate::node::node_named;
use crate::{Client, Error, Marked, Result, quorum, rebuild, share, view};

/// A drive, or a node with all its drives, by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// One drive.
    Drive(&'a str),
    /// A node and its drives.
    Node(&'a str),
}

impl fmt::Display for Target<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.noun(), self.name())
    }
}

impl<'a> Target<'a> {
    /// Returns `drive` or `node`.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            Self::Drive(_) => "drive",
            Self::Node(_) => "node",
        }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(self) -> &'a str {
        let (Self::Drive(name) | Self::Node(name)) = self;
        name
    }

    pub(crate) fn resolve(self, map: &ClusterMap) -> Result<Resolved<'_>> {
        Ok(match self {
            Self::Drive(name) => Resolved {
                node: None,
                drives: vec![drive_named(map, name)?],
            },
            Self::Node(name) => {
                let node = node_named(map, name)?;
                let drives = view::drives(map).filter(|drive| drive.home == DriveHome::Node(node.id));
                Resolved {
                    node: Some(node),
                    drives: drives.collect(),
                }
            }
        })
    }
}

/// The entries of a [`Target`] in the map.
pub(crate) struct Resolved<'a> {
    pub(crate) node: Option<&'a Node>,
    pub(crate) drives: Vec<&'a Drive>,
}

impl Resolved<'_> {
    pub(crate) fn drive_ids(&self) -> BTreeSet<DriveId> {
        self.drives.iter().map(|drive| drive.id).collect()
    }

    /// Returns the command that starts or cancels the drain.
    pub(crate) fn set_draining(&self, map: &ClusterMap, draining: bool) -> Result<Command> {
        if let Some(node) = self.node {
            let node = node.id;
            return Ok(Command::Heal(HealCommand::SetNodeDraining { node, draining }));
        }
        for drive in &self.drives {
            if let DriveHome::Node(node) = drive.home
                && let Some(node) = map.nodes.get(&node).filter(|node| node.draining && !draining)
            {
                let message = format!(
                    "drive {} is being drained with its node {}",
                    drive.name, node.name
                );
                return Err(Error::refused(message).with_hint(message!("run `weft node in {}`", node.name)));
            }
        }
        Ok(Command::Heal(HealCommand::SetDraining {
            drives: self.drive_ids(),
            draining,
            by: Origin::Operator,
        }))
    }
}

/// What keeps a drive or node that is being drained from being removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DrainProgress {
    /// Whether it can be removed now.
    pub done: bool,
    /// Size of the chunks that are still on its drives.
    pub remaining_bytes: u64,
    /// Names of the volumes that the node still owns.
    pub volumes: Vec<String>,
    /// Why the drain cannot finish at the moment.
    pub blocked: Option<String>,
}

impl Client {
    /// Starts a drain. The data of drives that are not in service is rebuilt from the other drives.
    ///
    /// # Errors
    /// `Refused` if a volume would have too few failure domains or the data would not fit, and without [consent](Client::allowing_less_protection) if a volume would survive fewer failures.
    pub async fn drain(&self, target: Target<'_>) -> Result<Marked> {
        self.set_draining(target, true).await
    }

    /// Cancels a drain. Data that has moved stays where it is.
    ///
    /// # Errors
    /// `Refused` for a drive whose node is being drained.
    pub async fn cancel_drain(&self, target: Target<'_>) -> Result<Marked> {
        self.set_draining(target, false).await
    }

    async fn set_draining(&self, target: Target<'_>, draining: bool) -> Result<Marked> {
        let map = self.map().await?;
        let found = target.resolve(&map)?;
        if draining && found.node.is_some() && map.nodes.len() == 1 {
            return Err(
                Error::refused(format!("{target} is the cluster's last node")).with_hint("add another first")
            );
        }
        let mut command = found.set_draining(&map, draining)?;
        let lowered = map.lowered_by([&command]);
        if self.allows_less_protection {
            command = command.with_consent(&map);
        }
        let changed = self.propose_all(vec![command]).await?;
        Ok(Marked {
            warnings: lowered.iter().map(ToString::to_string).collect(),
            ..Marked::new(&map, &found, changed)
        })
    }

    /// Returns how far a drain is.
    ///
    /// # Errors
    /// `Refused` if the target is not being drained, because the drain was cancelled or never started.
    pub async fn drain_progress(&self, target: Target<'_>) -> Result<DrainProgress> {
        let map = self.map().await?;
        let found = target.resolve(&map)?;
        if !found.drives.iter().all(|drive| drive.is_leaving())
            || found.node.is_some_and(|node| !node.draining)
        {
            let hint = message!(
                "start again with `weft {} drain {}`",
                target.noun(),
                target.name()
            );
            return Err(Error::refused(format!("{target} is no longer being drained")).with_hint(hint));
        }
        let mut progress = DrainProgress::new(&map, &self.voter_status().await?, &found);
        if !progress.done && progress.blocked.is_none() {
            let health = self.assessment().await?;
            progress.blocked = rebuild::blocked(&map, &health, |volume, status| {
                let left = status.recovery.progress;
                left.drain_bytes + left.rebuild_bytes > 0
                    || status.stored_bytes.is_none()
                    || progress.volumes.contains(&volume.name)
            })
            .or_else(|| progress.missing_key(&map, &health))
            .or_else(|| progress.missing_filter(&map));
        }
        Ok(progress)
    }
}

impl DrainProgress {
    /// Explains why a volume stays whose filters no other node has.
    fn missing_filter(&self, map: &ClusterMap) -> Option<String> {
        let others = || {
            map.nodes
                .values()
                .filter(|node| view::node_is_up(node) && !node.draining && !node.witness)
        };
        let mut owned = map
            .volumes
            .values()
            .filter(|volume| self.volumes.contains(&volume.name));
        let volume = owned.find(|volume| {
            !volume.services.filters.is_empty() && others().all(|node| node.missing_filter(volume).is_some())
        })?;
        Some(format!(
            "volume {} needs a new owner that has its filters; see `weft filter list`",
            volume.name
        ))
    }

    /// Explains why an encrypted volume may stay: it moves only to a node that has its key.
    fn missing_key(&self, map: &ClusterMap, health: &ClusterHealth) -> Option<String> {
        let mut owned = map
            .volumes
            .values()
            .filter(|volume| self.volumes.contains(&volume.name));
        let volume = owned.find(|volume| {
            let is_unlocked = health
                .volumes
                .get(&volume.id)
                .is_some_and(|status| !status.is_locked);
            volume.services.is_encrypted() && is_unlocked
        })?;
        let check = health
            .checks
            .iter()
            .find(|check| check.code == Code::KeyMissing.label())?;
        Some(format!(
            "volume {} needs a new owner that has its key; {}; {}",
            volume.name, check.message, check.action
        ))
    }

    pub(crate) fn new(map: &ClusterMap, status: &Status, found: &Resolved<'_>) -> Self {
        let (mut remaining_mib, mut obstacle) = (0, None);
        for drive in &found.drives {
            let Some(usage) = status.drives.get(&drive.id) else {
                continue;
            };
            remaining_mib += usage.allocated_mib - usage.quarantined_mib;
            // The rule by which the cluster refuses the removal.
            let is_external = matches!(drive.home, DriveHome::External { .. });
            if is_external && drive.out.is_none() && usage.quarantined_mib > 0 {
                obstacle = Some(format!(
                    "external drive {0} holds no data, but chunks in quarantine; run `weft drive out {0}`",
                    drive.name
                ));
            }
        }
        let mut volumes = Vec::new();
        if let Some(node) = found.node {
            let owned = map.volumes.values();
            let owned =
                owned.filter(|volume| volume.phase.owner().is_some_and(|owner| owner.node == node.id));
            volumes.extend(owned.map(|volume| volume.name.clone()));
            let vote = quorum::check_removal(map, status, node.id).err();
            obstacle = vote.map(|error| format!("waiting for its vote to pass on: {}", error.message()));
            if let Some(share) = share::served_by(map, node) {
                obstacle = Some(format!(
                    "waiting for another node to take share {share}, which needs a standby and room in its pool"
                ));
            }
        }
        let is_empty = remaining_mib == 0 && volumes.is_empty();
        Self {
            done: is_empty && obstacle.is_none(),
            remaining_bytes: remaining_mib << 20,
            volumes,
            blocked: obstacle.filter(|_| is_empty),
        }
    }
}
