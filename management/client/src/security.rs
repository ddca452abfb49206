//! Making a cluster secure, and its authority.

use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_security::files::certificate_pem;
use weft_security::{Credential, Key, fingerprint};
use weft_state::Scope;
use weft_state::hosts::HostCommand;
use weft_state::security::{Phase, SecurityCommand, TrustList, check_lifetime};
use weft_state::{ClusterMap, Command, Feature};

use crate::{Client, Error, Result, validate, view};

/// The default name of a cluster's first administrator.
pub const FIRST_ADMINISTRATOR: &str = "admin";

/// How secure a cluster is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SecurityStatus {
    /// Whether certificates are required, or how far `weft security enable` is.
    pub phase: Phase,
    /// The number of the authority that signs.
    pub authority: Option<u32>,
    /// The fingerprint of its certificate.
    pub authority_fingerprint: Option<String>,
    /// The lifetime of nodes' certificates.
    pub node_lifetime_seconds: Option<u64>,
    /// The nodes, unless the cluster is open.
    pub nodes: Vec<NodeSecurity>,
    /// The number of the oldest authority whose certificate still lets a program verify the nodes.
    pub oldest_authority: Option<u32>,
    /// Whether hosts without a secret are refused.
    pub requires_host_secrets: bool,
    /// Whether other machines need a credential for the agents' metrics, unless an agent's `metrics_security` says otherwise.
    pub private_metrics: bool,
}

/// The security settings to change. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SecurityChange {
    /// The lifetime of nodes' certificates, which are then signed anew.
    pub node_lifetime: Option<Duration>,
    /// Whether hosts without a secret are refused.
    pub require_host_secrets: Option<bool>,
    /// Whether other machines need a credential for the agents' metrics.
    pub private_metrics: Option<bool>,
    /// Confirms that all programs have the certificate of the authority that signs now.
    pub programs_updated: bool,
}

/// The certificate of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeSecurity {
    /// The node's name.
    pub name: String,
    /// The fingerprint of its public key.
    pub fingerprint: Option<String>,
    /// When its certificate expires, in seconds since 1970.
    pub expires_at: Option<u64>,
    /// Why it has not confirmed the present phase.
    pub waiting_for: Option<String>,
}

impl Client {
    /// Returns how secure the cluster is.
    pub async fn security_status(&self) -> Result<SecurityStatus> {
        if self.map_without_volumes().await?.security.is_open() {
            return Ok(self
                .describe_security(&ClusterMap::default(), &TrustList::default())
                .await);
        }
        let (map, trust) = self.trust_list().await?;
        Ok(self.describe_security(&map, &trust).await)
    }

    async fn describe_security(&self, map: &ClusterMap, trust: &TrustList) -> SecurityStatus {
        let nodes = map.nodes.values().map(async |node| {
            let holder = trust.nodes.get(&node.id);
            let waiting_for = match trust.phase == Phase::Required || trust.confirmed.contains(&node.id) {
                true => None,
                false => Some(match self.inspect(&node.control_address).await {
                    Ok(agent) => agent.security_obstacle().unwrap_or("its next step").to_owned(),
                    Err(error) => error.message().to_string(),
                }),
            };
            NodeSecurity {
                name: node.name.clone(),
                fingerprint: holder.map(|holder| fingerprint(&holder.key.0)),
                expires_at: holder.and_then(|holder| Some(holder.certificate.as_ref()?.expires_at)),
                waiting_for,
            }
        });
        let authority = trust.authority();
        SecurityStatus {
            phase: trust.phase,
            authority: authority.map(|authority| authority.number),
            authority_fingerprint: authority.map(|authority| fingerprint(&authority.certificate)),
            node_lifetime_seconds: authority.map(|_| trust.node_lifetime_seconds),
            nodes: join_all(nodes).await,
            oldest_authority: trust.authorities.first().map(|oldest| oldest.number),
            requires_host_secrets: map.requires_host_secrets,
            private_metrics: trust.has_private_metrics,
        }
    }

    /// Begins to make an open cluster secure, and returns the credential of its only administrator. The agents do the
    /// rest by themselves. Returns `None` if it has begun before and this client has a credential.
    ///
    /// # Errors
    /// `Refused` if a node is down.
    pub async fn enable_security(&self, administrator: &str) -> Result<Option<Credential>> {
        validate::name("administrator's name", administrator)?;
        let map = self.map_without_volumes().await?;
        if !map.security.is_open() && self.identity().presented().is_some() {
            return Ok(None);
        }
        if let Some(down) = map.nodes.values().find(|node| !view::node_is_up(node)) {
            let message = format!("node {} is down, and every node needs a certificate", down.name);
            return Err(Error::refused(message).with_hint("start its agent, or remove the node"));
        }
        let key = Key::generate();
        let trust = self
            .explain(self.metadata.enable_security(administrator, key.public()).await)
            .await?;
        let mut credential = Credential::from_trust_list(&key, &trust)?;
        // No node requires TLS yet.
        credential.addresses = Some(Default::default());
        Ok(Some(credential))
    }

    /// Replaces the certificate authority. Nodes get new certificates at once, and credentials when they are next used.
    ///
    /// # Errors
    /// `Refused` if a node, a credential or a program may still depend on the oldest authority that is kept.
    pub async fn rotate_authority(&self) -> Result<SecurityStatus> {
        let (map, trust) = self.trust_list().await?;
        let current = trust.authority().map_or(0, |authority| authority.number);
        let trust = self
            .explain(self.metadata.rotate_authority(current).await)
            .await?;
        Ok(self.describe_security(&map, &trust).await)
    }

    /// Changes security settings. If one is refused, none is changed.
    ///
    /// # Errors
    /// `Refused` if secrets are to be required while an attached host has none.
    pub async fn change_security(&self, change: SecurityChange) -> Result<SecurityStatus> {
        let map = self.secure_map(Some(&Scope::default())).await?;
        // Only the first can be refused once the others have passed these checks.
        let mut commands = Vec::from_iter(
            change
                .require_host_secrets
                .map(|on| HostCommand::RequireSecrets(on).into()),
        );
        if let Some(seconds) = change.node_lifetime.map(|lifetime| lifetime.as_secs()) {
            check_lifetime(seconds)?;
            commands.push(Command::Security(SecurityCommand::SetNodeLifetime(seconds)));
        }
        if let Some(is_private) = change.private_metrics {
            map.require(Feature::PrivateMetrics)?;
            commands.push(Command::Security(SecurityCommand::SetPrivateMetrics(is_private)));
        }
        if change.programs_updated {
            commands.push(Command::Security(SecurityCommand::ConfirmPrograms));
        }
        for command in commands {
            self.propose(command).await?;
        }
        self.security_status().await
    }

    /// Returns the certificate of the authority that signs, as PEM text.
    pub async fn authority_certificate(&self) -> Result<String> {
        let (_, trust) = self.trust_list().await?;
        Ok(trust
            .authority()
            .map(|authority| certificate_pem(&authority.certificate))
            .unwrap_or_default())
    }
}
