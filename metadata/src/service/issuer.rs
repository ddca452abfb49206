//! The leader as certificate authority: it signs what the state has registered, and proposes the certificates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use weft_proto::id::NodeId;
use weft_security::{authority, unix_now};
use weft_state::events::{Actor, Stamp};
use weft_state::map::node_of;
use weft_state::security::{
    CREDENTIAL_LIFETIME_SECONDS, Certificate, Grant, Holder, PublicKey, Role, SecurityCommand, Subject,
    TrustList,
};
use weft_state::{Command, Refusal, Reply};

use super::membership::settled_voters;
use super::{RaftGroup, ServiceError};
use crate::raft::Proposal;
use crate::store::Shared;

/// How often a rescue tries to get its certificate, and the pause between two attempts. `weft credential rescue` waits 30 s.
const RESCUE_ATTEMPTS: u32 = 80;
const RESCUE_PAUSE: Duration = Duration::from_millis(250);

/// Signs certificates with the keys in this member's state. Cheap to clone.
///
/// It checks no rights: whoever holds it can read the member's files too.
#[derive(Clone, Debug)]
pub struct Issuer {
    pub(super) raft: RaftGroup,
    pub(super) shared: Arc<Shared>,
}

type Result<T> = std::result::Result<T, ServiceError>;

impl From<weft_security::Error> for ServiceError {
    fn from(error: weft_security::Error) -> Self {
        Self::Refused(Refusal::Invalid {
            field: "certificate".to_owned(),
            reason: error.to_string().into(),
        })
    }
}

impl Issuer {
    /// Returns the trust list as this member has applied it.
    #[must_use]
    pub fn trust_list(&self) -> TrustList {
        self.shared.read(|state| state.security.trust.clone())
    }

    /// Signs a certificate for this member's own node without a leader, which none can become while the voters'
    /// certificates are expired. Returns `None` if this member has no authority's key.
    #[must_use]
    pub fn sign_own(&self) -> Option<Certificate> {
        let (subject, now) = (Subject::Node(node_of(*self.raft.node_id())), unix_now());
        self.shared.read(|state| {
            let expires_at = now + state.security.trust.node_lifetime_seconds;
            Some(
                authority::sign(&state.security, &subject, now, expires_at)
                    .ok()?
                    .1,
            )
        })
    }

