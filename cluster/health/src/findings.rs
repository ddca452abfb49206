//! Collects the findings about single objects, groups them into checks, and links each consequence to its cause.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_message::{Message, message};

use super::check::{Check, Code, NAMED_MAX, SUBJECTS_MAX, Severity};

/// Names a finding by its code and its subject.
pub(crate) type Cause = (Code, String);

/// What one check has found about one object.
pub(super) struct Finding {
    code: Code,
    severity: Severity,
    subject: String,
    detail: String,
    action: Message,
    /// The findings that explain this finding, if they exist.
    causes: Vec<Cause>,
}

impl Finding {
    /// Makes this finding a consequence of those `causes` that health finds too.
    pub(super) fn because(&mut self, causes: impl IntoIterator<Item = Cause>) {
        self.causes.extend(causes);
    }
}

/// Returns the checks that explain a finding of `code`, if they have the same subject.
fn causes_of_the_same_subject(code: Code) -> &'static [Code] {
    use Code as C;
    const UNSERVED: &[Code] = &[
        C::VolumeUnavailable,
        C::VolumeLocked,
        C::FilterFailed,
        C::VolumeLost,
    ];
    match code {
        C::VoterDown | C::NodeFlapping | C::NodeMaintenance | C::SecurityUnfinished | C::FilterMissing => {
            &[C::NodeDown]
        }
        C::VoterLagging | C::AgentNotReporting => &[C::AgentStarved],
        C::RaftStopped => &[C::DataDirFull],
        C::DriveDraining | C::DriveDrained => {
            &[C::DriveErrors, C::DriveSmart, C::DriveSlow, C::DriveReadOnly]
        }
        C::DriveSlow => &[C::DriveErrors, C::DriveSmart],
        C::DriveSmart => &[C::DriveErrors],
        C::PoolOvercommitted
        | C::WritesWaitForSpace
        | C::RebuildRoomUsed
        | C::OutageCapacity
        | C::PoolFullSoon
        | C::SharedOvercommitted => &[C::PoolFull, C::PoolNearlyFull],
        C::ScheduleStalled | C::ScrubOverdue | C::BackupFailed | C::ShareUnavailable => UNSERVED,
        C::BackupOverdue => &[C::BackupFailed],
        C::ReplicationBehind => &[C::ReplicationFailing],
        _ => &[],
    }
}

/// The findings of one assessment.
#[derive(Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a finding about the object called `subject`. `detail` may be empty.
    pub(super) fn add(
        &mut self,
        code: Code,
        severity: Severity,
        subject: &str,
        detail: &str,
        action: impl Into<Message>,
    ) -> &mut Finding {
        let action = action.into();
        debug_assert!(
            action.steps().next().is_none() || Code::WITH_COMMANDS.contains(&code),
            "{code:?} advises a command, so add it to Code::WITH_COMMANDS, and a test that follows the advice"
        );
        let causes = causes_of_the_same_subject(code).iter();
        self.0.push_mut(Finding {
            code,
            severity,
            subject: subject.to_owned(),
            detail: detail.to_owned(),
            action,
            causes: causes.map(|cause| (*cause, subject.to_owned())).collect(),
        })
    }

    /// Keeps only the findings with these codes.
    pub(super) fn retain(&mut self, codes: &[Code]) {
        self.0.retain(|finding| codes.contains(&finding.code));
    }

    /// Returns one check for each code and severity, the most severe check first.
    pub(super) fn into_checks(self) -> Vec<Check> {
        let mut groups: BTreeMap<Key, Vec<&Finding>> = BTreeMap::new();
        for finding in &self.0 {
            groups.entry(key(finding)).or_default().push(finding);
        }
        let found = self
            .0
            .iter()
            .map(|finding| ((finding.code, &*finding.subject), key(finding)));
        let found = BTreeMap::from_iter(found);
        let direct = groups
            .iter()
            .map(|(key, findings)| (*key, direct_causes(findings, &found)));
        let direct = BTreeMap::from_iter(direct);
        let roots = BTreeMap::from_iter(groups.keys().map(|key| (*key, root_causes(*key, &direct))));
        // The checks that leave no failure to spare, themselves or through their consequences.
        let mut last_straws = BTreeSet::<&Key>::new();
        for (key @ (_, code), roots) in &roots {
            if matches!(code, Code::VolumeCritical | Code::NoVoterToSpare) {
                last_straws.extend(roots);
            }
            last_straws.extend((*code == Code::VolumeCritical).then_some(key));
        }
        let checks = groups.iter().map(|(key, findings)| {
            let mut check = check(findings, last_straws.contains(key));
            check.causes = roots[key]
                .iter()
                .map(|(_, code)| code.label().to_owned())
                .collect();
            check.causes.dedup();
            check
        });
        checks.collect()
    }
}

