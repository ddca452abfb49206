//! Keeps the agent's certificate and trust list current, and does its part of `weft security enable`.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use weft_common::config::Config;
use weft_common::data_thread::DataThread;
use weft_metadata::client::MetadataClient;
use weft_metadata::service::Issuer;
use weft_proto::id::NodeId;
use weft_security::{Credential, Identity, Key, machine, unix_now};
use weft_state::security::{Phase, SecurityCommand, Summary, TrustList, certified_addresses};
use weft_state::{ClusterMap, Command, Feature};

use super::inspector::Inspector;
use super::key_store::KeyStore;
use crate::data::DataThreadState;

/// Interval of the checks that no change of the map announces.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the cluster is being made secure.
const ENABLING_INTERVAL: Duration = Duration::from_millis(200);
/// How long one call looks for a leader. The own certificate may expire meanwhile.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The incarnation's watch of the map, once it has started.
pub(super) type SharedMap = Arc<OnceLock<watch::Receiver<Arc<ClusterMap>>>>;

pub(super) struct Certificates {
    pub(super) node: NodeId,
    pub(super) identity: Identity,
    pub(super) store: KeyStore,
    pub(super) client: MetadataClient,
    pub(super) map: SharedMap,
    pub(super) issuer: watch::Receiver<Option<Issuer>>,
    pub(super) data: DataThread<DataThreadState>,
    pub(super) inspector: Inspector,
    /// The result of [`http_addresses`].
    pub(super) http_addresses: Vec<String>,
}

/// Returns the IP addresses at which programs reach the REST API and the metrics.
pub(super) fn http_addresses(config: &Config) -> Vec<String> {
    let listened = config
        .api_listen
        .into_iter()
        .chain([config.metrics_listen])
        .map(|address| address.ip());
    let (any, mut addresses): (Vec<_>, Vec<_>) = listened.partition(IpAddr::is_unspecified);
    if !any.is_empty() {
        addresses.extend(machine::addresses().unwrap_or_default());
    }
    addresses.iter().map(IpAddr::to_string).collect()
}

impl Certificates {
    /// Runs until the agent exits.
    pub(super) async fn run(mut self) {
        self.client = self.client.with_deadline(CALL_TIMEOUT);
        let (mut map, mut is_stored, mut last_error) = (None, true, None);
        loop {
            map = map.or_else(|| self.map.get().cloned());
            let summary = map.as_mut().map(|map| map.borrow_and_update().security);
            let error = self
                .step(summary, &mut is_stored)
                .await
                .err()
                .map(|error| format!("{error:#}"));
            if error != last_error {
                if let Some(error) = &error {
                    tracing::warn!("security: {error}");
                }
                self.inspector.set_security_obstacle(error.clone());
                last_error = error;
            }
            let now = tokio::time::Instant::now();
            let due = match summary.map(|summary| summary.phase) {
                Some(Phase::Open | Phase::Required) => self.client.round_before(now + CHECK_INTERVAL),
                _ => now + ENABLING_INTERVAL,
            };
            let seen = summary.map(|summary| summary.version);
            let changed = async {
                if let Some(map) = &mut map
                    && map
                        .wait_for(|map| Some(map.security.version) != seen)
                        .await
                        .is_ok()
                {
                    return;
                }
                std::future::pending().await
            };
            let _ = tokio::time::timeout_at(due, changed).await;
        }
    }

    async fn step(&self, summary: Option<Summary>, is_stored: &mut bool) -> anyhow::Result<()> {
        let known = self.identity.trust_list().map_or(0, |trust| trust.version);
        if known == 0 && summary.is_none_or(|summary| summary.is_open()) {
            return Ok(());
        }
        self.sign_own_if_expired();
        let issuer = self.issuer.borrow().clone();
        super::rescue::serve_request(&self.store, issuer).await?;
        // An expired certificate keeps the map from arriving.
        if summary.is_none_or(|summary| summary.version > known) || self.is_expired() {
            let trust = self
                .client
                .trust_list()
                .await
                .context("cannot read the trust list")?;
            if trust.version > known {
                self.follow(trust, is_stored).await?;
            }
        }
        if !*is_stored {
            self.save(&self.identity).await?;
            *is_stored = true;
        }
        self.confirm().await?;
        self.register_addresses().await
    }

