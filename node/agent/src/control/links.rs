//! Probes the ports of other nodes, so that health can name a faulty link and the leader can tell who is unreachable.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;
use weft_proto::id::{IncarnationId, NodeId};
use weft_state::ClusterMap;
use weft_state::fitness::{Link, LinkFault, Port, Symptom};
use weft_state::map::{DriveHome, Node};
use weft_state::report::AgentReport;
use weft_transport::probe;

/// The pause between two rounds of probes.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Each step of a probe may take so much longer than the node timeout: TCP repeats a lost SYN after a second.
const RETRANSMISSION: Duration = Duration::from_secs(1);
/// A healthy link to a node with drives is probed in one of so many rounds. The lease checks notice first when such a link
/// fails.
const HEALTHY_ROUNDS: u64 = 5;
/// An agent probes so many of the nodes that follow its own, so the work does not grow with the cluster.
const PEERS_MAX: usize = 8;

/// Remembers the last round. A fault counts when two rounds in a row have found it.
#[derive(Default)]
pub(super) struct Prober {
    last: BTreeMap<NodeId, (Option<IncarnationId>, Vec<LinkFault>)>,
    round: u64,
}

impl Prober {
    /// Runs one round of probes from the node `own`, whose latest report is `report`.
    pub(super) async fn probe(
        &mut self,
        map: &ClusterMap,
        own: NodeId,
        report: &AgentReport,
    ) -> BTreeMap<NodeId, Link> {
        let Some(own) = map.nodes.get(&own) else {
            return BTreeMap::new();
        };
        let limit = map.policy.node_timeout() + RETRANSMISSION;
        let peers = map.nodes.range(own.id..).skip(1).chain(map.nodes.range(..own.id));
        let peers: Vec<&Node> = peers.take(PEERS_MAX).map(|(_, peer)| peer).collect();
        self.round += 1;
        let probes = peers.iter().map(|peer| {
            let is_due = !drives_respond(map, report, peer.id) || self.is_due(peer.id, peer.incarnation);
            async move {
                if is_due {
                    probe_node(own, peer, limit).await
                } else {
                    Vec::new()
                }
            }
        });
        let found = join_all(Vec::from_iter(probes)).await;
        let last = std::mem::take(&mut self.last);
        let mut links = BTreeMap::new();
        for (peer, mut faults) in peers.into_iter().zip(found) {
            self.last.insert(peer.id, (peer.incarnation, faults.clone()));
            faults.retain(|fault| {
                last.get(&peer.id).is_some_and(|(incarnation, before)| {
                    before.contains(fault) && applies(fault, *incarnation, peer)
                })
            });
            let of_data = faults.iter().filter(|fault| fault.port == Port::Data).count();
            let is_down = of_data > 0 && of_data == data_addresses(own, peer).len();
            links.insert(peer.id, Link { faults, is_down });
        }
        links
    }

    /// Whether this round probes a `peer` whose drives respond: the peer is new or had a fault, or its turn has come.
    fn is_due(&self, peer: NodeId, incarnation: Option<IncarnationId>) -> bool {
        let last = self.last.get(&peer);
        let was_healthy = last.is_some_and(|(then, faults)| *then == incarnation && faults.is_empty());
        !was_healthy || self.round.is_multiple_of(HEALTHY_ROUNDS)
    }
}

/// Whether the agent of `report` checks its registration on drives of `peer`, and all these drives respond.
fn drives_respond(map: &ClusterMap, report: &AgentReport, peer: NodeId) -> bool {
    let drives = map
        .drives
        .values()
        .filter(|drive| drive.home == DriveHome::Node(peer));
    let mut checked = drives
        .filter(|drive| drive.is_registered(report.incarnation))
        .peekable();
    checked.peek().is_some()
        && checked.all(|drive| map.in_service(drive) && !report.drives.unreachable.contains(&drive.id))
}

/// Whether a fault that was found during the incarnation `then` says something about `peer` now.
fn applies(fault: &LinkFault, then: Option<IncarnationId>, peer: &Node) -> bool {
    then == peer.incarnation || fault.symptom == Symptom::LargeFramesLost
}

