//! The planned stop after SIGTERM: the agent moves its volumes and the Raft leadership to other nodes before it exits.
//!
//! It only requests ordinary moves. Whatever is left when it gives up is taken over as after a crash, so a failure here
//! costs hosts time and never data.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use weft_client::{Client, view};
use weft_leader::plan_moves;
use weft_metadata::MetadataClient;
use weft_proto::id::{NodeId, VolumeId};
use weft_state::fitness::FitnessCommand;
use weft_state::map::{Phase, Volume};
use weft_state::{ClusterMap, Command};

use super::Membership;

/// How long the moves may take in all. With the transfer of the leadership, a stop stays within the 30 s that
/// Kubernetes allows by default; systemd allows 90.
const MOVES_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the transfers of the leadership may take in all.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to look for a leader. Guessed: several elections. The last nodes of a cluster that is being shut down find
/// none.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between reads of the cluster map.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the agent keeps forwarding after the moves, so that hosts read the new ANA states and leave this path by
/// themselves. Guessed. A host whose write is cut off instead has to wait before it may send it elsewhere.
const PATH_SWITCH_GRACE: Duration = Duration::from_millis(500);

/// The other nodes that are up, by what their agents said.
#[derive(Default)]
struct Peers {
    /// They serve, and are not stopping themselves.
    available: BTreeSet<NodeId>,
    /// Some agent is still starting or did not reply: it will serve soon, or the leader will declare it dead.
    undecided: bool,
}

/// Moves the node's volumes away, then the leadership. Logs what it could not hand over.
pub(super) async fn hand_over(membership: &Membership) {
    let node = membership.identity.node;
    // The other voters may be gone already.
    if membership
        .service
        .as_ref()
        .is_some_and(|service| service.local_map().borrow().shutdown.is_some())
    {
        return;
    }
    let client = membership
        .client
        .clone()
        .with_deadline(LEADER_TIMEOUT)
        .for_shutdown();
    let moves = tokio::time::timeout(MOVES_TIMEOUT, move_volumes(&client, node)).await;
    let moved = match moves.context("the moves timed out") {
        Ok(Ok(done)) => done,
        Ok(Err(error)) | Err(error) => {
            tracing::warn!(
                "hand-over incomplete; volumes that are still owned here will fail over: {error:#}"
            );
            0
        }
    };
    if moved > 0 {
        tracing::info!(volumes = moved, "volumes handed over to other nodes");
        tokio::time::sleep(PATH_SWITCH_GRACE).await;
    }
    if let Some(service) = membership.service.as_ref().filter(|service| service.is_leader()) {
        let available = || async {
            let map = ClusterMap::clone(&service.local_map().borrow());
            peers(&client, &map, node).await.available
        };
        match pass_on(available, |eligible| service.transfer_leadership(eligible)).await {
            Some(leader) => tracing::info!(node = %leader, "Raft leadership handed over"),
            None => {
                tracing::warn!("Raft leadership not handed over; the remaining voters must elect a leader")
            }
        }
    }
}

/// Offers the leadership to the available nodes, and after a failure to the nodes that have become available since.
/// Returns the new leader.
async fn pass_on<A, T>(available: impl Fn() -> A, transfer: impl Fn(BTreeSet<NodeId>) -> T) -> Option<NodeId>
where
    A: Future<Output = BTreeSet<NodeId>>,
    T: Future<Output = Option<NodeId>>,
{
    let mut untried = available().await;
    let mut tried = BTreeSet::new();
    let attempts = async {
        while !untried.is_empty() {
            tried.extend(&untried);
            if let Some(leader) = transfer(untried).await {
                return Some(leader);
            }
            untried = &available().await - &tried;
        }
        None
    };
    tokio::time::timeout(LEADERSHIP_TIMEOUT, attempts).await.ok()?
}

