//! The secrets of one attachment, and the connections that are made with them.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::sync::watch;
use weft_auth::TlsPsk;
use weft_auth::psk::{Derivation, PskIdentity};
use weft_block::stream::Stream;
use weft_common::psk_stream::{PskConfig, PskStream};
use weft_common::secrets::chap_keys;
use weft_initiator::Keyring;
use weft_initiator::dial::{Dialer, Link, connect_tcp};
use weft_state::secrets::{Kind, SecretSet};

use super::record::Record;

/// What new connections use.
#[derive(Clone)]
struct Keys {
    secrets: SecretSet,
    tls: Option<(PskIdentity, Vec<u8>)>,
    /// Whether a connection without TLS is ruled out.
    requires_tls: bool,
}

impl Keys {
    fn of(record: &Record) -> io::Result<Self> {
        let derive = |text: &str| {
            let key: TlsPsk = text.parse().ok()?;
            let hash = if key.bytes().len() == 32 { 1 } else { 2 };
            let name = format!(
                "NVMe0R0{hash} {} {}",
                record.host.as_str(),
                record.subnqn.as_str()
            );
            let identity = PskIdentity::parse(name.as_bytes()).ok()?;
            let psk = identity.tls_psk(&key, Derivation::Standard)?;
            Some((identity, psk))
        };
        let malformed = || io::Error::other(format!("the TLS key of volume {} is malformed", record.volume));
        let key = record.secrets.get(&Kind::TlsPsk);
        let mut secrets = record.secrets.clone();
        if record.secrets_are_pending {
            // With it, the initiator would refuse a node that does not ask for authentication yet.
            secrets.remove(&Kind::Controller);
        }
        Ok(Self {
            secrets,
            tls: key
                .map(|key| derive(key.expose()).ok_or_else(malformed))
                .transpose()?,
            requires_tls: key.is_some() && !record.secrets_are_pending,
        })
    }
}

/// The secrets that an attachment's paths share. They can change while it runs.
pub(super) struct Credentials {
    config: PskConfig,
    keys: watch::Sender<Keys>,
    /// Each association that may be unencrypted holds a clone.
    unencrypted: Arc<()>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

impl Credentials {
    pub(super) fn new(record: &Record) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            config: PskConfig::new()?,
            keys: watch::Sender::new(Keys::of(record)?),
            unencrypted: Arc::default(),
        }))
    }

    /// Uses the secrets of `record` from now on. Once TLS is required, the associations without it are replaced.
    pub(super) fn update(&self, record: &Record) -> io::Result<()> {
        self.keys.send_replace(Keys::of(record)?);
        Ok(())
    }

    pub(super) fn keyring(&self) -> Keyring {
        let keys = self.keys.subscribe();
        Keyring::new(move || Some(Vec::from_iter(chap_keys(&keys.borrow().secrets))))
    }

    /// Whether all associations use TLS.
    pub(super) fn is_encrypted(&self) -> bool {
        self.keys.borrow().requires_tls && Arc::strong_count(&self.unencrypted) == 1
    }
}

impl Dialer for Credentials {
    fn dial(&self, address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Rc<dyn Link>>> {
        let requires_tls = self.keys.borrow().requires_tls;
        let link: Rc<dyn Link> = Rc::new(HostLink {
            address,
            config: self.config.clone(),
            keys: self.keys.subscribe(),
            unencrypted: (!requires_tls).then(|| Arc::clone(&self.unencrypted)),
        });
        std::future::ready(Ok(link)).boxed_local()
    }
}

struct HostLink {
    address: SocketAddr,
    config: PskConfig,
    keys: watch::Receiver<Keys>,
    unencrypted: Option<Arc<()>>,
}

impl fmt::Debug for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HostLink").field(&self.address).finish()
    }
}

impl Link for HostLink {
    fn open(&self) -> LocalBoxFuture<'static, io::Result<Stream>> {
        let address = self.address;
        let config = self.config.clone();
        let keys = self.keys.borrow().clone();
        Box::pin(async move {
            if let Some((identity, psk)) = &keys.tls {
                match PskStream::connect(&config, connect_tcp(address).await?, identity, psk).await {
                    Ok(stream) => return Ok(Stream::Layered(Box::new(stream))),
                    Err(_) if !keys.requires_tls => {}
                    // The node's alert. A path's status shows only the kind.
                    Err(error) if error.kind() == io::ErrorKind::Other => {
                        return Err(io::ErrorKind::PermissionDenied.into());
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(connect_tcp(address).await?.into())
        })
    }

    fn superseded(&self) -> LocalBoxFuture<'static, ()> {
        let mut keys = self.keys.clone();
        let is_encrypted = self.unencrypted.is_none();
        Box::pin(async move {
            if is_encrypted || keys.wait_for(|keys| keys.requires_tls).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}
