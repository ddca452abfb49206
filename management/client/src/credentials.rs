//! Credentials and join tokens.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_proto::id::VolumeId;
use weft_security::{Credential, JoinToken, Key, fingerprint};
use weft_state::Scope;
use weft_state::labels::Selector;
use weft_state::security::{Grant, Holder, Role, SecurityCommand, TrustList};
use weft_state::{ClusterMap, Command};

use crate::snapshot::scope_of;
use crate::volume::volume_named;
use crate::{Client, Error, Result, validate, view};

/// The role of a new credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleSpec {
    /// May do everything.
    Administrator,
    /// May read the cluster's state.
    ReadOnly,
    /// May manage the volumes of the pools with these names.
    VolumeOperator(Vec<String>),
    /// May take and read the points of these volumes, as a second site does, and nothing else.
    Replication(ReplicatedVolumes),
}

/// The volumes that a second site may replicate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedVolumes {
    /// The names of volumes.
    pub names: Vec<String>,
    /// The labels of further volumes, present and future.
    pub selector: Option<Selector>,
}

impl ReplicatedVolumes {
    /// Whether there is neither a name nor a selector.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A registered credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CredentialInfo {
    /// The credential's name. The event history records the holder's changes under this name.
    pub name: String,
    /// `administrator`, `read-only`, `volume-operator` or `replication`.
    pub role: &'static str,
    /// The pools of a volume operator.
    pub pools: Vec<String>,
    /// The volumes that a second site may replicate.
    pub volumes: Vec<String>,
    /// The labels of further such volumes.
    pub selector: Option<String>,
    /// When the credential's latest certificate expires, in seconds since 1970.
    pub expires_at: Option<u64>,
    /// Whether the credential is renewed while it is in use.
    pub renews: bool,
    /// The number of the certificate authority that signed the credential.
    pub authority: Option<u32>,
    /// The fingerprint of the credential's public key.
    pub fingerprint: String,
}

/// A join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct TokenInfo {
    /// The token's ID.
    pub id: String,
    /// When the token expires, in seconds since 1970.
    pub expires_at: u64,
    /// The node that has joined with the token.
    pub used_by: Option<String>,
}

impl CredentialInfo {
    fn new(map: &ClusterMap, name: &str, grant: &Grant) -> Self {
        let certificate = grant.holder.certificate.as_ref();
        Self {
            name: name.to_owned(),
            role: grant.role_label(),
            volumes: grant
                .replicated
                .iter()
                .filter_map(|id| Some(map.volumes.get(id)?.name.clone()))
                .collect(),
            selector: grant.selector.as_ref().map(Selector::to_string),
            pools: match &grant.role {
                Role::VolumeOperator(pools) => pools.iter().map(|pool| view::pool_name(map, *pool)).collect(),
                _ => Vec::new(),
            },
            expires_at: certificate.map(|certificate| certificate.expires_at),
            renews: grant.renews,
            authority: certificate.map(|certificate| certificate.authority),
            fingerprint: fingerprint(&grant.holder.key.0),
        }
    }
}

fn replicated_volumes(map: &ClusterMap, volumes: &ReplicatedVolumes) -> Result<BTreeSet<VolumeId>> {
    if volumes.is_empty() {
        return Err(Error::invalid(
            "a credential for replication needs a volume or a selector",
        ));
    }
    volumes
        .names
        .iter()
        .map(|name| Ok(volume_named(map, name)?.id))
        .collect()
}

impl Client {
    /// Reads the map of `scope`, or the whole map. Fails unless the cluster is secure, or is being made secure.
    pub(crate) async fn secure_map(&self, scope: Option<&Scope>) -> Result<ClusterMap> {
        let map = self.read_map(scope).await?;
        match map.security.is_open() {
            true => Err(Error::refused("the cluster is open, and has no credentials")
                .with_hint(message!("run `weft security enable`"))),
            false => Ok(map),
        }
    }

    /// Returns the map without volumes, and the trust list if the cluster is secure. An adapter checks its callers with
    /// both.
    pub async fn map_and_trust(&self) -> Result<(ClusterMap, Option<TrustList>)> {
        let map = self.map_without_volumes().await?;
        if map.security.is_open() {
            return Ok((map, None));
        }
        Ok((map, Some(self.explain(self.metadata.trust_list().await).await?)))
    }

    /// Returns the trust list, and a map with the volumes that its credentials name.
    pub(crate) async fn trust_list(&self) -> Result<(ClusterMap, TrustList)> {
        let mut map = self.secure_map(Some(&Scope::default())).await?;
        let trust = self.explain(self.metadata.trust_list().await).await?;
        let named = Scope::of(
            trust
                .credentials
                .values()
                .flat_map(|grant| &grant.replicated)
                .copied(),
        );
        if !named.ids.is_empty() {
            map = self.map_of(&named).await?;
        }
        Ok((map, trust))
    }

