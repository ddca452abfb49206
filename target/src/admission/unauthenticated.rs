//! The connections that anybody can open: those before their Connect or authentication, and discovery controllers.
//!
//! They are counted by source address, because the host NQN that they state proves nothing. Room is made at the expense
//! of the addresses that have the most.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use super::Waiter;
use super::pace::Pace;
use crate::controller::Controller;
use crate::metrics;

/// Time for which a connection is safe from being replaced. Linux opens all queues of a controller before it sends their
/// Connects, so in a burst of hosts the new connections have to wait instead.
const GRACE: Duration = Duration::from_secs(1);

/// Discovery controllers that an address keeps when controller IDs run out. With more hosts than IDs, replacing one by
/// another would only make all of them reconnect for ever.
const DISCOVERY_CONTROLLERS_KEPT: usize = 2;

/// Whether a connection is a discovery controller, and its number: the order in which connections are replaced.
type Rank = (bool, u64);

/// Identifies a connection in the table.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    address: IpAddr,
    rank: Rank,
}

/// The unauthenticated connections of one registry.
#[derive(Default)]
pub(super) struct Unauthenticated {
    addresses: BTreeMap<IpAddr, Address>,
    /// The addresses by their number of connections.
    by_count: BTreeSet<(usize, IpAddr)>,
    discovery: BTreeMap<Rank, (IpAddr, Weak<Controller>)>,
    count: usize,
    admitted: u64,
}

#[derive(Default)]
struct Address {
    connections: BTreeMap<Rank, Connection>,
    pace: Rc<Pace>,
}

struct Connection {
    safe_until: Instant,
    waiter: Rc<Waiter>,
}

impl Unauthenticated {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn count_of(&self, address: IpAddr) -> usize {
        self.addresses
            .get(&address)
            .map_or(0, |known| known.connections.len())
    }

    pub(super) fn insert(&mut self, address: IpAddr, waiter: &Rc<Waiter>) -> (Entry, Rc<Pace>) {
        self.admitted += 1;
        let rank = (false, self.admitted);
        let connection = Connection {
            safe_until: Instant::now() + GRACE,
            waiter: Rc::clone(waiter),
        };
        let known = self.addresses.entry(address).or_default();
        self.by_count.remove(&(known.connections.len(), address));
        known.connections.insert(rank, connection);
        self.by_count.insert((known.connections.len(), address));
        self.count += 1;
        (Entry { address, rank }, Rc::clone(&known.pace))
    }

    /// Returns the connection's waiter, unless it has been evicted before.
    pub(super) fn remove(&mut self, Entry { address, rank }: Entry) -> Option<Rc<Waiter>> {
        let connections = &mut self.addresses.get_mut(&address)?.connections;
        let connection = connections.remove(&rank)?;
        self.count -= 1;
        self.by_count.remove(&(connections.len() + 1, address));
        if connections.is_empty() {
            self.addresses.remove(&address);
        } else {
            self.by_count.insert((connections.len(), address));
        }
        self.discovery.remove(&rank);
        Some(connection.waiter)
    }

    pub(super) fn set_discovery(&mut self, entry: &mut Entry, controller: &Rc<Controller>) {
        if let Some(known) = self.addresses.get_mut(&entry.address)
            && let Some(connection) = known.connections.remove(&entry.rank)
        {
            entry.rank.0 = true;
            known.connections.insert(entry.rank, connection);
            self.discovery
                .insert(entry.rank, (entry.address, Rc::downgrade(controller)));
        }
    }

    /// Evicts the oldest connection of `address` whose grace is over. Returns whether there was one.
    pub(super) fn evict_from(&mut self, address: IpAddr) -> bool {
        let victim = self.victim_of(address);
        victim.inspect(|victim| self.evict(*victim)).is_some()
    }

    /// The same, from an address that has more than half as many connections as the one with the most.
    pub(super) fn evict_from_greediest(&mut self) -> bool {
        let most = self.by_count.last().map_or(0, |(count, _)| *count);
        let mut greediest = self
            .by_count
            .iter()
            .rev()
            .take_while(|(count, _)| 2 * count > most);
        let victim = greediest.find_map(|(_, address)| self.victim_of(*address));
        victim.inspect(|victim| self.evict(*victim)).is_some()
    }

    /// Evicts the oldest discovery controller of the address that has the most, and returns it.
    pub(super) fn evict_discovery_controller(&mut self) -> Option<Rc<Controller>> {
        let mut by_address: BTreeMap<IpAddr, (usize, Rank, Rc<Controller>)> = BTreeMap::new();
        for (rank, (address, controller)) in &self.discovery {
            if let Some(controller) = controller.upgrade().filter(|open| !open.is_closed_for(0)) {
                by_address.entry(*address).or_insert((0, *rank, controller)).0 += 1;
            }
        }
        let (address, (count, rank, controller)) =
            by_address.into_iter().max_by_key(|(_, (count, ..))| *count)?;
        (count > DISCOVERY_CONTROLLERS_KEPT).then(|| {
            self.evict(Entry { address, rank });
            controller
        })
    }

    fn victim_of(&self, address: IpAddr) -> Option<Entry> {
        let connections = &self.addresses.get(&address)?.connections;
        // A discovery controller goes before a young connection, or the queues of one host would replace each other.
        let oldest = [false, true].map(|is_discovery| connections.range((is_discovery, 0)..).next());
        let now = Instant::now();
        let (rank, _) = oldest
            .into_iter()
            .flatten()
            .find(|(_, found)| now >= found.safe_until)?;
        Some(Entry { address, rank: *rank })
    }

    fn evict(&mut self, entry: Entry) {
        if let Some(waiter) = self.remove(entry) {
            waiter.is_evicted.set(true);
            waiter.wake();
            metrics::connection_evicted();
        }
    }
}
