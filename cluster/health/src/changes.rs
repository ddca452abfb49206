//! Compares the findings with those that the history has. Each difference becomes an event.

use std::collections::BTreeMap;

use weft_state::notifications::{FindingChange, Notifications, Severity};

use super::check::{Check, NAMED_MAX, list};

/// Returns the findings that have appeared, have another severity, or have ended.
pub(crate) fn between(recorded: &Notifications, checks: &[Check]) -> Vec<FindingChange> {
    let mut changes = Vec::new();
    let mut present = BTreeMap::<(&str, &str), Severity>::new();
    // The most severe check comes first, and counts if a subject is in two checks of one code.
    for check in checks {
        let known = recorded.findings.get(&check.code);
        let mut appeared = Vec::new();
        for subject in check.named_subjects() {
            if *present.entry((&check.code, subject)).or_insert(check.severity) == check.severity
                && known.and_then(|known| known.get(subject)) != Some(&check.severity)
                && !appeared.contains(&subject)
            {
                appeared.push(subject);
            }
        }
        // The first hundred of more subjects change without any finding appearing or ending.
        if check.is_truncated() && known.is_some() {
            continue;
        }
        changes.extend(events(&check.code, appeared, Some(check.severity), |subjects| {
            let Check { code, summary, .. } = check;
            let severity = check.severity.label();
            match subjects {
                [only] => format!("{severity} {code}: {}", check.about(only)),
                _ if check.is_truncated() => format!("{severity} {code}: {}", check.message),
                _ => format!("{severity} {code}: {summary}: {}", list(subjects.iter().copied())),
            }
        }));
    }
    for (code, subjects) in &recorded.findings {
        if checks
            .iter()
            .any(|check| check.code == *code && check.is_truncated())
        {
            continue;
        }
        let subjects = subjects.keys().map(String::as_str);
        let ended = subjects.filter(|subject| !present.contains_key(&(code, subject)));
        changes.extend(events(code, ended.collect(), None, |subjects| {
            ended_text(code, subjects.iter().copied())
        }));
    }
    changes
}

/// Says that the findings of `code` about `subjects` have ended.
pub(crate) fn ended_text<'a>(code: &str, subjects: impl Iterator<Item = &'a str>) -> String {
    match list(subjects).as_str() {
        "" => format!("{code} has ended"),
        names => format!("{code} has ended for {names}"),
    }
}

/// Returns a change for each of a few subjects, and one change for many.
fn events(
    code: &str,
    subjects: Vec<&str>,
    severity: Option<Severity>,
    describe: impl Fn(&[&str]) -> String,
) -> Vec<FindingChange> {
    let together = if subjects.len() > NAMED_MAX {
        subjects.len()
    } else {
        1
    };
    let change = |subjects: &[&str]| FindingChange {
        code: code.to_owned(),
        subjects: subjects.iter().copied().map(str::to_owned).collect(),
        severity,
        message: describe(subjects),
    };
    subjects.chunks(together).map(change).collect()
}
