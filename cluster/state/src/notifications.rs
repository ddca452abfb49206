//! The rules of [`Notifications`]. `weft-health` decides what is told, and `weft-notify` delivers it. Level 9.
//!
//! `docs/design/notifications.md`.

#[cfg(test)]
mod tests;

use weft_message::{Reason, message};

use crate::command::history::bounded;
use crate::events::Draft;
use crate::refusal::conflict;
use crate::{ClusterState, Command, Refusal, Reply, invalid, names};

pub use crate::command::notifications::{
    Channel, FindingChange, HealthUpdate, Incident, Mail, Mute, Notice, Notifications, NotifyCommand,
    NotifyStatus, Receiver, ReceiverInfo, Severity,
};

/// The most receivers of a cluster.
pub const RECEIVERS_MAX: usize = 8;
/// The most mutes of a cluster.
pub const MUTES_MAX: usize = 100;
/// The longest mute.
pub const MUTE_SECONDS_MAX: u64 = 366 * 86_400;
/// The most recipients of one receiver of mail.
pub const RECIPIENTS_MAX: usize = 20;
/// The longest URL, address, password or subject, in bytes.
pub const TEXT_BYTES_MAX: usize = 2000;
/// The most notices that wait for one receiver. A further notice drops the oldest.
pub const QUEUE_MAX: usize = 50;
/// The time for which the usage of pools is kept.
pub const USAGE_SECONDS: u64 = 29 * 86_400;

/// More than health has codes.
const CODES_MAX: usize = 256;
const REASON_BYTES_MAX: usize = 300;

impl From<NotifyCommand> for Command {
    fn from(command: NotifyCommand) -> Self {
        Self::Notify(command)
    }
}

impl NotifyCommand {
    /// Whether the leader's agent sends the command. An administrator sends the others.
    pub(crate) fn is_agents(&self) -> bool {
        match self {
            Self::Add { .. } | Self::Remove { .. } | Self::Mute { .. } => false,
            Self::Update(_) | Self::Leaderless { .. } | Self::Delivered { .. } | Self::Failed { .. } => true,
        }
    }
}

impl Channel {
    /// Returns the name in JSON and tables.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Webhook(_) => "webhook",
            Self::Heartbeat(_) => "heartbeat",
            Self::Mail(_) => "mail",
        }
    }

    fn has_secret(&self) -> bool {
        !matches!(self, Self::Mail(Mail { login: None, .. }))
    }

    fn texts(&self) -> Vec<&str> {
        match self {
            Self::Webhook(url) | Self::Heartbeat(url) => vec![url.expose()],
            Self::Mail(mail) => {
                let login = mail.login.iter();
                let login = login.flat_map(|(user, password)| [user.as_str(), password.expose()]);
                let addresses = [&mail.server, &mail.from].into_iter().chain(&mail.to);
                addresses.map(String::as_str).chain(login).collect()
            }
        }
    }
}

impl Receiver {
    /// Whether the receiver is told of an incident whose highest severity is `peak`.
    #[must_use]
    pub fn wants(&self, peak: Severity) -> bool {
        peak >= self.min_severity && !matches!(self.channel, Channel::Heartbeat(_))
    }

    fn enqueue(&mut self, incident: &Incident) {
        if !self.wants(incident.peak) {
            return;
        }
        self.queue.push_back(incident.notice.clone());
        if self.queue.len() > QUEUE_MAX {
            self.queue.pop_front();
            self.dropped += 1;
        }
    }
}

impl Notifications {
    /// Whether the finding of `code` about `subject` is muted at the cluster time `now`.
    #[must_use]
    pub fn is_muted(&self, code: &str, subject: &str, now: u64) -> bool {
        self.mutes.iter().any(|mute| {
            now < mute.until && mute.code == code && mute.subject.as_ref().is_none_or(|own| own == subject)
        })
    }

    /// Returns what clients may see at the cluster time `now`.
    #[must_use]
    pub fn status(&self, now: u64) -> NotifyStatus {
        let receivers = self.receivers.iter().map(|(name, receiver)| ReceiverInfo {
            name: name.clone(),
            kind: receiver.channel.label().to_owned(),
            address: receiver.shown.clone(),
            min_severity: receiver.min_severity,
            waiting: receiver.queue.len(),
            failure: receiver.failure.clone(),
        });
        let mutes = self.mutes.iter().filter(|mute| now < mute.until);
        NotifyStatus {
            receivers: receivers.collect(),
            mutes: mutes.cloned().collect(),
        }
    }