    /// Makes a cluster secure that has just been bootstrapped, and whose only node has `node_key`.
    pub fn secure_new_cluster(
        &self,
        node_key: PublicKey,
        administrator: (String, PublicKey),
    ) -> BoxFuture<'_, Result<TrustList>> {
        let first_node = Some((node_of(*self.raft.node_id()), node_key));
        self.enable(administrator, first_node, None).boxed()
    }

    /// Registers an administrator for somebody who has shown access to this member's data directory.
    pub fn rescue(&self, name: String, key: PublicKey) -> BoxFuture<'_, Result<TrustList>> {
        let actor = Actor {
            name: format!("a local user of node {}", node_of(*self.raft.node_id())),
            address: None,
        };
        let grant = Grant {
            holder: Holder {
                key,
                certificate: None,
            },
            role: Role::Administrator,
            lifetime_seconds: CREDENTIAL_LIFETIME_SECONDS,
            renews: true,
            replicated: Default::default(),
            selector: None,
        };
        async move {
            self.commit(SecurityCommand::AddCredential { name, grant }, Some(actor))
                .await?;
            // The name is taken now, so the operator cannot repeat the command. A busy leader refuses writes while its
            // lease has lapsed, and a new leader signs by itself.
            for _ in 1..RESCUE_ATTEMPTS {
                if let Ok(trust) = self.certify_due().await {
                    return Ok(trust);
                }
                tokio::time::sleep(RESCUE_PAUSE).await;
            }
            self.certify_due().await
        }
        .boxed()
    }

    pub(super) async fn enable(
        &self,
        administrator: (String, PublicKey),
        first_node: Option<(NodeId, PublicKey)>,
        actor: Option<Actor>,
    ) -> Result<TrustList> {
        let command = SecurityCommand::Enable {
            authority: self.new_authority()?,
            administrator,
            lifetime_seconds: CREDENTIAL_LIFETIME_SECONDS,
            first_node,
        };
        self.commit(command, actor).await?;
        self.certify_due().await
    }

    fn new_authority(
        &self,
    ) -> Result<(
        weft_state::security::Authority,
        weft_state::security::AuthorityKey,
    )> {
        self.shared.read(|state| {
            let cluster = state.map.cluster.as_ref().ok_or(Refusal::NotInitialised)?;
            Ok(authority::create(cluster.id, &state.security)?)
        })
    }

    /// Replaces the authority numbered `current`, unless that has happened.
    pub(super) async fn rotate(&self, current: u32, actor: Option<Actor>) -> Result<TrustList> {
        let authority = self.new_authority()?;
        if authority.0.number <= current + 1 {
            if !self.has_only_current_members() {
                return Err(ServiceError::Raft(
                    "a removed node is still leaving the Raft group".to_owned(),
                ));
            }
            let now = unix_now();
            self.commit(SecurityCommand::Rotate { authority, now }, actor)
                .await?;
        }
        self.certify_due().await
    }

    /// Signs a new certificate for a credential. One that does not renew keeps its expiry.
    pub(super) async fn renew(&self, name: &str, actor: Option<Actor>) -> Result<TrustList> {
        let trust = self.trust_list();
        let grant = trust.credentials.get(name);
        let current = trust.authority().map(|authority| authority.number);
        let expires_at = match grant.map(|grant| (grant, &grant.holder.certificate)) {
            Some((grant, Some(own))) if !grant.renews && Some(own.authority) == current => return Ok(trust),
            Some((grant, Some(own))) if !grant.renews => own.expires_at,
            _ => unix_now() + grant.map_or(0, |grant| grant.lifetime_seconds),
        };
        self.certify(
            Subject::Credential(name.to_owned()),
            unix_now(),
            expires_at,
            actor,
        )
        .await?;
        Ok(self.trust_list())
    }

    /// Signs for the nodes that are due, and for credentials that have no certificate yet.
    pub(super) async fn certify_due(&self) -> Result<TrustList> {
        let (trust, now) = (self.trust_list(), unix_now());
        let nodes = trust
            .nodes_due(now)
            .map(|node| (Subject::Node(node), trust.node_lifetime_seconds));
        let new = uncertified(&trust)
            .map(|(name, grant)| (Subject::Credential(name.clone()), grant.lifetime_seconds));
        let signed = nodes
            .chain(new)
            .map(|(subject, lifetime)| self.sign(subject, now, now + lifetime));
        let commands = signed
            .map(|signed| signed.map(Command::Security))
            .collect::<Result<Vec<_>>>()?;
        // One entry, so that agents fetch the list once. What is refused is due again.
        if !commands.is_empty() {
            self.write(Command::Batch(commands)).await?;
        }
        Ok(self.trust_list())
    }

    fn sign(&self, subject: Subject, now: u64, expires_at: u64) -> Result<SecurityCommand> {
        let signed = self
            .shared
            .read(|state| authority::sign(&state.security, &subject, now, expires_at));
        let (key, certificate) = signed?;
        Ok(SecurityCommand::Certify {
            subject,
            key,
            certificate,
        })
    }

    async fn certify(
        &self,
        subject: Subject,
        now: u64,
        expires_at: u64,
        actor: Option<Actor>,
    ) -> Result<Reply> {
        self.commit(self.sign(subject, now, expires_at)?, actor).await
    }

    pub(super) async fn commit(&self, command: SecurityCommand, actor: Option<Actor>) -> Result<Reply> {
        let command = Command::Security(command);
        self.raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map_err(raft_error)?;
        // An older member could not decode it.
        self.shared
            .read(|state| state.map.require_level(command.level()))?;
        let stamp = Stamp {
            time: unix_now(),
            actor,
            ..Stamp::default()
        };
        self.write(command.stamped(self.shared.level(), stamp)).await
    }

    async fn write(&self, command: Command) -> Result<Reply> {
        let written = self
            .raft
            .client_write(Proposal(command))
            .await
            .map_err(raft_error)?;
        Ok(written.data.accepted()?)
    }

    /// Whether the log goes only to nodes of the map. A new authority's key must reach no other.
    fn has_only_current_members(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let mut members = metrics.membership_config.membership().nodes();
        settled_voters(&metrics).is_some()
            && self.shared.read(|state| {
                // A member whose node has a new key fails the handshake, and gets nothing.
                members.all(|(member, _)| state.map.nodes.contains_key(&node_of(*member)))
            })
    }

    /// The leader's duties, once a second: it revokes removed nodes, rotates an exposed authority, and signs what is due.
    pub(super) async fn maintain(&self) -> Result<()> {
        let now = unix_now();
        let (removed, exposed, is_due) = self.shared.read(|state| {
            let trust = &state.security.trust;
            let removed = trust
                .nodes
                .keys()
                .filter(|node| !state.map.nodes.contains_key(node));
            let exposed = trust
                .authority()
                .filter(|own| own.is_exposed && state.rotation_obstacle(now).is_none());
            (
                removed.copied().collect::<Vec<_>>(),
                exposed.map(|authority| authority.number),
                trust.nodes_due(now).next().is_some() || uncertified(trust).next().is_some(),
            )
        });
        if is_due {
            self.certify_due().await?;
        }
        // The removal of a node can leave a phase confirmed by all. Any command then ends it.
        let is_confirmed = self.shared.read(|state| {
            let confirmed = &state.security.trust.confirmed;
            !confirmed.is_empty() && state.map.nodes.keys().all(|node| confirmed.contains(node))
        });
        if is_confirmed {
            self.commit(SecurityCommand::RemoveTokens(BTreeSet::new()), None)
                .await?;
        }
        // Refusing a node that still votes could cost the majority that has to replace it.
        if !removed.is_empty() && self.has_only_current_members() {
            for node in removed {
                self.commit(SecurityCommand::RevokeNode(node), None).await?;
            }
        }
        match exposed {
            Some(current) => self.rotate(current, None).await.map(drop),
            None => Ok(()),
        }
    }
}

fn raft_error(error: impl std::fmt::Display) -> ServiceError {
    ServiceError::Raft(error.to_string())
}

/// Returns the credentials that are registered, and have no certificate yet.
fn uncertified(trust: &TrustList) -> impl Iterator<Item = (&String, &Grant)> {
    let credentials = trust.credentials.iter();
    credentials.filter(|(_, grant)| grant.holder.certificate.is_none())
}
