//! The cluster's recent history.

use std::os::unix::fs::MetadataExt as _;

use schemars::JsonSchema;
use serde::Serialize;
use weft_state::events::{self, EVENTS_MAX};
use weft_state::redundancy::VolumeHealth;

use crate::{Client, Error, Result};

/// One entry of the history. Its texts have no control characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Event {
    /// The event's number, from 1. Order events by this number, since the time is unreliable if a clock is wrong.
    pub sequence: u64,
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// A stable code, such as `volume_deleted`. Later releases may add kinds.
    pub kind: String,
    /// What the subject is, such as `volume`; `None` in the events that 0.3.0 has recorded.
    pub noun: Option<String>,
    /// The name of the volume, pool, node, drive or cluster.
    pub subject: String,
    /// What happened, for people. The wording may change between releases.
    pub message: String,
    /// A stable code for the cause, in events of the kinds `owner_changed` and `node_down`.
    pub cause: Option<String>,
    /// The code of the health check, in events whose kind starts with `finding_`.
    pub code: Option<String>,
    /// The volume's new health, in events of the kind `volume_health_changed`.
    pub health: Option<VolumeHealth>,
    /// The name of the client's credential, or in an open cluster its `user@host`; `None` if the cluster acted by itself.
    pub actor: Option<String>,
    /// The IP address from which the actor's command came.
    pub address: Option<String>,
}

impl From<events::Event> for Event {
    fn from(stored: events::Event) -> Self {
        Self {
            sequence: stored.sequence,
            time: stored.time,
            kind: stored.kind,
            noun: stored.noun,
            subject: stored.subject,
            message: stored.message,
            cause: stored.cause,
            code: stored.code,
            health: stored.health,
            actor: stored.actor,
            address: stored.address,
        }
    }
}

/// Selects events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventQuery {
    /// Only events about the volume, pool, node or drive of this name, which need not exist any more.
    pub subject: Option<String>,
    /// The first events after this sequence number; `None` for the latest events.
    pub after: Option<u64>,
    /// Only events from this cluster time on, in seconds since 1970.
    pub since: Option<u64>,
    /// The most events to return, from 1 to the number that the cluster keeps.
    pub limit: usize,
}

impl EventQuery {
    /// The latest `limit` events.
    #[must_use]
    pub fn latest(limit: usize) -> Self {
        Self {
            subject: None,
            after: None,
            since: None,
            limit,
        }
    }
}

/// The result of an [`EventQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventPage {
    /// The events, oldest first.
    pub events: Vec<Event>,
    /// The query for the events that follow.
    pub next: EventQuery,
}

impl Client {
    /// Returns events from the cluster's history.
    ///
    /// # Errors
    /// `Invalid` if the limit is out of range.
    pub async fn events(&self, query: &EventQuery) -> Result<EventPage> {
        if !(1..=EVENTS_MAX).contains(&query.limit) {
            let limit = query.limit;
            return Err(Error::invalid(format!(
                "a limit of {limit} events is invalid: use 1 to {EVENTS_MAX}"
            )));
        }
        // Only the map explains an agent that is in no cluster.
        if query.after.is_none() {
            self.map_without_volumes().await?;
        }
        let fetched = if query.subject.is_some() || query.since.is_some() {
            EVENTS_MAX
        } else {
            query.limit
        };
        let events = self
            .explain(self.metadata.events(query.after, fetched as u32).await)
            .await?;
        Ok(EventPage::new(
            query,
            events.into_iter().map(Event::from).collect(),
        ))
    }
}

impl EventPage {
    pub(crate) fn new(query: &EventQuery, mut events: Vec<Event>) -> Self {
        let mut seen = events.last().map(|event| event.sequence);
        events.retain(|event| {
            query
                .subject
                .as_ref()
                .is_none_or(|subject| *subject == event.subject)
        });
        events.retain(|event| Some(event.time) >= query.since);
        if query.after.is_none() {
            events.drain(..events.len().saturating_sub(query.limit));
        } else if events.len() > query.limit {
            events.truncate(query.limit);
            seen = events.last().map(|event| event.sequence);
        }
        let after = Some(seen.or(query.after).unwrap_or(0));
        Self {
            events,
            next: EventQuery {
                after,
                ..query.clone()
            },
        }
    }
}

/// Returns `user@host` for this process. Under `sudo` the user is the one who ran it.
pub(crate) fn local_actor() -> String {
    let variables = ["SUDO_USER", "USER", "LOGNAME"].into_iter();
    let user = variables
        .filter_map(|name| std::env::var(name).ok())
        .find(|user| !user.is_empty());
    let user = user.or_else(user_by_id);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    format!(
        "{}@{}",
        user.as_deref().unwrap_or("unknown"),
        host.as_deref().map_or("unknown", str::trim)
    )
}

/// Returns the name or else the number of this process's user. Services and containers often set no `USER`.
fn user_by_id() -> Option<String> {
    let uid = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let account = accounts.lines().find(|line| line.split(':').nth(2) == Some(&uid));
    let name = account.and_then(|line| line.split(':').next());
    Some(name.map_or(uid, str::to_owned))
}