    /// Records that a node has left with the receivers' secrets.
    pub(crate) fn expose_secrets(&mut self) {
        for receiver in self.receivers.values_mut() {
            receiver.is_exposed = receiver.channel.has_secret();
        }
    }

    fn add(&mut self, name: &str, mut receiver: Receiver) -> Result<bool, Refusal> {
        let longest = receiver.channel.texts().into_iter().map(str::len).max();
        if longest.max(Some(receiver.shown.len())) > Some(TEXT_BYTES_MAX) {
            let reason = format!("an address or a password has at most {TEXT_BYTES_MAX} bytes");
            return Err(invalid("receiver", reason));
        }
        if matches!(&receiver.channel, Channel::Mail(mail) if !(1..=RECIPIENTS_MAX).contains(&mail.to.len()))
        {
            return Err(invalid("recipients", format!("name 1 to {RECIPIENTS_MAX}")));
        }
        if let Some(known) = self.receivers.get(name) {
            if known.channel == receiver.channel && known.min_severity == receiver.min_severity {
                return Ok(false);
            }
            let refusal =
                message!("receiver {name} exists with other settings; run `weft notify remove {name}` first");
            let name = name.to_owned();
            return Err(conflict(refusal.because(Reason::NameTaken { name })));
        }
        if self.receivers.len() >= RECEIVERS_MAX {
            return Err(conflict(message!(
                "a cluster can have {RECEIVERS_MAX} receivers; see `weft notify list`, and remove one"
            )));
        }
        let mut open = Vec::from_iter(self.incidents.values().filter(|incident| !incident.is_muted));
        open.sort_by_key(|incident| incident.notice.number);
        open.into_iter().for_each(|incident| receiver.enqueue(incident));
        self.receivers.insert(name.to_owned(), receiver);
        Ok(true)
    }

    fn mute(&mut self, mute: Mute, now: u64) -> Result<bool, Refusal> {
        if mute.until.saturating_sub(now) > MUTE_SECONDS_MAX {
            return Err(invalid("duration", "a mute lasts at most 366d"));
        }
        if mute.subject.iter().any(|name| name.len() > TEXT_BYTES_MAX) {
            return Err(invalid("subject", format!("at most {TEXT_BYTES_MAX} bytes")));
        }
        let is_other = |known: &&Mute| known.code != mute.code || known.subject != mute.subject;
        let mut mutes = Vec::from_iter(self.mutes.iter().filter(is_other).cloned());
        mutes.push(mute);
        mutes.retain(|known| now < known.until);
        if mutes.len() > MUTES_MAX {
            return Err(conflict(format!(
                "a cluster can have {MUTES_MAX} mutes; mute a finding without naming a subject"
            )));
        }
        Ok(std::mem::replace(&mut self.mutes, mutes) != self.mutes)
    }

    /// Returns the event of `change`, whose subject is the `cluster` unless the change is about one object.
    fn record_finding(&mut self, change: FindingChange, cluster: &str) -> Draft {
        let subject = match &change.subjects[..] {
            [only] if !only.is_empty() => only,
            _ => cluster,
        };
        let kind = change.severity.map_or("finding_ended", |_| "finding_appeared");
        let mut draft = Draft::new(kind, "finding", subject, "");
        draft.message = change.message;
        draft.code = Some(change.code.clone());
        let known = self.findings.entry(change.code).or_default();
        for subject in change.subjects {
            match change.severity {
                Some(severity) => known.insert(subject, severity),
                None => known.remove(&subject),
            };
        }
        self.findings.retain(|_, subjects| !subjects.is_empty());
        draft
    }

    fn record_incident(&mut self, topic: String, mut incident: Incident) {
        if incident.notice.number == 0 {
            self.notices += 1;
            incident.notice.number = self.notices;
            for receiver in self.receivers.values_mut() {
                receiver.enqueue(&incident);
            }
        }
        if incident.notice.is_end {
            self.incidents.remove(&topic);
        } else {
            self.incidents.insert(topic, incident);
        }
    }

