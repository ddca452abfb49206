use weft_proto::id::NodeId;

use crate::health::voters::{Impairment, SYNC_MAX, impairment};
use crate::health::{RaftView, assess};
use crate::report::{AgentReport, PendingSync, Reports};
use crate::tests::Checked;

#[test]
fn a_voter_whose_disk_hangs_leaves_no_voter_to_spare_and_health_names_the_disk() {
    let (cluster, ..) = Checked::serving();
    let sick = &cluster.state.map.nodes[&NodeId(2)];
    let mut raft = RaftView {
        voters: (1..=3).map(NodeId).collect(),
        unpersisted_for: [(sick.id, SYNC_MAX / 2)].into(),
        ..RaftView::default()
    };
    assert_eq!(impairment(sick, None, &raft), None);
    raft.unpersisted_for.insert(sick.id, SYNC_MAX);
    assert_eq!(impairment(sick, None, &raft), Some(Impairment::Late(SYNC_MAX)));

    let mut report = AgentReport::new(sick.incarnation.unwrap());
    report.agent.pending_sync = Some(PendingSync {
        disk: "/var/lib/weft on /dev/sda2".into(),
        age_ms: 12_000,
    });
    let checks = assess(&cluster.state, &Reports::from([(sick.id, report)]), &raft, 0).checks;
    let check = |code: &str| checks.iter().find(|check| check.code == code).unwrap();
    weft_message::assert_says!(
        check("system_disk_stalled").message,
        "node-2 (/var/lib/weft on /dev/sda2, for 12 s)$"
    );
    assert_eq!(check("no_voter_to_spare").subjects, ["node-1", "node-3"]);

    raft.unpersisted_for.insert(NodeId(3), SYNC_MAX);
    let health = assess(&cluster.state, &Reports::new(), &raft, 0);
    let check = health
        .checks
        .iter()
        .find(|check| check.code == "no_working_majority");
    assert_eq!(check.unwrap().subjects, ["node-2", "node-3"]);
}
