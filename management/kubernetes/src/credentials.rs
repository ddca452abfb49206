//! The credentials that are kept in Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;
use weft_client::values::CREDENTIAL_LIFETIME_SECONDS;
use weft_client::{Client, CredentialInfo, RoleSpec, ScrapeAuthority, unix_now};
use weft_security::{Credential, Identity, fingerprint};

use crate::objects::{Metadata, Secret};
use crate::operator::{Cluster, Release};

/// The key of a credential in its Secret.
const KEY: &str = "credential.pem";

/// The start of the names of the driver's credentials.
const DRIVER: &str = "kubernetes-csi";

/// The start of the names of Prometheus's credentials.
const SCRAPER: &str = "kubernetes-metrics";

/// How long a replaced credential stays valid. A kubelet updates a pod's copy of a Secret within about two minutes.
const OVERLAP_SECONDS: u64 = 600;

/// A credential and its Secret.
pub(crate) struct Stored {
    secret: Metadata,
    credential: Credential,
}

impl Stored {
    pub(crate) async fn read(release: &Release, name: &str) -> anyhow::Result<Option<Self>> {
        let Some(secret) = release.api.get::<Secret>(name).await? else {
            return Ok(None);
        };
        let text = secret.value(KEY)?;
        let text = text.with_context(|| format!("the Secret {name} lacks the key {KEY}"))?;
        let credential = Credential::from_pem(&text);
        Ok(Some(Self {
            credential: credential.with_context(|| format!("the Secret {name} holds no credential"))?,
            secret: secret.metadata,
        }))
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity::of_credential(self.credential.clone())
    }

    fn is(&self, registered: &CredentialInfo) -> bool {
        registered.fingerprint == fingerprint(&self.credential.claims().key.0)
    }

    async fn replace(&self, release: &Release, credential: &Credential) -> anyhow::Result<()> {
        let patch = json!({ "stringData": { KEY: credential.to_pem() } });
        release.api.patch::<Secret>(&self.secret, patch).await
    }

    /// Renews it if that is due. The key stays, so the stored certificate remains valid if the Secret is not written.
    pub(crate) async fn renew(&self, release: &Release, cluster: &Cluster) -> anyhow::Result<()> {
        let client = cluster.client.clone().with_identity(self.identity());
        // The handshake shows whether the authority has been rotated.
        client.cluster_time().await?;
        if !client.is_renewal_due(&self.credential) {
            return Ok(());
        }
        let renewed = client.renew_credential(&self.credential).await?;
        ensure!(
            renewed.chain() != self.credential.chain(),
            "the credential in the Secret {} was created with --no-renew; replace it before it expires",
            self.secret.name
        );
        self.replace(release, &renewed).await?;
        tracing::info!(secret = self.secret.name, "renewed a credential");
        Ok(())
    }
}

/// Stores a credential, unless a Secret of that name exists.
pub(crate) async fn create(release: &Release, secret: &str, credential: &Credential) -> anyhow::Result<()> {
    let new = json!({ "metadata": release.metadata(secret), "stringData": { KEY: credential.to_pem() } });
    release.api.create::<Secret>(new).await.map(drop)
}

pub(crate) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{:08x}", rand::random::<u32>())
}

/// Whether `name` is `prefix`, or a result of [`unique_name`] for it.
fn is_generated(name: &str, prefix: &str) -> bool {
    let is_number = |text: &str| text.len() == 8 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let rest = name.strip_prefix(prefix);
    rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix('-').is_some_and(is_number))
}

/// Revokes the credentials that were made with `prefix`, apart from `kept`.
pub(crate) async fn revoke_others(
    client: &Client,
    prefix: &str,
    kept: Option<&Stored>,
) -> anyhow::Result<()> {
    for other in client.credentials().await? {
        if is_generated(&other.name, prefix) && !kept.is_some_and(|kept| kept.is(&other)) {
            client.revoke_credential(&other.name).await?;
            tracing::info!(name = other.name, "revoked a credential that no Secret holds");
        }
    }
    Ok(())
}

