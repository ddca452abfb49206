//! What a process presents, and whom it trusts.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use weft_proto::id::NodeId;
use weft_state::security::{Phase, PublicKey, Subject, TrustList};

use crate::certificate::{self, public_key};
use crate::secrets::BareKey;
use crate::{Access, BootstrapSecret, Claims, Credential, Denial, JoinToken, Peer, unix_now};

/// The credentials of a process and whom it trusts. Clones share them, and new connections use the latest.
///
/// The default has nothing: it is the identity of an agent or client of an open cluster.
#[derive(Clone, Debug, Default)]
pub struct Identity(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    view: RwLock<Arc<View>>,
    changes: watch::Sender<u64>,
    has_met_newer_authority: AtomicBool,
    presented: RwLock<Option<PublicKey>>,
}

/// An identity at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// An agent has one. An operator may have one for each of several clusters.
    pub(crate) credentials: Vec<Credential>,
    /// Only an agent has one.
    pub(crate) trust: Option<Arc<TrustList>>,
    /// Set for an agent in no cluster, or for one attempt to call such an agent.
    pub(crate) bootstrap: Option<BootstrapSecret>,
    /// Set for a client that also calls agents which are in no cluster.
    offered: Option<Bootstrap>,
    pub(crate) token: Option<(JoinToken, BareKey)>,
    /// Whether connections may do without TLS if the server has none.
    is_optional: bool,
}

/// How a client can get into agents that are in no cluster.
#[derive(Clone, Debug, Default)]
pub struct Bootstrap {
    /// The secrets to try.
    pub secrets: Vec<BootstrapSecret>,
    /// The client works for a caller on the network, and so may not use the rights of this process's user.
    pub is_proxy: bool,
}

impl Identity {
    fn of(view: View) -> Self {
        let identity = Self::default();
        identity.update(|current| *current = view);
        identity
    }

    /// Returns the identity of a client that calls only the cluster of `credential`.
    #[must_use]
    pub fn of_credential(credential: Credential) -> Self {
        Self::of(View {
            credentials: vec![credential],
            ..View::default()
        })
    }

    /// Returns the identity of a client that presents whichever credential the server asks for, and also calls open
    /// clusters.
    #[must_use]
    pub fn of_any(credentials: Vec<Credential>) -> Self {
        Self::of(View {
            credentials,
            is_optional: true,
            ..View::default()
        })
    }

    /// Returns the identity of a node that joins by `token`.
    #[must_use]
    pub fn of_token(token: &JoinToken) -> Self {
        Self::of(View {
            token: Some((token.clone(), token.key())),
            ..View::default()
        })
    }

    /// Returns a separate identity that also calls agents which are in no cluster. Unless `is_optional`, it never
    /// connects without TLS.
    #[must_use]
    pub fn with_bootstrap(&self, offered: Bootstrap, is_optional: bool) -> Self {
        Self::of(View {
            is_optional,
            offered: Some(offered),
            ..View::clone(&self.view())
        })
    }

    /// Returns the identities with which to try a handshake, in their order: one for each bootstrap secret. An agent on
    /// this machine needs no secret, because its kernel tells it who calls.
    pub fn attempts(&self, is_on_this_machine: impl FnOnce() -> bool) -> Vec<Self> {
        let view = self.view();
        let Some(offered) = &view.offered else {
            return vec![self.clone()];
        };
        let local = (!offered.is_proxy && is_on_this_machine()).then(BootstrapSecret::none);
        let secrets = offered.secrets.iter().cloned().chain(local);
        let attempts = Vec::from_iter(secrets.map(|secret| {
            Self::of(View {
                bootstrap: Some(secret),
                ..View::clone(&view)
            })
        }));
        if attempts.is_empty() {
            return vec![self.clone()];
        }
        attempts
    }

    /// Whether this client also calls agents that are in no cluster.
    #[must_use]
    pub fn calls_new_agents(&self) -> bool {
        self.view().offered.is_some()
    }

