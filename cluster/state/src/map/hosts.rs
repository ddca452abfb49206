//! The records of hosts and adapters, and of the secrets that they have.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{HostId, MapVersion};
use weft_proto::nqn::{Nqn, escape};

use super::drive::DriveHome;
use super::network::Network;
use crate::defaults::is_default;

/// How to reach an adapter, and how to recognise it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagedAdapter {
    /// Its `--manage-listen`, as `HOST:PORT`.
    pub address: String,
    /// Drawn at its first start.
    pub id: HostId,
    /// The name of the credential that it presents, in a secure cluster.
    pub credential: Option<String>,
}

/// What the map says about a host besides its secrets. The roots of the host's volumes have a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRecord {
    /// The networks from which the host may connect. Empty if the host is not bound.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub from: BTreeSet<Network>,
    /// The credential of the volume operator that has given the host its proof, and may read and change that proof.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    /// The creator still knows the proof, but has no say over it: its credential is revoked, or an administrator is
    /// replacing the secret.
    #[serde(skip_serializing_if = "is_default")]
    pub is_disowned: bool,
    /// The host has lost its secret in a recovery, and is bound to its former addresses instead.
    #[serde(skip_serializing_if = "is_default")]
    pub is_readmitted: bool,
    /// The host's only secret came with an attachment, so another attachment may take that secret away.
    #[serde(skip_serializing_if = "is_default")]
    pub is_issued: bool,
    /// An operator has chosen that the host proves nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub is_declined: bool,
    /// The addresses from which the host has been connected with its secret, the latest last. They outlive the secret in a
    /// recovery, but not its withdrawal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub seen: Vec<Network>,
}

impl HostRecord {
    /// Whether the host may connect from `address`.
    #[must_use]
    pub fn admits(&self, address: IpAddr) -> bool {
        self.from.is_empty() || self.from.iter().any(|network| network.contains(address))
    }
}

/// What a secret is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The DH-HMAC-CHAP secret that proves the host.
    Host,
    /// The DH-HMAC-CHAP secret that proves the controller. Needs a host secret.
    Controller,
    /// The configured pre-shared key for TLS. Hosts only.
    TlsPsk,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "host secret",
            Self::Controller => "controller secret",
            Self::TlsPsk => "TLS PSK",
        })
    }
}

/// Some kinds of secrets.
pub type Kinds = BTreeSet<Kind>;

/// Whom the cluster shares secrets with. It is stored as one string, so that it can be a key in JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Holder {
    /// A host of volumes.
    Host(Nqn),
    /// A subsystem with external drives, to which the agents are hosts.
    Target {
        /// As in [`DriveHome::External`].
        address: String,
        /// The subsystem.
        subnqn: Nqn,
    },
}

impl Holder {
    /// Returns the target of an external drive.
    #[must_use]
    pub fn of_drive(home: &DriveHome) -> Option<Self> {
        match home {
            DriveHome::Node(_) => None,
            DriveHome::External { address, subnqn, .. } => Some(Self::target(address, subnqn)),
        }
    }

    /// Returns a target, with its address spelled as the map does.
    #[must_use]
    pub fn target(address: &str, subnqn: &Nqn) -> Self {
        let numeric = address.parse::<std::net::SocketAddr>();
        Self::Target {
            address: numeric.map_or_else(|_| address.to_ascii_lowercase(), |address| address.to_string()),
            subnqn: subnqn.clone(),
        }
    }

    /// Returns what it is, and its name.
    #[must_use]
    pub fn noun_and_name(&self) -> (&'static str, String) {
        match self {
            Self::Host(nqn) => ("host", nqn.to_string()),
            Self::Target { address, subnqn } => ("target", format!("{subnqn} at {}", escape(address))),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (noun, name) = self.noun_and_name();
        write!(f, "{noun} {name}")
    }
}

impl TryFrom<String> for Holder {
    type Error = weft_proto::nqn::InvalidNqn;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.strip_prefix('@').and_then(|target| target.split_once(' ')) {
            Some((address, subnqn)) => Ok(Self::Target {
                address: address.to_owned(),
                subnqn: subnqn.parse()?,
            }),
            None => text.parse().map(Self::Host),
        }
    }
}

/// How a holder has to authenticate. The drives keep this, so that it outlives a loss of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirement {
    /// Its kinds of secrets; at least one.
    pub kinds: Kinds,
    /// The DHgID of the weakest group that a host may use.
    pub dh_group: u8,
}

/// What the map says about a holder's secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretStatus {
    /// How it has to authenticate.
    pub required: Requirement,
    /// The required kinds that were lost with the metadata. It cannot connect until they are set or removed.
    pub lost: Kinds,
    /// The kinds whose former secret is still valid.
    pub rotating: Kinds,
    /// The version of the map in which its secrets last changed.
    pub version: MapVersion,
    /// The version of the map in which a secret that proves a host last became invalid. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn_at: Option<MapVersion>,
    /// The version of the map in which a node was removed that has known a secret which is still valid. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposed_at: Option<MapVersion>,
}
