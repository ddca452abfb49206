//! The operator's passes, and what they report.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use weft_client::Client;
use weft_client::Outline;
use weft_security::{Bootstrap, BootstrapSecret, Identity};

use crate::api::Api;
use crate::credentials::{self, Stored};
use crate::forming::{self, Joiner};
use crate::guards::Guards;
use crate::objects::{ConfigMap, Labels, Secret};
use crate::stops;
use crate::survey::{Agent, Survey};

/// The pause between passes. `kubectl drain` retries at the same interval.
const PASS_INTERVAL: Duration = Duration::from_secs(5);

/// Ends a pass that hangs, as `join` does while there is no leader; a guess.
const PASS_TIMEOUT: Duration = Duration::from_secs(300);

/// What the chart tells the operator.
#[derive(Debug)]
pub struct Settings {
    /// The name of the Helm release, with which the names of its objects begin.
    pub release: String,
    /// The Secret with the driver's credential; `None` for an open cluster.
    pub credential_secret: Option<String>,
    /// The user's Secret with the agents' bootstrap secret. Without it the operator creates one.
    pub bootstrap_secret: Option<String>,
    /// The cluster to form if there is none.
    pub new_cluster: Option<NewCluster>,
}

/// A cluster that the operator may form.
#[derive(Debug)]
pub struct NewCluster {
    /// Its name.
    pub name: String,
    /// The number of Raft voters to aim for.
    pub voters: u32,
    /// The name of the CSI driver.
    pub driver: String,
    /// The pools that the driver may use.
    pub pools: Vec<String>,
}

/// The objects of one Helm release.
pub(crate) struct Release {
    pub(crate) api: Api,
    pub(crate) name: String,
}

impl Release {
    pub(crate) fn name(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.name)
    }

    /// Returns the labels that the chart gives a component.
    pub(crate) fn labels(&self, component: &str) -> Labels {
        [
            ("name", "weft"),
            ("instance", &self.name),
            ("component", component),
        ]
        .map(|(key, value)| (format!("app.kubernetes.io/{key}"), value.to_owned()))
        .into()
    }

    /// Returns the metadata of a Secret or ConfigMap. It has no owner, since it must last as long as the drives' data.
    pub(crate) fn metadata(&self, name: &str) -> Value {
        json!({ "name": name, "labels": self.labels("cluster") })
    }
}

/// What a pass has found, by topic.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Report(BTreeMap<String, String>);

impl Report {
    pub(crate) fn note(&mut self, topic: &str, text: impl Into<String>) {
        self.0.insert(topic.to_owned(), text.into());
    }

    /// Notes the failure of a step that must not keep the others from running.
    pub(crate) fn check(&mut self, topic: &str, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.note(topic, format!("{error:#}"));
        }
    }

    async fn publish(&self, release: &Release) -> anyhow::Result<()> {
        let name = release.name("status");
        match release.api.get::<ConfigMap>(&name).await? {
            Some(known) if known.data == self.0 => Ok(()),
            Some(known) => {
                let topics = known.data.keys().chain(self.0.keys());
                let data = BTreeMap::from_iter(topics.map(|topic| (topic, self.0.get(topic))));
                let patch = json!({ "data": data });
                release.api.patch::<ConfigMap>(&known.metadata, patch).await
            }
            None => {
                let new = json!({ "metadata": release.metadata(&name), "data": self.0 });
                release.api.create::<ConfigMap>(new).await.map(drop)
            }
        }
    }
}

/// A cluster that has replied to an administrator.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) outline: Outline,
}

impl Cluster {
    async fn connect(client: &Client, survey: &Survey) -> anyhow::Result<Self> {
        let mut nodes = Vec::from_iter(
            survey
                .nodes
                .values()
                .filter(|node| node.agent != Agent::InNoCluster),
        );
        nodes.sort_by_key(|node| !node.is_serving());
        let seeds = Vec::from_iter(nodes.iter().filter_map(|node| node.address()));
        ensure!(
            !seeds.is_empty(),
            "no agent is in a cluster, and the operator does not form one; the manual's page on Kubernetes says why"
        );
        let client = client.at(seeds)?;
        let outline = client.outline().await?;
        Ok(Self { client, outline })
    }
}

