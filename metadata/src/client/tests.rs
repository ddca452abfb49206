use tokio::net::TcpListener;
use weft_proto::id::{HostId, NodeId};
use weft_state::ClusterState;
use weft_state::command::NewNode;
use weft_state::map::{Cluster, Settings};

use super::session::SESSION_SILENCE;
use super::*;

/// What only a defect reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A member that takes connections and never says anything.
async fn silent() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[tokio::test]
async fn a_request_does_not_wait_for_a_silent_leader_once_another_one_is_known() {
    let (former, former_address) = silent().await;
    let (next, next_address) = silent().await;
    let mut client = MetadataClient::new([former_address.clone()]).with_deadline(10 * TIMEOUT);
    client.attempt = 10 * TIMEOUT;
    client.leads(&former_address);
    let asking = client.clone();
    let asking = tokio::spawn(async move { asking.status().await });
    let (_held, _) = tokio::time::timeout(TIMEOUT, former.accept())
        .await
        .expect("the leader is asked")
        .unwrap();
    client.leads(&next_address);
    tokio::time::timeout(TIMEOUT, next.accept())
        .await
        .expect("the next leader is asked while the former one is silent")
        .unwrap();
    asking.abort();
}

#[tokio::test]
async fn the_map_is_not_followed_at_a_silent_leader_once_another_one_is_known() {
    let (former, former_address) = silent().await;
    let (next, next_address) = silent().await;
    let mut client = MetadataClient::new([former_address.clone()]);
    client.attempt = 10 * TIMEOUT;
    client.leads(&former_address);
    let _map = client.watch();
    let (_held, _) = tokio::time::timeout(TIMEOUT, former.accept())
        .await
        .expect("the leader is asked")
        .unwrap();
    client.leads(&next_address);
    tokio::time::timeout(TIMEOUT, next.accept())
        .await
        .expect("the next leader is asked while the former one is silent")
        .unwrap();
}

/// Returns 50 silent members, and a client that knows them.
async fn large_cluster() -> (Vec<(TcpListener, String)>, MetadataClient) {
    let mut members = Vec::new();
    for _ in 0..50 {
        members.push(silent().await);
    }
    let client = MetadataClient::new(members.iter().map(|(_, address)| address));
    (members, client)
}

/// Asserts that a session connects to all `members` before a new leader would declare it dead.
async fn assert_session_asks(client: &MetadataClient, members: &[(TcpListener, String)]) {
    let begun = client.begin_session(IncarnationId(1));
    let left = weft_state::healing::SILENCE - SESSION_SILENCE;
    assert!(tokio::time::timeout(left, begun).await.is_err(), "all are silent");
    tokio::time::resume();
    for (member, address) in members {
        tokio::time::timeout(TIMEOUT, member.accept())
            .await
            .unwrap_or_else(|_| panic!("{address} was not asked"))
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_has_asked_every_member_of_a_large_cluster_before_a_new_leader_gives_it_up() {
    let (members, client) = large_cluster().await;
    assert_session_asks(&client, &members).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_that_knows_the_voters_connects_to_them_alone() {
    let (mut members, client) = large_cluster().await;
    let voters = members.split_off(45);
    client.lock().voters = voters.iter().map(|(_, address)| address.clone()).collect();
    assert_session_asks(&client, &voters).await;
    for (member, address) in members {
        assert!(
            member.into_std().unwrap().accept().is_err(),
            "{address} was asked"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_address_is_asked_before_a_silent_first_one_times_out() {
    let ((_first, first_address), (second, second_address)) = (silent().await, silent().await);
    let client = MetadataClient::new([first_address, second_address]);
    // No timeout of the first connection is shorter than this. The request ends here, so it cannot connect later.
    let asked = tokio::time::timeout(KEEP_ALIVE.0, client.status()).await;
    assert!(asked.is_err(), "both are silent");
    tokio::time::resume();
    let accepted = tokio::time::timeout(TIMEOUT, second.accept()).await;
    accepted.expect("the second address was asked").unwrap();
}

#[test]
fn a_node_that_is_gone_is_not_asked_any_more() {
    let mut state = ClusterState::default();
    state.apply(Command::Init(Cluster {
        id: ClusterId([1; 16]),
        name: "test".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: Settings::default(),
    }));
    for node in [1, 2] {
        state.apply(Command::AddNode(NewNode {
            name: format!("node-{node}"),
            rack: None,
            control_address: format!("127.0.0.{node}:7420"),
            nvme_address: format!("127.0.0.{node}:4420"),
            data_dir: 0,
            max_level: Level::MAX,
        }));
    }
    let [one, two, given] = ["127.0.0.1:7420", "127.0.0.2:7420", "127.0.0.3:7420"];
    let client = MetadataClient::new([given, two]);
    let asked = || client.lock().addresses.clone();
    let former = state.map.clone();
    client.learn(&former);
    assert_eq!(asked(), [given, two, one]);
    state.apply(Command::RemoveNode { node: NodeId(2) });
    client.learn(&state.map);
    assert_eq!(asked(), [given, one]);
    // A former leader may still say otherwise.
    client.learn(&former);
    assert_eq!(asked(), [given, one]);
}
