//! The connections of hosts to this node's volumes, with their addresses.
//!
//! `weft host secure` reads them to change a host's proof without locking the host out. The addresses of hosts with secrets
//! also go into the map, for `weft host readmit`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use weft_client::HostConnections;
use weft_metadata::client::MetadataClient;
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::hosts::{ProofCommand, Sighting};
use weft_state::secrets::Holder;

/// How often the connections are compared with the map, while either changes or the map lacks an address.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// How many such rounds a connection has to last after a secret was withdrawn. One that has proved the withdrawn secret
/// ends within 2 s.
const ROUNDS_AFTER_WITHDRAWAL: u32 = 10;

#[derive(Default)]
struct Table {
    /// The address and the number of each connection of each host.
    open: BTreeMap<Nqn, BTreeSet<(IpAddr, u64)>>,
    count: u64,
}

/// Shared by all data threads.
#[derive(Default)]
pub(crate) struct Roster {
    table: Mutex<Table>,
    /// Notified when a connection is added or removed.
    changed: Notify,
}

/// Keeps a connection in the roster.
pub(super) struct Listed {
    roster: Arc<Roster>,
    host: Nqn,
    key: (IpAddr, u64),
}

impl Roster {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(self: &Arc<Self>, host: Nqn, peer: SocketAddr) -> Listed {
        let mut table = self.table();
        table.count += 1;
        let key = (peer.ip().to_canonical(), table.count);
        table.open.entry(host.clone()).or_default().insert(key);
        self.changed.notify_one();
        Listed {
            roster: Arc::clone(self),
            host,
            key,
        }
    }

    pub(crate) fn connections_of(&self, host: &Nqn) -> HostConnections {
        let table = self.table();
        let open = table.open.get(host).into_iter().flatten();
        HostConnections {
            addresses: open.clone().map(|(address, _)| *address).collect(),
            numbers: open.map(|(_, number)| *number).collect(),
        }
    }

    /// Returns the connections of hosts with secrets whose addresses `map` lacks.
    fn unrecorded(&self, map: &ClusterMap) -> BTreeSet<Sighting> {
        let mut found = BTreeSet::new();
        for (host, open) in &self.table().open {
            let Some(status) = map.secrets.get(&Holder::Host(host.clone())) else {
                continue;
            };
            let seen = map.hosts.get(host).map_or(&[][..], |record| &record.seen);
            let addresses = open.iter().map(|(address, _)| (*address).into());
            found.extend(
                addresses
                    .filter(|address| !seen.contains(address))
                    .map(|address| Sighting {
                        host: host.clone(),
                        address,
                        withdrawn_at: status.withdrawn_at,
                    }),
            );
        }
        found
    }

    /// Has the map record the addresses from which hosts with secrets are connected.
    pub(super) async fn report(
        self: Arc<Self>,
        client: MetadataClient,
        mut maps: watch::Receiver<Arc<ClusterMap>>,
    ) {
        let mut rounds = BTreeMap::<Sighting, u32>::new();
        // A host may have more addresses than the map keeps, so each is reported only once while the host is connected.
        let mut reported = BTreeSet::<Sighting>::new();
        loop {
            if rounds.is_empty() {
                tokio::select! {
                    () = self.changed.notified() => {}
                    Ok(()) = maps.changed() => {}
                }
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
            let map = maps.borrow_and_update().clone();
            if !map.issues_proofs() {
                continue;
            }
            reported
                .retain(|known| map.has_secrets(&known.host) && self.table().open.contains_key(&known.host));
            let counted = |sighting| {
                let count = rounds.get(&sighting).map_or(1, |count| count.saturating_add(1));
                (sighting, count)
            };
            rounds = self.unrecorded(&map).into_iter().map(counted).collect();
            let due = rounds.iter().filter(|(sighting, count)| {
                !reported.contains(sighting)
                    && (sighting.withdrawn_at.is_none() || **count >= ROUNDS_AFTER_WITHDRAWAL)
            });
            let news = Vec::from_iter(due.map(|(sighting, _)| sighting.clone()));
            if !news.is_empty()
                && client
                    .propose(ProofCommand::Seen(news.clone()).into())
                    .await
                    .is_ok()
            {
                reported.extend(news);
            }
        }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut table = self.roster.table();
        if let Some(open) = table.open.get_mut(&self.host) {
            open.remove(&self.key);
            if open.is_empty() {
                table.open.remove(&self.host);
            }
        }
        self.roster.changed.notify_one();
    }
}
