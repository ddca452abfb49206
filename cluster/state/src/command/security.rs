//! The commands that change who may call a secure cluster.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use weft_proto::id::{NodeId, PoolId, VolumeId};

use super::nodes::NewNode;
use crate::labels::Selector;
use crate::map::Volume;
use crate::map::security::Phase;

/// What the holder of a credential may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Everything except the calls that are reserved for agents.
    Administrator,
    /// Read the cluster's state, without secrets.
    ReadOnly,
    /// Manage the volumes of these pools.
    VolumeOperator(BTreeSet<PoolId>),
}

impl Role {
    /// Returns the name in certificates, JSON and messages.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Administrator => "administrator",
            Self::ReadOnly => "read-only",
            Self::VolumeOperator(_) => "volume-operator",
        }
    }
}

/// The holder of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// A node's agent.
    Node(NodeId),
    /// The credential of this name.
    Credential(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Credential(name) => write!(f, "credential `{name}`"),
        }
    }
}

/// A public key: an uncompressed P-256 point, or the Ed25519 key of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKey(pub Vec<u8>);

/// An authority's private key in PKCS #8.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AuthorityKey(pub Vec<u8>);

impl fmt::Debug for AuthorityKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorityKey(..)")
    }
}

/// A certificate authority of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The authority's number. A cluster numbers its authorities from 1.
    pub number: u32,
    /// The authority's self-signed certificate, in DER.
    pub certificate: Vec<u8>,
    /// The certificates that lead from each earlier authority to this one, for peers that trust only an earlier authority.
    pub cross_certificates: Vec<Vec<u8>>,
    /// Whether the private key may be known outside the cluster. The authority's certificates then count only for registered
    /// keys.
    pub is_exposed: bool,
}

/// A certificate and its issuer and validity. Times count seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate, in DER.
    pub der: Vec<u8>,
    /// The number of the authority that has signed the certificate.
    pub authority: u32,
    /// When the certificate was signed.
    pub issued_at: u64,
    /// When the certificate expires.
    pub expires_at: u64,
    /// Set on a credential's certificate once its lifetime has passed by the cluster's [uptime](crate::time). Level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
}

impl Certificate {
    /// Whether the certificate has expired by the cluster time or by the uptime.
    #[must_use]
    pub fn is_expired(&self, unix_now: u64) -> bool {
        self.has_ended || self.expires_at <= unix_now
    }

    /// Whether less than `thirds` thirds of the certificate's lifetime are left.
    #[must_use]
    pub fn has_less_left_than(&self, thirds: u64, unix_now: u64) -> bool {
        let lifetime = self.expires_at.saturating_sub(self.issued_at);
        self.expires_at.saturating_sub(unix_now).saturating_mul(3) < lifetime.saturating_mul(thirds)
    }
}

/// A registered key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The public key, which stays the same when the certificate is renewed.
    pub key: PublicKey,
    /// The latest certificate. `None` until the leader has signed one.
    pub certificate: Option<Certificate>,
}

/// The credential of a person or a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The credential's key and certificate.
    pub holder: Holder,
    /// What the credential's holder may do.
    pub role: Role,
    /// The lifetime of each of the credential's certificates.
    pub lifetime_seconds: u64,
    /// Whether the holder may renew the certificate.
    pub renews: bool,
    /// The volumes that a second site may replicate with this credential, which may do nothing else. The role is then a
    /// volume operator without pools, so a release that does not know this field grants nothing. Level 8.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replicated: BTreeSet<VolumeId>,
    /// The labels of further such volumes. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
}

/// The volumes that a second site may replicate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replicable {
    /// The volumes that the credential names.
    pub volumes: BTreeSet<VolumeId>,
    /// The labels of further volumes.
    pub selector: Option<Selector>,
}

impl Replicable {
    /// Whether the second site may replicate `volume`.
    #[must_use]
    pub fn covers(&self, volume: &Volume) -> bool {
        let selects = |selector: &Selector| selector.matches(&volume.services.labels);
        self.volumes.contains(&volume.id) || self.selector.as_ref().is_some_and(selects)
    }
}

