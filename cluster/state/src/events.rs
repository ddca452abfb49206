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
mod shares;
#[cfg(test)]
mod tests;

use crate::command::history::bounded;
use crate::replay::OldFeature;
use crate::security::shares::oldest_of_busiest;
use crate::state::history::{AUTOMATIC_EVENTS_MAX, OPERATOR_EVENTS_MAX};
use crate::{ClusterMap, ClusterState, Command, Level, Refusal, Reply};

pub use crate::command::Record;
pub use crate::command::history::{
    ACTOR_BYTES_MAX, Actor, Cause, MoveCause, Observation, Sender, Stamp, VolumeCondition,
};
pub(crate) use crate::state::history::Draft;
pub use crate::state::history::{Event, Head, History};

/// Most events that are kept in all.
pub const EVENTS_MAX: usize = OPERATOR_EVENTS_MAX + AUTOMATIC_EVENTS_MAX;
/// Longest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 512;

impl History {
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
        drafts.append(&mut self.drafts.0);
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
            subject: bounded(&draft.subject, MESSAGE_BYTES_MAX),
            health: draft.health,
            message: bounded(&draft.message, MESSAGE_BYTES_MAX),
            cause: draft.cause.map(str::to_owned),
            code: draft.code,
            address: actor.as_ref().and_then(|actor| actor.address.clone()),
            actor: actor.map(|actor| actor.name),
        });
        self.touched.events.insert(sequence);
        self.touched.events.extend(dropped);
    }
}
