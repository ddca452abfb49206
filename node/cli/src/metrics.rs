//! `weft metrics`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Subcommand;
use serde_json::json;
use weft_client::parse::duration;
use weft_client::{RoleSpec, ScrapeAuthority};
use weft_message::message;
use weft_proto::metric::Metric;

use super::exit::Exit;
use super::{Failure, Result, Session};

/// `weft metrics …`
#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// List every metric that an agent exports, with its type, unit, labels and meaning.
    List,
    /// Print a job for the `scrape_configs` of Prometheus. In a secure cluster the job has the token of a new read-only
    /// credential, and the command writes the authority's certificate to a file.
    ScrapeJob {
        /// The name of the new credential.
        #[arg(long, default_value = "prometheus")]
        name: String,
        /// How long the token stays valid without being used, from 3s to 3650d.
        #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration)]
        lifetime: Duration,
        /// The file for the authority's certificate. Prometheus looks for a relative path beside its configuration.
        #[arg(long, value_name = "FILE", default_value = "weft-ca.pem")]
        ca_file: PathBuf,
        /// Add a job for these addresses of `weft adapter --metrics-listen`, separated by commas. An agent already reports the guests of
        /// the adapter on its own server.
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = super::values::parse_address)]
        adapter: Vec<String>,
    },
}

/// The metrics of the agent's process itself, without those of the crates that it runs.
pub const METRICS: &[Metric] = &{
    const AGENT: &[Metric] = weft_agent::metrics::METRICS;
    const COMMON: &[Metric] = weft_common::metrics::METRICS;
    let mut all = [AGENT[0]; AGENT.len() + COMMON.len()];
    let (agent, common) = all.split_at_mut(AGENT.len());
    agent.copy_from_slice(AGENT);
    common.copy_from_slice(COMMON);
    all
};

/// Every metric that an agent, an adapter or a CSI driver can export, by name.
#[must_use]
pub fn list() -> Vec<Metric> {
    let mut metrics = weft_agent::metrics::list();
    metrics.extend_from_slice(weft_adapter::METRICS);
    metrics.extend_from_slice(weft_csi::METRICS);
    metrics.sort_by_key(|metric| metric.name);
    metrics
}

impl Session {
    pub(super) async fn metrics(&self, command: MetricsCommand) -> Result<()> {
        match command {
            MetricsCommand::List => self.list_metrics(),
            MetricsCommand::ScrapeJob {
                name,
                lifetime,
                ca_file,
                adapter,
            } => self.print_scrape_job(&name, lifetime, &ca_file, &adapter).await?,
        }
        Ok(())
    }

    async fn print_scrape_job(
        &self,
        name: &str,
        lifetime: Duration,
        ca_file: &Path,
        adapters: &[String],
    ) -> Result<()> {
        let client = &self.client;
        let map = client.map_without_volumes().await?;
        let targets = client.scrape_targets().await?;
        let mut credential = None;
        if !map.security.is_open() {
            weft_client::validate::name("credential name", name)?;
            if client.credentials().await?.iter().any(|other| other.name == name) {
                let message = message!(
                    "the credential {name} exists, and its token cannot be shown again; choose another --name, or run \
                     `weft credential revoke {name}` first"
                );
                return Err(Failure::new(Exit::Refused, message));
            }
            // First, so that a failure leaves no credential whose token nobody has.
            store_authority(ca_file, &client.authority_certificate().await?)?;
            credential = Some(
                client
                    .create_credential(name, &RoleSpec::ReadOnly, lifetime, true)
                    .await?
                    .1,
            );
        }
        let shown = ca_file.to_string_lossy();
        let mut job = targets.job(
            credential
                .as_ref()
                .map(|own| (own, ScrapeAuthority::File(&shown))),
        );
        job.extend((!adapters.is_empty()).then(|| weft_client::adapter_job(adapters)));
        targets.doubts.iter().for_each(|doubt| eprintln!("weft: {doubt}"));
        let result = json!({
            "job": job,
            "targets": targets.addresses,
            "token": credential.as_ref().map(|own| own.key().to_token()),
            "ca_file": credential.as_ref().map(|_| &shown),
        });
        self.output.one(&result, |_| job.clone());
        Ok(())
    }

    fn list_metrics(&self) {
        let rows = list();
        self.output
            .rows(&["NAME", "KIND", "UNIT", "LABELS", "MEANING"], &rows, |metric| {
                vec![
                    metric.name.to_owned(),
                    metric.kind.to_string(),
                    metric.unit.to_owned(),
                    metric.labels.join(","),
                    metric.help.to_owned(),
                ]
            });
    }
}

/// Adds a certificate to a file. What the file has stays, because another job may depend on it.
fn store_authority(file: &Path, certificate: &str) -> anyhow::Result<()> {
    let context = || format!("--ca-file {}", file.display());
    let mut text = String::new();
    if file.exists() {
        text = fs::read_to_string(file).with_context(context)?;
        let is_bundle =
            text.is_empty() || text.starts_with("-----BEGIN CERTIFICATE-----") && text.ends_with('\n');
        anyhow::ensure!(
            is_bundle,
            "{} has other things than certificates; name another file",
            context()
        );
    }
    if !text.contains(certificate) {
        fs::write(file, text + certificate).with_context(context)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use weft_proto::metric::Kind;

    use super::*;

    #[test]
    fn every_metric_has_a_name_of_its_own_for_its_kind_and_a_sentence() {
        let metrics = list();
        assert!(metrics.is_sorted_by(|one, next| one.name < next.name));
        for metric in metrics {
            assert!(metric.name.starts_with("weft_"), "{}", metric.name);
            let total = metric.name.ends_with("_total");
            assert_eq!(total, metric.kind == Kind::Counter, "{}", metric.name);
            let is_latency = metric.name.ends_with("_seconds");
            assert!(is_latency || metric.kind != Kind::Histogram, "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
        }
    }
}
