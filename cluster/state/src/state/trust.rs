//! What only Raft members hold of a cluster's security: the trust list, and the secrets of hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::{ClusterId, MapVersion, NodeId};

use crate::command::hosts::SecretSet;
use crate::command::security::{Authority, AuthorityKey, Grant, Holder, PublicKey, Subject};
use crate::defaults::is_default;
use crate::map::security::Phase;

/// A join token, which lets one node join the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The key that is derived from the token's secret.
    pub key: PublicKey,
    /// When the token expires, in seconds since 1970.
    pub expires_at: u64,
    /// The node that has used the token. That node may repeat its request.
    pub used_by: Option<NodeId>,
}

/// The authorities and the registered keys. The list contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrustList {
    /// Counts changes.
    pub version: u64,
    /// `None` in an open cluster.
    pub cluster: Option<ClusterId>,
    /// Whether certificates are required.
    pub phase: Phase,
    /// The nodes that have confirmed the phase.
    pub confirmed: BTreeSet<NodeId>,
    /// The trusted authorities, oldest first. The last authority signs new certificates.
    pub authorities: Vec<Authority>,
    /// The lifetime of nodes' certificates.
    pub node_lifetime_seconds: u64,
    /// The nodes' keys.
    pub nodes: BTreeMap<NodeId, Holder>,
    /// The credentials, by name.
    pub credentials: BTreeMap<String, Grant>,
    /// The join tokens, by ID.
    pub tokens: BTreeMap<String, Token>,
    /// An administrator has confirmed that no program holds the certificate of an authority with a lower number. Level 7.
    #[serde(skip_serializing_if = "is_default")]
    pub programs_authority: u32,
    /// Whether agents serve their metrics to other machines only with a credential, unless they are configured otherwise.
    /// Level 9.
    #[serde(skip_serializing_if = "is_default")]
    pub has_private_metrics: bool,
    /// The IP addresses and host names that each node's certificate has to name. Level 9.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<NodeId, BTreeSet<String>>,
    /// The nodes whose addresses have changed since their certificates were signed. Level 9.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub readdressed: BTreeSet<NodeId>,
}

impl TrustList {
    /// Returns the authority that signs.
    #[must_use]
    pub fn authority(&self) -> Option<&Authority> {
        self.authorities.last()
    }

    /// Returns the key that is registered for `subject`.
    #[must_use]
    pub fn holder(&self, subject: &Subject) -> Option<&Holder> {
        match subject {
            Subject::Node(node) => self.nodes.get(node),
            Subject::Credential(name) => self.credentials.get(name).map(|grant| &grant.holder),
        }
    }

    /// Returns the token with this key, unless it has expired.
    #[must_use]
    pub fn token(&self, key: &PublicKey, unix_now: u64) -> Option<(&str, &Token)> {
        let mut tokens = self.tokens.iter();
        let found = tokens.find(|(_, token)| token.key == *key && unix_now < token.expires_at);
        found.map(|(id, token)| (id.as_str(), token))
    }
}

/// The part of the state that only Raft members hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    /// The public part, of which every agent gets a copy.
    pub trust: TrustList,
    /// The private keys of the trusted authorities, by number. No call returns them.
    pub keys: BTreeMap<u32, AuthorityKey>,
    /// When credentials and tokens end at the latest. Level 7.
    #[serde(skip_serializing_if = "Deadlines::is_empty")]
    pub deadlines: Deadlines,
}

impl Security {
    /// Whether the transition to a secure cluster has never started.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.trust.version == 0
    }
}

/// The uptimes at which credentials and join tokens end, whatever the clocks say.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deadlines {
    /// By name. The first number is the certificate's expiry, which a renewal changes.
    pub(crate) credentials: BTreeMap<String, (u64, u64)>,
    pub(crate) tokens: BTreeMap<String, u64>,
}

impl Deadlines {
    pub(crate) fn is_empty(&self) -> bool {
        self.credentials.is_empty() && self.tokens.is_empty()
    }

    pub(crate) fn of_credential(&self, name: &str, expires_at: u64) -> Option<u64> {
        let (expiry, deadline) = self.credentials.get(name)?;
        (*expiry == expires_at).then_some(*deadline)
    }
}

/// The secrets of one holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The newest of each kind.
    pub current: SecretSet,
    /// Those that a rotation is replacing.
    pub previous: SecretSet,
    /// As in [`crate::secrets::SecretStatus::version`].
    pub version: MapVersion,
}

impl Held {
    /// Returns the sets that are valid, newest first: one, or two during a rotation.
    #[must_use]
    pub fn valid_sets(&self) -> Vec<SecretSet> {
        let mut sets = vec![self.current.clone()];
        if !self.previous.is_empty() {
            sets.push(
                self.current
                    .clone()
                    .into_iter()
                    .chain(self.previous.clone())
                    .collect(),
            );
        }
        sets
    }
}

/// The secrets of all holders.
pub type Secrets = BTreeMap<crate::map::hosts::Holder, Held>;