/// Returns the number of moved volumes, when the node owns no volume and the new owners serve.
async fn move_volumes(client: &MetadataClient, node: NodeId) -> anyhow::Result<usize> {
    let mut leaving: BTreeSet<VolumeId> = BTreeSet::new();
    let is_here = |volume: &Volume| match volume.phase {
        Phase::Recovering { owner, .. } | Phase::Serving { owner } => owner.node == node,
        Phase::Unowned | Phase::Deleting { .. } => false,
    };
    let map = client.map().await?;
    if let Some(incarnation) = map.nodes.get(&node).and_then(|own| own.incarnation) {
        // Without it, the stop only counts as a failure.
        let _ = client
            .propose(FitnessCommand::AnnounceStop { incarnation }.into())
            .await;
    }
    loop {
        let map = client.map().await?;
        if map.shutdown.is_some() {
            return Ok(0);
        }
        let owned: Vec<&Volume> = map.volumes.values().filter(|volume| is_here(volume)).collect();
        leaving.extend(owned.iter().map(|volume| volume.id));
        let mut moved = leaving.iter().filter_map(|volume| map.volumes.get(volume));
        if owned.is_empty() && !moved.any(|volume| matches!(volume.phase, Phase::Recovering { .. })) {
            return Ok(leaving.len());
        }
        // A move whose target goes down is withdrawn by the owner, and planned again here.
        if owned.iter().any(|volume| volume.move_to.is_none()) {
            let Peers { available, undecided } = peers(client, &map, node).await;
            ensure!(undecided || !available.is_empty(), "no other node can take them");
            let request = |(volume, to)| Command::RequestMove { volume, to: Some(to) };
            let requests: Vec<Command> = plan_moves(&map, node, &available)
                .into_iter()
                .map(request)
                .collect();
            if !requests.is_empty() {
                client.propose(Command::Batch(requests)).await?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks the agents, because the map does not say which of them are stopping too.
async fn peers(client: &MetadataClient, map: &ClusterMap, own: NodeId) -> Peers {
    let others = map
        .nodes
        .values()
        .filter(|node| node.id != own && view::node_is_up(node));
    let replies = others.map(async |node| {
        let address = &node.control_address;
        let reply = async {
            Client::new([address])?
                .with_identity(client.identity().clone())
                .inspect_agent(address)
                .await
        };
        (node.id, reply.await)
    });
    let mut peers = Peers::default();
    for (node, reply) in join_all(replies).await {
        match reply {
            Ok(agent) if agent.is_stopping() => {}
            Ok(agent) if agent.incarnation().is_some() => _ = peers.available.insert(node),
            Ok(_) | Err(_) => peers.undecided = true,
        }
    }
    peers
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    /// Runs [`pass_on`] with these replies about the available nodes, of which only `alive` accepts a transfer. Returns the
    /// new leader and each offer.
    async fn offers(replies: &[&[u32]], alive: u32) -> (Option<NodeId>, Vec<Vec<u32>>) {
        let replies = RefCell::new(replies.iter());
        let offers = RefCell::new(Vec::new());
        let available = || {
            ready(
                replies
                    .borrow_mut()
                    .next()
                    .unwrap()
                    .iter()
                    .map(|id| NodeId(*id))
                    .collect(),
            )
        };
        let transfer = |eligible: BTreeSet<NodeId>| {
            offers
                .borrow_mut()
                .push(eligible.iter().map(|node| node.0).collect());
            ready(eligible.get(&NodeId(alive)).copied())
        };
        (pass_on(available, transfer).await, offers.take())
    }

    #[tokio::test]
    async fn leadership_goes_to_a_voter_that_returned_during_a_failed_transfer() {
        assert_eq!(
            offers(&[&[2], &[2, 3]], 3).await,
            (Some(NodeId(3)), vec![vec![2], vec![3]])
        );
    }

    #[tokio::test]
    async fn transfer_ends_at_once_when_no_untried_node_is_left() {
        assert_eq!(offers(&[&[]], 3).await, (None, vec![]));
        assert_eq!(offers(&[&[2], &[2]], 3).await, (None, vec![vec![2]]));
    }
}
