//! The stored history of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, NodeId, VolumeId};

use crate::command::history::{Actor, MoveCause, VolumeCondition, VolumeHealth};
use crate::command::notifications::Notifications;
use crate::defaults::is_default;
use crate::level::Level;

/// Most events without an actor that are kept.
pub(crate) const AUTOMATIC_EVENTS_MAX: usize = 6000;

/// Most events with an actor that are kept. This limit is separate, so that a flapping drive cannot push out the record of
/// who deleted a volume.
pub(crate) const OPERATOR_EVENTS_MAX: usize = 2000;

/// One entry of the history. Its texts have no control characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The event's number, from 1. Order events by this number, since the time is unreliable if a clock is wrong.
    pub sequence: u64,
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// A stable code, such as `volume_deleted`. The code is text, so that clients can show the kinds that later releases
    /// add.
    pub kind: String,
    /// The name of the volume, pool, node, drive or cluster.
    pub subject: String,
    /// What happened, for people. The wording may change between releases.
    pub message: String,
    /// What the subject is, such as `volume`. `None` in the events that 0.3.0 has recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub noun: Option<String>,
    /// The volume's new health, in events of the kind `volume_health_changed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<VolumeHealth>,
    /// A stable code for the cause, in events of the kinds `owner_changed` and `node_down`.
    #[serde(default)]
    pub cause: Option<String>,
    /// The code of the finding, in events whose kind starts with `finding_`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The client's [`Actor::name`]. `None` if the cluster acted by itself.
    #[serde(default)]
    pub actor: Option<String>,
    /// The IP address from which the actor's command came.
    #[serde(default)]
    pub address: Option<String>,
}

/// An event without its sequence number and time.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    pub(crate) kind: &'static str,
    pub(crate) noun: String,
    pub(crate) subject: String,
    pub(crate) message: String,
    pub(crate) health: Option<VolumeHealth>,
    pub(crate) cause: Option<&'static str>,
    pub(crate) code: Option<String>,
    /// Replaces the stamp's actor.
    pub(crate) actor: Option<Actor>,
}

impl Draft {
    /// `kind` is the code, and the message reads "`noun` `subject` `predicate`".
    pub(crate) fn new(kind: &'static str, noun: &str, subject: &str, predicate: &str) -> Self {
        Self {
            kind,
            noun: noun.to_owned(),
            subject: subject.to_owned(),
            health: None,
            message: format!("{noun} {subject} {predicate}"),
            cause: None,
            code: None,
            actor: None,
        }
    }
}

/// The recent events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Events with an actor, by sequence number.
    pub(crate) by_operators: BTreeMap<u64, Event>,
    /// All other events.
    automatic: BTreeMap<u64, Event>,
    /// The state from which later events are derived.
    pub head: Head,
}

impl PartialEq for History {
    // Releases of one level derive the same events, but may describe them differently.
    fn eq(&self, other: &Self) -> bool {
        let unworded = |event: &Event| Event {
            message: String::new(),
            noun: None,
            health: None,
            ..event.clone()
        };
        self.head == other.head && self.unordered().map(unworded).eq(other.unordered().map(unworded))
    }
}

impl Eq for History {}

impl History {
    /// Returns up to `limit` events, oldest first: those that follow the sequence number `after`, or else the latest.
    #[must_use]
    pub fn list(&self, after: Option<u64>, limit: usize) -> Vec<Event> {
        let mut events: Vec<&Event> = self
            .unordered()
            .filter(|event| Some(event.sequence) > after)
            .collect();
        events.sort_by_key(|event| event.sequence);
        let skipped = match after {
            Some(_) => 0,
            None => events.len().saturating_sub(limit),
        };
        events.into_iter().skip(skipped).take(limit).cloned().collect()
    }

    /// Returns the event with this sequence number, if it is still kept.
    #[must_use]
    pub fn get(&self, sequence: u64) -> Option<&Event> {
        self.by_operators
            .get(&sequence)
            .or_else(|| self.automatic.get(&sequence))
    }

    /// Adds an event. If that exceeds the limit, drops the oldest event of its category and returns that sequence number.
    pub fn insert(&mut self, event: Event) -> Option<u64> {
        let (events, max) = match event.actor {
            Some(_) => (&mut self.by_operators, OPERATOR_EVENTS_MAX),
            None => (&mut self.automatic, AUTOMATIC_EVENTS_MAX),
        };
        events.insert(event.sequence, event);
        if events.len() <= max {
            return None;
        }
        events.pop_first().map(|(sequence, _)| sequence)
    }

    /// Returns all events in no particular order.
    pub fn unordered(&self) -> impl Iterator<Item = &Event> {
        self.by_operators.values().chain(self.automatic.values())
    }
}

/// The small part of the history that changes in place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Head {
    /// The sequence number of the latest event.
    pub sequence: u64,
    /// The cause and actor of each move that has been requested and has not happened yet.
    pub(crate) moves: BTreeMap<VolumeId, (MoveCause, Option<Actor>)>,
    /// This field and the following ones hold the last observations, so a new leader neither repeats an event nor misses a
    /// change.
    pub(crate) level: Level,
    pub(crate) term: u64,
    pub(crate) voters: BTreeSet<NodeId>,
    pub(crate) volumes: BTreeMap<VolumeId, VolumeCondition>,
    pub(crate) empty_drives: BTreeSet<DriveId>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) notifications: Notifications,
}
