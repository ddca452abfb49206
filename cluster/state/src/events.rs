//! The cluster's recent history, for `weft events`. Level 2.
//!
//! The leader wraps each noteworthy command in a [`Record`], which adds the time and the actor. `apply` derives events from
//! how the command changed the map (`changes`), and from what the leader has observed outside the log (`observations`). Only
//! Raft members hold the history, and no rule of `apply` depends on it.
//!
//! `docs/design/metadata.md`, "Events".

mod changes;
mod observations;
mod salvage;
mod secrets;
mod security;
mod services;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, IncarnationId, NodeId, VolumeId};

use crate::redundancy::VolumeHealth;
use crate::replay::OldFeature;
use crate::security::shares::oldest_of_busiest;
use crate::{ClusterMap, ClusterState, Command, Level, Refusal, Reply};

pub use observations::{Observation, VolumeCondition};

/// Most events with an actor that are kept. This limit is separate, so that a flapping drive cannot push out the record of
/// who deleted a volume.
const OPERATOR_EVENTS_MAX: usize = 2000;
/// Most events without an actor that are kept.
const AUTOMATIC_EVENTS_MAX: usize = 6000;
/// Most events that are kept in all.
pub const EVENTS_MAX: usize = OPERATOR_EVENTS_MAX + AUTOMATIC_EVENTS_MAX;
/// Longest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 512;
/// Longest name or address of an actor, in bytes.
pub const ACTOR_BYTES_MAX: usize = 64;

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
    /// The client's [`Actor::name`]. `None` if the cluster acted by itself.
    #[serde(default)]
    pub actor: Option<String>,
    /// The IP address from which the actor's command came.
    #[serde(default)]
    pub address: Option<String>,
}

/// The client that sent a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The name of the client's credential. In an open cluster it is what the client stated, usually `user@host`.
    pub name: String,
    /// The IP address of the connection.
    pub address: Option<String>,
}

/// Why a volume was asked to move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCause {
    /// An operator requested the move.
    #[default]
    Operator,
    /// The owner's agent is stopping.
    Shutdown,
    /// The owner's node is being drained.
    Drain,
    /// The node to which the volume is pinned can own it again.
    Pin,
    /// Hosts use the volume only through the new node.
    FollowingHosts,
    /// The owner has more volumes than the new node.
    Spreading,
    /// The owner cannot serve the volume, or cannot be reached. Level 7.
    UnfitOwner,
}

impl MoveCause {
    /// Returns the code in events and logs.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Shutdown => "shutdown",
            Self::Drain => "drain",
            Self::Pin => "pin",
            Self::FollowingHosts => "following_hosts",
            Self::Spreading => "spreading",
            Self::UnfitOwner => "unfit_owner",
        }
    }
}

/// What the leader knows about a command and `apply` does not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stamp {
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// The operator who sent the command.
    pub actor: Option<Actor>,
    /// Why the command declares these incarnations dead.
    pub deaths: BTreeMap<IncarnationId, Cause>,
    /// Why the command requests moves.
    pub move_cause: MoveCause,
    /// Facts from outside the log, recorded after the command.
    pub observations: Vec<Observation>,
}

/// A command whose effects enter the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The time, actor and causes that the leader has added.
    pub stamp: Stamp,
    /// The command. It has the same effect and the same reply as without the stamp.
    pub command: Command,
}

/// The recent events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Events with an actor, by sequence number.
    by_operators: BTreeMap<u64, Event>,
    /// All other events.
    automatic: BTreeMap<u64, Event>,
    /// The state from which later events are derived.
    pub head: Head,
}

/// The small part of the history that changes in place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Head {
    /// The sequence number of the latest event.
    pub sequence: u64,
    /// The cause and actor of each move that has been requested and has not happened yet.
    moves: BTreeMap<VolumeId, (MoveCause, Option<Actor>)>,
    /// This field and the following ones hold the last observations, so a new leader neither repeats an event nor misses a
    /// change.
    level: Level,
    term: u64,
    voters: BTreeSet<NodeId>,
    volumes: BTreeMap<VolumeId, VolumeCondition>,
    empty_drives: BTreeSet<DriveId>,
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

    /// If the events with an actor are at their limit, drops one and returns its sequence number. A busy driver thus pushes out
    /// only its own events.
    fn make_room_for_an_actor(&mut self) -> Option<u64> {
        if self.by_operators.len() < OPERATOR_EVENTS_MAX {
            return None;
        }
        let events = self.by_operators.values();
        let dropped = oldest_of_busiest(events.map(|event| (&event.actor, event.sequence)))?;
        self.by_operators.remove(&dropped);
        Some(dropped)
    }

    /// Returns all events in no particular order.
    pub fn unordered(&self) -> impl Iterator<Item = &Event> {
        self.by_operators.values().chain(self.automatic.values())
    }
}

