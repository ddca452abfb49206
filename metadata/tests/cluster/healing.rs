//! Reports, health, events and changes of the voters.

use weft_metadata::client::ReportSender;
use weft_state::events::{Event, Stamp};
use weft_state::healing::HealCommand;
use weft_state::map::DriveCondition;
use weft_state::report::AgentReport;

use super::*;

impl Cluster {
    fn events(&self) -> Vec<Event> {
        self.ask(|client| async move { client.events(Some(0), u32::MAX).await })
            .unwrap()
    }

    fn wait_for_voters(&self, wanted: impl Fn(&[NodeId]) -> bool) {
        self.wait("the voters", |cluster| {
            let status = cluster.ask(|client| async move { client.status().await });
            status.is_ok_and(|status| wanted(&status.voters) && status.voters.contains(&status.leader))
        });
    }

    fn health_at(&self, index: usize) -> bool {
        self.members[index]
            .running
            .as_ref()
            .unwrap()
            .service
            .health()
            .is_some()
    }
}

#[test]
fn events_name_the_actor_and_survive_elections_and_restarts() {
    // Parts are stored every second entry, and snapshots are frequent.
    let timing = Timing {
        snapshot_entries: 20,
        ..Timing::default()
    };
    let mut cluster = Cluster::start(3, 3, timing);
    let leader = cluster.leader();
    let late = (leader + 1) % 3;
    cluster.members[late].kill();
    let pool = cluster.pool();
    let delete = Command::DeletePool { pool };
    cluster
        .ask(|client| async move { client.with_actor("zoë@desk\n2").propose(delete).await })
        .unwrap();
    for index in 0..60 {
        cluster.propose(drive(NodeId(1), &format!("drive-{index}")));
    }
    cluster.wait("the events of the leader", |cluster| {
        let events = cluster.events();
        ["node_down", "leader_changed", "voters_changed", "level_changed"]
            .iter()
            .all(|kind| events.iter().any(|event| event.kind == *kind))
    });
    let events = cluster.events();
    let origin = |kind| {
        let event = events.iter().find(|event| event.kind == kind).unwrap();
        assert!(event.time > 1_700_000_000, "{event:?}");
        (event.actor.as_deref(), event.address.as_deref())
    };
    assert_eq!(origin("pool_created"), (Some("unknown"), Some("127.0.0.1")));
    assert_eq!(origin("pool_deleted"), (Some("zoë@desk?2"), Some("127.0.0.1")));
    assert_eq!(origin("node_down"), (None, None));
    let all_have_them = |cluster: &Cluster| {
        let mut histories = cluster.members.iter().map(|member| member.state().history);
        histories.all(|history| history.list(Some(0), events.len()) == events)
    };
    cluster.members[late].start(timing);
    cluster.wait("the snapshot", all_have_them);
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter_mut().for_each(|member| member.start(timing));
    cluster.wait("the restart", all_have_them);
    cluster.pool();
    assert!(
        cluster.events()[events.len()..]
            .iter()
            .any(|event| event.kind == "pool_created")
    );
    assert!(
        cluster
            .events()
            .iter()
            .zip(1..)
            .all(|(event, sequence)| event.sequence == sequence)
    );
}

#[test]
fn a_client_cannot_stamp_a_command() {
    let cluster = Cluster::start(1, 1, Timing::default());
    let stamped = Command::SetVoters { voters: 3 }.stamped(weft_state::Level::MAX, Stamp::default());
    let refused = cluster.ask(|client| async move { client.propose(stamped).await });
    weft_message::assert_says!(refused.unwrap_err(), "only the leader stamps");
}

