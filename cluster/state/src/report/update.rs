//! A report as the difference from its predecessor, so that idle volumes are not encoded, sent and decoded every second.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::id::VolumeId;

use super::AgentReport;

/// One report in the numbered sequence of an incarnation's reports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportUpdate {
    /// The report's place in the sequence.
    pub number: u64,
    /// The number of the report that this update applies to. `None` if `report` is complete.
    #[serde(default)]
    pub base: Option<u64>,
    /// The report, without the entries of `volumes` and `host_commands` that the base has too.
    pub report: AgentReport,
    /// The keys of the base's `volumes` that the report lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed_volumes: Vec<VolumeId>,
    /// The keys of the base's `host_commands` that the report lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed_host_commands: Vec<VolumeId>,
}

impl ReportUpdate {
    /// Returns what turns `base`, an earlier report with its number, into `report`.
    #[must_use]
    pub fn new(number: u64, report: &AgentReport, base: Option<(u64, &AgentReport)>) -> Self {
        let empty = AgentReport::new(report.incarnation);
        let former = base.map_or(&empty, |(_, former)| former);
        let (volumes, removed_volumes) = difference(&former.volumes, &report.volumes);
        let (host_commands, removed_host_commands) = difference(&former.host_commands, &report.host_commands);
        Self {
            number,
            base: base.map(|(number, _)| number),
            report: AgentReport {
                volumes,
                host_commands,
                unserved: report.unserved.clone(),
                connected_volumes: report.connected_volumes.clone(),
                ..report.restricted_to(&BTreeSet::new())
            },
            removed_volumes,
            removed_host_commands,
        }
    }

    /// Returns the complete report, given the report with the number [`Self::base`].
    #[must_use]
    pub fn apply(self, base: Option<AgentReport>) -> AgentReport {
        let Some(base) = base else {
            return self.report;
        };
        AgentReport {
            volumes: patch(base.volumes, self.report.volumes, &self.removed_volumes),
            host_commands: patch(
                base.host_commands,
                self.report.host_commands,
                &self.removed_host_commands,
            ),
            ..self.report
        }
    }
}

/// Returns the entries that are new or differ in `newer`, and the keys that `newer` lacks.
fn difference<T: Clone + PartialEq>(
    older: &BTreeMap<VolumeId, T>,
    newer: &BTreeMap<VolumeId, T>,
) -> (BTreeMap<VolumeId, T>, Vec<VolumeId>) {
    let (mut changed, mut removed) = (BTreeMap::new(), Vec::new());
    let mut older = older.iter().peekable();
    for (id, value) in newer {
        while let Some((passed, _)) = older.next_if(|(known, _)| *known < id) {
            removed.push(*passed);
        }
        let former = older.next_if(|(known, _)| *known == id);
        if former.is_none_or(|(_, former)| former != value) {
            changed.insert(*id, value.clone());
        }
    }
    removed.extend(older.map(|(id, _)| *id));
    (changed, removed)
}

fn patch<T>(
    mut entries: BTreeMap<VolumeId, T>,
    changed: BTreeMap<VolumeId, T>,
    removed: &[VolumeId],
) -> BTreeMap<VolumeId, T> {
    for id in removed {
        entries.remove(id);
    }
    entries.extend(changed);
    entries
}

#[cfg(test)]
mod tests {
    use weft_proto::id::{Epoch, IncarnationId};

    use super::*;
    use crate::report::VolumeReport;

    /// Returns a report on four volumes. Each digit of `digits` in base 3 leaves one volume out, or chooses its figures.
    fn report(digits: u64) -> AgentReport {
        let mut report = AgentReport::new(IncarnationId(1));
        report.stopping = digits.is_multiple_of(2);
        for (id, weight) in (1..).map(VolumeId).zip([1, 3, 9, 27]) {
            let digit = digits / weight % 3;
            if digit > 0 {
                let volume = VolumeReport {
                    stored_bytes: digit,
                    ..VolumeReport::default()
                };
                report.volumes.insert(id, volume);
                report.host_commands.insert(id, (Epoch(1), digit));
                report.connected_volumes.insert(id);
            } else {
                report.unserved.insert(id);
            }
        }
        report
    }

    #[test]
    fn an_update_restores_the_report_and_holds_only_the_volumes_that_changed() {
        for (older, newer) in (0..81 * 81).map(|pair| (report(pair / 81), report(pair % 81))) {
            assert_eq!(ReportUpdate::new(1, &newer, None).apply(None), newer);
            let update = ReportUpdate::new(2, &newer, Some((1, &older)));
            let sent = &update.report.volumes;
            assert!(sent.iter().all(|(id, sent)| older.volumes.get(id) != Some(sent)));
            assert!(sent.keys().eq(update.report.host_commands.keys()));
            assert_eq!(update.apply(Some(older)), newer);
        }
    }
}
