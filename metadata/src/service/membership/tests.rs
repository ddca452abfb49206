use weft_proto::id::{ClusterId, HostId, NodeId};
use weft_state::ClusterState;
use weft_state::command::{Command, NewNode, Reply};
use weft_state::map::{Cluster, Settings};

use super::*;

/// A cluster of so many nodes, all up, and a Raft group of these voters.
struct Group {
    state: ClusterState,
    members: Members,
}

impl Group {
    fn new(nodes: u32, settings: u8, voters: impl IntoIterator<Item = u64>) -> Self {
        let mut state = ClusterState::default();
        state.apply(Command::Init(Cluster {
            id: ClusterId([1; 16]),
            name: "test".into(),
            authentication_key: [2; 32],
            fencing_host_id: HostId([3; 16]),
            fencing_key: 4,
            absences: Vec::new(),
            generation: 0,
            settings: Settings {
                voters: settings,
                ..Settings::default()
            },
        }));
        let voters: BTreeSet<u64> = voters.into_iter().collect();
        let mut group = Self {
            state,
            members: Members {
                leader: 1,
                stalled: BTreeSet::new(),
                voters: voters.clone(),
                learners: BTreeSet::new(),
                changing: false,
                ready: voters,
                lost: BTreeSet::new(),
            },
        };
        for _ in 0..nodes {
            group.add_node();
        }
        group
    }

    fn add_node(&mut self) {
        let number = self.state.next.node;
        let added = self.state.apply(Command::AddNode(NewNode {
            name: format!("n{number}"),
            rack: None,
            control_address: format!("127.0.0.{number}:7420"),
            nvme_address: format!("127.0.0.{number}:4420"),
            data_dir: 0,
            max_level: weft_state::Level::MAX,
        }));
        assert_eq!(added, Reply::Node(NodeId(number)));
        self.state.apply(Command::StartIncarnation {
            node: NodeId(number),
            host_id: HostId([number as u8; 16]),
            key: u64::from(number),
            max_level: weft_state::Level::MAX,
        });
    }

    fn remove_node(&mut self, node: u32) {
        let removed = self.state.apply(Command::RemoveNode { node: NodeId(node) });
        assert_eq!(removed, Reply::Applied);
    }

    /// Its server is gone, and has been for long.
    fn lose(&mut self, node: u64) {
        let incarnation = self.state.map.nodes[&NodeId(node as u32)].incarnation.unwrap();
        self.state.apply(Command::MarkDead { incarnation });
        self.members.ready.remove(&node);
        self.members.lost.insert(node);
    }

    fn next(&self) -> Option<Change> {
        next_change(&self.state.map, &self.members)
    }

    /// Takes all steps, learners catching up at once, and returns them.
    fn settle(&mut self) -> Vec<Change> {
        let mut steps = Vec::new();
        while let Some(change) = self.next() {
            let members = &mut self.members;
            match &change {
                Change::AddLearner(node, _) => {
                    members.learners.insert(*node);
                    members.ready.insert(*node);
                }
                Change::Voters(voters) => {
                    let all = &members.learners | &members.voters;
                    members.learners = &all - voters;
                    members.voters.clone_from(voters);
                }
                Change::Transfer(node) => {
                    assert!(members.voters.contains(node) && members.ready.contains(node));
                    members.leader = *node;
                }
                Change::Finish => members.changing = false,
                Change::Remove(node) => assert!(members.learners.remove(node), "only a learner can leave"),
            }
            steps.push(change);
            assert!(steps.len() < 20, "no end: {steps:?}");
        }
        steps
    }
}

fn set(voters: impl IntoIterator<Item = u64>) -> BTreeSet<u64> {
    voters.into_iter().collect()
}

fn learner(node: u64) -> Change {
    Change::AddLearner(node, format!("127.0.0.{node}:7420"))
}

#[test]
fn a_group_grows_in_odd_steps_up_to_the_setting() {
    for (nodes, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (7, 5)] {
        let mut group = Group::new(nodes, 5, [1]);
        group.settle();
        assert_eq!(group.members.voters, set(1..=voters), "{nodes} nodes");
    }
}

#[test]
fn a_learner_votes_when_it_has_caught_up() {
    let mut group = Group::new(3, 3, [1]);
    group.members.learners = set([2, 3]);
    group.members.ready = set([1, 2]);
    assert_eq!(group.next(), None);
    group.members.ready = set([1, 2, 3]);
    assert_eq!(group.next(), Some(Change::Voters(set([1, 2, 3]))));
}

