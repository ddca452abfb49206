//! Opens associations with other nodes according to their [`Plan`]s, and keeps a table of them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use weft_block::stream::Stream;
use weft_common::config::fabric::Transport;
use weft_initiator::dial::{Dialer, Link, RdmaRoute, connect_tcp};
use weft_proto::fabrics::rdma::Ticket;
use weft_proto::tcp::Digests;
use weft_security::{Identity, server_name};
use weft_transport::{ALPN_QUIC, ALPN_RDMA, ALPN_TCP, ALPN_TLS, quic, tls};

use super::ASSOCIATIONS;
use super::plan::{Plan, Plans};

/// Time that the first address has before the second one is tried too. Below the time for which a forwarded command
/// waits for its route.
const HEAD_START: Duration = Duration::from_millis(100);

/// Time between two replacements of associations, so that their handshakes do not stall the data thread together.
const REPLACEMENT_INTERVAL: Duration = Duration::from_millis(20);

/// Time for a connection that only tests the way.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The labels of associations without a handshake.
const PLAIN: &str = "plain";
const PLAIN_RDMA: &str = "plain_rdma";

/// Dials other nodes.
#[derive(Clone, Debug)]
pub(super) struct MemberDialer {
    security: Identity,
    plans: watch::Receiver<Plans>,
    table: Arc<Mutex<Table>>,
    digests: Digests,
}

#[derive(Debug, Default)]
struct Table {
    /// Associations, by node name, address and transport. Plain ones count from the start of their connect.
    associations: BTreeMap<Key, usize>,
    /// When the last replacement was scheduled for.
    last_replacement: Option<Instant>,
    /// The last handshake error that was logged for each address.
    logged: BTreeMap<SocketAddr, String>,
}

