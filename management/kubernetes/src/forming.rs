//! Forming the cluster once, and joining further nodes to it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::json;
use weft_client::{Client, InitSpec};
use weft_security::{BootstrapSecret, Credential};

use crate::api::Api;
use crate::credentials::{self, Stored};
use crate::guards;
use crate::objects::{ConfigMap, Labels, PersistentVolume, Phase, Pod, PodTemplate, Secret};
use crate::operator::{Cluster, NewCluster, Release, Report, Settings};
use crate::survey::{Agent, Survey};

/// The name of the first administrator's credential. Also the prefix of the names of its replacements, if its key was lost.
const ADMINISTRATOR: &str = "kubernetes-admin";

/// The key, in the release's `cluster` `ConfigMap`, of the only node on which the cluster may be initialised.
const FOUNDER: &str = "founder";
/// The key, in the same `ConfigMap`, of the cluster's ID. Set once the administrator's credential is stored.
const CLUSTER_ID: &str = "id";

/// The pause after a failed join. Each failed join leaves a token in the cluster's history.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Reads the agents' bootstrap secret. Creates the chart's Secret if that is missing, and fills it if it is empty.
pub(crate) async fn bootstrap_secret(
    release: &Release,
    settings: &Settings,
) -> anyhow::Result<BootstrapSecret> {
    let name = settings
        .bootstrap_secret
        .clone()
        .unwrap_or_else(|| release.name("bootstrap"));
    if settings.bootstrap_secret.is_none() {
        let data = json!({ "secret": BootstrapSecret::generate() });
        match release.api.get::<Secret>(&name).await? {
            Some(known) if known.value("secret")?.is_some() => {}
            Some(empty) => {
                release
                    .api
                    .patch::<Secret>(&empty.metadata, json!({ "stringData": data }))
                    .await?
            }
            None => {
                let new = json!({ "metadata": release.metadata(&name), "stringData": data });
                release.api.create::<Secret>(new).await?;
            }
        }
    }
    let secret: Secret = release.api.require(&name).await?;
    let bytes = secret
        .value("secret")?
        .with_context(|| format!("the Secret {name} lacks the key `secret`"))?;
    Ok(BootstrapSecret::from_bytes(
        &bytes,
        &format!("in the Secret {name}"),
    )?)
}

/// Whether the operator has ever managed a cluster.
pub(crate) async fn is_recorded(release: &Release) -> anyhow::Result<bool> {
    let record = release.api.get::<ConfigMap>(&release.name("cluster")).await?;
    Ok(record.is_some_and(|record| record.data.contains_key(CLUSTER_ID)))
}

/// Fails unless there are storage nodes, and each node has reported that it is in no cluster.
fn check_all_new(survey: &Survey) -> anyhow::Result<()> {
    ensure!(
        !survey.nodes.is_empty(),
        "it is not formed yet, since no node has the labels of agent.nodeSelector"
    );
    for (name, node) in &survey.nodes {
        let reason = match &node.agent {
            Agent::InNoCluster => continue,
            Agent::Unknown(reason) => reason,
            Agent::Changing | Agent::Serving => "it is a member",
        };
        bail!("it is not formed yet, since node {name} may be in a cluster: {reason}");
    }
    Ok(())
}

async fn check_no_volumes(api: &Api, driver: &str) -> anyhow::Result<()> {
    let volumes: Vec<PersistentVolume> = api.list(&Labels::new()).await?;
    let is_own =
        |volume: &&PersistentVolume| volume.spec.csi.as_ref().is_some_and(|csi| csi.driver == driver);
    if let Some(volume) = volumes.iter().find(is_own) {
        bail!(
            "it is not formed, since the PersistentVolume {} belongs to an earlier cluster; bring that cluster back, \
             or delete its PersistentVolumes",
            volume.metadata.name
        );
    }
    Ok(())
}

/// Takes the next step of forming a one-node cluster and storing the credential of its administrator.
pub(crate) async fn form(
    release: &Release,
    new: &NewCluster,
    client: &Client,
    survey: &Survey,
) -> anyhow::Result<()> {
    let api = &release.api;
    let name = release.name("cluster");
    let record = match api.get::<ConfigMap>(&name).await? {
        Some(record) => record,
        None => {
            check_all_new(survey)?;
            check_no_volumes(api, &new.driver).await?;
            // If two operators race, only one can create the `ConfigMap`, so both agree on the founder.
            let data = json!({ FOUNDER: survey.nodes.keys().next() });
            api.create::<ConfigMap>(json!({ "metadata": release.metadata(&name), "data": data }))
                .await?;
            api.require(&name).await?
        }
    };
    let founder = record
        .data
        .get(FOUNDER)
        .filter(|_| !record.data.contains_key(CLUSTER_ID));
    let founder = founder.with_context(|| format!("the ConfigMap {name} says that it exists"))?;
    let node = survey.nodes.get(founder).with_context(|| {
        format!(
            "it may have been begun on node {founder}, which is gone; bring that back, or delete the ConfigMap {name}"
        )
    })?;
    if node.agent != Agent::InNoCluster {
        return start_rescue(release, founder).await;
    }
    check_all_new(survey)?;
    let spec = InitSpec {
        voters: Some(new.voters),
        secure: Some(true),
        administrator: ADMINISTRATOR,
        ..InitSpec::new(&new.name)
    };
    let address = node.address().expect("the agent has replied");
    let formed = client.init(&address, spec).await;
    let (membership, credential) = formed.with_context(|| format!("it cannot be begun on node {founder}"))?;
    tracing::info!(cluster = membership.cluster, node = founder, "formed the cluster");
    let credential = credential.context("the agent has sent no credential")?;
    credentials::create(release, &release.name("admin"), &credential).await
}

