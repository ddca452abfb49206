//! The other end of a connection.

use std::fmt;

use weft_proto::id::NodeId;
use weft_state::security::{PublicKey, Role, Subject};

use crate::{Claims, Denial};

/// A node, or the holder of a credential, that has proved who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub(crate) claims: Claims,
    pub(crate) role: Option<Role>,
}

impl Peer {
    /// Returns its node, if it is one.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self.claims.subject {
            Subject::Node(node) => Some(node),
            Subject::Credential(_) => None,
        }
    }

    /// Returns the role of its credential. A node has none.
    #[must_use]
    pub fn role(&self) -> Option<&Role> {
        self.role.as_ref()
    }

    /// Returns what its certificate says.
    #[must_use]
    pub fn claims(&self) -> &Claims {
        &self.claims
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.role {
            Some(role) => write!(f, "{} ({})", self.claims.subject, role.label()),
            None => self.claims.subject.fmt(f),
        }
    }
}

/// Who makes a gRPC call. The listener puts it into the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anybody, where no certificate is required; or the operator of an agent that is in no cluster.
    Open,
    /// A node or an operator.
    Peer(Peer),
    /// A node whose certificate has expired. It may fetch its new one.
    ExpiredNode(NodeId),
    /// The holder of a key without a valid certificate. The key may be that of a join token.
    Stranger(PublicKey, Denial),
}

impl Access {
    /// Returns the role of the caller's credential, if it has one.
    #[must_use]
    pub fn role(&self) -> Option<&Role> {
        match self {
            Self::Peer(peer) => peer.role(),
            _ => None,
        }
    }

    /// Returns the name of the caller's credential, if it has one.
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

    /// Checks that the caller is `node`, or that nobody needs a certificate.
    ///
    /// # Errors
    /// Why it is not.
    pub fn require_node(&self, node: NodeId) -> Result<(), Denial> {
        self.require(
            |peer| peer.node() == Some(node),
            &format!("speak for node {node}"),
        )
    }

    /// Checks that the caller is a peer that `may` do `what`, or that nobody needs a certificate.
    ///
    /// # Errors
    /// Why it may not.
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
}