impl Grant {
    /// Returns what the holder may replicate, or `None` if the holder is no second site.
    #[must_use]
    pub fn replicable(&self) -> Option<Replicable> {
        (!self.replicated.is_empty() || self.selector.is_some()).then(|| Replicable {
            volumes: self.replicated.clone(),
            selector: self.selector.clone(),
        })
    }

    /// Returns the name of the credential's role in JSON and messages.
    #[must_use]
    pub fn role_label(&self) -> &'static str {
        if self.replicable().is_none() {
            self.role.label()
        } else {
            REPLICATION_ROLE
        }
    }
}

/// The name of the role of a second site's credential, in JSON and messages.
pub const REPLICATION_ROLE: &str = "replication";

/// Changes the trust list. Times count seconds since 1970, by the leader's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityCommand {
    /// Starts to make the cluster secure. Until the cluster is secure, the command may be repeated with another
    /// administrator, whose credential then replaces all credentials and tokens.
    Enable {
        /// The first authority. A repeated command keeps the existing authority.
        authority: (Authority, AuthorityKey),
        /// The first administrator's name and key.
        administrator: (String, PublicKey),
        /// The lifetime of the administrator's credential.
        lifetime_seconds: u64,
        /// The key of a new cluster's only node. That cluster is secure at once.
        first_node: Option<(NodeId, PublicKey)>,
    },
    /// Registers the key of a node that joined while the cluster was open.
    Enroll {
        /// The node.
        node: NodeId,
        /// The node's public key.
        key: PublicKey,
    },
    /// Records that a node has done its part of a phase.
    Confirm {
        /// The node.
        node: NodeId,
        /// The phase.
        phase: Phase,
    },
    /// Adds a node by a token, or replaces the key of a node that is down. Replies [`crate::Reply::Node`].
    Join {
        /// The join token's public key. The node has proved that it has the private key.
        token: PublicKey,
        /// The node.
        node: NewNode,
        /// The node's own public key.
        key: PublicKey,
        /// The current time, against which the token's expiry is checked.
        now: u64,
    },
    /// Records a certificate, unless the subject's key or the authority has changed since the certificate was signed.
    Certify {
        /// The certificate's subject.
        subject: Subject,
        /// The public key that was certified.
        key: PublicKey,
        /// The certificate.
        certificate: Certificate,
    },
    /// Registers a credential.
    AddCredential {
        /// The credential's name, unique in the cluster.
        name: String,
        /// The credential's key, role and lifetime. The certificate in the grant is ignored.
        grant: Grant,
    },
    /// Revokes a credential.
    RevokeCredential {
        /// The credential's name.
        name: String,
    },
    /// Registers a join token.
    AddToken {
        /// The token's ID, unique in the cluster.
        id: String,
        /// The token's public key.
        key: PublicKey,
        /// When the token expires.
        expires_at: u64,
    },
    /// Removes join tokens.
    RemoveTokens(BTreeSet<String>),
    /// Revokes the key of a node that has left the map and the Raft group.
    RevokeNode(NodeId),
    /// Adds a new authority, which signs all certificates from now on.
    Rotate {
        /// The new authority and its key. Its number must be one above the current authority's.
        authority: (Authority, AuthorityKey),
        /// The current time, which decides whether certificates of the oldest authority are still valid.
        now: u64,
    },
    /// Changes the lifetime of nodes' certificates, in seconds.
    SetNodeLifetime(u64),
    /// Records that all programs have the certificate of the authority that signs now. Level 7.
    ConfirmPrograms,
    /// Sets [`crate::security::TrustList::has_private_metrics`]. Level 9.
    SetPrivateMetrics(bool),
    /// Sets the IP addresses and host names in a node's certificate. Level 9.
    SetAddresses {
        /// The node.
        node: NodeId,
        /// At most [`crate::security::ADDRESSES_MAX`].
        addresses: BTreeSet<String>,
    },
    /// Replaces the volumes of a second site's credential. Level 8.
    SetReplicated {
        /// The credential's name.
        name: String,
        /// The volumes that the second site may replicate.
        volumes: BTreeSet<VolumeId>,
        /// The labels of further such volumes. Level 9.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        selector: Option<Selector>,
    },
}
