//! Marking drives out, which starts their rebuild without the usual delay, and in again.

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::missing_spare;
use weft_state::healing::HealCommand;
use weft_state::map::Origin;
use weft_state::{ClusterMap, Command};

use crate::drain::Resolved;
use crate::{Client, Result, Target};

/// A drive or node that was marked out or in, or whose drain was started or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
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
    pub async fn mark_out(&self, target: Target<'_>) -> Result<Marked> {
        let map = self.map().await?;
        let found = target.resolve(&map)?;
        let commands = vec![set_out(&found, true)];
        Ok(Marked {
            blocked: missing_spare(&map, &found.drives).map(String::from),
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
        let commands = vec![found.set_draining(&map, false)?, set_out(&found, false)];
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