#[test]
fn a_lost_voter_is_replaced_in_one_change_and_keeps_following() {
    let mut group = Group::new(7, 3, [1, 2, 3]);
    group.lose(2);
    assert_eq!(group.settle(), [learner(4), Change::Voters(set([1, 3, 4]))]);
    group.lose(3);
    assert_eq!(group.settle(), [learner(5), Change::Voters(set([1, 4, 5]))]);
    // When they are back nothing is changed again.
    group.members.lost.clear();
    assert_eq!(group.next(), None);
    assert_eq!(group.members.learners, set([2, 3]));
}

#[test]
fn a_lost_voter_keeps_its_vote_where_nobody_else_can_have_it() {
    let mut group = Group::new(3, 3, [1, 2, 3]);
    group.lose(2);
    assert_eq!(group.next(), None);
    // One of two lost ones is replaced at least.
    let mut group = Group::new(6, 5, 1..=5);
    group.lose(2);
    group.lose(3);
    assert_eq!(group.settle(), [learner(6), Change::Voters(set([1, 3, 4, 5, 6]))]);
}

#[test]
fn a_removed_voter_is_replaced_and_then_leaves() {
    let mut group = Group::new(4, 3, [1, 2, 3]);
    group.remove_node(2);
    let replaced = [learner(4), Change::Voters(set([1, 3, 4])), Change::Remove(2)];
    assert_eq!(group.settle(), replaced);
    // Without a replacement it leaves all the same, and the others go on.
    group.remove_node(4);
    assert_eq!(group.settle(), [Change::Voters(set([1, 3])), Change::Remove(4)]);
    group.add_node();
    assert_eq!(group.settle(), [learner(5), Change::Voters(set([1, 3, 5]))]);
}

#[test]
fn a_removed_leader_leaves_as_well() {
    let mut group = Group::new(2, 3, [1]);
    group.remove_node(1);
    let left = [learner(2), Change::Voters(set([2])), Change::Remove(1)];
    assert_eq!(group.settle(), left);
    // The last one has nobody to leave the group to.
    group.remove_node(2);
    assert_eq!(group.next(), None);
}

#[test]
fn voters_that_could_not_decide_are_not_chosen() {
    // The third is offline for a moment. Without the second the first would wait for it.
    let mut group = Group::new(3, 3, [1, 2, 3]);
    group.members.ready.remove(&3);
    group.remove_node(2);
    assert_eq!(group.next(), None);
    group.members.ready.insert(3);
    assert_eq!(group.settle(), [Change::Voters(set([1, 3])), Change::Remove(2)]);
}

#[test]
fn a_change_that_a_former_leader_began_is_finished_first() {
    let mut group = Group::new(4, 3, [1, 2, 3]);
    group.remove_node(2);
    group.members.changing = true;
    assert_eq!(group.next(), Some(Change::Finish));
}

impl Group {
    fn node(&mut self, node: u32) -> &mut weft_state::map::Node {
        self.state.map.nodes.get_mut(&NodeId(node)).unwrap()
    }

    fn aim_at(&mut self, voters: u8) {
        self.state.map.cluster.as_mut().unwrap().settings.voters = voters;
    }

    /// Its server has only just stopped.
    fn stop(&mut self, node: u64) {
        self.lose(node);
        self.members.lost.remove(&node);
    }

    fn set_racks(&mut self, racks: &str) {
        for (node, rack) in (1..).zip(racks.chars()) {
            self.node(node).rack = Some(rack.into());
        }
    }
}

#[test]
fn voters_go_down_and_up_again_without_a_change_of_leader() {
    let mut group = Group::new(5, 5, 1..=5);
    group.members.leader = 5;
    for (target, voters) in [(3, set([1, 2, 5])), (1, set([5])), (5, set(1..=5))] {
        group.aim_at(target);
        assert_eq!(group.settle(), [Change::Voters(voters)]);
    }
}

#[test]
fn voters_that_do_not_respond_are_demoted_first() {
    let mut group = Group::new(5, 3, 1..=5);
    group.stop(2);
    group.stop(3);
    assert_eq!(group.settle(), [Change::Voters(set([1, 4, 5]))]);
}

