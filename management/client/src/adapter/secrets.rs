//! The secrets of an adapter's attachments in a secure cluster.
//!
//! The operator of a volume's pool stores and reads them.

use weft_auth::Hash;
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::hosts::HostCommand;
use weft_state::map::Volume;
use weft_state::secrets::{Holder, Kind, Kinds, SecretSet};

use crate::secrets::generate;
use crate::{Client, Error, ErrorKind, Result};

/// Returns the volume with this UUID, if `host` may use it.
fn attached<'a>(map: &'a ClusterMap, uuid: [u8; 16], host: &Nqn) -> Result<&'a Volume> {
    let mut volumes = map.existing_volumes();
    let found = volumes.find(|volume| volume.uuid == uuid && volume.allowed_hosts.contains(host));
    found.ok_or_else(|| {
        Error::new(
            ErrorKind::NotFound,
            "its volume was deleted, detached, or is not in this credential's pools",
        )
    })
}

impl Client {
    /// Returns the secrets of an adapter's attachment to the volume with this UUID.
    ///
    /// # Errors
    /// `NotFound` if `host` is not attached to that volume.
    pub async fn adapter_secrets(&self, uuid: [u8; 16], host: &Nqn) -> Result<SecretSet> {
        let map = self.map_of(&Scope::of_uuid(uuid).and_host(host)).await?;
        self.stored_secrets(&map, attached(&map, uuid, host)?, host).await
    }

    /// Returns [`Self::adapter_secrets`] and new ones for the kinds that it lacks, without storing any. With `tls`, that
    /// includes a TLS key.
    ///
    /// # Errors
    /// `Refused` in an open cluster.
    pub async fn draw_adapter_secrets(&self, uuid: [u8; 16], host: &Nqn, tls: bool) -> Result<SecretSet> {
        let map = self
            .secure_map(Some(&Scope::of_uuid(uuid).and_host(host)))
            .await?;
        self.complete_secrets(&map, attached(&map, uuid, host)?, host, tls)
            .await
    }

    /// Stores the result of [`Self::draw_adapter_secrets`]. Give it to the adapter first, since the agents ask for it from
    /// the next reconnect on.
    ///
    /// # Errors
    /// `Refused` if the attachment got other secrets meanwhile.
    pub async fn secure_adapter(&self, uuid: [u8; 16], host: &Nqn, secrets: SecretSet) -> Result<()> {
        let map = self.map_of(&Scope::of_uuid(uuid).and_host(host)).await?;
        let volume = attached(&map, uuid, host)?.id;
        let host = host.clone();
        self.propose(
            HostCommand::SecureAdapter {
                volume,
                host,
                secrets,
            }
            .into(),
        )
        .await
        .map(drop)
    }

    /// Allows `host`, and returns its secrets.
    pub(super) async fn allow_with_secrets(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
        tls: bool,
        shared: bool,
    ) -> Result<SecretSet> {
        let secrets = self.complete_secrets(map, volume, host, tls).await?;
        let command = HostCommand::AllowAdapter {
            volume: volume.id,
            host: host.clone(),
            secrets: secrets.clone(),
            shared: map.stated_sharing(Some(shared)),
        };
        self.propose(command.into()).await?;
        Ok(secrets)
    }

    async fn stored_secrets(&self, map: &ClusterMap, volume: &Volume, host: &Nqn) -> Result<SecretSet> {
        if !map.has_secrets(host) {
            return Ok(SecretSet::new());
        }
        let all = self.metadata.volume_secrets(volume.id).await;
        let held = self.explain(all).await?.remove(&Holder::Host(host.clone()));
        Ok(held.map(|held| held.current).unwrap_or_default())
    }

    async fn complete_secrets(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
        tls: bool,
    ) -> Result<SecretSet> {
        let mut secrets = self.stored_secrets(map, volume, host).await?;
        let mut kinds = Kinds::from([Kind::Host, Kind::Controller]);
        kinds.extend(tls.then_some(Kind::TlsPsk));
        let status = map.secrets.get(&Holder::Host(host.clone()));
        kinds.extend(status.iter().flat_map(|status| &status.lost));
        kinds.retain(|kind| !secrets.contains_key(kind));
        secrets.extend(kinds.into_iter().map(|kind| generate(kind, Hash::Sha256)));
        Ok(secrets)
    }
}