/// Identifies a check, and orders the checks.
type Key = (Reverse<Severity>, Code);

fn key(finding: &Finding) -> Key {
    (Reverse(finding.severity), finding.code)
}

/// Returns the check that consists of `findings`, with the action of the first finding.
fn check(findings: &[&Finding], leaves_no_spare: bool) -> Check {
    let first = findings[0];
    let named = findings
        .iter()
        .take(NAMED_MAX)
        .map(|finding| match &*finding.detail {
            "" => finding.subject.clone(),
            detail => format!("{} ({detail})", finding.subject),
        });
    let mut message = format!("{}: {}", first.code.summary(), Vec::from_iter(named).join(", "));
    if findings.len() > NAMED_MAX {
        message += &format!(" and {} more", findings.len() - NAMED_MAX);
    }
    let subjects = findings.iter().take(SUBJECTS_MAX);
    let action = if leaves_no_spare {
        message!("stop no other node; {}", first.action)
    } else {
        first.action.clone()
    };
    let details = findings.iter().take(NAMED_MAX);
    Check {
        summary: first.code.summary().to_owned(),
        subjects: subjects.map(|finding| finding.subject.clone()).collect(),
        details: details.map(|finding| finding.detail.clone()).collect(),
        count: findings.len(),
        ..Check::new(first.code.label(), first.severity, &message, &action)
    }
}

/// Returns the checks that explain `findings`. If one finding has no cause, the check needs its own action, and has no causes.
fn direct_causes(findings: &[&Finding], found: &BTreeMap<(Code, &str), Key>) -> BTreeSet<Key> {
    let mut all = BTreeSet::new();
    for finding in findings {
        let causes = finding.causes.iter();
        let mut causes = causes
            .filter_map(|(code, subject)| found.get(&(*code, subject)))
            .peekable();
        if causes.peek().is_none() {
            return BTreeSet::new();
        }
        all.extend(causes);
    }
    all
}

/// Follows the causes of the check `key` to the checks that have no cause.
fn root_causes(key: Key, direct: &BTreeMap<Key, BTreeSet<Key>>) -> BTreeSet<Key> {
    let mut reached = BTreeSet::new();
    let mut pending = Vec::from_iter(&direct[&key]);
    while let Some(cause) = pending.pop() {
        if reached.insert(*cause) {
            pending.extend(&direct[cause]);
        }
    }
    reached.retain(|cause| direct[cause].is_empty());
    reached
}

/// A check that has no cause, with the checks that follow from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckGroup<'a> {
    /// The check whose action is the next step.
    pub cause: &'a Check,
    /// The consequences, the most severe check first.
    pub consequences: Vec<&'a Check>,
}

impl<'a> CheckGroup<'a> {
    /// Puts each of `checks` beneath its first cause, and returns the most severe group first.
    #[must_use]
    pub fn of(checks: &'a [Check]) -> Vec<Self> {
        let cause_of = |check: &Check| {
            let code = check.causes.first()?;
            checks
                .iter()
                .find(|cause| cause.code == *code && cause.causes.is_empty())
        };
        let group = |cause| Self {
            cause,
            consequences: checks
                .iter()
                .filter(|check| cause_of(check) == Some(cause))
                .collect(),
        };
        let mut groups = Vec::from_iter(checks.iter().filter(|check| cause_of(check).is_none()).map(group));
        groups.sort_by_key(|group| Reverse(group.severity()));
        groups
    }

    /// Returns the highest severity in the group.
    #[must_use]
    pub fn severity(&self) -> Severity {
        let consequences = self.consequences.iter().map(|check| check.severity);
        consequences.fold(self.cause.severity, Severity::max)
    }
}
