//! What the cluster tells its operator and to whom, and the commands that change that. Level 9.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::PoolId;

use super::hosts::Secret;

/// How much a check matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Worth knowing. The cluster is still ok.
    Note,
    /// Hosts are served, and something needs attention.
    Warning,
    /// Hosts are affected, or data is damaged.
    Error,
}

impl Severity {
    /// Returns the name in JSON, metrics and tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// How a receiver is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    /// Each notice is posted to this URL.
    Webhook(Secret),
    /// This URL is fetched every minute, and gets no notices.
    Heartbeat(Secret),
    /// Each notice is a mail.
    Mail(Mail),
}

/// The settings of a receiver of mail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mail {
    /// The server's URL, which has no password.
    pub server: String,
    /// The user and the password.
    pub login: Option<(String, Secret)>,
    /// The sender's address.
    pub from: String,
    /// The recipients' addresses.
    pub to: Vec<String>,
}

/// Where notices go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// The address, with its secrets.
    pub channel: Channel,
    /// The address without its secrets.
    pub shown: String,
    /// The lowest severity of the incidents that the receiver is told of.
    pub min_severity: Severity,
    /// The notices that are not delivered yet, oldest first.
    pub queue: VecDeque<Notice>,
    /// The notices that a full queue has dropped since the last delivery.
    pub dropped: u64,
    /// Why deliveries fail.
    pub failure: Option<String>,
    /// A node that has known the secrets has been removed.
    pub is_exposed: bool,
}

/// A receiver as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReceiverInfo {
    /// The receiver's name.
    pub name: String,
    /// `webhook`, `heartbeat` or `mail`.
    pub kind: String,
    /// The address without its secrets.
    pub address: String,
    /// The lowest severity that the receiver is told of.
    pub min_severity: Severity,
    /// The number of messages that are not delivered yet.
    pub waiting: usize,
    /// Why deliveries fail.
    pub failure: Option<String>,
}

/// One message to the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Counts the cluster's notices from 1. `apply` assigns it.
    pub number: u64,
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// The code of the cause.
    pub code: String,
    /// The severity of the cause with its consequences.
    pub severity: Severity,
    /// Whether the cause has ended.
    pub is_end: bool,
    /// The names of the first few affected objects.
    pub subjects: Vec<String>,
    /// What was found and what to do, in lines.
    pub lines: Vec<String>,
}

/// A cause of which the receivers have been told, and whose end they have not been told yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The codes and subjects of the findings in the last notice.
    pub findings: BTreeSet<(String, String)>,
    /// The topics of the findings that have followed from the cause, and still exist.
    pub consequences: BTreeSet<String>,
    /// The highest severity so far. It selects the receivers, so that each gets the end of what it was told.
    pub peak: Severity,
    /// The last notice, which a new receiver gets too.
    pub notice: Notice,
    /// The notices since the first, which make the pause before the next one longer.
    pub updates: u32,
    /// All findings are muted. When that ends, the receivers are told again.
    pub is_muted: bool,
}

/// An accepted finding, of which no receiver is told for a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Mute {
    /// The finding's code.
    pub code: String,
    /// The name of one object, or `None` for all.
    pub subject: Option<String>,
    /// The cluster time at which the mute ends, in seconds since 1970.
    pub until: u64,
}

/// The receivers without their secrets, and the mutes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotifyStatus {
    /// The receivers, by name.
    pub receivers: Vec<ReceiverInfo>,
    /// The mutes that have not ended.
    pub mutes: Vec<Mute>,
}

/// Findings of one code that have appeared or ended. It becomes one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindingChange {
    /// The findings' code.
    pub code: String,
    /// The findings' subjects.
    pub subjects: Vec<String>,
    /// The findings' severity, or `None` if they have ended.
    pub severity: Option<Severity>,
    /// The event's message.
    pub message: String,
}

/// What has changed in the cluster's health since the state's `revision`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthUpdate {
    /// The [`Notifications::revision`] from which the update was derived. Under another revision it has no effect.
    pub revision: u64,
    /// The findings that have appeared or ended.
    pub findings: Vec<FindingChange>,
    /// The incidents that have begun or changed, by topic. An incident whose notice has the number 0 has a new notice, and one
    /// whose notice is an end is over.
    pub incidents: BTreeMap<String, Incident>,
    /// A cluster time, and the data that each pool stores at that time.
    pub usage: Option<(u64, BTreeMap<PoolId, u64>)>,
}

/// A change of [`Notifications`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the records")]
pub enum NotifyCommand {
    /// Adds a receiver, which is told of the open incidents.
    Add {
        name: String,
        channel: Channel,
        shown: String,
        min_severity: Severity,
    },
    /// Removes a receiver with its queue.
    Remove { name: String },
    /// Begins or changes a mute at the cluster time `now`. A mute that ends by then is removed.
    Mute { mute: Mute, now: u64 },
    /// Records what the leader has seen.
    Update(Box<HealthUpdate>),
    /// A node has found no leader for a time, which the history could not record then.
    Leaderless { message: String },
    /// A receiver has taken the notices up to `number`, or for 0 a heartbeat.
    Delivered { name: String, number: u64 },
    /// Deliveries to a receiver fail.
    Failed { name: String, reason: String },
}

/// The recorded findings, and the receivers with what they have been told. Only Raft members hold it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notifications {
    /// Counts the updates.
    pub revision: u64,
    /// The number of the latest notice.
    pub notices: u64,
    /// The findings that have appeared and not ended: by code, the severity of each subject.
    pub findings: BTreeMap<String, BTreeMap<String, Severity>>,
    /// The open incidents, by topic.
    pub incidents: BTreeMap<String, Incident>,
    /// The receivers, by name.
    pub receivers: BTreeMap<String, Receiver>,
    /// The mutes, of which some may have ended.
    pub mutes: Vec<Mute>,
    /// The data that each pool has stored, by cluster time.
    pub usage: BTreeMap<PoolId, BTreeMap<u64, u64>>,
}
