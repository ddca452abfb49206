//! The leader's decisions about transfers: which leases have expired, and which node runs each repository's backups.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::id::{NodeId, VolumeId};

use crate::map::{NodeState, Volume};
use crate::report::Reports;
use crate::services::{BackupCommand, FillCommand, HoldCommand, Lease};
use crate::{ClusterMap, Command};

/// How long a runner may fail to open its repository before the next node tries. S3 is retried for a minute.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Reader(String),
    Writer(u64),
}

/// The timers of one leadership. A new leader starts them again, so nothing ends early.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// Since when each lease has had its value.
    leases: BTreeMap<(VolumeId, Holder, Lease), Duration>,
    /// Since when the runner of each repository has not been able to open it.
    failing: BTreeMap<String, Duration>,
}

fn leases_of(volume: &Volume) -> impl Iterator<Item = (VolumeId, Holder, Lease)> {
    let holds = volume
        .services
        .snapshots
        .values()
        .flat_map(|snapshot| &snapshot.holds);
    let readers =
        holds.filter_map(|(name, hold)| Some((volume.id, Holder::Reader(name.clone()), hold.lease?)));
    let filling = volume
        .services
        .filling
        .iter()
        .filter(|filling| filling.writer != 0);
    readers.chain(filling.map(|filling| (volume.id, Holder::Writer(filling.writer), filling.lease)))
}

impl Transfers {
    pub(super) fn expire_leases(&mut self, now: Duration, map: &ClusterMap) -> Vec<Command> {
        let before = std::mem::take(&mut self.leases);
        let mut commands = Vec::new();
        for key in map.existing_volumes().flat_map(leases_of) {
            let since = before.get(&key).copied().unwrap_or(now);
            self.leases.insert(key.clone(), since);
            if now.saturating_sub(since) >= Lease::EXPIRY {
                let (volume, holder, lease) = key;
                let expired = Some(lease);
                commands.push(match holder {
                    Holder::Reader(reader) => HoldCommand::Close {
                        volume,
                        reader,
                        expired,
                    }
                    .into(),
                    Holder::Writer(writer) => FillCommand::Stop {
                        volume,
                        writer,
                        expired,
                    }
                    .into(),
                });
            }
        }
        commands
    }

    pub(super) fn assign_runners(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        reports: &Reports,
    ) -> Vec<Command> {
        let before = std::mem::take(&mut self.failing);
        let mut commands = Vec::new();
        for (name, status) in &map.repositories {
            // A new leader has no reports yet.
            let may_run = |node: &NodeId| {
                map.nodes
                    .get(node)
                    .is_some_and(|node| node.state == NodeState::Up && !node.witness)
                    && reports
                        .get(node)
                        .is_none_or(|report| report.agent.repositories.contains(name))
            };
            let since = status
                .error
                .as_ref()
                .map(|_| before.get(name).copied().unwrap_or(now));
            if status.runner.as_ref().is_some_and(may_run)
                && since.is_none_or(|since| now < since + RUNNER_TIMEOUT)
            {
                self.failing.extend(since.map(|since| (name.clone(), since)));
                continue;
            }
            let candidates = reports.keys().copied().filter(may_run);
            let runner = candidates.min_by_key(|node| (Some(*node) <= status.runner, *node));
            if runner != status.runner {
                commands.push(
                    BackupCommand::Assign {
                        repository: name.clone(),
                        runner,
                    }
                    .into(),
                );
            }
        }
        commands
    }
}