#[test]
fn reports_of_the_live_incarnation_steer_the_drive_policy() {
    let mut cluster = Cluster::start(1, 1, Timing::default());
    let Reply::Drive(id) = cluster.propose(drive(NodeId(1), "drive")) else {
        panic!("no drive");
    };
    let dead = cluster.map().nodes[&NodeId(1)].incarnation.unwrap();
    let live = cluster.enliven(0);
    let report = |incarnation| {
        let mut report = AgentReport::new(incarnation);
        report.hosts_active = true;
        report.drives.slow.insert(id);
        cluster
            .ask(|client| async move { ReportSender::new(client).send(&report).await })
            .is_ok()
    };
    let hosts_active = || {
        cluster
            .ask(|client| async move { client.status().await })
            .unwrap()
            .hosts_active
    };
    cluster.wait("a report to arrive", |_| report(dead));
    assert!(!hosts_active());
    cluster.wait("the drive to be slow", |cluster| {
        report(live) && hosts_active() && cluster.map().drives[&id].condition == DriveCondition::Slow
    });
    cluster.wait("the report to expire", |_| !hosts_active());
    assert_eq!(
        cluster.ask(|client| async move { client.quarantined(live).await }),
        Ok(Vec::new())
    );
}

#[test]
fn a_leader_that_lacks_the_base_of_an_update_gets_the_complete_report_at_once() {
    let mut cluster = Cluster::start(1, 1, Timing::default());
    let live = cluster.enliven(0);
    cluster.wait("reports to arrive", |cluster| {
        let seen = cluster.ask(|client| async move {
            let mut report = AgentReport::new(live);
            let mut sender = ReportSender::new(client.clone());
            let mut seen = Vec::new();
            for hosts_active in [true, false, true] {
                if seen.len() == 2 {
                    // This report takes the place of the sender's base.
                    ReportSender::new(client.clone()).send(&report).await.ok()?;
                }
                report.hosts_active = hosts_active;
                sender.send(&report).await.ok()?;
                seen.push(client.status().await.ok()?.hosts_active);
            }
            Some(seen)
        });
        seen == Some(vec![true, false, true])
    });
}

#[test]
fn only_a_leader_with_a_majority_assesses_health() {
    let alone = Cluster::start(1, 1, Timing::default());
    alone.wait("the health of an only voter", |alone| alone.health_at(0));
    let mut cluster = Cluster::start(3, 3, Timing::default());
    cluster
        .ask(|client| async move { client.health().await })
        .unwrap();
    cluster.wait("one assessment", |cluster| {
        (0..3)
            .filter(|index| cluster.health_at(*index))
            .eq([cluster.leader()])
    });
    let leader = cluster.leader();
    cluster.members[(leader + 1) % 3].kill();
    cluster.members[(leader + 2) % 3].kill();
    cluster.wait("no assessment", |cluster| !cluster.health_at(leader));
}

#[test]
fn a_member_that_was_demoted_while_down_follows_and_votes_again() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let down = (cluster.leader() + 1) % 3;
    cluster.members[down].kill();
    cluster.propose(Command::SetVoters { voters: 1 });
    cluster.wait_for_voters(|voters| voters.len() == 1);
    cluster.members[down].start(Timing::default());
    cluster.enliven(down);
    // It redirects a client that knows no other address.
    let client = MetadataClient::new([cluster.members[down].address.to_string()]).with_deadline(TIMEOUT);
    cluster
        .runtime
        .block_on(client.propose(Command::SetVoters { voters: 3 }))
        .unwrap();
    cluster.wait_for_voters(|voters| voters.len() == 3);
    let other = (down + 1) % 3;
    cluster.members[other].kill();
    cluster.propose(drive(NodeId(1), "drive"));
}

#[test]
fn a_draining_leader_can_be_stopped_and_removed() {
    for (nodes, voters) in [(2, 1), (4, 3)] {
        let mut cluster = Cluster::start(nodes, voters, Timing::default());
        let leader = cluster.leader();
        let node = cluster.members[leader].node;
        cluster.propose(Command::Heal(HealCommand::SetNodeDraining {
            node,
            draining: true,
        }));
        cluster.wait_for_voters(|now| now.len() == usize::from(voters) && !now.contains(&node));
        cluster.members[leader].kill();
        assert_eq!(cluster.propose(Command::RemoveNode { node }), Reply::Applied);
    }
}
