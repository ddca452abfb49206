//! The commands that attach hosts and change their secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{MapVersion, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::map::hosts::{Holder, Kind, Kinds};
use crate::map::network::Network;

/// A change of hosts' access. Level 7.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum HostCommand {
    /// Allows an adapter's attachment together with its secrets.
    AllowAdapter {
        volume: VolumeId,
        host: Nqn,
        secrets: SecretSet,
        /// As in [`crate::Command::AllowHost`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shared: Option<bool>,
    },
    /// Adds secrets to an attachment that is allowed. It replaces none.
    SecureAdapter {
        volume: VolumeId,
        host: Nqn,
        secrets: SecretSet,
    },
    /// Sets whether every host on the network must have a secret.
    RequireSecrets(bool),
    /// Level 9.
    Proof(ProofCommand),
}

/// What a host is to prove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// A DH-HMAC-CHAP host secret. A host that already has a secret keeps that one.
    Secret(Secret),
    /// That it connects from one of these networks.
    From(BTreeSet<Network>),
    /// Nothing, by the operator's choice.
    Declined,
}

/// A change of what hosts have to prove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProofCommand {
    /// Allows a host, and gives it `proof` unless that could lock the host out of a volume that it has.
    Attach {
        /// The volume.
        volume: VolumeId,
        /// One of the volume's snapshots, if the host is to read only that.
        snapshot: Option<SnapshotId>,
        /// The host's public name.
        host: Nqn,
        /// What the host should prove.
        proof: Proof,
        /// The name of the sender's credential, if the sender is a volume operator. The leader sets it.
        operator: Option<String>,
        /// As in [`crate::Command::AllowHost`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shared: Option<bool>,
    },
    /// Replaces what an attached host has to prove. A host that has a secret begins a rotation to the new one.
    Secure {
        /// The host's public name.
        host: Nqn,
        /// What the host has to prove from now on.
        proof: Proof,
    },
    /// Records where hosts with secrets are connected from.
    Seen(Vec<Sighting>),
    /// Binds each host whose secret was lost in a recovery to the addresses from which it had proved that secret.
    Readmit,
}

/// A connection of a host that has a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Sighting {
    /// The host's public name.
    pub host: Nqn,
    /// Where the connection comes from.
    pub address: Network,
    /// The last withdrawal of one of the host's secrets that the sender knows. A later one may have ended the connection.
    pub withdrawn_at: Option<MapVersion>,
}

/// A secret in its interchange format. It is compared in constant time, and never printed.
#[derive(Clone, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps text that the caller has checked.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        let pairs = self.0.bytes().zip(other.0.bytes());
        let difference = pairs.fold(0, |sum, (a, b)| std::hint::black_box(sum | a ^ b));
        self.0.len() == other.0.len() && difference == 0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// At most one secret of each kind.
pub type SecretSet = BTreeMap<Kind, Secret>;

/// A change of one holder's secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretCommand {
    /// Whose secrets change.
    pub holder: Holder,
    /// How they change.
    pub change: SecretChange,
}

/// What a [`SecretCommand`] does. Kinds that it does not name stay as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretChange {
    /// Stores secrets.
    Set {
        /// The new secrets.
        secrets: SecretSet,
        /// Whether they may replace others, which become invalid at once. That also ends a rotation.
        replace: bool,
        /// A new [`crate::secrets::Requirement::dh_group`].
        dh_group: Option<u8>,
    },
    /// Replaces secrets, and keeps the former ones valid.
    Rotate(SecretSet),
    /// Ends a rotation, and drops the former secrets.
    FinishRotation,
    /// Ends a rotation, and drops the new secrets.
    CancelRotation,
    /// Removes secrets, and the requirement to use them.
    Remove(Kinds),
}