    /// Whether this is the identity of an agent that is in no cluster.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.view().bootstrap.is_some()
    }

    /// Returns a separate identity that has `credential` too.
    #[must_use]
    pub fn with_credential(&self, credential: Credential) -> Self {
        let mut view = View::clone(&self.view());
        view.credentials.insert(0, credential);
        Self::of(view)
    }

    /// Makes this the identity of an agent that is in no cluster.
    pub fn set_waiting(&self, secret: BootstrapSecret) {
        self.update(|view| {
            *view = View {
                bootstrap: Some(secret),
                ..View::default()
            }
        });
    }

    /// Makes this the identity of an agent in an open cluster.
    pub fn set_open(&self) {
        self.update(|view| *view = View::default());
    }

    /// Makes this the identity of an agent in a cluster that is secure, or on its way there.
    pub fn install(&self, credential: Credential, trust: TrustList) {
        self.update(|view| {
            *view = View {
                credentials: vec![credential],
                trust: Some(Arc::new(trust)),
                ..View::default()
            }
        });
    }

    /// Takes over what `other` has.
    pub fn adopt(&self, other: &Self) {
        self.update(|view| *view = View::clone(&other.view()));
    }

    /// Replaces the credential that has the same key.
    pub fn renew(&self, renewed: &Credential) {
        let has_key = |known: &&mut Credential| known.claims().key == renewed.claims().key;
        self.update(|view| {
            for known in view.credentials.iter_mut().filter(has_key) {
                known.clone_from(renewed);
            }
        });
        self.0.has_met_newer_authority.store(false, Ordering::Relaxed);
    }

    fn update(&self, change: impl FnOnce(&mut View)) {
        change(Arc::make_mut(
            &mut self.0.view.write().unwrap_or_else(PoisonError::into_inner),
        ));
        self.0.changes.send_modify(|count| *count += 1);
    }

    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.0.view.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a receiver that is notified when the phase, the trust list or the certificate changes.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns an agent's trust list.
    #[must_use]
    pub fn trust_list(&self) -> Option<Arc<TrustList>> {
        self.view().trust.clone()
    }

    /// Returns its credentials.
    #[must_use]
    pub fn credentials(&self) -> Vec<Credential> {
        self.view().credentials.clone()
    }

    /// Returns the phase of an agent's cluster.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.view()
            .trust
            .as_ref()
            .map_or(Phase::Open, |trust| trust.phase)
    }

    /// Whether new gRPC connections use TLS.
    #[must_use]
    pub fn dials_tls(&self) -> bool {
        let view = self.view();
        match &view.trust {
            Some(trust) => trust.phase >= Phase::Switching,
            None => !view.credentials.is_empty() || view.offered.is_some() || view.token.is_some(),
        }
    }

    /// Whether a connection may do without TLS after its handshake has failed.
    #[must_use]
    pub fn is_tls_optional(&self) -> bool {
        self.view().is_optional
    }

    /// Checks that no credential of this client expects a secure cluster at `address`, which has led to `server`.
    pub fn expect_no_secure_cluster(&self, address: &str, server: SocketAddr) -> Result<(), Denial> {
        let presented = self.presented();
        for credential in &self.view().credentials {
            let cluster = credential.claims().cluster;
            let Some(known) = &credential.addresses else {
                return Err(Denial::WrongName(format!(
                    "{address} has no certificate of the secure cluster {cluster}, whose stored credential does not say \
                     yet where that cluster is; run any command on that cluster once, or move its credential out of \
                     ~/.config/weft/credentials"
                )));
            };
            // While a cluster is being made secure, its credential has no addresses and some nodes have no certificate.
            let is_calling_it = !known.is_empty() && presented.as_ref() == Some(&credential.claims().key);
            if is_calling_it || known.contains(address) || known.contains(&server.to_string()) {
                return Err(Denial::WrongName(format!(
                    "{address} belongs to the secure cluster {cluster}, and what replies there has no certificate of it; \
                     if that cluster is gone, move its credential out of ~/.config/weft/credentials"
                )));
            }
        }
        Ok(())
    }

    /// Returns the key of the credential that this client has last presented to a server of that credential's cluster.
    #[must_use]
    pub fn presented(&self) -> Option<PublicKey> {
        self.0
            .presented
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn note_presented(&self, credential: &Credential) {
        *self.0.presented.write().unwrap_or_else(PoisonError::into_inner) =
            Some(credential.claims().key.clone());
    }

    /// Whether a server had a certificate of another authority than this client's credential, which is then due for
    /// renewal.
    #[must_use]
    pub fn has_met_newer_authority(&self) -> bool {
        self.0.has_met_newer_authority.load(Ordering::Relaxed)
    }

    /// Judges the certificates of a peer that has completed a handshake with an agent.
    pub fn authenticate(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<Peer, Denial> {
        let peer = self.identify(chain.unwrap_or_default())?;
        self.check_expiry(&peer).map(|()| peer)
    }

    /// Like [`Self::authenticate`], but accepts an expired certificate.
    fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<Peer, Denial> {
        if chain.is_empty() {
            return Err(Denial::NoCertificate);
        }
        let trust = self.trust_list().ok_or(Denial::UnknownAuthority)?;
        let authorities = |with_exposed: bool| {
            let all = trust.authorities.iter();
            all.filter(move |authority| with_exposed || !authority.is_exposed)
                .map(|authority| &authority.certificate[..])
        };
        let claims = certificate::verify(chain, authorities(true))?;
        if Some(claims.cluster) != trust.cluster {
            return Err(Denial::UnknownAuthority);
        }
        let grant = match &claims.subject {
            subject if !is_registered(&trust, &claims) => {
                if claims.version <= trust.version {
                    return Err(Denial::Revoked);
                }
                // An agent that was offline must accept a node that has joined since, which may be the leader by now.
                if !matches!(subject, Subject::Node(_))
                    || certificate::verify(chain, authorities(false)).is_err()
                {
                    return Err(Denial::NotKnownYet);
                }
                None
            }
            Subject::Node(_) => None,
            Subject::Credential(name) => Some(&trust.credentials[name]),
        };
        Ok(Peer {
            role: grant.map(|grant| grant.role.clone()),
            replicated: grant.and_then(|grant| grant.replicable().map(Arc::new)),
            claims,
        })
    }

    /// Checks that the peer's certificate has not expired.
    pub fn check_expiry(&self, peer: &Peer) -> Result<(), Denial> {
        let now = unix_now();
        // Whoever has a former authority's key must not be able to extend a credential.
        if let (Some(trust), Some(_)) = (self.trust_list(), &peer.role)
            && let Some(registered) = trust
                .holder(&peer.claims.subject)
                .and_then(|own| own.certificate.as_ref())
            && registered.is_expired(now)
        {
            return Err(Denial::Expired);
        }
        (now < peer.claims.expires_at)
            .then_some(())
            .ok_or(Denial::Expired)
    }

    /// Checks that a peer has not been revoked or removed since its handshake. Expiry does not count.
    pub fn is_still_valid(&self, peer: &Peer) -> Result<(), Denial> {
        let trust = self.trust_list().ok_or(Denial::Revoked)?;
        let is_newer =
            peer.claims.version > trust.version && trust.authority().is_some_and(|own| !own.is_exposed);
        (is_registered(&trust, &peer.claims) || is_newer && peer.role.is_none())
            .then_some(())
            .ok_or(Denial::Revoked)
    }

    /// Decides who calls an agent's control port. `chain` is empty if the connection has no TLS or no certificate.
    ///
    /// # Errors
    /// The caller has no key where one is needed, or not that of the bootstrap secret. An agent in no cluster also obeys
    /// a caller for whom [`crate::machine::is_own_user`] holds, which the listener checks.
    pub fn access(&self, chain: &[CertificateDer<'_>]) -> Result<Access, Denial> {
        let key = chain.first().and_then(|own| public_key(own));
        if let Some(secret) = &self.view().bootstrap {
            if !secret.is_public && key.as_ref() == Some(&secret.key.public) {
                return Ok(Access::Open);
            }
            return Err(Denial::of_new_agent(&secret.key.public));
        }
        let Some(key) = key.filter(|_| self.phase() > Phase::Open) else {
            return (self.phase() < Phase::Required)
                .then_some(Access::Open)
                .ok_or(Denial::NoCertificate);
        };
        Ok(match self.identify(chain) {
            Ok(peer) => match (self.check_expiry(&peer), peer.node()) {
                (Ok(()), _) => Access::Peer(peer),
                (Err(_), Some(node)) => Access::ExpiredNode(node),
                (Err(denial), None) => Access::Stranger(key, denial),
            },
            Err(denial) => Access::Stranger(key, denial),
        })
    }

    /// Checks that a server is a node of this identity's cluster, and `expected` if that is given.
    pub(crate) fn verify_server(
        &self,
        chain: &[CertificateDer<'_>],
        expected: Option<NodeId>,
    ) -> Result<(), Denial> {
        let view = self.view();
        let claims = if view.trust.is_some() {
            self.identify(chain)?.claims
        } else if let Some((token, _)) = &view.token {
            let authority = chain.iter().filter(|der| token.names_authority(der));
            certificate::verify(chain, authority.map(|der| &der[..]))?
        } else if Claims::parse(&chain[0]).is_none() {
            let key = public_key(&chain[0]).ok_or(Denial::UnknownAuthority)?;
            let is_expected = |secret: &BootstrapSecret| secret.is_public || secret.key.public == key;
            if view.bootstrap.as_ref().is_some_and(is_expected) {
                return Ok(());
            }
            return Err(Denial::of_new_agent(&key));
        } else {
            let claims = certificate::verify(chain, view.credentials.iter().map(Credential::authority))?;
            // Each cluster's authority speaks for that cluster alone.
            let mut own = view
                .credentials
                .iter()
                .filter(|own| own.claims().cluster == claims.cluster);
            certificate::verify(chain, own.clone().map(Credential::authority))?;
            if own.all(|own| own.claims().issuer != claims.issuer) {
                self.0.has_met_newer_authority.store(true, Ordering::Relaxed);
            }
            claims
        };
        match claims.subject {
            _ if claims.expires_at <= unix_now() => Err(Denial::Expired),
            Subject::Node(node) if expected.is_none_or(|expected| expected == node) => Ok(()),
            other => Err(Denial::WrongName(format!("the server is {other}"))),
        }
    }
}

impl Denial {
    /// Returns why an agent in no cluster that presents `key` does not obey a caller.
    fn of_new_agent(key: &PublicKey) -> Self {
        if *key == BootstrapSecret::none().key.public {
            return Self::Forbidden(
                "the agent is in no cluster and has no bootstrap secret, so it obeys only root and its own user on its \
                 server; run the command there with sudo, or give the agent a secret with `weft setup --force`"
                    .into(),
            );
        }
        Self::WrongSecret(
            "the agent is in no cluster, and needs its bootstrap secret, which `weft setup` keeps beside the \
             configuration, as /etc/weft/bootstrap-secret"
                .into(),
        )
    }
}

fn is_registered(trust: &TrustList, claims: &Claims) -> bool {
    trust
        .holder(&claims.subject)
        .is_some_and(|holder| holder.key == claims.key)
}
