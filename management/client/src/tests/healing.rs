//! What the client concludes about self-healing from a map, without a cluster.

use std::collections::BTreeSet;

use weft_health::HealthStatus;
use weft_message::assert_says;
use weft_state::Level;
use weft_state::events::Event;
use weft_state::map::{DriveClass, DriveState, NodeState, Origin};

use super::*;

fn healing_map() -> ClusterMap {
    ClusterMap {
        level: Level::MAX,
        ..map()
    }
}

fn reported() -> ClusterHealth {
    health(json!({ "stored_bytes": 0 }))
}

#[test]
fn a_rebuild_is_not_done_before_the_owners_have_noticed_it() {
    let mut map = healing_map();
    let waiting = RebuildStatus::new(&map, &status(), &reported());
    assert_eq!(
        (waiting.done, waiting.waiting_bytes, waiting.remaining_bytes),
        (false, 1 << 20, 0)
    );
    let advice = waiting.waiting.unwrap();
    assert_says!(
        advice,
        "^waiting for a-1 to return; for a rebuild, join another server"
    );
    let mut with_spare = map.clone();
    for id in [8, 9] {
        let mut node = map.nodes[&NodeId(2)].clone();
        let mut drive = map.drives[&DriveId(1)].clone();
        node.id = NodeId(id);
        drive.id = DriveId(id);
        drive.home = weft_state::map::DriveHome::Node(node.id);
        with_spare.nodes.insert(node.id, node);
        with_spare.drives.insert(drive.id, drive);
    }
    assert_says!(
        RebuildStatus::new(&with_spare, &status(), &reported())
            .waiting
            .unwrap(),
        "^waiting for a-1 to return: the rebuild starts after 10m of absence; `weft node out a` starts the rebuild now$"
    );

    map.drives.get_mut(&DriveId(1)).unwrap().out = Some(Origin::Operator);
    let out = RebuildStatus::new(&map, &status(), &reported());
    assert_eq!((out.done, out.rebuild_bytes, out.waiting), (false, 1 << 20, None));

    let mut empty = status();
    empty.drives.get_mut(&DriveId(1)).unwrap().quarantined_mib = 1;
    assert!(RebuildStatus::new(&map, &empty, &reported()).done);
    let after_election = RebuildStatus::new(&map, &empty, &health(json!({})));
    assert!(!after_election.done);
}

#[test]
fn rebalancing_is_pending_until_a_new_server_has_started_or_is_given_up() {
    let mut map = healing_map();
    let pending = |map: &ClusterMap| rebuild::pending_rebalancing(map, &reported());
    assert_eq!(pending(&map), None);
    map.nodes.get_mut(&NodeId(1)).unwrap().incarnation = None;
    assert_says!(
        pending(&map).unwrap(),
        "^waiting for the agent of the new server a to start; `weft node out a` gives its drives up$"
    );
    map.drives.get_mut(&DriveId(1)).unwrap().out = Some(Origin::Operator);
    assert_eq!(pending(&map), None);
}

#[test]
fn a_new_server_whose_drives_no_pool_uses_is_not_awaited() {
    let mut map = healing_map();
    map.nodes.get_mut(&NodeId(1)).unwrap().incarnation = None;
    map.drives.get_mut(&DriveId(1)).unwrap().class = DriveClass::Hdd;
    assert_eq!(rebuild::pending_rebalancing(&map, &reported()), None);
}

#[test]
fn a_drain_is_done_only_when_the_node_owns_nothing_and_the_voters_can_spare_it() {
    let (mut map, mut status) = (healing_map(), status());
    let progress = |map: &ClusterMap, status: &Status| {
        DrainProgress::new(map, status, &Target::Node("b").resolve(map).unwrap())
    };
    status.voters = vec![NodeId(1)];
    map.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Up;
    let owning = progress(&map, &status);
    assert_eq!((owning.done, owning.volumes), (false, vec!["v".to_owned()]));
    map.volumes.clear();
    assert!(progress(&map, &status).done);
    status.voters = vec![NodeId(2)];
    let voting = progress(&map, &status);
    assert!(!voting.done);
    assert_says!(voting.blocked.unwrap(), "vote");
}

#[test]
fn voters_that_are_down_or_removed_do_not_count() {
    let (map, mut status) = (map(), status());
    let shortfall = |status: &Status| quorum::shortfall(&map, status, &BTreeSet::new());
    assert_says!(
        shortfall(&status).unwrap(),
        "^the Raft group needs 2 of its 2 voters, and would have 1 without a$"
    );
    status.voters = vec![NodeId(2), NodeId(9)];
    assert!(shortfall(&status).is_some());
    status.voters = vec![NodeId(2)];
    assert_eq!(shortfall(&status), None);
}

