//! Marking drives out, which starts their rebuild without the usual delay, and in again.

use schemars::JsonSchema;
use serde::Serialize;
use weft_state::healing::HealCommand;
use weft_state::map::{Drive, DriveHome, DriveState, Origin};
use weft_state::{ClusterMap, Command, Feature};

use crate::drain::Resolved;
use crate::{Client, Result, Target, view};

/// A drive or node that was marked out or in, or whose drain was started or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct Marked {
    /// The node's name, if the target was a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Names of the drives.
    pub drives: Vec<String>,
    /// Names of those that are not in service.
    pub drives_down: Vec<String>,
    /// Whether the operation changed anything.
    pub changed: bool,
    /// The protection or retention that volumes have lost beyond what the change asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// What must be added before the data of drives that were marked out can be rebuilt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
}

impl Marked {
    pub(crate) fn new(map: &ClusterMap, found: &Resolved<'_>, changed: bool) -> Self {
        let down = found.drives.iter().filter(|drive| !map.in_service(drive));
        Self {
            node: found.node.map(|node| node.name.clone()),
            drives: found.drives.iter().map(|drive| drive.name.clone()).collect(),
            drives_down: down.map(|drive| drive.name.clone()).collect(),
            changed,
            warnings: Vec::new(),
            blocked: None,
        }
    }
}

impl Client {
    /// Marks drives out: their data is rebuilt on other drives now, and they get no new data until they are marked in.
    ///
    /// Below level 2, drives that are not in service are marked failed instead. Upgraded owners rebuild those too, so
    /// a dead node can be removed, which the upgrade needs in order to finish.
    ///
    /// # Errors
    /// `Refused` below level 2 if a drive is in service.
    pub async fn mark_out(&self, target: Target<'_>) -> Result<Marked> {
        let map = self.observed_map().await?;
        let found = target.resolve(&map)?;
        let commands = if !map.supports(Feature::SelfHealing)
            && !found.drives.iter().any(|drive| map.in_service(drive))
        {
            found
                .drives
                .iter()
                .map(|drive| set_state(drive, DriveState::Failed))
                .collect()
        } else {
            vec![set_out(&found, true)]
        };
        Ok(Marked {
            blocked: map.missing_spare(&found.drives),
            ..Marked::new(&map, &found, self.propose_all(commands).await?)
        })
    }

    /// Undoes [`Client::mark_out`] and cancels a drain.
    ///
    /// # Errors
    /// `Refused` for a drive whose node is being drained.
    pub async fn mark_in(&self, target: Target<'_>) -> Result<Marked> {
        let map = self.map().await?;
        let found = target.resolve(&map)?;
        let commands = if !map.supports(Feature::SelfHealing) {
            let undo = |drive: &&Drive| {
                let state = match drive.home {
                    _ if drive.state != DriveState::Failed => return None,
                    // A running agent knows best which of its drives have failed.
                    DriveHome::Node(node) if map.nodes.get(&node).is_some_and(view::node_is_up) => {
                        return None;
                    }
                    DriveHome::Node(_) => DriveState::Offline,
                    DriveHome::ThirdParty { .. } => DriveState::Online,
                };
                Some(set_state(drive, state))
            };
            found.drives.iter().filter_map(undo).collect()
        } else {
            vec![found.set_draining(&map, false)?, set_out(&found, false)]
        };
        Ok(Marked::new(&map, &found, self.propose_all(commands).await?))
    }
}

fn set_out(found: &Resolved<'_>, out: bool) -> Command {
    Command::Heal(HealCommand::SetOut {
        drives: found.drive_ids(),
        out,
        by: Origin::Operator,
    })
}

fn set_state(drive: &Drive, state: DriveState) -> Command {
    let drive = drive.id;
    Command::SetDriveState { drive, state }
}
