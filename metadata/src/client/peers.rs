//! The nodes that a client knows, and the choice of the node to ask next.
//!
//! `docs/design/scale.md`, "The search for a leader".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::Channel;
use weft_proto::grpc::metadata as grpc;
use weft_proto::id::{ClusterId, MapVersion};
use weft_state::map::Cluster;
use weft_state::{ClusterMap, Level};

/// Up to this many addresses, a search asks all of them in turn. That costs no more than asking five voters and one other node.
const SMALL_CLUSTER: usize = 6;
/// The interval between requests to nodes that are not known to vote. They are asked in case the known voters were replaced.
const NON_VOTER_INTERVAL: Duration = Duration::from_millis(500);

/// A client's knowledge of the cluster, shared by the client's clones.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Control addresses, in the order in which they are asked.
    pub(super) addresses: Vec<String>,
    /// The nodes' control addresses in the latest map that the client has seen. `version` is the version of that map.
    nodes: BTreeSet<String>,
    version: Option<MapVersion>,
    /// The voters' control addresses; empty while the voters are unknown.
    pub(super) voters: BTreeSet<String>,
    /// The highest cluster level that the client has seen. A cluster's level never falls.
    pub(super) level: Level,
    /// The cluster that requests are for, once that is known.
    pub(super) cluster: Option<ClusterId>,
    /// The cluster's node timeout, or 0 while it is unknown.
    pub(super) node_timeout_seconds: u32,
    /// The time of one of the leader's heartbeat rounds.
    pub(super) round: Option<Instant>,
    /// The presumed leader.
    pub(super) leader: Option<String>,
    /// Whether `leader` has itself replied as the leader, and was not only named in a redirect.
    is_confirmed: bool,
    channels: BTreeMap<String, Channel>,
    /// Indices of `addresses` at which the search continues.
    next_candidate: usize,
    next_non_voter: usize,
    /// When the search asks the next non-voter. `None` until a search starts.
    non_voter_due: Option<Instant>,
}

impl Peers {
    pub(super) fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            ..Self::default()
        }
    }

    /// Adds the nodes' addresses from `map`, and forgets the addresses of nodes that were removed or have moved.
    pub(super) fn learn(&mut self, map: &ClusterMap) {
        // A former leader may send a map that is older than a map the client has already seen.
        if map.nodes.is_empty() || Some(map.version) < self.version {
            return;
        }
        self.version = Some(map.version);
        self.level = self.level.max(map.level);
        let group = |cluster: &Cluster| Cluster::group_id(cluster.id, cluster.generation);
        self.cluster = self.cluster.or(map.cluster.as_ref().map(group));
        let nodes = map.nodes.values().map(|node| node.control_address.clone());
        let former = std::mem::replace(&mut self.nodes, nodes.collect());
        // Keep the addresses that the client was created with, unless a map has listed them and this map does not. They may
        // be right while the map is outdated.
        self.addresses
            .retain(|address| self.nodes.contains(address) || !former.contains(address));
        let known = BTreeSet::from_iter(&self.addresses);
        let new = Vec::from_iter(self.nodes.iter().filter(|node| !known.contains(node)).cloned());
        self.addresses.extend(new);
    }

    /// Whether a search asks all addresses in turn, and not only the voters.
    fn asks_all(&self) -> bool {
        self.addresses.len() <= SMALL_CLUSTER
            || !self.addresses.iter().any(|known| self.voters.contains(known))
    }

    /// Returns the first few addresses besides `asked`, unless the client has learnt the cluster's nodes or a leader.
    pub(super) fn untried_besides(&self, asked: &str) -> Vec<String> {
        let is_untried = self.version.is_none() && self.leader.is_none();
        let others = self
            .addresses
            .iter()
            .filter(|address| is_untried && *address != asked);
        others.take(SMALL_CLUSTER).cloned().collect()
    }

    /// Returns how many addresses a search asks in turn.
    pub(super) fn candidates(&self) -> usize {
        if self.asks_all() {
            self.addresses.len()
        } else {
            self.voters.len()
        }
    }

    /// Returns the leader's address, or else the next address of the search. Skips the addresses in `pending`.
    pub(super) fn next_address(&mut self, now: Instant, pending: &BTreeSet<String>) -> Option<String> {
        if let Some(leader) = self.leader.as_ref().filter(|leader| !pending.contains(*leader)) {
            return Some(leader.clone());
        }
        let asks_all = self.asks_all();
        let advance = |cursor: &mut usize, wants_candidate: bool| {
            let count = self.addresses.len();
            let index = (*cursor..*cursor + count)
                .map(|index| index % count)
                .find(|index| {
                    let address = &self.addresses[*index];
                    (asks_all || self.voters.contains(address)) == wants_candidate
                        && !pending.contains(address)
                })?;
            *cursor = (index + 1) % count;
            Some(self.addresses[index].clone())
        };
        let due = self.non_voter_due.get_or_insert(now + NON_VOTER_INTERVAL);
        if now >= *due
            && let Some(address) = advance(&mut self.next_non_voter, false)
        {
            *due = now + NON_VOTER_INTERVAL;
            return Some(address);
        }
        advance(&mut self.next_candidate, true)
    }

    /// Returns the channel to `address`. Before opening a new channel, closes the channels that a search will not need again.
    pub(super) fn channel(
        &mut self,
        address: &str,
        connect: impl FnOnce() -> Option<Channel>,
    ) -> Option<Channel> {
        if let Some(channel) = self.channels.get(address) {
            return Some(channel.clone());
        }
        if !self.asks_all() {
            self.channels
                .retain(|known, _| self.voters.contains(known) || self.leader.as_ref() == Some(known));
        }
        let channel = connect()?;
        self.channels.insert(address.to_owned(), channel.clone());
        Some(channel)
    }

    /// Records a redirect from the node at `asked`. Returns whether the redirect names a new leader, which can be asked at once.
    pub(super) fn redirected(&mut self, asked: &str, redirect: grpc::Redirect) -> bool {
        // The sender may be out of date, so a redirect only adds voters. Only a leader's reply replaces the list.
        self.voters.extend(redirect.voter_addresses);
        let to = redirect.leader_address;
        if to.is_empty() || to == asked {
            self.leader.take_if(|leader| leader == asked);
            return false;
        }
        if !self.addresses.contains(&to) {
            self.addresses.push(to.clone());
        }
        let is_new = self.leader.as_ref() != Some(&to);
        if is_new {
            (self.leader, self.is_confirmed) = (Some(to), false);
        }
        is_new
    }

    /// Records that `address` has replied as the leader. Returns `false` if that node was already the confirmed leader.
    pub(super) fn confirm(&mut self, address: &str) -> bool {
        self.non_voter_due = None;
        if self.is_confirmed && self.leader.as_deref() == Some(address) {
            return false;
        }
        (self.leader, self.is_confirmed) = (Some(address.to_owned()), true);
        true
    }

    /// Records that `address` has not replied in time. The channel stays open, since the keep-alive closes a dead connection.
    pub(super) fn timed_out(&mut self, address: &str) {
        self.leader.take_if(|leader| leader == address);
    }

    /// Records that a request to `address` has failed, and drops the channel.
    pub(super) fn failed(&mut self, address: &str) {
        self.timed_out(address);
        self.channels.remove(address);
    }
}

#[cfg(test)]
mod tests;
