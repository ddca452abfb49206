//! What the map records of the cluster's security, and of the roles that have made a volume's settings.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The phase of a cluster's transition from open to secure. The cluster advances when every node has confirmed the phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// No certificates have been issued.
    #[default]
    Open,
    /// Agents get certificates, and accept connections with and without TLS.
    Enrolling,
    /// Each agent checks that it can reach all other agents securely.
    Checking,
    /// Agents connect securely, and replace their other connections.
    Switching,
    /// Callers without a certificate are refused.
    Required,
}

impl Phase {
    /// Returns the name in JSON and messages.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Enrolling => "enrolling",
            Self::Checking => "checking",
            Self::Switching => "switching",
            Self::Required => "required",
        }
    }
}

/// What the cluster map says about security.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The trust list's phase.
    pub phase: Phase,
    /// The trust list's version.
    pub version: u64,
}

impl Summary {
    /// Whether the transition to a secure cluster has never started.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }
}

/// The role of the credential that has sent a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// An administrator.
    Administrator,
    /// A volume operator.
    VolumeOperator,
}

/// The authors of a volume's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Authors(BTreeMap<String, Author>);

impl Authors {
    pub(crate) fn get(&self, setting: Setting<'_>) -> Option<Author> {
        self.0.get(&setting.key()).copied()
    }

    pub(crate) fn set(&mut self, setting: Setting<'_>, author: Option<Author>) {
        match author {
            Some(author) => self.0.insert(setting.key(), author),
            None => self.0.remove(&setting.key()),
        };
    }
}

/// A setting of a volume that has an author.
#[derive(Clone, Copy, Debug)]
pub enum Setting<'a> {
    /// The pin to a node.
    Pin,
    /// The volume's own snapshot schedule with this interval, in seconds.
    Schedule(u64),
    /// The label with this key.
    Label(&'a str),
}

impl Setting<'_> {
    fn key(self) -> String {
        match self {
            Self::Pin => "pin".to_owned(),
            Self::Schedule(every) => format!("schedule:{every}"),
            Self::Label(key) => format!("label:{key}"),
        }
    }
}
