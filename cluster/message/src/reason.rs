//! The causes of errors. Their codes and the names of their values are an interface, which `docs/operating/errors.md` lists.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "code", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the description of each cause explains its values")]
pub enum Reason {
    /// The request is malformed, or contradicts itself.
    Invalid,
    /// The cluster does not allow the request in its present state.
    Refused,
    /// An agent did not reply. The request may have taken effect.
    Unreachable,
    /// Any other failure.
    Failed,
    /// There is no object of the kind `noun` with this `name`.
    NotFound {
        noun: Option<String>,
        name: Option<String>,
    },
    /// Another object has this `name`.
    NameTaken { name: String },
    /// The object exists with other settings than the request has.
    Differs { noun: String, name: String },
    /// Hosts, data or other objects still use the object.
    InUse { noun: String, name: String },
    /// The `volume` does not allow the operation, because it is in the trash, unfinished, replicated or a store.
    NotAllowed { volume: String },
    /// Cached writes to the `volume` have failed, and its contents have not been accepted yet.
    WritesLost { volume: String },
    /// The `pool` has no room, or has reached its quota.
    NoRoom { pool: Option<String> },
    /// The erasure code needs more failure domains than are `available`.
    TooFewDomains { needed: u32, available: u32 },
    /// No volume can have this size.
    TooLarge { size_bytes: u64, max_bytes: u64 },
    /// Volumes only grow.
    WouldShrink { size_bytes: u64, current_bytes: u64 },
    /// The change lowers the protection or the retention of volumes, and needs consent.
    LessProtection,
    /// The `volume` is not served at present, because it lacks drives, an owner or a key.
    NotServed { volume: String },
    /// The `node` is down.
    NodeDown { node: String },
    /// The cluster is shut down.
    ShutDown,
    /// The operation needs a cluster level that `weft upgrade finish` has not reached yet.
    NeedsLevel { needed: u32, current: u32 },
    /// Another command has locked the backup repository.
    RepositoryLocked,
    /// The work has not finished in time, and continues.
    InProgress,
    /// The work has not finished in time, and was given up.
    TimedOut,
    /// Other work on the object or the agent is in the way. The same request can succeed later.
    Busy,
    /// The credential is missing, unknown, expired or revoked.
    Unauthenticated,
    /// The caller's role does not allow the `command`.
    Forbidden { command: Option<String> },
    /// The agent at `address` is in no cluster, and the request lacks its bootstrap secret.
    NeedsBootstrapSecret { address: String },
    /// The agent at `address` is in no cluster.
    InNoCluster { address: String },
    /// Too few voters are reachable. The request may have taken effect.
    NoLeader,
    /// No agent replies at the given addresses.
    NoAgent,
}

impl Reason {
    /// Returns the code and the named values, as users see them.
    #[must_use]
    pub fn code_and_values(&self) -> (String, Map<String, Value>) {
        let Ok(Value::Object(mut values)) = serde_json::to_value(self) else {
            unreachable!("a tagged enum is an object")
        };
        let Some(Value::String(code)) = values.remove("code") else {
            unreachable!("the tag is a string")
        };
        (code, values)
    }

    /// Returns the cause with `change` applied to its texts.
    pub(crate) fn map_text(&self, change: impl Fn(&str) -> String) -> Self {
        let (code, mut values) = self.code_and_values();
        for value in values.values_mut() {
            if let Value::String(text) = value {
                *text = change(text);
            }
        }
        values.insert("code".to_owned(), code.into());
        serde_json::from_value(values.into()).expect("each text is still a text")
    }
}