#[test]
fn voters_are_spread_over_racks() {
    for before in [set([1]), set([1, 2, 3]), set(1..=5)] {
        let mut group = Group::new(6, 3, before);
        group.set_racks("aaabbc");
        group.settle();
        assert_eq!(group.members.voters, set([1, 4, 6]));
    }
    // With two racks, one of them has two votes, and that is left alone.
    let mut group = Group::new(4, 3, [1, 2, 3]);
    group.set_racks("aabb");
    assert_eq!(group.next(), None);
}

#[test]
fn a_learner_that_does_not_catch_up_is_passed_over_whatever_its_rack() {
    let mut group = Group::new(4, 3, [1]);
    group.set_racks("aaab");
    group.members.learners = set([4]);
    group.members.stalled = set([4]);
    group.settle();
    assert_eq!(group.members.voters, set([1, 2, 3]));
}

#[test]
fn a_draining_leader_passes_on_its_leadership_and_its_vote() {
    let mut group = Group::new(4, 3, [1, 2, 3]);
    group.node(1).draining = true;
    assert_eq!(
        group.settle(),
        [Change::Transfer(2), learner(4), Change::Voters(set([2, 3, 4]))]
    );
    // An only voter has nobody to transfer to before the change.
    let mut group = Group::new(2, 1, [1]);
    group.node(1).draining = true;
    assert_eq!(
        group.settle(),
        [learner(2), Change::Voters(set([2])), Change::Transfer(2)]
    );
}

#[test]
fn a_draining_voter_without_a_replacement_stays_while_the_others_are_a_majority() {
    let mut group = Group::new(3, 3, [1, 2, 3]);
    group.node(3).draining = true;
    assert_eq!(group.next(), None);
    group.node(2).draining = true;
    assert_eq!(group.settle(), [Change::Voters(set([1]))]);
    group.node(1).draining = true;
    assert_eq!(group.next(), None);
}

#[test]
fn a_node_that_is_down_loses_its_vote_at_once_when_an_operator_marks_it_out() {
    use weft_state::map::{DriveClass, DriveHome, Origin};
    let mut group = Group::new(4, 3, [1, 2, 3]);
    let added = group
        .state
        .apply(Command::AddDrive(weft_state::command::NewDrive {
            uuid: weft_proto::id::DriveUuid([1; 16]),
            name: "drive".into(),
            home: DriveHome::Node(NodeId(2)),
            class: DriveClass::Tlc,
            start_mib: 1,
            end_mib: 1025,
            registrants_max: 16,
            indirection_unit: Default::default(),
            zones: None,
        }));
    let Reply::Drive(drive) = added else {
        panic!("{added:?}");
    };
    let mark = |group: &mut Group, by| group.state.map.drives.get_mut(&drive).unwrap().out = Some(by);
    mark(&mut group, Origin::Operator);
    assert_eq!(group.next(), None, "it is up");
    group.stop(2);
    mark(&mut group, Origin::Automatic);
    assert_eq!(group.next(), None);
    mark(&mut group, Origin::Operator);
    assert_eq!(group.settle(), [learner(4), Change::Voters(set([1, 3, 4]))]);
}

#[test]
fn a_node_in_maintenance_keeps_its_vote() {
    let mut group = Group::new(4, 3, [1, 2, 3]);
    group.node(2).maintenance_until = Some(1);
    group.lose(2);
    assert_eq!(group.next(), None);
    group.node(2).maintenance_until = None;
    assert_eq!(group.settle(), [learner(4), Change::Voters(set([1, 3, 4]))]);
}

/// Every combination of four states on five nodes, from and to every number of voters.
#[test]
fn every_change_keeps_a_majority_that_responds_and_comes_to_an_end() {
    for (before, target) in [1, 3, 5]
        .into_iter()
        .flat_map(|before| [1, 3, 5].map(|target| (before, target)))
    {
        for states in 0..4_u32.pow(5) {
            let mut group = Group::new(5, target, 1..=before);
            group.set_racks("aabbc");
            for node in 1..=5 {
                match states / 4_u32.pow(node - 1) % 4 {
                    1 => group.node(node).draining = true,
                    2 => group.node(node).maintenance_until = Some(1),
                    3 if node > 1 => group.lose(node.into()),
                    _ => {}
                }
            }
            for step in group.settle() {
                if let Change::Voters(voters) = step {
                    let responsive = voters.intersection(&group.members.ready).count();
                    assert!(
                        2 * responsive > voters.len(),
                        "{before} to {target}, states {states}"
                    );
                }
            }
        }
    }
}
