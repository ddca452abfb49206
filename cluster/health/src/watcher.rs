//! Turns a series of assessments into events and notices, so that one cause gives one notice and one for its end
//! (`docs/design/notifications.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_state::notifications::{HealthUpdate, Incident, Notice, Notifications, Severity};

use super::changes::{self, ended_text};
use super::check::{Check, Code, NAMED_MAX, SUBJECTS_MAX};
use super::{ClusterHealth, growth};

/// A finding is told once it has lasted this long, and its end once it has been absent this long. A failover takes less, and the
/// cause of a consequence has appeared by then.
pub const SETTLE: Duration = Duration::from_secs(10);

/// The end of a cause waits this long for its consequences, which are causes of their own afterwards.
const LINGER: Duration = Duration::from_secs(300);

/// The longest pause between two notices of one incident, and the longest absence that the end of a flapping finding needs.
const DAMPING_MAX: Duration = Duration::from_secs(3600);

/// The most changes of each kind in one update. The next assessment finds the rest again.
const CHANGES_MAX: usize = 16;

/// Codes that are stages of one trouble, from the mildest on. A stage that gives way to a worse stage has not ended.
const LADDERS: [&[Code]; 4] = [
    &[Code::PoolFullSoon, Code::PoolNearlyFull, Code::PoolFull],
    &[Code::DataDirNearlyFull, Code::DataDirFull],
    &[Code::DriveUnreachable, Code::DriveAbsent, Code::DriveFailed],
    &[
        Code::VolumeDegraded,
        Code::VolumeCritical,
        Code::VolumeUnavailable,
        Code::VolumeLost,
    ],
];

/// Returns the topic of `code`, which is the first code of its ladder, and the code's stage.
fn place(code: &str) -> (&str, usize) {
    let on_ladder = LADDERS.iter().find_map(|ladder| {
        let stage = ladder.iter().position(|known| known.label() == code)?;
        Some((ladder[0].label(), stage))
    });
    on_ladder.unwrap_or((code, 0))
}

fn topic(code: &str) -> &str {
    place(code).0
}

/// A code and a subject.
type Finding = (String, String);

/// When a finding was seen, by the watcher's clock.
struct Sighting {
    first: Duration,
    last: Duration,
    /// Since when no other finding has explained this finding.
    is_cause_since: Option<Duration>,
}

/// What one leader remembers between assessments. All that the next leader needs is in [`Notifications`].
#[derive(Default)]
pub struct Watcher {
    seen: BTreeMap<Finding, Sighting>,
    /// When each topic was last present.
    last_present: BTreeMap<String, Duration>,
    /// For each topic that has ended lately: when, and the absence that its next end needs.
    ended: BTreeMap<String, (Duration, Duration)>,
    has_started: bool,
}

/// The inputs of one assessment.
#[derive(Clone, Copy)]
struct Round<'a> {
    now: Duration,
    time: u64,
    recorded: &'a Notifications,
    checks: &'a [Check],
}

impl Round<'_> {
    fn is_muted(&self, (code, subject): &Finding) -> bool {
        self.recorded.is_muted(code, subject, self.time)
    }

    /// Whether no other check explains `check`. A mute hides no error that follows from the muted finding.
    fn is_cause(&self, check: &Check) -> bool {
        let causes = self
            .checks
            .iter()
            .filter(|other| check.causes.contains(&other.code));
        let mut findings = causes.flat_map(findings_of);
        check.causes.is_empty()
            || check.severity == Severity::Error && findings.all(|one| self.is_muted(&one))
    }
}

fn findings_of(check: &Check) -> impl Iterator<Item = Finding> {
    check
        .named_subjects()
        .map(|subject| (check.code.clone(), subject.to_owned()))
}