/// Runs passes until it is dropped.
pub fn run(api: Api, settings: Settings) -> LocalBoxFuture<'static, Infallible> {
    let mut operator = Operator {
        release: Release {
            api,
            name: settings.release.clone(),
        },
        settings,
        joiner: Joiner::default(),
    };
    async move {
        let mut last = Report::default();
        loop {
            let mut report = Report::default();
            let result = tokio::time::timeout(PASS_TIMEOUT, operator.pass(&mut report)).await;
            report.check(
                "cluster",
                result.unwrap_or_else(|_| Err(anyhow!("a call has timed out"))),
            );
            for (topic, text) in &report.0 {
                if last.0.get(topic) != Some(text) {
                    tracing::info!("{topic}: {text}");
                }
            }
            if let Err(error) = report.publish(&operator.release).await {
                tracing::warn!("cannot publish the status: {error:#}");
            }
            last = report;
            tokio::time::sleep(PASS_INTERVAL).await;
        }
    }
    .boxed_local()
}

struct Operator {
    release: Release,
    settings: Settings,
    joiner: Joiner,
}

impl Operator {
    async fn pass(&mut self, report: &mut Report) -> anyhow::Result<()> {
        let survey = Survey::read(&self.release).await?;
        let bootstrap = forming::bootstrap_secret(&self.release, &self.settings).await?;
        let Some(driver_secret) = self.settings.credential_secret.clone() else {
            let client = new_client(Identity::default(), bootstrap)?;
            return self.manage(&client, survey, report).await.map(drop);
        };
        let Some(administrator) = Stored::read(&self.release, &self.release.name("admin")).await? else {
            return self
                .pass_without_administrator(&driver_secret, bootstrap, survey, report)
                .await;
        };
        let client = new_client(administrator.identity(), bootstrap)?;
        let cluster = self.manage(&client, survey, report).await?;
        let release = &self.release;
        report.check("administrator", administrator.renew(release, &cluster).await);
        let is_own = forming::finish(release, &cluster, &administrator).await?;
        let pools = self
            .settings
            .new_cluster
            .as_ref()
            .filter(|_| is_own)
            .map(|new| &new.pools[..]);
        report.check(
            "driver",
            credentials::keep_driver(release, &cluster, &driver_secret, pools).await,
        );
        report.check("metrics", credentials::keep_scraper(release, &cluster).await);
        Ok(())
    }

    /// Forms the cluster, unless something suggests that there is one.
    async fn pass_without_administrator(
        &self,
        driver_secret: &str,
        bootstrap: BootstrapSecret,
        mut survey: Survey,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let release = &self.release;
        let remedy = format!(
            "put an administrator's credential.pem into the Secret {}",
            release.name("admin")
        );
        let has_driver = release.api.get::<Secret>(driver_secret).await?.is_some();
        if forming::is_recorded(release).await? {
            report.check("guards", Guards::read(release).await?.restore(&survey).await);
            bail!("it exists, but the operator cannot call it, so drains and upgrades wait; {remedy}");
        }
        let new = self.settings.new_cluster.as_ref().filter(|_| !has_driver);
        let Some(new) = new else {
            bail!("it is managed by hand, and nothing guards its nodes; to change that, {remedy}");
        };
        // Only TLS, so that no reply counts unless the agent has proved the secret.
        let offered = Bootstrap {
            secrets: vec![bootstrap.clone()],
            is_proxy: true,
        };
        let client = new_client(Identity::default().with_bootstrap(offered, false), bootstrap)?;
        survey.probe(&client).await;
        if !stops::replace_idle(release, &survey).await? {
            forming::form(release, new, &client, &survey).await?;
        }
        report.note("cluster", "it is being formed");
        Ok(())
    }

    /// Looks after the nodes of a cluster that exists, or has existed.
    async fn manage(
        &mut self,
        client: &Client,
        mut survey: Survey,
        report: &mut Report,
    ) -> anyhow::Result<Cluster> {
        let release = &self.release;
        let prober = client.clone().with_identity(client.identity_for_any_agent());
        survey.probe(&prober).await;
        // Before the cluster is called: a broken image may be what keeps it down.
        let has_replaced = stops::replace_idle(release, &survey).await?;
        let guards = Guards::read(release).await?;
        let cluster = match Cluster::connect(client, &survey).await {
            Ok(cluster) => cluster,
            Err(error) => {
                report.check("guards", guards.restore(&survey).await);
                return Err(error);
            }
        };
        let stopped = stops::take_turns(release, &cluster, &survey, &guards, report).await;
        report.check("stops", stopped);
        if !has_replaced {
            self.joiner.join(&cluster, &survey, report).await;
        }
        let name = &cluster.outline.name;
        report.note("cluster", format!("{name} is managed by the operator"));
        Ok(cluster)
    }
}

/// Returns a client that is yet to be given its addresses.
fn new_client(identity: Identity, bootstrap: BootstrapSecret) -> anyhow::Result<Client> {
    Ok(Client::new(["unused.invalid:7420"])?
        .with_identity(identity)
        .with_actor("kubernetes")
        .with_bootstrap_secret(bootstrap))
}
