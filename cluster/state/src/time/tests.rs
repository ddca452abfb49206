//! Wrong clocks, on one node and on all.

use weft_proto::id::{NodeId, PoolId, VolumeId};

use super::Clocks;
use crate::Command;
use crate::command::drives::HealCommand;
use crate::command::security::{PublicKey, SecurityCommand};
use crate::command::services::ServiceCommand;
use crate::report::AgentReport;
use crate::tests::Checked;
use crate::tests::led::{Led, NO_FAULT};

const DAY: i64 = 86_400;

/// Shifts the clocks of the first `nodes`.
fn shifted(nodes: u32, seconds: i64) -> impl Fn(u32, &mut AgentReport) {
    move |node, report| {
        if node <= nodes {
            report.agent.clock = report
                .agent
                .clock
                .map(|clock| clock.saturating_add_signed(seconds));
        }
    }
}

fn serving() -> (Led, VolumeId) {
    let (cluster, volume, _) = Checked::serving();
    (Led::new(cluster), volume)
}

#[test]
fn the_time_moves_only_with_a_majority() {
    let map = Checked::serving().0.state.map;
    let compare = |estimate, clocks: &[u64]| {
        let reports = map.nodes.values().zip(clocks).map(|(node, clock)| {
            let mut report = AgentReport::new(node.incarnation.unwrap());
            report.agent.clock = Some(*clock);
            (node.id, report)
        });
        let found = Clocks::compare(estimate, &map, &reports.collect());
        (found.time, found.is_agreed)
    };
    assert_eq!(compare(900, &[900, 500, 501]), (501, true));
    assert_eq!(compare(100, &[100, 500, 501]), (500, true));
    assert_eq!(compare(500, &[900, 500]), (500, false));
    assert_eq!(compare(500, &[900]), (500, false));
    assert_eq!(compare(500, &[900, 901]), (900, true));
    assert_eq!(compare(0, &[100, 500, 900]), (500, false));
}

#[test]
fn the_trash_lasts_its_period_whatever_the_clocks_and_leaders_do() {
    for wrong in [1, 3] {
        let (mut led, volume) = serving();
        led.cluster.accept(
            ServiceCommand::SetTrashPeriod {
                pool: PoolId(1),
                seconds: 200,
            }
            .into(),
        );
        // No period runs, so this time is not committed.
        led.run(500, NO_FAULT);
        let mut trash = Command::from(ServiceCommand::Trash { volume, at: 0 });
        trash.set_request_time(led.time);
        led.cluster.accept(trash);
        led.run(100, &shifted(wrong, 10 * DAY));
        led.elect();
        led.run(100, &shifted(wrong, 10 * DAY));
        assert!(led.cluster.state.volume(volume).is_ok());
        led.run(100, &shifted(3, -DAY));
        assert!(led.cluster.state.volume(volume).is_ok(), "the date has not come");
        led.run(1, NO_FAULT);
        assert!(led.cluster.state.volume(volume).is_err());
    }
}

#[test]
fn clocks_that_race_ahead_rotate_no_snapshot_out() {
    let (mut led, volume) = serving();
    led.cluster.accept(
        ServiceCommand::SetSchedule {
            volume,
            every_seconds: 60,
            keep: 3,
        }
        .into(),
    );
    let count = |led: &Led| led.cluster.state.map.volumes[&volume].services.snapshots.len();
    for day in 0..10 {
        led.run(1, &shifted(3, day * DAY));
        led.cluster.confirm(volume);
    }
    assert_eq!(count(&led), 10);
    for _ in 0..140 {
        led.run(1, NO_FAULT);
        led.cluster.confirm(volume);
    }
    assert_eq!(count(&led), 3);
}

#[test]
fn a_leaders_wrong_clock_is_named_and_ends_no_maintenance() {
    let (mut led, _) = serving();
    let (node, until) = (NodeId(2), Some(led.time + 60));
    led.cluster
        .accept(Command::Heal(HealCommand::SetMaintenance { node, until }));
    led.run(59, &shifted(1, 10 * DAY));
    weft_message::assert_says!(
        led.check("clock_skew").unwrap().message,
        ": node-1 (10 days ahead)$"
    );
    assert!(led.check("node_maintenance").is_some());
    led.run(1, &shifted(1, -DAY));
    assert_eq!(led.check("node_maintenance"), None);
}

#[test]
fn credentials_and_tokens_end_by_uptime_and_survive_a_jump() {
    let mut led = Led::new(Checked::secure());
    led.time = 0;
    led.cluster.certify_admin(1, 100).unwrap();
    let token = SecurityCommand::AddToken {
        id: "t".into(),
        key: PublicKey(vec![1; 32]),
        expires_at: 100,
    };
    led.cluster.accept(Command::Security(token));
    let are_valid = |led: &Led| {
        let trust = &led.cluster.state.security.trust;
        let certificate = trust.credentials["admin"].holder.certificate.as_ref().unwrap();
        (!certificate.is_expired(0), trust.tokens.contains_key("t"))
    };
    led.run(1, NO_FAULT);
    led.run(98, &shifted(3, 400 * DAY));
    assert_eq!(are_valid(&led), (true, true));
    led.run(3, &shifted(3, -DAY));
    assert_eq!(are_valid(&led), (false, false));
}