#[test]
fn voters_that_do_not_reach_each_other_are_no_majority() {
    let (mut map, mut status) = (map(), status());
    let [one, two, three] = [2, 3, 4].map(NodeId);
    for id in [two, three] {
        let mut node = map.nodes[&one].clone();
        node.id = id;
        map.nodes.insert(id, node);
    }
    status.voters = vec![one, two, three];
    status.cut_links = vec![(two, three)];
    let without = |node| quorum::shortfall(&map, &status, &BTreeSet::from([node]));
    assert_says!(
        without(one).unwrap(),
        "would have 1",
        "link to another voter is cut"
    );
    assert_eq!([without(two), without(three)], [None, None]);
}

#[test]
fn a_failure_never_leads_to_the_advice_of_a_narrower_code() {
    let mut map = map();
    for id in [2, 3] {
        let mut drive = map.drives[&DriveId(1)].clone();
        drive.id = DriveId(id);
        map.drives.insert(drive.id, drive);
    }
    let mut pool = map.pools[&PoolId(1)].clone();
    pool.domain = DomainLevel::Drive;
    let advice = |map: &ClusterMap| refusal::unusable_default(map, &pool).unwrap();
    assert_says!(
        advice(&map).hint().unwrap(),
        "^add some, or run `weft pool set default --ec 2+1`$"
    );
    map.drives.get_mut(&DriveId(3)).unwrap().state = DriveState::Failed;
    assert_says!(advice(&map).hint().unwrap(), "^add some$");
}

#[test]
fn without_a_leader_each_node_is_listed_once() {
    let agent = json!({
        "incarnation": "i1", "members": { "a": "127.0.0.1:1", "b": "127.0.0.1:2" },
        "health": { "status": "ok", "volumes": { "1": { "health": "critical" } } },
    });
    let agent: AgentState = serde_json::from_value(agent).unwrap();
    let survey = [
        ("localhost:1", Some(agent.clone())),
        ("127.0.0.1:1", Some(agent)),
        ("127.0.0.1:2", None),
    ];
    let survey = survey.map(|(address, agent)| (address.to_owned(), agent)).into();
    let NoLeader { error, health } = NoLeader::new(&["localhost:1".to_owned()], &survey);
    assert_says!(error.message(), "start the agents of b (127.0.0.1:2)$");
    assert_eq!(
        (health.status, health.checks[0].code.as_str()),
        (HealthStatus::Error, "no_leader")
    );
    let states: Vec<_> = health
        .agents
        .iter()
        .map(|agent| (agent.node.as_str(), agent.state.as_str()))
        .collect();
    assert_eq!(states, [("a", "running"), ("b", "unreachable")]);
    assert_eq!(
        to_json(&health.agents[0].volumes_by_health),
        json!({ "critical": 1 })
    );
}

#[test]
fn an_agent_that_replies_only_at_a_new_address_leads_to_the_advice_to_join() {
    let agent = json!({ "members": { "a": "10.0.0.1:1", "b": "10.0.0.2:1" } });
    let agent: AgentState = serde_json::from_value(agent).unwrap();
    let survey = [
        ("10.1.0.1:1", Some(agent)),
        ("10.0.0.1:1", None),
        ("10.0.0.2:1", None),
    ];
    let survey = survey.map(|(address, agent)| (address.to_owned(), agent)).into();
    let NoLeader { error, health } = NoLeader::new(&["10.1.0.1:1".to_owned()], &survey);
    for advice in [error.hint().unwrap().as_str(), &health.checks[1].action] {
        assert_says!(advice, "weft join --cluster 10.1.0.1:1 --agent");
    }
}

#[test]
fn pages_of_events_neither_skip_nor_repeat() {
    let page = |after: Option<u64>, limit| {
        let event = |sequence: u64| -> Event {
            let subject = if sequence.is_multiple_of(2) { "even" } else { "odd" };
            let event =
                json!({ "sequence": sequence, "time": 0, "kind": "", "subject": subject, "message": "" });
            serde_json::from_value(event).unwrap()
        };
        let subject = Some("even".to_owned());
        let events = (after.unwrap_or(0) + 1..=7).map(event).map(Into::into).collect();
        let page = EventPage::new(
            &EventQuery {
                since: None,
                subject,
                after,
                limit,
            },
            events,
        );
        let sequences: Vec<u64> = page.events.iter().map(|event| event.sequence).collect();
        (sequences, page.next.after.unwrap())
    };
    assert_eq!(page(None, 2), (vec![4, 6], 7));
    assert_eq!(page(Some(0), 2), (vec![2, 4], 4));
    assert_eq!(page(Some(4), 2), (vec![6], 7));
    assert_eq!(page(Some(7), 2), (vec![], 7));
}
