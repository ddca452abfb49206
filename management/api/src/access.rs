//! Authentication: turns a request's headers into a client that has the caller's credential.
//!
//! A token is the private key of a credential. The agent looks up the credential's certificate in the trust list on each
//! request, so a revocation takes effect at once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use weft_client::Client;
use weft_client::values::{Phase, Role};
use weft_message::{Reason, message};
use weft_security::{Credential, Denial, Identity, Key, denials, machine, unix_now};

use crate::Failure;
use crate::authorization::parse_authorization;
use crate::failure::Result;
use crate::sessions::{SessionInfo, Sessions};

/// Time between two attempts to renew one credential.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// The addresses of a request's connection.
#[derive(Clone, Copy, Debug)]
pub struct Remote {
    /// The client's address.
    pub peer: SocketAddr,
    /// The address that the client has connected to.
    pub local: SocketAddr,
    /// Whether the connection has TLS.
    pub has_tls: bool,
}

/// The authenticated caller of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Calls the cluster with the caller's rights.
    pub client: Client,
    /// The name and role of the caller's credential; `None` in an open cluster.
    pub credential: Option<(String, Role)>,
    /// The name of that role, which tells a second site from a volume operator.
    pub(crate) role_label: Option<&'static str>,
    /// The private key of the caller's credential.
    pub(crate) key: Option<Key>,
    /// The caller's connection, unless a proxy has forwarded the request.
    direct: Option<Remote>,
}

impl Caller {
    /// Returns the caller's client for agents that are in no cluster. Those on this machine obey this process, so the
    /// client uses that right only for a caller that has it too.
    pub(crate) async fn client_for_new_agents(&self) -> Client {
        let direct = self.direct;
        let is_own_user = move || direct.is_some_and(|from| machine::is_own_user(from.peer, from.local));
        let is_own_user = tokio::task::spawn_blocking(is_own_user).await.unwrap_or(false);
        self.client.clone().as_proxy(!is_own_user)
    }

    /// Whether the request and its reply cross a network without TLS.
    pub(crate) fn is_overheard(&self) -> bool {
        self.direct
            .is_some_and(|from| !from.has_tls && !machine::has_address(from.peer.ip()))
    }

    /// Returns the name of the caller's credential; `None` in an open cluster.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.credential.as_ref().map(|(name, _)| name.as_str())
    }

    /// Whether the caller may see and end a job or session that was started with the credential named `owner`.
    pub(crate) fn may_manage(&self, owner: Option<&str>) -> bool {
        self.is_administrator() || self.name() == owner
    }

    /// Whether the caller is an administrator, as every caller of an open cluster is.
    pub(crate) fn is_administrator(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|(_, role)| *role == Role::Administrator)
    }

    /// Fails unless the caller is an administrator or the cluster is open. Guards the actions that the agent performs with
    /// the agent's rights, for which the cluster does not check the caller.
    pub(crate) async fn require_administrator(&self, what: &str) -> Result<()> {
        match &self.credential {
            Some((_, Role::Administrator)) => Ok(()),
            // Ask the cluster whether it is open, because an agent that is starting does not know yet.
            None => Ok(self.client.outline().await.map(drop)?),
            Some((name, role)) => Err(Failure::new(
                StatusCode::FORBIDDEN,
                format!("access denied: {name} ({}) may not {what}", role.label()),
            )),
        }
    }
}

/// A cached client of one credential, kept so that requests reuse its connections.
struct Known {
    credential: Credential,
    client: Client,
    renewed_at: Option<Instant>,
}

/// Authenticates requests, and keeps the sessions.
pub struct Authenticator {
    /// The agent's identity. Used only for the trust list and the security phase.
    identity: Identity,
    /// A client without a credential.
    anonymous: Client,
    /// The cached clients, by credential name.
    clients: Mutex<BTreeMap<String, Known>>,
    pub(crate) sessions: Sessions,
}

