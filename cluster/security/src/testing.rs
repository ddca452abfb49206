//! Identities for tests without agents.

use weft_proto::id::{ClusterId, NodeId};
use weft_state::security::{Grant, Holder, Phase, Role, Security, Subject, TrustList};

use crate::{Credential, Identity, Key, authority, unix_now};

const HOUR: u64 = 3600;

/// An authority and its trust list. Each change reaches the identities of all nodes that it has made.
#[derive(Debug)]
pub struct TestCluster {
    /// The state, as a voter has it.
    pub security: Security,
    nodes: Vec<Identity>,
}

impl TestCluster {
    /// Returns a cluster that requires certificates.
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        let trust = TrustList {
            cluster: Some(cluster),
            phase: Phase::Required,
            ..TrustList::default()
        };
        Self::from_state(Security {
            trust,
            ..Security::default()
        })
        .rotated()
    }

    /// Continues from a voter's state, or from a copy that a removed voter has kept.
    #[must_use]
    pub fn from_state(security: Security) -> Self {
        Self {
            security,
            nodes: Vec::new(),
        }
    }

    /// Adds an authority.
    #[must_use]
    pub fn rotated(mut self) -> Self {
        let cluster = self.security.trust.cluster.expect("a secure cluster");
        let (authority, key) = authority::create(cluster, &self.security).expect("valid keys");
        self.security.keys.insert(authority.number, key);
        self.change(|trust| trust.authorities.push(authority));
        self
    }

    /// Changes the trust list.
    pub fn change(&mut self, change: impl FnOnce(&mut TrustList)) {
        change(&mut self.security.trust);
        self.security.trust.version += 1;
        for node in &self.nodes {
            node.install(node.credentials().remove(0), self.security.trust.clone());
        }
    }

    /// Adds a node.
    pub fn node(&mut self, node: NodeId) -> Identity {
        self.node_until(node, unix_now() + HOUR)
    }

    /// Adds a node whose certificate has expired.
    pub fn expired_node(&mut self, node: NodeId) -> Identity {
        self.node_until(node, unix_now() - HOUR)
    }

    fn node_until(&mut self, node: NodeId, expires_at: u64) -> Identity {
        let (key, identity) = (Key::generate(), Identity::default());
        self.change(|trust| drop(trust.nodes.insert(node, holder(&key))));
        let credential = self.sign(&key, &Subject::Node(node), expires_at);
        identity.install(credential, self.security.trust.clone());
        self.nodes.push(identity.clone());
        identity
    }

    /// Adds a credential that expires `seconds` from now, or has expired if that is negative.
    pub fn credential(&mut self, name: &str, role: Role, seconds: i64) -> Credential {
        let key = Key::generate();
        let grant = Grant {
            holder: holder(&key),
            role,
            lifetime_seconds: HOUR,
            renews: true,
            replicated: Default::default(),
            selector: None,
        };
        self.change(|trust| drop(trust.credentials.insert(name.to_owned(), grant)));
        self.sign(
            &key,
            &Subject::Credential(name.to_owned()),
            unix_now().saturating_add_signed(seconds),
        )
    }

    /// Revokes a node's key, as its removal does.
    pub fn remove_node(&mut self, node: NodeId) {
        self.change(|trust| {
            trust.nodes.remove(&node);
            for authority in &mut trust.authorities {
                authority.is_exposed = true;
            }
        });
    }

    /// Revokes a credential.
    pub fn revoke(&mut self, name: &str) {
        self.change(|trust| drop(trust.credentials.remove(name)));
    }

    /// Signs the registered key of `subject`.
    #[must_use]
    pub fn sign(&self, key: &Key, subject: &Subject, expires_at: u64) -> Credential {
        let (_, certificate) =
            authority::sign(&self.security, subject, 0, expires_at).expect("a registered key");
        Credential::from_certificate(key, &certificate, &self.security.trust).expect("the key's certificate")
    }
}

fn holder(key: &Key) -> Holder {
    Holder {
        key: key.public(),
        certificate: None,
    }
}