impl Watcher {
    /// Returns what to record after the assessment `health`, if anything. `now` is the time of a monotonic clock, and `time` the
    /// cluster time.
    pub fn update(
        &mut self,
        now: Duration,
        time: u64,
        recorded: &Notifications,
        health: &ClusterHealth,
    ) -> Option<HealthUpdate> {
        let round = Round {
            now,
            time,
            recorded,
            checks: &health.checks,
        };
        self.observe(round);
        let present = round.checks.iter().map(|check| topic(&check.code));
        let topics = BTreeSet::from_iter(present.chain(recorded.incidents.keys().map(String::as_str)));
        let incidents = topics.into_iter().filter_map(|topic| {
            let next = self.incident(round, topic)?;
            (recorded.incidents.get(topic) != Some(&next)).then(|| (topic.to_owned(), next))
        });
        let mut update = HealthUpdate {
            revision: recorded.revision,
            findings: changes::between(recorded, round.checks),
            incidents: incidents.take(CHANGES_MAX).collect(),
            usage: growth::sample(recorded, &health.pools, time),
        };
        update.findings.truncate(CHANGES_MAX);
        for (topic, _) in update
            .incidents
            .iter()
            .filter(|(_, incident)| incident.notice.is_end)
        {
            let absence = (4 * self.absence(topic)).min(DAMPING_MAX);
            self.ended.insert(topic.clone(), (now, absence));
        }
        let is_empty = update.findings.is_empty() && update.incidents.is_empty() && update.usage.is_none();
        (!is_empty).then_some(update)
    }

    /// Returns for how long a finding of `topic` has to be absent to have ended.
    fn absence(&self, topic: &str) -> Duration {
        self.ended.get(topic).map_or(SETTLE, |(_, absence)| *absence)
    }

    fn observe(&mut self, round: Round<'_>) {
        let now = round.now;
        let new = || Sighting {
            first: now,
            last: now,
            is_cause_since: None,
        };
        if !std::mem::replace(&mut self.has_started, true) {
            for (topic, incident) in &round.recorded.incidents {
                self.seen
                    .extend(incident.findings.iter().map(|one| (one.clone(), new())));
                let topics = incident.consequences.iter().chain([topic]);
                self.last_present.extend(topics.map(|topic| (topic.clone(), now)));
            }
        }
        for check in round.checks {
            self.last_present.insert(topic(&check.code).to_owned(), now);
            let is_cause = round.is_cause(check);
            for finding in findings_of(check) {
                let sighting = self.seen.entry(finding).or_insert_with(new);
                sighting.last = now;
                sighting.is_cause_since = is_cause.then(|| sighting.is_cause_since.unwrap_or(now));
            }
            // The check may still have the subjects that it no longer lists.
            if check.is_truncated() {
                let own = self.seen.iter_mut().filter(|((code, _), _)| *code == check.code);
                own.for_each(|(_, sighting)| sighting.last = now);
            }
        }
        let is_open = |topic: &String| round.recorded.incidents.contains_key(topic);
        self.ended
            .retain(|topic, (at, _)| now - *at < DAMPING_MAX || is_open(topic));
        let mut seen = std::mem::take(&mut self.seen);
        seen.retain(|(code, _), sighting| now - sighting.last < self.absence(topic(code)));
        self.seen = seen;
    }

    fn is_present_within(&self, topic: &str, now: Duration, span: Duration) -> bool {
        self.last_present
            .get(topic)
            .is_some_and(|last| now - *last < span)
    }

    /// Whether `check` has followed from a cause that is gone, and whose end waits for the check.
    fn lingers(&self, round: Round<'_>, check: &Check) -> bool {
        round.recorded.incidents.iter().any(|(cause, incident)| {
            incident.consequences.contains(topic(&check.code))
                && check.severity <= incident.peak
                && self.last_present.get(cause) != Some(&round.now)
        })
    }

