//! NVMe/TCP with TLS for hosts that have a pre-shared key (`docs/operating/host-tls.md`).
//!
//! The first byte of a connection tells TLS from a plain ICReq. With TLS, the Connect must have the names of the key's
//! identity. Without, a host that has a key may use only the discovery subsystem, which tells it to use TLS.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use weft_auth::psk::{ClientHello, HELLO_BYTES_MAX, HelloError, Offer};
use weft_block::stream::Stream;
use weft_common::psk_stream::{PskConfig, PskStream, RECORDS_PER_KEY};
use weft_proto::id::NodeId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;
use weft_security::{Denial, denials};
use weft_state::hosts::HostKind;
use weft_target::accept::ConnectNames;

use super::host_authentication::check_name;
use super::host_roster::Listed;
use super::secrets::{Lookup, SecretCache};

/// How long a handshake waits for a key that the map announces. An adapter connects as soon as its key is committed.
const KEY_WAIT: Duration = Duration::from_secs(2);
const KEY_POLL: Duration = Duration::from_millis(20);

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

/// A fatal `decrypt_error` alert. It is the same for an unknown identity and a wrong key (RFC 8446, section 6.2).
const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 51];

/// Returns the records that a node sends on one connection before it ends the association: 60 to 90 % of `per_key`. Linux
/// takes a KeyUpdate for a fault. The rest is for the commands in flight. The share differs between nodes, so that a host
/// which spreads its I/O evenly does not lose its paths together.
fn record_limit(per_key: u64, node: NodeId) -> u64 {
    // Steps of the golden ratio keep any run of IDs apart.
    let offset = u64::from(node.0) * 618 % 1000;
    per_key * (6000 + 3 * offset) / 10_000
}

/// In a debug build, `WEFT_TEST_TLS_RECORDS` stands in for the library's limit.
fn records_per_key() -> u64 {
    let lowered = std::env::var("WEFT_TEST_TLS_RECORDS").ok();
    let lowered = lowered.filter(|_| cfg!(debug_assertions));
    lowered
        .and_then(|text| text.parse().ok())
        .unwrap_or(u64::MAX)
        .min(RECORDS_PER_KEY)
}

/// Runs the handshakes of hosts.
pub(super) struct HostAcceptor {
    secrets: Arc<SecretCache>,
    config: PskConfig,
    record_limit: u64,
}

impl HostAcceptor {
    pub(super) fn new(secrets: Arc<SecretCache>, node: NodeId) -> anyhow::Result<Rc<Self>> {
        let config = PskConfig::new().context("set up TLS for hosts")?;
        Ok(Rc::new(Self {
            secrets,
            config,
            record_limit: record_limit(records_per_key(), node),
        }))
    }

    /// Returns a connection that has proved nothing, so it is refused for hosts that must use TLS.
    pub(super) fn without_tls(&self, peer: SocketAddr) -> HostConnection {
        HostConnection {
            secrets: Arc::clone(&self.secrets),
            peer,
            proof: None,
        }
    }

    /// Runs the handshake, if the host begins one.
    pub(super) async fn accept(&self, socket: TcpStream, peer: SocketAddr) -> io::Result<Accepted> {
        let host = self.without_tls(peer);
        let mut first = [0];
        socket.peek(&mut first).await?;
        match first {
            [HANDSHAKE_RECORD] => host.handshake(socket, self).await,
            _ => Ok((socket.into(), host)),
        }
    }
}

type Accepted = (Stream, HostConnection);

/// One connection of a host.
pub(super) struct HostConnection {
    secrets: Arc<SecretCache>,
    peer: SocketAddr,
    /// What the host has proved in its handshake. `None` without TLS.
    proof: Option<(ClientHello, Offer)>,
}