/// Returns the `links` that were probed with the map `then`, without those of agents that have started since.
pub(super) fn current(
    links: &BTreeMap<NodeId, Link>,
    then: &ClusterMap,
    now: &ClusterMap,
) -> BTreeMap<NodeId, Link> {
    let mut links = links.clone();
    links.retain(|id, link| {
        let nodes = then.nodes.get(id).zip(now.nodes.get(id));
        nodes.is_some_and(|(then, now)| {
            link.faults
                .iter()
                .all(|fault| applies(fault, then.incarnation, now))
        })
    });
    links
}

/// Returns the TCP addresses at which `own` uses the drives and volumes of `peer`.
fn data_addresses(own: &Node, peer: &Node) -> Vec<String> {
    if own.witness || peer.witness || own.fabric.quic && peer.fabric.quic {
        return Vec::new();
    }
    match &peer.fabric.addresses[..] {
        [] => vec![peer.nvme_address.clone()],
        addresses => addresses.iter().map(ToString::to_string).collect(),
    }
}

async fn probe_node(own: &Node, peer: &Node, limit: Duration) -> Vec<LinkFault> {
    let mut probes = Vec::new();
    for address in data_addresses(own, peer) {
        probes.push(probe_port(Port::Data, address, limit));
    }
    probes.push(probe_port(Port::Control, peer.control_address.clone(), limit));
    join_all(probes).await.into_iter().flatten().collect()
}

async fn probe_port(port: Port, address: String, limit: Duration) -> Option<LinkFault> {
    let symptom = match port {
        Port::Control => connect(&address, limit).await.err()?,
        Port::Data => diagnose(&address, limit).await.err()?,
    };
    Some(LinkFault {
        port,
        address,
        symptom,
    })
}

pub(crate) async fn connect(address: &str, limit: Duration) -> Result<TcpStream, Symptom> {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(socket)) => Ok(socket),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Err(Symptom::Refused),
        Ok(Err(_)) | Err(_) => Err(Symptom::NoConnection),
    }
}

/// Sends a long probe, and a short one if that gets no reply.
pub(crate) async fn diagnose(address: &str, limit: Duration) -> Result<(), Symptom> {
    for (is_long, verdict) in [(true, Ok(())), (false, Err(Symptom::LargeFramesLost))] {
        let mut socket = connect(address, limit).await?;
        // A connection that is closed has arrived. A port does that to addresses with too many connections.
        if timeout(limit, probe::send(&mut socket, is_long)).await.is_ok() {
            return verdict;
        }
    }
    Err(Symptom::NoReply)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Diagnoses a port behind a network that passes messages of up to `bytes_max`.
    async fn diagnose_with(bytes_max: usize) -> Result<(), Symptom> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut held = Vec::new();
            while let Ok((mut socket, _)) = listener.accept().await {
                if socket.peek(&mut [0; 9000]).await.unwrap() <= bytes_max {
                    assert!(probe::reply(&mut socket).await.unwrap());
                }
                held.push(socket);
            }
        });
        diagnose(&address, Duration::from_secs(2)).await
    }

    #[test]
    fn only_a_healthy_link_to_the_same_incarnation_skips_rounds() {
        let fault = LinkFault {
            port: Port::Control,
            address: "127.0.0.1:1".into(),
            symptom: Symptom::Refused,
        };
        let known = Some(IncarnationId(7));
        let mut prober = Prober::default();
        prober.last.insert(NodeId(1), (known, Vec::new()));
        prober.last.insert(NodeId(2), (known, vec![fault]));
        prober
            .last
            .insert(NodeId(3), (Some(IncarnationId(6)), Vec::new()));
        let mut probes = [0; 4];
        for _ in 0..2 * HEALTHY_ROUNDS {
            prober.round += 1;
            for (node, count) in (1..).zip(&mut probes) {
                *count += u64::from(prober.is_due(NodeId(node), known));
            }
        }
        assert_eq!(probes, [2, 10, 10, 10]);
    }

    #[tokio::test]
    async fn probes_tell_lost_large_frames_from_a_silent_agent() {
        let found = join_all([9000, 1500, 0].map(diagnose_with)).await;
        assert_eq!(
            found,
            [Ok(()), Err(Symptom::LargeFramesLost), Err(Symptom::NoReply)]
        );
    }
}
