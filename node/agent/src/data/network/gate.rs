//! Decides who may connect to this node's drives and owners' subsystems, and ends the associations of those who no longer
//! may.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::watch;
use weft_client::view;
use weft_common::supervisor;
use weft_incarnation::published::Published;
use weft_proto::id::{ClusterId, DriveUuid, NodeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;
use weft_security::{Denial, Identity, Peer, denials};
use weft_state::ClusterMap;
use weft_state::security::Phase;
use weft_target::accept::{AssociationHandle, Authorizer, ConnectNames, Redirect, serve_moved};
use weft_transport::PeerCertificates;

use crate::data::host_roster::Listed;
use crate::data::host_tls::HostConnection;
use crate::data::shards::Shards;

/// The label of these refusals in logs and metrics.
const PORT: &str = "fabric";

/// Time for which a member's Connect waits for this node's map to contain its node and incarnation. Below a drive's
/// connect timeout.
const MAP_WAIT: Duration = Duration::from_millis(400);

/// What a subsystem is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// A volume, discovery, or a name that does not exist.
    Hosts,
    Drive,
    Owner,
}

/// The other end of a connection.
#[derive(Clone)]
pub(super) enum Party {
    /// A node that has proved who it is.
    Member(NodeId, Peer),
    /// Anybody, on a port for hosts, with what the hosts' own handshake has shown.
    Host(Arc<HostConnection>),
    /// Anybody, on a fabric address.
    Anonymous,
}

/// The gate of one shard.
pub(in crate::data) struct Gate {
    cluster: ClusterId,
    security: Identity,
    map: watch::Receiver<Arc<ClusterMap>>,
    followed: Rc<Published<Arc<ClusterMap>>>,
    shards: Arc<Shards>,
    /// The connections to drives and owners' subsystems.
    connected: RefCell<Vec<(Weak<Connection>, AssociationHandle)>>,
}

impl Gate {
    /// `followed` is the version of `map` that the shard's subsystems correspond to.
    pub(in crate::data) fn start(
        cluster: ClusterId,
        security: Identity,
        map: watch::Receiver<Arc<ClusterMap>>,
        followed: Rc<Published<Arc<ClusterMap>>>,
        shards: Arc<Shards>,
    ) -> Rc<Self> {
        let mut changes = security.changes();
        let gate = Rc::new(Self {
            cluster,
            security,
            map,
            followed,
            shards,
            connected: RefCell::default(),
        });
        let this = Rc::clone(&gate);
        supervisor::spawn_local("revocation-watcher", async move {
            while changes.changed().await.is_ok() {
                this.close_forbidden();
            }
        });
        gate
    }

    /// Judges the certificates of a handshake.
    ///
    /// # Errors
    /// The reason for the peer. It has been logged and counted.
    pub(super) fn authenticate(
        &self,
        from: SocketAddr,
        chain: PeerCertificates<'_>,
    ) -> Result<Party, String> {
        let member = self
            .security
            .authenticate(chain)
            .and_then(|peer| match peer.node() {
                Some(node) => Ok(Party::Member(node, peer)),
                None => Err(Denial::Forbidden(format!(
                    "{peer} is no node; only nodes use the fabric"
                ))),
            });
        member.map_err(|denial| deny(from, &denial))
    }

    /// Returns the authorizer of one connection.
    pub(super) fn authorizer(self: &Rc<Self>, from: SocketAddr, party: Party) -> Rc<dyn Authorizer> {
        Rc::new_cyclic(|this| Connection {
            this: this.clone(),
            gate: Rc::clone(self),
            from,
            party,
            purpose: Cell::new(Purpose::Hosts),
            connecting: Cell::default(),
            listed: Cell::default(),
        })
    }

    /// Ends the associations of removed nodes, and plain ones once certificates are required.
    fn close_forbidden(&self) {
        for (connection, association) in self.connected.take() {
            if let Some(connection) = connection.upgrade() {
                connection.keep_or_close(association);
            }
        }
    }

    fn purpose(&self, subnqn: &Nqn) -> Purpose {
        let map = self.followed.borrow();
        let is_volume = |name: &str| map.volumes.values().any(|volume| volume.subnqn.as_str() == name);
        let name = subnqn.as_str();
        let prefix = |nqn: &str| nqn.rsplit_once(':').map(|(prefix, _)| prefix.to_owned());
        let any_drive = view::drive_subnqn(self.cluster, DriveUuid([0; 16]));
        match name.strip_suffix(":owner") {
            // A volume may be named "owner".
            Some(volume) if is_volume(volume) || !is_volume(name) => Purpose::Owner,
            _ if prefix(name) == prefix(any_drive.as_str()) => Purpose::Drive,
            _ => Purpose::Hosts,
        }
    }
}

/// Logs and counts a refusal, and returns its message.
pub(super) fn deny(from: impl std::fmt::Display, denial: &Denial) -> String {
    denials::record(PORT, from, denial);
    denial.to_string()
}