type Key = (String, SocketAddr, &'static str);

impl MemberDialer {
    pub(super) fn new(security: Identity, plans: watch::Receiver<Plans>, has_digests: bool) -> Self {
        for transport in Transport::ALL.map(Transport::label).into_iter().chain([
            Transport::Rdma.label(),
            PLAIN,
            PLAIN_RDMA,
        ]) {
            metrics::gauge!(ASSOCIATIONS, "transport" => transport).set(0);
        }
        Self {
            security,
            plans,
            table: Arc::default(),
            digests: if has_digests { Digests::ALL } else { Digests::NONE },
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node and address of an association without a handshake, if there is one.
    pub(super) fn any_plain_association(&self) -> Option<(String, SocketAddr)> {
        let table = self.table();
        let (node, address, _) = table
            .associations
            .keys()
            .find(|(.., transport)| [PLAIN, PLAIN_RDMA].contains(transport))?;
        Some((node.clone(), *address))
    }

    pub(super) fn inspect(&self) -> serde_json::Value {
        let table = self.table();
        let rows = table.associations.iter().map(|((node, address, transport), count)| {
            serde_json::json!({ "node": node, "address": address, "transport": transport, "associations": count })
        });
        rows.collect()
    }

    /// Connects, and closes the connection as soon as the node has accepted it.
    pub(super) async fn probe(&self, plan: &Plan) -> io::Result<()> {
        let connected = timeout(PROBE_TIMEOUT, self.connect(plan)).await;
        let connected = connected.map_err(|_| {
            let addresses: Vec<String> = plan.addresses.iter().map(ToString::to_string).collect();
            let message = format!("{}: no response within {PROBE_TIMEOUT:?}", addresses.join(", "));
            io::Error::new(io::ErrorKind::TimedOut, message)
        });
        connected?.map(drop)
    }

    /// Returns the first link that any of the plan's addresses gives. The error names each address.
    async fn connect(&self, plan: &Plan) -> io::Result<MemberLink> {
        let (mut untried, mut attempts) = (plan.addresses.iter(), FuturesUnordered::new());
        let (mut kind, mut messages) = (io::ErrorKind::NotFound, Vec::new());
        loop {
            if let Some(&address) = untried.next() {
                attempts.push(self.connect_to(plan, address).map(move |link| (address, link)));
            }
            let ended = tokio::select! {
                biased;
                ended = attempts.next() => ended,
                () = tokio::time::sleep(HEAD_START), if untried.len() > 0 => continue,
            };
            match ended {
                Some((address, Ok(link))) => {
                    self.table().logged.remove(&address);
                    return Ok(link);
                }
                Some((address, Err(error))) => {
                    self.log_handshake_error(plan, address, &error);
                    kind = error.kind();
                    messages.push(format!("{address}: {error}"));
                }
                None => return Err(io::Error::new(kind, messages.join("; "))),
            }
        }
    }

    /// The initiator reports only the kind of an error, which says too little about a handshake.
    fn log_handshake_error(&self, plan: &Plan, address: SocketAddr, error: &io::Error) {
        let is_handshake = matches!(
            error.kind(),
            io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied
        );
        let message = error.to_string();
        if is_handshake && self.table().logged.insert(address, message.clone()) != Some(message) {
            tracing::warn!(node = plan.name, %address, %error, "handshake with another node failed");
        }
    }

    async fn connect_to(&self, plan: &Plan, address: SocketAddr) -> io::Result<MemberLink> {
        let config = |alpn: &[&[u8]]| self.security.client_config(alpn, Some(plan.node));
        let entry = |transport| Entry::new(self.clone(), (plan.name.clone(), address, transport));
        let (entry, first, way) = if let Some(target) = plan.rdma {
            // The hello of a member is recognised by the name of TLS.
            let tls = plan.is_secure.then(|| config(&[ALPN_RDMA, ALPN_TLS]));
            let entry = entry(if plan.is_secure {
                Transport::Rdma.label()
            } else {
                PLAIN_RDMA
            });
            let first = Cell::new(match &tls {
                Some(config) => Some(fetch_ticket(address, Arc::clone(config)).await?),
                // This chooses among the addresses, and is all that a probe needs.
                None => connect_tcp(address).await.map(|_| None)?,
            });
            (entry, None, Way::Rdma { target, tls, first })
        } else if !plan.is_secure {
            let entry = entry(PLAIN);
            (entry, Some(connect_tcp(address).await?.into()), Way::Plain)
        } else if plan.transport == Transport::Quic {
            let client = quic::Client::connect(address, config(&[ALPN_QUIC]), &server_name()).await?;
            (entry(Transport::Quic.label()), None, Way::Quic(client))
        } else {
            let config = match plan.transport {
                Transport::Tcp => config(&[ALPN_TCP, ALPN_TLS]),
                _ => config(&[ALPN_TLS]),
            };
            let first = connect_tls(address, Arc::clone(&config)).await?;
            let agreed = match first {
                Stream::Tcp(_) => Transport::Tcp,
                Stream::Layered(_) => Transport::Tls,
            };
            (entry(agreed.label()), Some(first), Way::Tls(config))
        };
        Ok(MemberLink {
            plan: plan.clone(),
            address,
            way,
            first: RefCell::new(first),
            entry,
        })
    }
}

async fn connect_tls(address: SocketAddr, config: Arc<rustls::ClientConfig>) -> io::Result<Stream> {
    tls::connect(connect_tcp(address).await?, config, server_name()).await
}

async fn fetch_ticket(address: SocketAddr, config: Arc<rustls::ClientConfig>) -> io::Result<Ticket> {
    let bytes = tls::fetch_ticket(connect_tcp(address).await?, config, server_name()).await?;
    Ok(zerocopy::transmute!(bytes))
}

impl Dialer for MemberDialer {
    fn digests(&self) -> Digests {
        self.digests
    }

    fn dial(&self, nvme_address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Rc<dyn Link>>> {
        let this = self.clone();
        Box::pin(async move {
            let plan = this.plans.borrow().get(&nvme_address).cloned();
            let link = this.connect(&plan.ok_or(io::ErrorKind::NotFound)?).await?;
            Ok(Rc::new(link) as Rc<dyn Link>)
        })
    }
}

/// Counts an association until it is dropped.
struct Entry(MemberDialer, Key);

impl Entry {
    fn new(dialer: MemberDialer, key: Key) -> Self {
        metrics::gauge!(ASSOCIATIONS, "transport" => key.2).increment(1);
        *dialer.table().associations.entry(key.clone()).or_default() += 1;
        Self(dialer, key)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        metrics::gauge!(ASSOCIATIONS, "transport" => self.1.2).decrement(1);
        let associations = &mut self.0.table().associations;
        if let Some((key, count @ 2..)) = associations.remove_entry(&self.1) {
            associations.insert(key, count - 1);
        }
    }
}

enum Way {
    Plain,
    Tls(Arc<rustls::ClientConfig>),
    Quic(quic::Client),
    Rdma {
        target: SocketAddr,
        /// For fetching tickets, in a secure cluster.
        tls: Option<Arc<rustls::ClientConfig>>,
        /// The ticket that chose the address, until the admin queue takes it.
        first: Cell<Option<Ticket>>,
    },
}

/// All queues of an association use the address that responded first.
struct MemberLink {
    plan: Plan,
    address: SocketAddr,
    way: Way,
    /// The connection that chose the address, until the admin queue takes it.
    first: RefCell<Option<Stream>>,
    entry: Entry,
}

impl std::fmt::Debug for MemberLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MemberLink").field(&self.entry.1).finish()
    }
}

impl Link for MemberLink {
    fn open(&self) -> LocalBoxFuture<'static, io::Result<Stream>> {
        match (self.first.take(), &self.way) {
            (Some(first), _) => std::future::ready(Ok(first)).boxed_local(),
            (None, Way::Plain) => connect_tcp(self.address)
                .map(|socket| Ok(socket?.into()))
                .boxed_local(),
            (None, Way::Tls(config)) => connect_tls(self.address, Arc::clone(config)).boxed_local(),
            (None, Way::Quic(client)) => client.open().boxed_local(),
            (None, Way::Rdma { .. }) => {
                std::future::ready(Err(io::ErrorKind::Unsupported.into())).boxed_local()
            }
        }
    }

    fn route_rdma(&self) -> Option<LocalBoxFuture<'static, io::Result<RdmaRoute>>> {
        let Way::Rdma { target, tls, first } = &self.way else {
            return None;
        };
        let mut route = RdmaRoute {
            fabric: Arc::new(weft_rdma::Verbs),
            address: *target,
            ticket: first.take(),
        };
        let issuer = self.address;
        let config = tls.clone().filter(|_| route.ticket.is_none());
        Some(Box::pin(async move {
            if let Some(config) = config {
                route.ticket = Some(fetch_ticket(issuer, config).await?);
            }
            Ok(route)
        }))
    }

    fn superseded(&self) -> LocalBoxFuture<'static, ()> {
        let (mut dialer, used) = (self.entry.0.clone(), self.plan.clone());
        // The transport of a plain association does not matter yet.
        let is_same = move |plan: &Plan| {
            (plan.node, &plan.addresses, plan.is_secure) == (used.node, &used.addresses, used.is_secure)
                && plan.rdma == used.rdma
                && (!plan.is_secure || plan.transport == used.transport)
        };
        Box::pin(async move {
            let changed = dialer.plans.wait_for(|plans| !plans.values().any(&is_same));
            if changed.await.is_err() {
                return std::future::pending().await;
            }
            let turn = {
                let last = &mut dialer.table().last_replacement;
                let after_last = last.map(|last| last + REPLACEMENT_INTERVAL);
                *last.insert(after_last.unwrap_or_else(Instant::now).max(Instant::now()))
            };
            sleep_until(turn).await;
        })
    }
}
