//! Waits until a host that has lost its access or a secret can change nothing any more ([`weft_state::withdrawal`]).

use weft_message::message;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::map::{Phase, Volume};
use weft_state::model::Operation;

use crate::{Client, Error, Result, view};

/// Whether no engine can run, because the owner has died before it served or its agent has started again. The next owner starts
/// from a later map. A volume stays like that during a shutdown.
fn is_closed(map: &ClusterMap, volume: &Volume) -> bool {
    match volume.phase {
        Phase::Recovering { owner, recover: None } => !map.is_live(owner.incarnation),
        Phase::Serving { owner } => map
            .nodes
            .get(&owner.node)
            .is_some_and(|node| node.incarnation > Some(owner.incarnation)),
        Phase::Recovering { .. } | Phase::Unowned | Phase::Deleting { .. } => false,
    }
}

impl Client {
    /// Waits until the hosts that were detached from a volume cannot change it. An earlier call may have ended before that.
    pub async fn confirm_detachments(&self, name: &str) -> Result<()> {
        let map = self.map_with(name).await?;
        self.wait_for_withdrawals(&map, |volume| volume.name == name)
            .await
    }

    /// Waits for the owners to confirm the withdrawals that `map` has for the `chosen` volumes.
    ///
    /// # Errors
    /// `Refused` at the timeout.
    pub async fn wait_for_withdrawals(
        &self,
        map: &ClusterMap,
        chosen: impl Fn(&Volume) -> bool,
    ) -> Result<()> {
        let volumes = map.volumes.values().filter(|volume| chosen(volume));
        let pending =
            Vec::from_iter(volumes.filter_map(|volume| Some((volume.id, volume.withdrawal?.requested))));
        let unconfirmed = |map: &ClusterMap| {
            pending.iter().find_map(|(id, version)| {
                let volume = map
                    .volumes
                    .get(id)
                    .filter(|volume| volume.allows(Operation::Maintain))?;
                (!volume.has_withdrawn(*version) && !is_closed(map, volume)).then(|| volume.clone())
            })
        };
        if pending.is_empty() {
            return Ok(());
        }
        let (_, map) = self
            .wait_until(Some(&Scope::of(pending.iter().map(|(id, _)| *id))), |map| {
                unconfirmed(map).is_none()
            })
            .await?;
        let Some(volume) = unconfirmed(&map) else {
            return Ok(());
        };
        let owner = volume
            .phase
            .owner()
            .map(|owner| view::node_name(&map, owner.node));
        let message = format!(
            "a host has lost its access to volume {} or a secret, but may still be writing: the owner {} has not confirmed \
             the change",
            volume.name,
            owner.unwrap_or_default()
        );
        Err(Error::refused(message).with_hint(message!(
            "`weft health` says why the volume is not served; then repeat the command"
        )))
    }
}
