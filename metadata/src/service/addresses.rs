//! Control addresses that nodes have announced and the map does not have yet.
//!
//! A node commits its new address through the leader. When most voters have moved there is no leader until they reach
//! each other, so they announce their addresses directly.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use weft_proto::id::NodeId;
use weft_state::ClusterMap;

/// How long an announcement counts. Its sender repeats it, every few seconds at the slowest, until the map has it.
const LIFETIME: Duration = Duration::from_secs(10);

/// The announcements that one member has accepted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Addresses(Arc<Mutex<BTreeMap<NodeId, Announcement>>>);

#[derive(Debug)]
struct Announcement {
    address: String,
    /// The node's address in the map at that time. A later change of the map overrides the announcement.
    replaces: Option<String>,
    received: Instant,
}

impl Addresses {
    /// Returns the address at which `node` is to be reached.
    pub(super) fn of(&self, map: &ClusterMap, node: NodeId) -> Option<String> {
        let mapped = mapped(map, node);
        let announcements = self.lock();
        let announced = announcements
            .get(&node)
            .filter(|found| found.received.elapsed() < LIFETIME && found.replaces.as_ref() == mapped);
        announced.map(|found| &found.address).or(mapped).cloned()
    }

    /// Returns the addresses of all known nodes.
    pub(super) fn all(&self, map: &ClusterMap) -> BTreeMap<NodeId, String> {
        let nodes: Vec<NodeId> = map.nodes.keys().chain(self.lock().keys()).copied().collect();
        let nodes = nodes.into_iter();
        nodes
            .filter_map(|node| Some((node, self.of(map, node)?)))
            .collect()
    }

    /// Notes an announcement, and returns whether it was accepted. While there is a leader, a node's address changes
    /// only through the map, where the leader can refuse a copy of a node that runs.
    pub(super) fn announce(&self, map: &ClusterMap, node: NodeId, address: &str, has_leader: bool) -> bool {
        let mapped = mapped(map, node);
        let is_known = |known: &String| known == address;
        if has_leader && !mapped.is_some_and(is_known) && !self.of(map, node).as_ref().is_some_and(is_known) {
            return false;
        }
        let announcement = Announcement {
            address: address.to_owned(),
            replaces: mapped.cloned(),
            received: Instant::now(),
        };
        let mut announcements = self.lock();
        announcements.retain(|_, found| found.received.elapsed() < LIFETIME);
        announcements.insert(node, announcement);
        true
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Announcement>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn mapped(map: &ClusterMap, node: NodeId) -> Option<&String> {
    map.nodes.get(&node).map(|node| &node.control_address)
}