impl Authenticator {
    /// Returns an authenticator for the agent that has `identity`. `client` must call that agent without a credential.
    #[must_use]
    pub fn new(identity: Identity, client: Client) -> Self {
        Self {
            identity,
            anonymous: client.as_proxy(true),
            clients: Mutex::default(),
            sessions: Sessions::default(),
        }
    }

    /// Returns the caller of a request with a bearer token, Basic authentication or `X-Auth-Token`.
    ///
    /// # Errors
    /// The cluster is secure and the request has no valid credential, or a page of another site has sent a modifying request.
    pub fn authenticate(&self, request: &Request) -> Result<Caller> {
        let (headers, from) = (request.headers(), request.extensions().get::<Remote>().copied());
        if !request.method().is_safe() {
            refuse_other_sites(headers)?;
        }
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let presented = text("x-auth-token").map(|token| (None, token.to_owned()));
        let presented = presented.or_else(|| parse_authorization(text("authorization")?));
        let session = presented
            .as_ref()
            .and_then(|(_, token)| self.sessions.resume(token));
        let caller = match (session, presented) {
            (Some(key), _) => self.admit(from, None, key.map(Ok)),
            (None, Some((user, secret))) => self.admit(from, user.as_deref(), Some(parse_key(&secret))),
            (None, None) => self.admit(from, None, None),
        };
        let is_forwarded = ["forwarded", "x-forwarded-for", "via"]
            .iter()
            .any(|name| headers.contains_key(*name));
        Ok(Caller {
            direct: from.filter(|_| !is_forwarded),
            ..caller?
        })
    }

    /// Returns the role of the credential whose token is in the value of an `Authorization` header.
    ///
    /// # Errors
    /// The token is malformed, unknown or expired.
    pub fn role_of(&self, authorization: &str) -> Result<Role, Denial> {
        let (user, secret) = parse_authorization(authorization).unwrap_or_default();
        let caller = self.holder_of(&parse_key(&secret)?, user.as_deref())?;
        caller
            .credential
            .map(|(_, role)| role)
            .ok_or(Denial::NoCertificate)
    }

    /// Opens a session for the holder of the token `secret`, and returns the session and the session's token. If `user` is
    /// given, it must be the name of the credential.
    pub fn sign_in(
        &self,
        from: Option<Remote>,
        user: Option<&str>,
        secret: &str,
    ) -> Result<(SessionInfo, String)> {
        let caller = self.admit(from, user, Some(parse_key(secret)))?;
        Ok(self.sessions.open(caller.name(), caller.key.clone()))
    }

    /// Lists the caller's own sessions, or all sessions if `caller` is an administrator.
    #[must_use]
    pub fn sessions(&self, caller: &Caller) -> Vec<SessionInfo> {
        let mut sessions = self.sessions.list();
        sessions.retain(|session| caller.may_manage(session.credential.as_deref()));
        sessions
    }

    /// Ends the session `id`. Returns `false` unless that session is among the caller's [`Self::sessions`].
    pub fn sign_out(&self, caller: &Caller, id: &str) -> bool {
        self.sessions(caller).iter().any(|session| session.id == id) && self.sessions.close(id)
    }

    fn admit(
        &self,
        from: Option<Remote>,
        user: Option<&str>,
        key: Option<Result<Key, Denial>>,
    ) -> Result<Caller> {
        let phase = self.identity.phase();
        let address = from.map_or("unknown".to_owned(), |from| from.peer.ip().to_string());
        let admitted = match key {
            Some(key) if phase > Phase::Open => key.and_then(|key| self.holder_of(&key, user)),
            // Not recorded as a denial, because every console sends one request without a credential.
            None if phase == Phase::Required => return Err(unauthorized(&Denial::NoCertificate)),
            _ => Ok(Caller {
                client: self.anonymous.clone().with_actor(&format!("api@{address}")),
                credential: None,
                role_label: None,
                key: None,
                direct: None,
            }),
        };
        admitted.map_err(|denial| {
            denials::record("api", address, &denial);
            unauthorized(&denial)
        })
    }

