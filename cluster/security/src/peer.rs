//! The authenticated identity of a connection's peer, and the access checks for gRPC calls.

use std::fmt;
use std::sync::Arc;

use weft_proto::id::NodeId;
use weft_state::security::{PublicKey, REPLICATION_ROLE, Replicable, Role, Subject};

use crate::{Claims, Denial};

/// An authenticated node, or the authenticated holder of a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub(crate) claims: Claims,
    pub(crate) role: Option<Role>,
    /// Set if the peer is a second site.
    pub(crate) replicated: Option<Arc<Replicable>>,
}

impl Peer {
    /// Returns the peer's node ID, or `None` for the holder of a credential.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self.claims.subject {
            Subject::Node(node) => Some(node),
            Subject::Credential(_) => None,
        }
    }

    /// Returns the role of the peer's credential, or `None` for a node.
    #[must_use]
    pub fn role(&self) -> Option<&Role> {
        self.role.as_ref()
    }

    /// Returns the volumes that a second site may replicate, or `None` if the peer is no second site.
    #[must_use]
    pub fn replicated(&self) -> Option<&Replicable> {
        self.replicated.as_deref()
    }

    /// Returns the claims of the peer's certificate.
    #[must_use]
    pub fn claims(&self) -> &Claims {
        &self.claims
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.role {
            Some(_) if self.replicated().is_some() => {
                write!(f, "{} ({REPLICATION_ROLE})", self.claims.subject)
            }
            Some(role) => write!(f, "{} ({})", self.claims.subject, role.label()),
            None => self.claims.subject.fmt(f),
        }
    }
}

/// The caller of a gRPC method. The listener puts this value into the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any caller, while the cluster requires no certificate; or the operator of an agent that is in no cluster.
    Open,
    /// A node or an operator with a valid certificate.
    Peer(Peer),
    /// A node whose certificate has expired. The node may fetch its new certificate.
    ExpiredNode(NodeId),
    /// The holder of a key without a valid certificate. The key may be that of a join token.
    Stranger(PublicKey, Denial),
}

impl Access {
    /// Returns the role of the caller's credential, or `None` if the caller has no credential.
    #[must_use]
    pub fn role(&self) -> Option<&Role> {
        match self {
            Self::Peer(peer) => peer.role(),
            _ => None,
        }
    }

    /// Returns [`Peer::replicated`] of a caller with a certificate.
    #[must_use]
    pub fn replicated(&self) -> Option<&Replicable> {
        match self {
            Self::Peer(peer) => peer.replicated(),
            _ => None,
        }
    }

    /// Returns the name of the caller's credential, or `None` if the caller has no credential.
    #[must_use]
    pub fn credential_name(&self) -> Option<&str> {
        match self {
            Self::Peer(peer) => match &peer.claims.subject {
                Subject::Credential(name) => Some(name),
                Subject::Node(_) => None,
            },
            _ => None,
        }
    }

    /// Checks that the caller is `node`, or that access is open.
    ///
    /// # Errors
    /// The caller is another peer, or has no valid certificate.
    pub fn require_node(&self, node: NodeId) -> Result<(), Denial> {
        self.require(
            |peer| peer.node() == Some(node),
            &format!("speak for node {node}"),
        )
    }

    /// Checks that the caller is a peer for which `may` holds, or that access is open. `what` names the action in the error.
    ///
    /// # Errors
    /// `may` refuses the peer, or the caller has no valid certificate.
    pub fn require(&self, may: impl FnOnce(&Peer) -> bool, what: &str) -> Result<(), Denial> {
        match self {
            Self::Open => Ok(()),
            Self::Peer(peer) if may(peer) => Ok(()),
            Self::Peer(peer) if peer.node().is_some() => {
                Err(Denial::WrongName(format!("{peer} may not {what}")))
            }
            Self::Peer(peer) => Err(Denial::Forbidden(format!("{peer} may not {what}"))),
            Self::ExpiredNode(_) => Err(Denial::Expired),
            Self::Stranger(_, denial) => Err(denial.clone()),
        }
    }

    /// Like [`Self::require`], for an internal `call` whose name the caller does not get.
    pub fn require_call(&self, may: impl FnOnce(&Peer) -> bool, call: String) -> Result<(), Denial> {
        self.require(may, &call).map_err(|denial| match (self, denial) {
            (Self::Peer(peer), Denial::Forbidden(_)) => Denial::ForbiddenCall {
                peer: peer.to_string(),
                call,
            },
            (_, denial) => denial,
        })
    }
}