/// Checks the names in a member's Connect against a map.
///
/// A drive decides by Host Identifier who may write, so the identifier must be that of an incarnation of this very
/// node. A dead one is let in: the drive tells it that it has been fenced. The cluster's own identifier holds the
/// reservation and cannot be fenced, so no node may use it.
fn check_names(
    map: &ClusterMap,
    cluster: ClusterId,
    node: NodeId,
    purpose: Purpose,
    names: &ConnectNames,
) -> Result<(), Denial> {
    let name = &map.nodes.get(&node).ok_or(Denial::NotKnownYet)?.name;
    let wrong = |what: String| Err(Denial::WrongName(format!("node {name} may not {what}")));
    match purpose {
        Purpose::Hosts => wrong(format!("connect to {}, which is for hosts", names.subnqn)),
        // A forwarder speaks for its host, which it has authenticated itself.
        Purpose::Owner => Ok(()),
        Purpose::Drive if names.hostnqn != view::node_host_nqn(cluster, name) => {
            wrong(format!("connect to a drive as {}", names.hostnqn))
        }
        Purpose::Drive => {
            let incarnations = map.incarnations.values();
            let users: Vec<NodeId> = incarnations
                .filter(|incarnation| incarnation.host_id == names.hostid)
                .map(|incarnation| incarnation.node)
                .collect();
            let is_clusters = map.cluster.as_ref().map(|own| own.fencing_host_id) == Some(names.hostid);
            if is_clusters || users.iter().any(|user| *user != node) {
                wrong("use a Host Identifier that is not its own".to_owned())
            } else if users.is_empty() {
                Err(Denial::NotKnownYet)
            } else {
                Ok(())
            }
        }
    }
}

struct Connection {
    this: Weak<Self>,
    gate: Rc<Gate>,
    from: SocketAddr,
    party: Party,
    /// Of the subsystem in the last Connect.
    purpose: Cell<Purpose>,
    /// The host whose Connect to a volume is under way.
    connecting: Cell<Option<Nqn>>,
    listed: Cell<Option<Listed>>,
}

impl Connection {
    /// Checks that the party may use the fabric at all. An expired certificate still may, or all leases would end at once.
    fn check_party(&self) -> Result<(), Denial> {
        match &self.party {
            Party::Member(_, peer) => self.gate.security.is_still_valid(peer),
            _ if self.gate.security.phase() < Phase::Required => Ok(()),
            _ => Err(Denial::NoCertificate),
        }
    }

    fn keep_or_close(&self, association: AssociationHandle) {
        if let Err(denial) = self.check_party() {
            deny(self.from, &denial);
            return association.close("the peer may no longer use the fabric");
        }
        let connected = &mut *self.gate.connected.borrow_mut();
        if connected.len() == connected.capacity() {
            connected.retain(|(connection, _)| connection.strong_count() > 0);
        }
        connected.push((self.this.clone(), association));
    }

    async fn check(&self, purpose: Purpose, names: &ConnectNames) -> Result<(), Denial> {
        if let (Party::Anonymous, Purpose::Hosts) = (&self.party, purpose) {
            return Err(Denial::Forbidden(format!(
                "{} is not served on a fabric address; hosts use nvme_listen",
                names.subnqn
            )));
        }
        self.check_party()?;
        let Party::Member(node, _) = self.party else {
            return Ok(());
        };
        let check = |map: &ClusterMap| check_names(map, self.gate.cluster, node, purpose, names);
        let mut map = self.gate.map.clone();
        let known = map.wait_for(|map| check(map) != Err(Denial::NotKnownYet));
        drop(tokio::time::timeout(MAP_WAIT, known).await);
        check(&map.borrow())
    }
}

impl Authorizer for Connection {
    fn authorize(self: Rc<Self>, names: ConnectNames) -> LocalBoxFuture<'static, Result<(), Status>> {
        Box::pin(async move {
            let purpose = self.gate.purpose(&names.subnqn);
            self.purpose.set(purpose);
            if let (Party::Host(host), Purpose::Hosts) = (&self.party, purpose) {
                let is_volume = names.subnqn != Nqn::discovery();
                self.connecting.set(is_volume.then(|| names.hostnqn.clone()));
                return host.authorize(&names);
            }
            self.check(purpose, &names).await.map_err(|denial| {
                deny(format_args!("{} as {}", self.from, names.hostnqn), &denial);
                match denial {
                    Denial::NotKnownYet => Status::CONNECT_CONTROLLER_BUSY,
                    _ => Status::CONNECT_INVALID_HOST.dnr(),
                }
            })
        })
    }

    fn may_redirect(&self) -> bool {
        self.gate.shards.count() > 1
    }

    fn redirect(&self, names: &ConnectNames) -> Option<Redirect> {
        let (other, from, party) = (
            self.gate.shards.other_with(&names.subnqn)?,
            self.from,
            self.party.clone(),
        );
        Some(Box::new(move |moved| {
            other.send(move |shard| {
                let authorizer = shard.gate.authorizer(from, party);
                tokio::task::spawn_local(serve_moved(moved, authorizer, from, Rc::clone(&shard.registry)));
            });
        }))
    }

    fn has_valid_key(&self, names: &ConnectNames) -> bool {
        match (&self.party, self.purpose.get()) {
            (Party::Host(host), Purpose::Hosts) => host.check(names).is_ok(),
            _ => true,
        }
    }

    fn connected(&self, association: AssociationHandle) {
        if self.purpose.get() != Purpose::Hosts {
            self.keep_or_close(association);
        } else if let (Party::Host(host), Some(name)) = (&self.party, self.connecting.take()) {
            self.listed.set(Some(host.list(name)));
        }
    }
}