/// Starts a pod that gets an administrator's credential through the founder's data directory. Needed if the first credential
/// was lost before the operator stored it.
async fn start_rescue(release: &Release, founder: &str) -> anyhow::Result<()> {
    let name = release.name("rescue");
    let template: PodTemplate = release.api.require(&name).await?;
    match release.api.get::<Pod>(&name).await? {
        Some(pod) if pod.status.phase == Phase::Succeeded || guards::is_stuck(&pod, &template) => {
            release.api.delete::<Pod>(&pod.metadata).await?;
        }
        Some(_) => {}
        None => drop(
            release
                .api
                .create::<Pod>(guards::pod(&template, &name, founder))
                .await?,
        ),
    }
    bail!("it may have been begun on node {founder}; the pod {name} asks that agent for a credential")
}

/// Returns a unique name for a credential that replaces the first administrator's credential.
#[must_use]
pub fn rescue_name() -> String {
    credentials::unique_name(ADMINISTRATOR)
}

/// Stores the administrator's credential of a Helm release, unless such a credential is already stored.
///
/// # Errors
/// The Kubernetes API server refuses the request, or does not reply.
pub async fn store_administrator(api: Api, release: &str, credential: &Credential) -> anyhow::Result<()> {
    let release = Release {
        api,
        name: release.to_owned(),
    };
    credentials::create(&release, &release.name("admin"), credential).await
}

/// Records that the cluster exists, and removes the rescue pod and any lost administrator's credentials. Returns whether the
/// operator formed the cluster.
pub(crate) async fn finish(
    release: &Release,
    cluster: &Cluster,
    administrator: &Stored,
) -> anyhow::Result<bool> {
    let api = &release.api;
    let name = release.name("cluster");
    let id = Some(cluster.outline.id.to_string());
    let Some(record) = api.get::<ConfigMap>(&name).await? else {
        let record = json!({ "metadata": release.metadata(&name), "data": { CLUSTER_ID: id } });
        api.create::<ConfigMap>(record).await?;
        return Ok(false);
    };
    if let Some(known) = record.data.get(CLUSTER_ID) {
        return Ok(record.data.contains_key(FOUNDER) && Some(known) == id.as_ref());
    }
    // End the rescue pod first: the pod could add a credential after the other credentials have been revoked.
    if let Some(pod) = api.get::<Pod>(&release.name("rescue")).await? {
        api.delete::<Pod>(&pod.metadata).await?;
        bail!(
            "it is formed, and waits for the end of the pod {}",
            pod.metadata.name
        );
    }
    credentials::revoke_others(&cluster.client, ADMINISTRATOR, Some(administrator)).await?;
    api.patch::<ConfigMap>(&record.metadata, json!({ "data": { CLUSTER_ID: id } }))
        .await?;
    Ok(true)
}

/// Joins the agents that are in no cluster.
#[derive(Default)]
pub(crate) struct Joiner {
    /// The time and the reason of each recently failed join, by node name.
    failures: BTreeMap<String, (Instant, String)>,
}

impl Joiner {
    pub(crate) async fn join(&mut self, cluster: &Cluster, survey: &Survey, report: &mut Report) {
        self.failures
            .retain(|_, (at, _)| at.elapsed() < JOIN_RETRY_INTERVAL);
        for (name, node) in &survey.nodes {
            let topic = format!("join.{name}");
            let known = cluster.outline.nodes.get(name);
            if let Agent::Unknown(reason) = &node.agent
                && known.is_none()
            {
                report.note(&topic, format!("waits: {reason}"));
            }
            if node.agent != Agent::InNoCluster || node.is_terminating() {
                continue;
            }
            // Only a node that has served has lost its data. Another node's join was interrupted.
            if known.is_some_and(|known| known.has_served) {
                let text =
                    "the node has lost its data directory; restore agent.dataDirectory, or run `weft join`";
                report.note(&topic, text);
                continue;
            }
            if !self.failures.contains_key(name) {
                let address = node.address().expect("the agent has replied");
                match join(cluster, &address).await {
                    Ok(()) => tracing::info!(node = name, "joined a node"),
                    Err(error) => drop(
                        self.failures
                            .insert(name.clone(), (Instant::now(), error.to_string())),
                    ),
                }
            }
            if let Some((_, reason)) = self.failures.get(name) {
                report.note(&topic, format!("has failed: {reason}"));
            }
        }
    }
}

async fn join(cluster: &Cluster, address: &str) -> weft_client::Result<()> {
    // The joining agent keeps the addresses that it is given, so pass the addresses that the members advertise.
    let members = cluster.outline.nodes.values().map(|node| &node.control_address);
    let members = members.filter(|member| *member != address);
    cluster.client.at(members)?.join(address, false).await.map(drop)
}