/// Why an incarnation is declared dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The session broke or never started, and the control port refuses connections, so the process has ended.
    Refused,
    /// No heartbeat arrived within the node timeout, or within the stall timeout if the kernel still accepted connections.
    Silent,
}

impl Cause {
    /// Returns the cause as a label value for metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Silent => "silent",
        }
    }
}

/// Who usually sends a command that can cause events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sender {
    /// An agent or the leader, unless the client states an actor.
    Cluster,
    /// An operator, even if the client states no actor.
    Operator,
}

impl Command {
    /// Wraps the command in a [`Record`] if the cluster's `level` has a history and there may be something to record.
    #[must_use]
    pub fn stamped(self, level: Level, stamp: Stamp) -> Self {
        if !level.has(OldFeature::History) || self.sender().is_none() && stamp.observations.is_empty() {
            return self;
        }
        Self::Record(Box::new(Record { stamp, command: self }))
    }
}

/// An event without its sequence number and time.
struct Draft {
    kind: &'static str,
    noun: String,
    subject: String,
    message: String,
    health: Option<VolumeHealth>,
    cause: Option<&'static str>,
    /// Replaces the stamp's actor.
    actor: Option<Actor>,
}

impl Draft {
    /// `kind` is the code, and the message reads "`noun` `subject` `predicate`".
    fn new(kind: &'static str, noun: &str, subject: &str, predicate: &str) -> Self {
        Self {
            kind,
            noun: noun.to_owned(),
            subject: subject.to_owned(),
            health: None,
            message: format!("{noun} {subject} {predicate}"),
            cause: None,
            actor: None,
        }
    }
}

impl ClusterState {
    pub(super) fn record(&mut self, record: Record) -> Reply {
        let Record { stamp, command } = record;
        if let Err(refusal) = self.map.require_level(OldFeature::History.level()) {
            return Reply::Refused(refusal);
        }
        if matches!(command, Command::Record(_)) {
            return Reply::Refused(Refusal::NestedBatch);
        }
        // Drives and volumes need no copy, since the journal has their former values.
        let before = ClusterMap {
            nodes: self.map.nodes.clone(),
            secrets: self.map.secrets.clone(),
            hosts: self.map.hosts.clone(),
            adapters: self.map.adapters.clone(),
            ..self.map.head()
        };
        let trust = (command.level().has(OldFeature::Certificates)).then(|| self.security.trust.clone());
        let reply = self.apply(command);
        if matches!(reply, Reply::Refused(_) | Reply::Unchanged) {
            return reply;
        }
        let head = &mut self.history.head;
        let mut drafts = changes::between(&before, &self.journal.0, &self.map, &stamp, head);
        if let Some(trust) = trust.filter(|trust| trust.version != self.security.trust.version) {
            drafts.extend(security::between(
                &trust,
                &self.security.trust,
                &self.map,
                stamp.time,
            ));
        }
        drafts.extend(secrets::between(&before, &self.map));
        for observation in &stamp.observations {
            drafts.extend(head.observe(&self.map, observation));
        }
        head.forget_removed(&self.map);
        self.touched.history = true;
        for draft in drafts {
            self.add_event(&stamp, draft);
        }
        reply
    }

    fn add_event(&mut self, stamp: &Stamp, draft: Draft) {
        let actor = draft.actor.or_else(|| stamp.actor.as_ref().map(Actor::bounded));
        self.history.head.sequence += 1;
        let sequence = self.history.head.sequence;
        if actor.is_some() && self.map.has(OldFeature::FairHistory) {
            self.touched.events.extend(self.history.make_room_for_an_actor());
        }
        let dropped = self.history.insert(Event {
            sequence,
            time: stamp.time,
            kind: draft.kind.to_owned(),
            noun: Some(draft.noun),
            subject: draft.subject,
            health: draft.health,
            message: bounded(&draft.message, MESSAGE_BYTES_MAX),
            cause: draft.cause.map(str::to_owned),
            address: actor.as_ref().and_then(|actor| actor.address.clone()),
            actor: actor.map(|actor| actor.name),
        });
        self.touched.events.insert(sequence);
        self.touched.events.extend(dropped);
    }
}

impl Actor {
    fn bounded(&self) -> Self {
        Self {
            name: bounded(&self.name, ACTOR_BYTES_MAX),
            address: self.address.as_ref().map(|text| bounded(text, ACTOR_BYTES_MAX)),
        }
    }
}

/// Cuts `text` to `bytes_max`, and replaces characters that control a terminal, break a line or reverse text.
fn bounded(text: &str, bytes_max: usize) -> String {
    let is_unsafe =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text[..text.floor_char_boundary(bytes_max)].replace(is_unsafe, "?")
}