    fn holder_of(&self, key: &Key, user: Option<&str>) -> Result<Caller, Denial> {
        let unknown =
            || Denial::WrongSecret("the credential is not of this cluster, or has been revoked".to_owned());
        let (trust, public) = (self.identity.trust_list().ok_or_else(unknown)?, key.public());
        // Search only the credentials: a node's key is not accepted as a token.
        let found = trust
            .credentials
            .iter()
            .find(|(_, grant)| grant.holder.key == public);
        let (name, grant) = found.ok_or_else(unknown)?;
        if user.is_some_and(|user| user != name) {
            return Err(Denial::WrongSecret(
                "the user name is not that of the credential".to_owned(),
            ));
        }
        let credential = Credential::from_trust_list(key, &trust).map_err(|_| unknown())?;
        if grant
            .holder
            .certificate
            .as_ref()
            .is_none_or(|own| own.is_expired(unix_now()))
        {
            return Err(Denial::Expired);
        }
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|other, known| {
            trust.credentials.contains_key(other)
                && (other != name || known.credential.chain() == credential.chain())
        });
        let known = clients.entry(name.clone()).or_insert_with(|| Known {
            client: self
                .anonymous
                .clone()
                .with_identity(Identity::of_credential(credential.clone())),
            credential,
            renewed_at: None,
        });
        if grant.renews || known.client.identity().has_met_newer_authority() {
            known.renew_if_due();
        }
        Ok(Caller {
            client: known.client.clone(),
            credential: Some((name.clone(), grant.role.clone())),
            role_label: Some(grant.role_label()),
            key: Some(key.clone()),
            direct: None,
        })
    }
}

impl Known {
    /// Renews the credential in the background if that is due. Later requests find the new certificate in the trust list.
    fn renew_if_due(&mut self) {
        if self.client.is_renewal_due(&self.credential)
            && self.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL)
        {
            self.renewed_at = Some(Instant::now());
            let (client, credential) = (self.client.clone(), self.credential.clone());
            tokio::spawn(async move {
                if let Err(error) = client.renew_credential(&credential).await {
                    tracing::warn!(%error, "cannot renew {}; will retry", credential.claims().subject);
                }
            });
        }
    }
}

fn unauthorized(denial: &Denial) -> Failure {
    let error = weft_client::Error::refused(format!("access denied: {denial}"))
        .because(Reason::Unauthenticated)
        .with_hint(message!(
            "send `Authorization: Bearer TOKEN`, with the output of `weft credential token`"
        ));
    Failure::of(StatusCode::UNAUTHORIZED, error)
}

/// Refuses cross-site requests. A page of another site could otherwise make a browser change an open cluster, or use a
/// password that the browser remembers.
fn refuse_other_sites(headers: &HeaderMap) -> Result<()> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own = match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|(_, host)| Some(host) == text(header::HOST.as_str())),
        (None, None) => true,
    };
    match is_own {
        true => Ok(()),
        false => Err(Failure::new(
            StatusCode::FORBIDDEN,
            "access denied: the request comes from a page of another site",
        )),
    }
}

fn parse_key(secret: &str) -> Result<Key, Denial> {
    Key::from_token(secret)
        .map_err(|_| Denial::WrongSecret("the token is malformed, or its session has ended".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_of_the_agent_itself_may_change_anything() {
        let is_allowed = |pairs: &[(&'static str, &str)]| {
            let headers = pairs
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            refuse_other_sites(&headers.collect()).is_ok()
        };
        assert!(is_allowed(&[("host", "a:1")]));
        assert!(is_allowed(&[("host", "a:1"), ("origin", "http://a:1")]));
        assert!(is_allowed(&[
            ("host", "a:1"),
            ("origin", "https://proxy"),
            ("sec-fetch-site", "same-origin")
        ]));
        assert!(!is_allowed(&[("host", "a:1"), ("origin", "http://a:2")]));
        assert!(!is_allowed(&[("host", "a:1"), ("origin", "null")]));
        assert!(!is_allowed(&[("host", "a:1"), ("sec-fetch-site", "same-site")]));
    }
}
