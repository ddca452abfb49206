//! The agent's copy of the secrets of hosts and external targets.
//!
//! The map says who has secrets, and in which version. A lookup fails closed until that version has been fetched.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use weft_auth::{Group, Keys, TlsPsk};
use weft_common::secrets::chap_keys;
use weft_common::supervisor;
use weft_initiator::Keyring;
use weft_metadata::client::MetadataClient;
use weft_proto::id::MapVersion;
use weft_proto::nqn::Nqn;
use weft_state::secrets::{Held, Holder, Kind, SecretSet, Secrets};
use weft_state::{ClusterMap, Feature};

use super::host_roster::Roster;

/// Pause after a fetch that has failed, or has not brought what the map names.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The result of looking up one kind of secret.
pub(crate) enum Lookup<T> {
    /// The holder has none of that kind.
    NotRequired,
    /// It has one, which this agent lacks. It must be refused.
    Unavailable,
    /// The valid ones, newest first: one, or two during a rotation.
    Valid(Vec<T>),
}

/// The secrets that this agent has fetched. Lookups never wait.
pub(crate) struct SecretCache {
    map: watch::Receiver<Arc<ClusterMap>>,
    fetched: Mutex<Secrets>,
    /// The connections that were let in by these secrets, or without any.
    pub(super) roster: Arc<Roster>,
}

impl SecretCache {
    fn new(map: watch::Receiver<Arc<ClusterMap>>) -> Self {
        Self {
            map,
            fetched: Mutex::default(),
            roster: Arc::default(),
        }
    }

    /// Returns an empty cache, and starts the task that keeps it up to date.
    pub(crate) fn start(client: MetadataClient, map: watch::Receiver<Arc<ClusterMap>>) -> Arc<Self> {
        let cache = Arc::new(Self::new(map));
        supervisor::spawn_local("secret-follower", Arc::clone(&cache).follow(client));
        cache
    }

    async fn follow(self: Arc<Self>, client: MetadataClient) {
        let (mut receiver, mut has_warned) = (self.map.clone(), false);
        loop {
            let map = receiver.borrow_and_update().clone();
            if let Some(version) = self.oldest_missing(&map) {
                let fetched = if map.supports(Feature::HostProofs) {
                    client.secrets_since(version).await
                } else {
                    client.host_secrets().await
                };
                match fetched {
                    Ok(secrets) => {
                        self.fetched().extend(secrets);
                        has_warned = false;
                    }
                    Err(error) if !std::mem::replace(&mut has_warned, true) => {
                        tracing::warn!(%error, "cannot fetch secrets; hosts whose secrets have changed are refused");
                    }
                    Err(_) => {}
                }
            }
            if self.oldest_missing(&map).is_some() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if receiver.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the oldest version of a secret of `map` that the cache lacks. Drops the secrets that `map` has withdrawn.
    fn oldest_missing(&self, map: &ClusterMap) -> Option<MapVersion> {
        let mut fetched = self.fetched();
        fetched.retain(|holder, held| held.version > map.version || map.secrets.contains_key(holder));
        let statuses = map.secrets.iter();
        let missing = statuses.filter(|(holder, status)| {
            fetched
                .get(holder)
                .is_none_or(|held| held.version < status.version)
        });
        missing.map(|(_, status)| status.version).min()
    }

    fn fetched(&self) -> MutexGuard<'_, Secrets> {
        self.fetched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lookup<T>(&self, holder: &Holder, kind: Kind, parse: impl Fn(&SecretSet) -> Option<T>) -> Lookup<T> {
        let map = self.map.borrow().clone();
        let status = map.secrets.get(holder);
        let Some(status) = status.filter(|status| status.required.kinds.contains(&kind)) else {
            return Lookup::NotRequired;
        };
        let fetched = self.fetched();
        let held = fetched.get(holder);
        let sets = held.filter(|held| held.version >= status.version && status.lost.is_empty());
        let parsed = sets
            .map(Held::valid_sets)
            .and_then(|sets| sets.iter().map(parse).collect());
        parsed.map_or(Lookup::Unavailable, Lookup::Valid)
    }

    /// Returns the DH-HMAC-CHAP secrets of a host or a target.
    pub(crate) fn chap_keys(&self, holder: &Holder) -> Lookup<Keys> {
        self.lookup(holder, Kind::Host, chap_keys)
    }

    /// Returns the configured TLS PSKs of a host.
    pub(crate) fn tls_psks(&self, host: &Nqn) -> Lookup<TlsPsk> {
        let parse = |set: &SecretSet| set.get(&Kind::TlsPsk)?.expose().parse().ok();
        self.lookup(&Holder::Host(host.clone()), Kind::TlsPsk, parse)
    }

    /// Whether the cache has the secrets that the map names for `host`.
    pub(crate) fn has_fetched(&self, host: &Nqn) -> bool {
        let holder = Holder::Host(host.clone());
        let named = self
            .map
            .borrow()
            .secrets
            .get(&holder)
            .map(|status| status.version);
        named <= self.fetched().get(&holder).map(|held| held.version)
    }

    /// Returns the weakest group that a host may use, or `None` if it has no secret of any kind.
    pub(crate) fn dh_group(&self, host: &Nqn) -> Option<Group> {
        let map = self.map.borrow();
        let id = map.secrets.get(&Holder::Host(host.clone()))?.required.dh_group;
        Some(Group::from_id(id).unwrap_or(Group::Ffdhe8192))
    }

    /// Returns the map that this cache serves.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Returns the keyring with which this agent connects to an external target.
    pub(crate) fn keyring(self: &Arc<Self>, target: Holder) -> Keyring {
        let cache = Arc::clone(self);
        Keyring::new(move || match cache.chap_keys(&target) {
            Lookup::NotRequired => Some(Vec::new()),
            Lookup::Unavailable => None,
            Lookup::Valid(keys) => Some(keys),
        })
    }
}

#[cfg(test)]
mod tests {
    use weft_state::secrets::{Kinds, Requirement, Secret, SecretStatus};

    use super::*;

    #[test]
    fn a_lookup_fails_closed_while_the_secret_is_absent_stale_or_malformed() {
        let host: Nqn = "nqn.host".parse().unwrap();
        let holder = Holder::Host(host.clone());
        let status = SecretStatus {
            required: Requirement {
                kinds: [Kind::TlsPsk].into(),
                dh_group: 1,
            },
            lost: Kinds::new(),
            rotating: Kinds::new(),
            version: MapVersion(7),
            withdrawn_at: None,
            exposed_at: None,
        };
        let mut map = ClusterMap::default();
        map.secrets.insert(holder.clone(), status);
        let cache = SecretCache::new(watch::channel(Arc::new(map)).1);
        assert!(matches!(cache.chap_keys(&holder), Lookup::NotRequired));
        assert!(matches!(cache.tls_psks(&host), Lookup::Unavailable));
        let psk = TlsPsk::generate().expose();
        for (version, text, is_valid) in [(6, &*psk, false), (7, "NVMeTLSkey-1:", false), (7, &psk, true)] {
            let held = Held {
                current: [(Kind::TlsPsk, Secret::new(text.to_owned()))].into(),
                previous: SecretSet::new(),
                version: MapVersion(version),
            };
            cache.fetched().insert(holder.clone(), held);
            match cache.tls_psks(&host) {
                Lookup::Valid(psks) => assert!(is_valid && psks[0].expose() == psk),
                other => assert!(!is_valid && matches!(other, Lookup::Unavailable)),
            }
        }
    }
}
