//! `weft health`.

use std::collections::BTreeMap;

use weft_client::{AgentHealth, HealthReport, format_count};
use weft_health::{CheckGroup, Code, HealthStatus, Severity};
use weft_state::redundancy::VolumeHealth;

use super::{Failure, Result, Session};

impl Session {
    pub(super) async fn health(&self) -> Result<()> {
        let health = self.client.health().await;
        self.output.one(&health, health_text);
        match health.status {
            HealthStatus::Ok => Ok(()),
            HealthStatus::Warning => Err(Failure::Verdict(1)),
            HealthStatus::Error => Err(Failure::Verdict(2)),
        }
    }
}

/// Formats the verdict, each cause with its consequences and its action, and what single agents know.
pub(super) fn health_text(health: &HealthReport) -> String {
    let mut text = format!("health   {}\n", health.status.label());
    // No margin is left once data is lost or unavailable, and the margin is unknown while shards are outdated or damaged.
    let hides_margin = |code: &str| {
        [
            Code::VolumeLost,
            Code::VolumeUnavailable,
            Code::DriveOutdated,
            Code::VolumeUnverified,
            Code::DataDamaged,
        ]
        .iter()
        .any(|hiding| hiding.label() == code)
    };
    let may_fail = health
        .may_fail
        .filter(|_| !health.checks.iter().any(|check| hides_margin(&check.code)));
    text.extend(may_fail.map(|tolerance| format!("may fail {tolerance}\n")));
    let groups = CheckGroup::of(&health.checks);
    text.extend(groups.iter().map(|group| format!("\n{}", group_text(group, ""))));
    text.extend(health.agents.iter().map(agent_text));
    text
}

/// Formats the verdict with the causes that are more than a note, and their consequences.
pub(super) fn summary_text(health: &HealthReport) -> String {
    let (notes, findings): (Vec<_>, Vec<_>) = CheckGroup::of(&health.checks)
        .into_iter()
        .partition(|group| group.severity() == Severity::Note);
    let mut text = format!("health   {}", health.status.label());
    if findings.len() > 1 {
        text += "; `weft health` says what to do about each finding";
    } else if findings.is_empty() && !notes.is_empty() {
        text += &format!("; `weft health` has {}", format_count(notes.len(), "note"));
    }
    text += "\n";
    for group in &findings {
        text += &format!("         - {}\n", group.cause.message);
        let consequences = group
            .consequences
            .iter()
            .filter(|check| check.severity > Severity::Note);
        text.extend(consequences.map(|check| format!("           - {}\n", check.message)));
    }
    if let Some(first) = findings.first() {
        text += &format!("         to do: {}\n", first.cause.action);
    }
    text
}

/// Formats numbers of volumes, worst first, such as `1 critical, 5 healthy`.
pub(super) fn counts_text(counts: &BTreeMap<VolumeHealth, usize>) -> String {
    let counts: Vec<String> = counts
        .iter()
        .rev()
        .map(|(health, count)| format!("{count} {health}"))
        .collect();
    counts.join(", ")
}

fn group_text(group: &CheckGroup<'_>, indent: &str) -> String {
    let cause = group.cause;
    let mut text = format!(
        "{indent}{:7}  {}: {}\n",
        group.severity().label(),
        cause.code,
        cause.message
    );
    let consequences = group.consequences.iter();
    text.extend(consequences.map(|check| format!("{indent}         - {}: {}\n", check.code, check.message)));
    text + &format!("{indent}         to do: {}\n", cause.action)
}

fn agent_text(agent: &AgentHealth) -> String {
    let mut text = format!("\nagent    {} ({}): {}\n", agent.node, agent.address, agent.state);
    if !agent.volumes_by_health.is_empty() {
        text += &format!(
            "         volumes as far as the agent knows: {}\n",
            counts_text(&agent.volumes_by_health)
        );
    }
    let groups = CheckGroup::of(&agent.checks);
    text.extend(groups.iter().map(|group| group_text(group, "         ")));
    text
}
