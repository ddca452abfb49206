//! The leader's decisions about drives, in simulated seconds.

use std::time::Duration;

use weft_proto::band::{Band, Geometry};
use weft_proto::id::{DriveId, IncarnationId, NodeId};

use super::{drain, ids, serving, set_state};
use crate::Command;
use crate::command::drives::HealCommand;
use crate::leader::drives::DrivePolicy;
use crate::map::{Drive, DriveCondition, DriveState, Origin};
use crate::redundancy::MissingDrives;
use crate::report::{AgentReport, DriveObservations, Reports, VolumeReport};
use crate::tests::{Checked, geometry};

struct Leader {
    cluster: Checked,
    band: Band,
    policy: DrivePolicy,
    second: u64,
    observed: Vec<DriveObservations>,
}

impl Leader {
    fn new(nodes: u32, geometry: Geometry) -> Self {
        let (cluster, _, band) = serving(nodes, geometry);
        let observed = vec![DriveObservations::default(); nodes as usize];
        Self {
            cluster,
            band,
            policy: DrivePolicy::default(),
            second: 0,
            observed,
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let map = &self.cluster.state.map;
            let mut reports = Reports::new();
            for (node, drives) in (1..).zip(&self.observed) {
                let mut report = AgentReport::new(IncarnationId(node.into()));
                report.drives = drives.clone();
                let redundancy = MissingDrives::of(map).assess(self.band.geometry, [&self.band]);
                report.volumes.extend((node == 1).then(|| {
                    (
                        self.band.volume,
                        VolumeReport {
                            redundancy,
                            ..VolumeReport::default()
                        },
                    )
                }));
                reports.insert(NodeId(node), report);
            }
            let now = Duration::from_secs(self.second);
            for command in self
                .policy
                .decide(now, self.second, &self.cluster.state, &reports)
            {
                self.cluster.accept(command);
            }
        }
    }

    fn drive(&self, drive: u32) -> &Drive {
        &self.cluster.state.map.drives[&DriveId(drive)]
    }
}

#[test]
fn an_absent_drive_goes_out_after_the_delay_and_comes_in_when_it_returns() {
    // With m = 1 one absence leaves nothing to spare, and still gets the long delay.
    for m in [1, 2] {
        let mut leader = Leader::new(5, geometry(2, m));
        leader.cluster.accept(set_state(2, DriveState::Offline));
        leader.run(599);
        assert_eq!(leader.drive(2).out, None);
        leader.run(2);
        assert_eq!(leader.drive(2).out, Some(Origin::Automatic));
        leader.cluster.accept(set_state(2, DriveState::Online));
        leader.run(1);
        assert_eq!(leader.drive(2).out, None);
    }
}

#[test]
fn without_a_failure_to_spare_the_delay_is_short_except_in_maintenance() {
    let mut leader = Leader::new(6, geometry(2, 2));
    let node = NodeId(3);
    leader.cluster.accept(Command::Heal(HealCommand::SetMaintenance {
        node,
        until: Some(900),
    }));
    for drive in [2, 3] {
        leader.cluster.accept(set_state(drive, DriveState::Offline));
    }
    leader.run(31);
    assert_eq!(
        (leader.drive(2).out, leader.drive(3).out),
        (Some(Origin::Automatic), None)
    );
    leader.run(868);
    assert_eq!(leader.drive(3).out, None);
    leader.run(2);
    assert_eq!(leader.cluster.state.map.nodes[&node].maintenance_until, None);
    assert_eq!(leader.drive(3).out, Some(Origin::Automatic));
}

#[test]
fn the_owners_of_idle_volumes_do_not_outvote_the_agent_whose_drive_hangs() {
    let mut leader = Leader::new(5, geometry(2, 2));
    for observed in &mut leader.observed {
        observed.used = ids(&[1, 2, 3, 4, 5]);
    }
    leader.observed[0].failing = ids(&[3]);
    leader.run(10);
    assert_eq!(leader.drive(3).condition, DriveCondition::Normal);
    leader.observed[2].hung = ids(&[3]);
    leader.run(3);
    assert_eq!(leader.drive(3).condition, DriveCondition::Unreachable);
    leader.observed.fill(DriveObservations::default());
    leader.run(1);
    assert_eq!(leader.drive(3).condition, DriveCondition::Normal);
}

#[test]
fn a_drive_is_unreachable_by_the_word_of_most_agents_and_not_of_one_that_is_cut_off() {
    let mut leader = Leader::new(5, geometry(2, 2));
    leader.observed[0].unreachable = ids(&[2, 3, 4, 5]);
    leader.observed[0].failing = ids(&[2, 3]);
    leader.observed[2].unreachable = ids(&[2]);
    leader.run(10);
    assert_eq!(leader.drive(2).condition, DriveCondition::Normal);
    leader.observed[3].unreachable = ids(&[2]);
    leader.observed[4].failing = ids(&[3]);
    leader.observed[4].slow = ids(&[4]);
    leader.run(3);
    let conditions = [2, 3, 4].map(|drive| leader.drive(drive).condition);
    assert_eq!(
        conditions,
        [
            DriveCondition::Unreachable,
            DriveCondition::Unreachable,
            DriveCondition::Slow
        ]
    );
    leader.observed.fill(DriveObservations::default());
    leader.run(1);
    assert_eq!(
        [2, 3, 4].map(|drive| leader.drive(drive).condition),
        [DriveCondition::Normal; 3]
    );
}

#[test]
fn drives_beyond_their_error_budget_are_drained_one_at_a_time() {
    let mut leader = Leader::new(5, geometry(2, 1));
    for (drive, total) in [(1, 50), (2, 51), (3, 99)] {
        let drive = DriveId(drive);
        leader
            .cluster
            .accept(Command::Heal(HealCommand::RecordDriveErrors { drive, total }));
    }
    leader.run(5);
    assert_eq!(
        [1, 2, 3].map(|drive| leader.drive(drive).draining),
        [None, Some(Origin::Automatic), None]
    );
    leader.cluster.accept(drain(&[2], false));
    leader.run(1);
    assert_eq!(
        [2, 3].map(|drive| leader.drive(drive).draining),
        [None, Some(Origin::Automatic)]
    );
}