/// Keeps the driver's credential valid. With `pools`, it is also issued, and replaced when it no longer fits.
pub(crate) async fn keep_driver(
    release: &Release,
    cluster: &Cluster,
    secret: &str,
    pools: Option<&[String]>,
) -> anyhow::Result<()> {
    let stored = Stored::read(release, secret).await?;
    // A Secret that a user has made is only renewed.
    let is_own = |stored: &Stored| {
        release
            .labels("cluster")
            .iter()
            .all(|(key, value)| stored.secret.labels.get(key) == Some(value))
    };
    let Some(pools) = pools.filter(|_| stored.as_ref().is_none_or(is_own)) else {
        let stored = stored.with_context(|| format!("create its credential in the Secret {secret}"))?;
        return stored.renew(release, cluster).await;
    };
    let client = &cluster.client;
    let pools = BTreeSet::from_iter(pools.iter().filter(|pool| cluster.outline.pools.contains(*pool)));
    let registered = client.credentials().await?;
    let own = stored
        .as_ref()
        .and_then(|stored| registered.iter().find(|own| stored.is(own)));
    // A pool is never dropped: it may hold volumes of a StorageClass that was deleted.
    let granted = own.into_iter().flat_map(|own| &own.pools);
    let granted = BTreeSet::from_iter(granted.filter(|pool| cluster.outline.pools.contains(*pool)));
    if let Some(stored) = &stored
        && own.is_some()
        && granted.is_superset(&pools)
        && unix_now() < stored.credential.claims().expires_at
    {
        if unix_now() > stored.credential.claims().issued_at + OVERLAP_SECONDS {
            revoke_others(client, DRIVER, Some(stored)).await?;
        }
        return stored.renew(release, cluster).await;
    }
    // Those of earlier attempts, which would otherwise pile up while the Secret cannot be written.
    revoke_others(client, DRIVER, stored.as_ref()).await?;
    let role = RoleSpec::VolumeOperator(pools.union(&granted).map(|pool| (*pool).clone()).collect());
    let lifetime = Duration::from_secs(CREDENTIAL_LIFETIME_SECONDS);
    let (info, credential) = client
        .create_credential(&unique_name(DRIVER), &role, lifetime, true)
        .await?;
    match stored {
        Some(stored) => stored.replace(release, &credential).await?,
        None => create(release, secret, &credential).await?,
    }
    tracing::info!(name = info.name, pools = ?info.pools, "issued the driver's credential");
    Ok(())
}

/// Keeps a Secret with a read-only token, the authority's certificate, and a scrape job that has both.
pub(crate) async fn keep_scraper(release: &Release, cluster: &Cluster) -> anyhow::Result<()> {
    if !cluster.outline.has_private_metrics {
        return Ok(());
    }
    let client = &cluster.client;
    let name = release.name("metrics");
    let stored = Stored::read(release, &name).await?;
    let registered = client.credentials().await?;
    let is_valid = |stored: &&Stored| {
        registered.iter().any(|own| stored.is(own)) && unix_now() < stored.credential.claims().expires_at
    };
    let Some(stored) = stored.as_ref().filter(is_valid) else {
        revoke_others(client, SCRAPER, None).await?;
        let lifetime = Duration::from_secs(CREDENTIAL_LIFETIME_SECONDS);
        let (info, credential) = client
            .create_credential(&unique_name(SCRAPER), &RoleSpec::ReadOnly, lifetime, true)
            .await?;
        tracing::info!(name = info.name, "issued a credential for the metrics");
        // The next pass adds the rest.
        return match stored {
            Some(stored) => stored.replace(release, &credential).await,
            None => create(release, &name, &credential).await,
        };
    };
    stored.renew(release, cluster).await?;
    let (authority, targets) = (
        client.authority_certificate().await?,
        client.scrape_targets().await?,
    );
    let secret = release.api.require::<Secret>(&name).await?;
    let mut changes = BTreeMap::new();
    let job = targets.job(Some((&stored.credential, ScrapeAuthority::Inline(&authority))));
    for (key, value) in [
        ("token", stored.credential.key().to_token()),
        ("ca.crt", authority),
        ("scrape-job.yaml", job),
    ] {
        if secret.value(key)?.as_deref() != Some(value.as_bytes()) {
            changes.insert(key, value);
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    release
        .api
        .patch::<Secret>(&secret.metadata, json!({ "stringData": changes }))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_revoked() {
        assert!(is_generated(&unique_name(DRIVER), DRIVER));
        assert!(is_generated(DRIVER, DRIVER));
        for name in [
            "csi",
            "kubernetes-csi2",
            "kubernetes-csi-staging1",
            "kubernetes-csi-0123abcd-b",
        ] {
            assert!(!is_generated(name, DRIVER), "{name}");
        }
    }
}