    /// Returns the incident of `own_topic` as it should be recorded, or `None` if nothing changes.
    fn incident(&self, round: Round<'_>, own_topic: &str) -> Option<Incident> {
        let now = round.now;
        let open = round.recorded.incidents.get(own_topic);
        let own = Vec::from_iter(
            round
                .checks
                .iter()
                .filter(|check| topic(&check.code) == own_topic),
        );
        let has_settled = |since: Duration| now - since >= SETTLE;
        let told = open.iter().flat_map(|open| &open.findings);
        let mut findings = BTreeSet::from_iter(told.filter(|one| self.seen.contains_key(*one)).cloned());
        for check in own.iter().filter(|check| !self.lingers(round, check)) {
            let is_due = |one: &Finding| self.seen[one].is_cause_since.is_some_and(has_settled);
            let room = (2 * SUBJECTS_MAX).saturating_sub(findings.len());
            findings.extend(
                findings_of(check)
                    .filter(|one| is_due(one) && !round.is_muted(one))
                    .take(room),
            );
        }
        let follows = |check: &&Check| {
            topic(&check.code) != own_topic && check.causes.iter().any(|cause| topic(cause) == own_topic)
        };
        let following = Vec::from_iter(round.checks.iter().filter(follows));
        let former = open.iter().flat_map(|open| &open.consequences);
        let former = former.filter(|topic| self.is_present_within(topic, now, SETTLE));
        let present = following.iter().map(|check| topic(&check.code).to_owned());
        let consequences = BTreeSet::from_iter(former.cloned().chain(present));
        if findings.is_empty() {
            let open = open?;
            let waits = if own.is_empty() {
                !consequences.is_empty() && self.is_present_within(own_topic, now, LINGER)
            } else {
                // Another stage or subject is about to settle.
                let is_young = |one: Finding| !has_settled(self.seen[&one].first);
                own.iter().flat_map(|check| findings_of(check)).any(is_young)
            };
            return (!waits).then(|| Incident {
                notice: end_of(open, &own, round.time),
                ..open.clone()
            });
        }
        let is_muted = findings.iter().all(|one| round.is_muted(one));
        let is_told = |check: &&Check| findings_of(check).any(|one| findings.contains(&one));
        let causes = Vec::from_iter(own.iter().copied().filter(is_told));
        let lasts = |check: &&Check| {
            findings_of(check).any(|one| has_settled(self.seen[&one].first) && !round.is_muted(&one))
        };
        let lasting = following.iter().copied().filter(lasts);
        let severity = causes
            .iter()
            .copied()
            .chain(lasting)
            .map(|check| check.severity)
            .max();
        let unchanged = open.map(|open| Incident {
            consequences: consequences.clone(),
            is_muted: is_muted || open.is_muted,
            ..open.clone()
        });
        let Some((first, severity)) = causes.first().zip(severity).filter(|_| !is_muted) else {
            return unchanged;
        };
        let mut updates = 0;
        if let Some(open) = open.filter(|open| severity <= open.peak && !open.is_muted) {
            let age = Duration::from_secs(round.time.abs_diff(open.notice.time));
            let pause = SETTLE.saturating_mul(3_u32.saturating_pow(open.updates));
            if findings == open.findings || age < pause.min(DAMPING_MAX) {
                return unchanged;
            }
            updates = if age < 2 * DAMPING_MAX {
                open.updates + 1
            } else {
                0
            };
        }
        let mut lines = Vec::from_iter(causes.iter().map(|check| check.message.clone()));
        lines.extend(
            following
                .iter()
                .map(|check| format!("- {}: {}", check.code, check.message)),
        );
        lines.push(format!("to do: {}", first.action));
        lines.extend(
            open.iter()
                .flat_map(|open| ended_lines(&open.findings - &findings, &own)),
        );
        Some(Incident {
            notice: notice(round.time, &first.code, severity, &findings, lines),
            findings,
            consequences,
            peak: open.map_or(severity, |open| open.peak.max(severity)),
            updates,
            is_muted: false,
        })
    }
}

fn notice(
    time: u64,
    code: &str,
    severity: Severity,
    findings: &BTreeSet<Finding>,
    lines: Vec<String>,
) -> Notice {
    let subjects = BTreeSet::from_iter(findings.iter().map(|(_, subject)| subject));
    let subjects = subjects.into_iter().filter(|subject| !subject.is_empty());
    Notice {
        number: 0,
        time,
        code: code.to_owned(),
        severity,
        is_end: false,
        subjects: subjects.take(NAMED_MAX).cloned().collect(),
        lines,
    }
}

fn end_of(open: &Incident, present: &[&Check], time: u64) -> Notice {
    let mut lines = ended_lines(open.findings.clone(), present);
    // A muted finding, or one that another incident explains.
    lines.extend(
        present
            .iter()
            .map(|check| format!("still found: {}", check.message)),
    );
    Notice {
        is_end: true,
        ..notice(time, &open.notice.code, open.peak, &open.findings, lines)
    }
}

/// Names the findings that are `gone`, unless one of the `present` checks is a worse stage of the finding.
fn ended_lines(mut gone: BTreeSet<Finding>, present: &[&Check]) -> Vec<String> {
    gone.retain(|(code, subject)| {
        let mut worse = present.iter().filter(|check| place(&check.code) > place(code));
        !worse.any(|check| check.subjects.contains(subject))
    });
    let gone = Vec::from_iter(gone);
    let by_code = gone.chunk_by(|one, next| one.0 == next.0);
    by_code
        .map(|same| ended_text(&same[0].0, same.iter().map(|(_, subject)| subject.as_str())))
        .collect()
}