    /// Has the leader sign a new certificate if this node's names other addresses than the node has.
    async fn register_addresses(&self) -> anyhow::Result<()> {
        let (node, map) = (self.node, self.map.get().map(|map| map.borrow().clone()));
        let Some((map, trust)) = map.zip(self.identity.trust_list()) else {
            return Ok(());
        };
        let Some(own) = map
            .nodes
            .get(&node)
            .filter(|_| map.supports(Feature::CertifiedAddresses))
        else {
            return Ok(());
        };
        let addresses = certified_addresses(own, self.http_addresses.iter().cloned());
        if trust.nodes.contains_key(&node) && trust.addresses.get(&node) != Some(&addresses) {
            let set = Command::Security(SecurityCommand::SetAddresses { node, addresses });
            self.client
                .propose(set)
                .await
                .context("cannot register this node's addresses")?;
        }
        Ok(())
    }

    fn is_expired(&self) -> bool {
        let own = self.identity.credentials().pop();
        own.is_some_and(|own| own.claims().expires_at <= unix_now())
    }

    /// After a long time without power, the voters need valid certificates before they can elect a leader.
    fn sign_own_if_expired(&self) {
        let renewed = || {
            let (own, trust) = (self.identity.credentials().pop()?, self.identity.trust_list()?);
            let certificate = self.issuer.borrow().as_ref()?.sign_own()?;
            Credential::from_certificate(own.key(), &certificate, &trust).ok()
        };
        if let Some(renewed) = self.is_expired().then(renewed).flatten() {
            tracing::warn!(
                "this node's certificate had expired; it has signed a new one with the authority's key"
            );
            self.identity.renew(&renewed);
        }
    }

    async fn save(&self, identity: &Identity) -> anyhow::Result<()> {
        let identity = identity.clone();
        self.store.with(move |store| store.save(&identity)).await
    }

    /// Takes a newer list into use. A revocation does not wait for the disk.
    async fn follow(&self, trust: TrustList, is_stored: &mut bool) -> anyhow::Result<()> {
        let own = self.identity.credentials().pop();
        let key = match &own {
            Some(own) => own.key().clone(),
            None => self.store.with(KeyStore::key).await?,
        };
        let Ok(listed) = Credential::from_trust_list(&key, &trust) else {
            return self.enroll(&key, &trust).await;
        };
        let is_own_better = |own: &Credential| {
            listed.claims().expires_at <= unix_now() && own.claims().expires_at > unix_now()
        };
        if trust.phase != self.identity.phase() {
            tracing::info!(phase = trust.phase.label(), "security phase changed");
        }
        self.identity
            .install(own.filter(is_own_better).unwrap_or(listed), trust);
        *is_stored = false;
        Ok(())
    }

    async fn enroll(&self, key: &Key, trust: &TrustList) -> anyhow::Result<()> {
        let (node, key) = (self.node, key.public());
        // The leader is about to sign it.
        if trust.nodes.get(&node).is_some_and(|holder| holder.key == key) {
            return Ok(());
        }
        let enroll = Command::Security(SecurityCommand::Enroll { node, key });
        self.client
            .propose(enroll)
            .await
            .context("cannot register this node's key")?;
        Ok(())
    }

    /// Confirms the present phase if this node has done its part.
    async fn confirm(&self) -> anyhow::Result<()> {
        let (node, Some(trust)) = (self.node, self.identity.trust_list()) else {
            return Ok(());
        };
        let phase = trust.phase;
        if phase == Phase::Required || trust.confirmed.contains(&node) {
            return Ok(());
        }
        let is_ready = self.data.call(async move |state| {
            let data_plane = state.data_plane.borrow().clone();
            data_plane
                .ok_or("the agent is starting")?
                .is_ready_for(phase)
                .await
        });
        is_ready.await?.map_err(anyhow::Error::msg)?;
        let confirm = Command::Security(SecurityCommand::Confirm { node, phase });
        self.client
            .propose(confirm)
            .await
            .context("cannot confirm the phase")?;
        Ok(())
    }
}
