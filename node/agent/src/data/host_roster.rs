//! The connections of hosts to this node's volumes, with their addresses.
//!
//! `weft host secure` reads them to change a host's proof without locking the host out. The addresses from which hosts have
//! proved their secrets also go into the map, for `weft host readmit`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use weft_client::HostConnections;
use weft_metadata::client::MetadataClient;
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::hosts::{Network, ProofCommand};

/// How often new addresses are reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Table {
    /// The address and the number of each connection of each host.
    open: BTreeMap<Nqn, BTreeSet<(IpAddr, u64)>>,
    /// The addresses of connections that have proved a secret, until the map has them.
    unreported: BTreeSet<(Nqn, Network)>,
    count: u64,
}

/// Shared by all data threads.
#[derive(Default)]
pub(crate) struct Roster(Mutex<Table>);

/// Keeps a connection in the roster.
pub(super) struct Listed {
    roster: Arc<Roster>,
    host: Nqn,
    key: (IpAddr, u64),
}

impl Roster {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(self: &Arc<Self>, host: Nqn, peer: SocketAddr, has_proved_secret: bool) -> Listed {
        let mut table = self.table();
        table.count += 1;
        let key = (peer.ip().to_canonical(), table.count);
        table.open.entry(host.clone()).or_default().insert(key);
        if has_proved_secret {
            table.unreported.insert((host.clone(), peer.ip().into()));
        }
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

    /// Has the map record the addresses from which hosts have proved their secrets. Below level 9 they wait here.
    pub(super) async fn report(
        self: Arc<Self>,
        client: MetadataClient,
        map: watch::Receiver<Arc<ClusterMap>>,
    ) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let map = map.borrow().clone();
            let is_news = |(host, address): &(Nqn, Network)| {
                map.has_secrets(host)
                    && map
                        .hosts
                        .get(host)
                        .is_none_or(|record| !record.seen.contains(address))
            };
            self.table().unreported.retain(is_news);
            let news = Vec::from_iter(self.table().unreported.iter().cloned());
            if news.is_empty() || !map.issues_proofs() {
                continue;
            }
            // A host may have more addresses than the map keeps, so each is reported only once.
            if client
                .propose(ProofCommand::Seen(news.clone()).into())
                .await
                .is_ok()
            {
                self.table()
                    .unreported
                    .retain(|sighting| !news.contains(sighting));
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
    }
}
