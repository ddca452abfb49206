use weft_security::Identity;

use super::*;
use crate::client::{PAUSE, connect};

fn address(node: usize) -> String {
    format!("127.0.0.1:{}", 1 + node)
}

fn addresses(nodes: impl IntoIterator<Item = usize>) -> BTreeSet<String> {
    nodes.into_iter().map(address).collect()
}

fn cluster(nodes: usize, voters: &[usize]) -> Peers {
    let mut peers = Peers::new((0..nodes).map(address).collect());
    peers.voters = addresses(voters.iter().copied());
    peers
}

fn redirect(leader: Option<usize>, voters: &[usize]) -> grpc::Redirect {
    grpc::Redirect {
        leader_address: leader.map(address).unwrap_or_default(),
        voter_addresses: voters.iter().copied().map(address).collect(),
    }
}

/// Returns the addresses that are asked, one after each pause.
fn search(peers: &mut Peers, pauses: u32) -> BTreeSet<String> {
    let start = Instant::now();
    (0..pauses)
        .map(|pause| {
            peers
                .next_address(start + pause * PAUSE, &BTreeSet::new())
                .unwrap()
        })
        .collect()
}

#[test]
fn a_search_asks_the_voters_and_two_other_nodes_a_second() {
    let voters = [7, 500, 999];
    assert_eq!(search(&mut cluster(1000, &voters), 3), addresses(voters));
    assert_eq!(search(&mut cluster(1000, &voters), 41).len(), 3 + 4);
}

#[test]
fn a_search_reaches_every_node_in_the_end() {
    assert_eq!(search(&mut cluster(20, &[3]), 200), addresses(0..20));
}

#[test]
fn all_nodes_are_asked_in_a_small_cluster_and_where_no_voter_is_known() {
    assert_eq!(search(&mut cluster(6, &[0]), 6), addresses(0..6));
    assert_eq!(search(&mut cluster(20, &[]), 20), addresses(0..20));
    assert_eq!(search(&mut cluster(20, &[99]), 20), addresses(0..20));
    assert_eq!(cluster(0, &[]).next_address(Instant::now(), &addresses([])), None);
}

#[test]
fn a_redirect_adds_voters_and_removes_none() {
    let mut peers = cluster(100, &[10, 20]);
    assert!(!peers.redirected(&address(10), redirect(None, &[10, 30])));
    assert_eq!(search(&mut peers, 6), addresses([10, 20, 30]));
}

#[test]
fn an_address_with_a_pending_request_is_skipped() {
    let mut peers = cluster(100, &[10, 20]);
    peers.confirm(&address(10));
    let now = Instant::now();
    assert_eq!(peers.next_address(now, &addresses([])), Some(address(10)));
    assert_eq!(peers.next_address(now, &addresses([10])), Some(address(20)));
    assert_eq!(peers.next_address(now, &addresses([10, 20])), None);
}

#[test]
fn a_node_that_knows_no_leader_does_not_restart_the_search() {
    let mut peers = cluster(100, &[10]);
    peers.confirm(&address(10));
    peers.redirected(&address(11), redirect(None, &[]));
    assert_eq!(peers.leader, Some(address(10)));
    peers.redirected(&address(10), redirect(None, &[]));
    assert_eq!(peers.leader, None);
}

#[test]
fn the_first_reply_of_a_leader_is_announced_also_after_a_redirect() {
    let mut peers = cluster(3, &[]);
    assert!(peers.confirm(&address(0)));
    assert!(peers.redirected(&address(1), redirect(Some(2), &[])));
    assert!(peers.confirm(&address(2)));
    assert!(!peers.confirm(&address(2)));
}

#[tokio::test]
async fn channels_to_nodes_without_a_vote_do_not_accumulate() {
    let mut peers = cluster(100, &[10, 20]);
    peers.confirm(&address(30));
    for node in (0..100).map(address) {
        // A channel connects only when it is used.
        peers
            .channel(&node, || connect(&node, &Identity::default()))
            .unwrap();
    }
    assert_eq!(
        BTreeSet::from_iter(peers.channels.into_keys()),
        addresses([10, 20, 30, 99])
    );
}
