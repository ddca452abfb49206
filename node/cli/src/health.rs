//! `weft health`.

use std::collections::BTreeMap;

use weft_client::{AgentHealth, HealthReport, format_count};
use weft_state::health::{Check, HealthStatus, Severity};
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

/// Formats the verdict, each check with its action, and what single agents know.
pub(super) fn health_text(health: &HealthReport) -> String {
    let mut text = format!("health   {}\n", health.status.label());
    text.extend(health.may_fail.map(|tolerance| format!("may fail {tolerance}\n")));
    text.extend(
        health
            .checks
            .iter()
            .map(|check| format!("\n{}", check_text(check, ""))),
    );
    text.extend(health.agents.iter().map(agent_text));
    text
}

/// Formats the verdict with one line for each check that is more than a note.
pub(super) fn summary_text(health: &HealthReport) -> String {
    let (notes, findings): (Vec<_>, Vec<_>) = health
        .checks
        .iter()
        .partition(|check| check.severity == Severity::Note);
    let mut text = format!("health   {}", health.status.label());
    if !findings.is_empty() {
        text += "; `weft health` says what to do";
    } else if !notes.is_empty() {
        text += &format!("; `weft health` has {}", format_count(notes.len(), "note"));
    }
    text += "\n";
    text.extend(
        findings
            .iter()
            .map(|check| format!("         - {}\n", check.message)),
    );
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

fn check_text(check: &Check, indent: &str) -> String {
    let (
        severity,
        Check {
            code,
            message,
            action,
            ..
        },
    ) = (check.severity.label(), check);
    format!("{indent}{severity:7}  {code}: {message}\n{indent}         to do: {action}\n")
}

fn agent_text(agent: &AgentHealth) -> String {
    let mut text = format!("\nagent    {} ({}): {}\n", agent.node, agent.address, agent.state);
    if !agent.volumes_by_health.is_empty() {
        text += &format!(
            "         volumes as far as it knows: {}\n",
            counts_text(&agent.volumes_by_health)
        );
    }
    text.extend(agent.checks.iter().map(|check| check_text(check, "         ")));
    text
}
