//! The checks of scheduled backups.

use weft_message::message;
use weft_state::ClusterMap;
use weft_state::report::Reports;
use weft_state::services::format_interval;

use super::check::{Code, Severity};
use super::findings::Findings;

pub(crate) fn check(map: &ClusterMap, reports: &Reports, unix_now: u64, found: &mut Findings) {
    for (name, status) in &map.repositories {
        let is_configured = reports
            .iter()
            .any(|(node, report)| !map.is_witness(*node) && report.agent.repositories.contains(name));
        if status.runner.is_none() && !is_configured {
            let action = "start a node that has the repository under [[api.repository]], or add the repository to another node's configuration";
            found.add(
                Code::RepositoryFailing,
                Severity::Warning,
                name,
                "no node that is up has it",
                action,
            );
        } else if let Some(error) = status.error.as_ref().or(status.prune_error.as_ref()) {
            found.add(
                Code::RepositoryFailing,
                Severity::Warning,
                name,
                error,
                "repair what the error names; the cluster tries again by itself",
            );
        }
    }
    for volume in map.volumes_whose_backups_stopped() {
        let name = &volume.name;
        let former = Vec::from_iter(volume.services.expected_backups.iter().map(String::as_str));
        let action = message!(
            "add a schedule with `weft backup schedule set {name}`, or do without backups: `weft backup schedule remove \
             {name} --repository {}`",
            former[0]
        );
        let detail = format!("formerly to {}", former.join(", "));
        found.add(Code::BackupsStopped, Severity::Warning, name, &detail, &action);
    }
    for (volume, repository, schedule, status) in map.scheduled_backups() {
        let name = &volume.name;
        let failing = || [(Code::RepositoryFailing, repository.clone())];
        if let Some(error) = &status.error {
            let action = "remove the cause; the cluster tries again by itself";
            found
                .add(
                    Code::BackupFailed,
                    Severity::Warning,
                    name,
                    &format!("to {repository}: {error}"),
                    action,
                )
                .because(failing());
        }
        if status.is_overdue(&schedule, unix_now) {
            let detail = format!(
                "to {repository}, every {}",
                format_interval(schedule.every_seconds)
            );
            let runner = map
                .repositories
                .get(repository)
                .and_then(|status| map.nodes.get(&status.runner?));
            let action = message!(
                "see `weft backup schedule list`; check that {} can write to the repository at its usual speed, and only if \
                 so, choose a longer interval",
                runner.map_or("a node", |node| &node.name)
            );
            found
                .add(Code::BackupOverdue, Severity::Warning, name, &detail, &action)
                .because(failing());
        }
        if let Some(damage) = &status.damage {
            let action = &message!(
                "check the repository's disk; the next backup repairs what the volume still has, and \
                 `weft backup prune {name}@BACKUP --repository LOCATION` deletes a backup that stays damaged"
            );
            found.add(
                Code::BackupDamaged,
                Severity::Warning,
                name,
                &format!("in {repository}: {damage}"),
                action,
            );
        }
    }
}