impl HostConnection {
    async fn handshake(mut self, mut socket: TcpStream, acceptor: &HostAcceptor) -> io::Result<Accepted> {
        let mut received = Vec::new();
        let hello = loop {
            let room = (HELLO_BYTES_MAX - received.len()) as u64;
            let has_ended = (&mut socket).take(room).read_buf(&mut received).await? == 0;
            match ClientHello::parse(&received) {
                Ok(hello) => break hello,
                Err(HelloError::Incomplete) if !has_ended => {}
                Err(error) => return Err(self.deny(Denial::Handshake(error.to_string()))),
            }
        };
        let is_on_its_way = |offer: &Offer| {
            matches!(
                self.secrets.tls_psks(&offer.identity.hostnqn.public()),
                Lookup::Unavailable
            )
        };
        let keys = async {
            while hello.offers.iter().any(is_on_its_way) {
                tokio::time::sleep(KEY_POLL).await;
            }
        };
        let _ = tokio::time::timeout(KEY_WAIT, keys).await;
        let mut denial = Denial::Handshake("the host offers no NVMe pre-shared key".to_owned());
        let mut offers = hello.offers.iter();
        let chosen = offers.find_map(|offer| {
            let psk = self.tls_psk(&hello, offer).map_err(|refused| denial = refused);
            Some((offer.clone(), psk.ok()?))
        });
        let Some((offer, psk)) = chosen else {
            let error = self.deny(denial);
            socket.write_all(&ALERT).await?;
            return Err(error);
        };
        let stream = PskStream::accept(&acceptor.config, socket, received, &offer.identity, &psk).await;
        let mut stream = stream.map_err(|error| {
            let host = offer.identity.hostnqn.public();
            self.deny(Denial::Handshake(format!("host {host}: {error}")))
        })?;
        // An adapter follows a KeyUpdate.
        if !matches!(
            self.secrets.map().host_kind(&offer.identity.hostnqn),
            HostKind::Adapter(_)
        ) {
            stream.limit_records(acceptor.record_limit);
        }
        self.proof = Some((hello, offer));
        Ok((Stream::Layered(Box::new(stream)), self))
    }

    /// Returns the key for an offer, if it comes from one of the host's valid PSKs.
    fn tls_psk(&self, hello: &ClientHello, offer: &Offer) -> Result<Vec<u8>, Denial> {
        let (host, subsystem) = (&offer.identity.hostnqn.public(), &offer.identity.subnqn);
        let found = match self.secrets.tls_psks(host) {
            Lookup::NotRequired => Err("it has no TLS key in this cluster"),
            Lookup::Unavailable => Err("its TLS key is not available on this node"),
            Lookup::Valid(psks) => {
                let found = psks.iter().find_map(|psk| hello.tls_psk(offer, psk));
                found.ok_or("its TLS key is wrong")
            }
        };
        found.map_err(|reason| Denial::WrongSecret(format!("host {host} at subsystem {subsystem}: {reason}")))
    }

    pub(super) fn check(&self, names: &ConnectNames) -> Result<(), Denial> {
        check_name(&self.secrets.map(), names, self.peer)?;
        let ConnectNames { subnqn, hostnqn, .. } = names;
        let Some((hello, offer)) = &self.proof else {
            return match self.secrets.tls_psks(hostnqn) {
                Lookup::Unavailable | Lookup::Valid(_) if *subnqn != Nqn::discovery() => {
                    Err(Denial::WrongSecret(format!(
                        "host {hostnqn} at subsystem {subnqn}: it has a TLS key, and connected without TLS"
                    )))
                }
                _ => Ok(()),
            };
        };
        let proved = &offer.identity;
        if (hostnqn, subnqn) != (&proved.hostnqn.public(), &proved.subnqn) {
            return Err(Denial::WrongName(format!(
                "host {hostnqn} at subsystem {subnqn}: its TLS key is that of host {} for subsystem {}",
                proved.hostnqn.public(),
                proved.subnqn
            )));
        }
        // The key may have been withdrawn since the handshake.
        self.tls_psk(hello, offer).map(drop)
    }

    /// Adds this connection to the roster, after its Connect to a volume has succeeded.
    pub(super) fn list(&self, host: Nqn) -> Listed {
        self.secrets.roster.add(host, self.peer)
    }

    fn deny(&self, denial: Denial) -> io::Error {
        denials::record("nvme", self.peer, &denial);
        io::Error::new(io::ErrorKind::PermissionDenied, denial)
    }

    /// Checks a Connect. The error is the status of its completion.
    pub(super) fn authorize(&self, names: &ConnectNames) -> Result<(), Status> {
        self.check(names).map_err(|denial| {
            self.deny(denial);
            match self.secrets.tls_psks(&names.hostnqn) {
                // This node is fetching a change of the host's secrets.
                Lookup::Unavailable => Status::CONNECT_CONTROLLER_BUSY,
                Lookup::NotRequired | Lookup::Valid(_) => Status::CONNECT_INVALID_HOST.dnr(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_end_connections_before_the_key_update_and_apart() {
        let mut limits = Vec::from_iter((1..=16).map(|id| record_limit(RECORDS_PER_KEY, NodeId(id))));
        limits.sort_unstable();
        assert!(limits.windows(2).all(|pair| pair[1] - pair[0] > 200_000));
        for id in (0..2000).chain([u32::MAX]) {
            assert!((14_000_000..21_400_000).contains(&record_limit(RECORDS_PER_KEY, NodeId(id))));
        }
    }
}