    fn note_delivery(&mut self, name: &str, outcome: Result<u64, String>) -> bool {
        let Some(receiver) = self.receivers.get_mut(name) else {
            return false;
        };
        let waiting = receiver.queue.len();
        if let Ok(number) = outcome {
            receiver.queue.retain(|notice| notice.number > number);
            receiver.dropped = 0;
        }
        let failure = outcome.err().map(|reason| bounded(&reason, REASON_BYTES_MAX));
        std::mem::replace(&mut receiver.failure, failure) != receiver.failure
            || receiver.queue.len() < waiting
    }
}

impl ClusterState {
    /// Returns the recorded findings and the receivers, with their secrets.
    #[must_use]
    pub fn notifications(&self) -> &Notifications {
        &self.history.head.notifications
    }

    pub(crate) fn change_notifications(&mut self, command: NotifyCommand) -> Result<Reply, Refusal> {
        let state = &mut self.history.head.notifications;
        let (has_changed, event) = match command {
            NotifyCommand::Add {
                name,
                channel,
                shown,
                min_severity,
            } => {
                names::check(self.map.level, "name", &name)?;
                let event = Draft::new("receiver_added", "receiver", &name, &format!("added: {shown}"));
                let receiver = Receiver {
                    channel,
                    shown,
                    min_severity,
                    queue: Default::default(),
                    dropped: 0,
                    failure: None,
                    is_exposed: false,
                };
                (state.add(&name, receiver)?, Some(event))
            }
            NotifyCommand::Remove { name } => {
                let event = Draft::new("receiver_removed", "receiver", &name, "removed");
                (state.receivers.remove(&name).is_some(), Some(event))
            }
            NotifyCommand::Mute { mute, now } => {
                names::check(self.map.level, "code", &mute.code)?;
                let event = mute_event(&mute, now);
                (state.mute(mute, now)?, Some(event))
            }
            NotifyCommand::Update(update) => (self.update_health(*update)?, None),
            NotifyCommand::Leaderless { message } => {
                let cluster = self.map.cluster.as_ref().map_or("", |cluster| &cluster.name);
                let ended = FindingChange {
                    code: "no_leader".to_owned(),
                    subjects: Vec::new(),
                    severity: None,
                    message,
                };
                (true, Some(state.record_finding(ended, cluster)))
            }
            NotifyCommand::Delivered { name, number } => (state.note_delivery(&name, Ok(number)), None),
            NotifyCommand::Failed { name, reason } => (state.note_delivery(&name, Err(reason)), None),
        };
        if !has_changed {
            return Ok(Reply::Unchanged);
        }
        self.drafts.0.extend(event);
        self.touched.history = true;
        Ok(Reply::Applied)
    }

    fn update_health(&mut self, update: HealthUpdate) -> Result<bool, Refusal> {
        let state = &mut self.history.head.notifications;
        if update.revision != state.revision {
            return Ok(false);
        }
        let codes = state.findings.len().max(state.incidents.len());
        if codes + update.findings.len().max(update.incidents.len()) > CODES_MAX {
            return Err(invalid("findings", format!("at most {CODES_MAX} codes")));
        }
        state.revision += 1;
        let cluster = self.map.cluster.as_ref().map_or("", |cluster| &cluster.name);
        for change in update.findings {
            self.drafts.0.push(state.record_finding(change, cluster));
        }
        for (topic, incident) in update.incidents {
            state.record_incident(topic, incident);
        }
        if let Some((time, pools)) = update.usage {
            for (pool, stored_bytes) in pools {
                let samples = state.usage.entry(pool).or_default();
                samples.insert(time, stored_bytes);
                // In both directions, so that the sample of a clock that ran ahead goes too.
                samples.retain(|at, _| at.abs_diff(time) <= USAGE_SECONDS);
            }
            state.usage.retain(|pool, _| self.map.pools.contains_key(pool));
        }
        Ok(true)
    }
}

fn mute_event(mute: &Mute, now: u64) -> Draft {
    let about = mute
        .subject
        .as_ref()
        .map_or(String::new(), |name| format!("of {name} "));
    let (kind, predicate) = match mute.until.saturating_sub(now) {
        0 => ("finding_unmuted", format!("{about}is no longer muted")),
        seconds => {
            let duration = crate::services::format_interval(seconds);
            ("finding_muted", format!("{about}is muted for {duration}"))
        }
    };
    let mut draft = Draft::new(kind, "finding", &mute.code, &predicate);
    draft.code = Some(mute.code.clone());
    draft
}