    /// Creates a credential. The private key is generated locally and never sent. With `renews`, the holder can renew the
    /// credential for another `lifetime`.
    ///
    /// # Errors
    /// `Invalid` for a malformed name. `Refused` if the name is taken, or the cluster is open.
    pub async fn create_credential(
        &self,
        name: &str,
        role: &RoleSpec,
        lifetime: Duration,
        renews: bool,
    ) -> Result<(CredentialInfo, Credential)> {
        validate::name("credential name", name)?;
        let scope = match role {
            RoleSpec::Replication(volumes) => scope_of(&volumes.names),
            _ => Scope::default(),
        };
        let (map, key) = (self.secure_map(Some(&scope)).await?, Key::generate());
        let pool = |name: &String| {
            let names = map.pools.values().map(|pool| &pool.name);
            map.pool_named(name)
                .map(|pool| pool.id)
                .ok_or_else(|| Error::not_found("pool", name, names))
        };
        let grant = Grant {
            holder: Holder {
                key: key.public(),
                certificate: None,
            },
            role: match role {
                RoleSpec::Administrator => Role::Administrator,
                RoleSpec::ReadOnly => Role::ReadOnly,
                RoleSpec::VolumeOperator(pools) => {
                    Role::VolumeOperator(pools.iter().map(pool).collect::<Result<_>>()?)
                }
                RoleSpec::Replication(_) => Role::VolumeOperator(BTreeSet::new()),
            },
            replicated: match role {
                RoleSpec::Replication(volumes) => replicated_volumes(&map, volumes)?,
                _ => BTreeSet::new(),
            },
            selector: match role {
                RoleSpec::Replication(volumes) => volumes.selector.clone(),
                _ => None,
            },
            lifetime_seconds: lifetime.as_secs(),
            renews,
        };
        let trust = self
            .explain(self.metadata.add_credential(name, grant.clone()).await)
            .await?;
        let info = CredentialInfo::new(&map, name, trust.credentials.get(name).unwrap_or(&grant));
        let mut credential = Credential::from_trust_list(&key, &trust)?;
        credential.addresses = Some(self.secure_addresses(&map));
        Ok((info, credential))
    }

    /// Lists the credentials by name.
    pub async fn credentials(&self) -> Result<Vec<CredentialInfo>> {
        let (map, trust) = self.trust_list().await?;
        let info = |(name, grant): (&String, _)| CredentialInfo::new(&map, name, grant);
        Ok(trust.credentials.iter().map(info).collect())
    }

    /// Replaces the volumes that a second site may replicate with its credential.
    ///
    /// # Errors
    /// `Refused` if the credential has another role.
    pub async fn set_credential_volumes(
        &self,
        name: &str,
        volumes: &ReplicatedVolumes,
    ) -> Result<CredentialInfo> {
        let (_, trust) = self.trust_list().await?;
        let map = self.map_of(&scope_of(&volumes.names)).await?;
        let grant = trust.credentials.get(name);
        let mut grant = grant
            .cloned()
            .ok_or_else(|| Error::not_found("credential", name, trust.credentials.keys()))?;
        grant.replicated = replicated_volumes(&map, volumes)?;
        grant.selector.clone_from(&volumes.selector);
        let set = SecurityCommand::SetReplicated {
            name: name.to_owned(),
            volumes: grant.replicated.clone(),
            selector: grant.selector.clone(),
        };
        self.propose(Command::Security(set)).await?;
        Ok(CredentialInfo::new(&map, name, &grant))
    }

    /// Revokes a credential. The connections that use the credential are closed.
    ///
    /// # Errors
    /// `Refused` for the last administrator.
    pub async fn revoke_credential(&self, name: &str) -> Result<CredentialInfo> {
        let (map, trust) = self.trust_list().await?;
        let grant = trust.credentials.get(name);
        let grant = grant.ok_or_else(|| Error::not_found("credential", name, trust.credentials.keys()))?;
        let revoke = SecurityCommand::RevokeCredential {
            name: name.to_owned(),
        };
        self.propose(Command::Security(revoke)).await?;
        Ok(CredentialInfo::new(&map, name, grant))
    }

    /// Creates a token with which one node can join within `lifetime`. The secret is generated locally and never sent.
    pub async fn create_token(&self, lifetime: Duration) -> Result<(TokenInfo, JoinToken)> {
        let (_, trust) = self.trust_list().await?;
        let token = JoinToken::generate(trust.authority().map_or(&[], |authority| &authority.certificate));
        let added = self
            .metadata
            .add_token(token.id(), token.public_key(), lifetime.as_secs())
            .await;
        let registered = self.explain(added).await?.tokens.remove(&token.id());
        let info = TokenInfo {
            id: token.id(),
            expires_at: registered.map_or(0, |registered| registered.expires_at),
            used_by: None,
        };
        Ok((info, token))
    }

    /// Lists the join tokens that have not expired.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>> {
        let (map, trust) = self.trust_list().await?;
        let now = self.cluster_time().await?;
        let valid = trust
            .tokens
            .into_iter()
            .filter(|(_, token)| now < token.expires_at);
        let info = valid.map(|(id, token)| TokenInfo {
            id,
            expires_at: token.expires_at,
            used_by: token.used_by.map(|node| view::node_name(&map, node)),
        });
        Ok(info.collect())
    }

    /// Revokes a join token.
    pub async fn revoke_token(&self, id: &str) -> Result<TokenInfo> {
        let tokens = self.tokens().await?;
        let token = tokens.iter().find(|token| token.id == id);
        let token =
            token.ok_or_else(|| Error::not_found("token", id, tokens.iter().map(|token| &token.id)))?;
        let remove = SecurityCommand::RemoveTokens([id.to_owned()].into());
        self.propose(Command::Security(remove)).await?;
        Ok(token.clone())
    }
}
