//! How clients learn the voters, which they ask for the leader.

use super::*;

fn voters(cluster: &Cluster) -> BTreeSet<String> {
    let status = cluster
        .ask(|client| async move { client.status().await })
        .unwrap();
    let members = cluster.members.iter();
    members
        .filter(|member| status.voters.contains(&member.node))
        .map(|member| member.address.to_string())
        .collect()
}

#[test]
fn a_session_follows_the_voters_and_finds_the_next_leader_among_them() {
    let mut cluster = Cluster::start(8, 1, Timing::default());
    let addresses = cluster.members.iter().map(|member| member.address.to_string());
    let agent = MetadataClient::new(addresses).for_cluster(cluster.id);
    // An incarnation that the state does not know is never declared dead, however slow this machine is.
    let _session = {
        let _entered = cluster.runtime.enter();
        agent.session(IncarnationId(1000))
    };
    for count in [1, 5, 3] {
        cluster.propose(Command::SetVoters { voters: count });
        cluster.wait("the session to know the voters", |cluster| {
            let voters = voters(cluster);
            voters.len() == usize::from(count) && agent.voters() == voters
        });
    }
    let leader = cluster.leader();
    cluster.members[leader].kill();
    cluster.wait("the session to find the next leader", |cluster| {
        agent.leader() == Some(cluster.members[cluster.leader()].address.to_string())
    });
}

#[test]
fn a_node_without_a_vote_names_the_voters() {
    let cluster = Cluster::start(2, 1, Timing::default());
    let _entered = cluster.runtime.enter();
    let _session = cluster.client.session(IncarnationId(1000));
    let other = &cluster.members[1];
    other.running.as_ref().unwrap().service.set_guide(&cluster.client);
    let restarted = MetadataClient::new([other.address.to_string()]).for_cluster(cluster.id);
    let _maps = restarted.watch();
    let voters = BTreeSet::from([cluster.members[0].address.to_string()]);
    cluster.wait("the voters", |_| restarted.voters() == voters);
}

/// Forwards connections to `leader`, and delays everything that it sends by `latency`.
async fn delay_replies(listener: tokio::net::TcpListener, leader: SocketAddr, latency: Duration) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    while let Ok((agent, _)) = listener.accept().await {
        let (mut from_agent, mut to_agent) = agent.into_split();
        let (mut from_leader, mut to_leader) =
            tokio::net::TcpStream::connect(leader).await.unwrap().into_split();
        let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move { tokio::io::copy(&mut from_agent, &mut to_leader).await });
        tokio::spawn(async move {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from_leader.read(&mut buffer).await {
                let _ = queue.send((tokio::time::Instant::now() + latency, buffer[..length].to_vec()));
            }
        });
        tokio::spawn(async move {
            while let Some((due, bytes)) = queued.recv().await {
                tokio::time::sleep_until(due).await;
                let _ = to_agent.write_all(&bytes).await;
            }
        });
    }
}

#[test]
fn a_session_begins_with_a_slow_leader() {
    let cluster = Cluster::start(1, 1, Timing::default());
    let listener = cluster.runtime.block_on(bind(([127, 0, 0, 1], 0).into()));
    let slow = listener.local_addr().unwrap().to_string();
    let _entered = cluster.runtime.enter();
    tokio::spawn(delay_replies(
        listener,
        cluster.members[0].address,
        Duration::from_millis(500),
    ));
    let agent = MetadataClient::new([&slow]).for_cluster(cluster.id);
    let _session = agent.session(IncarnationId(1000));
    cluster.wait("the leader's reply", |_| agent.leader().as_ref() == Some(&slow));
}
