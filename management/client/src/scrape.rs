//! The job with which Prometheus scrapes the agents.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use weft_security::{Credential, SERVER_NAME};
use weft_state::Feature;
use weft_state::map::{Node, host_part};

use crate::{Client, Result};

/// The port that `weft setup` gives the metrics.
const USUAL_PORT: u16 = 9420;

/// How long an agent has to say where it serves metrics.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Where the agents serve their metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrapeTargets {
    /// One `HOST:PORT` for each node.
    pub addresses: Vec<String>,
    /// Why some of the addresses may not work.
    pub doubts: Vec<String>,
}

/// Where Prometheus finds the certificate of the cluster's authority.
#[derive(Clone, Copy, Debug)]
pub enum ScrapeAuthority<'a> {
    /// In the file with this name.
    File(&'a str),
    /// In the job, as this PEM text. Debian 12's Prometheus is too old for that.
    Inline(&'a str),
}

impl ScrapeTargets {
    /// Returns an item of Prometheus's `scrape_configs`. A secure cluster needs `access`.
    #[must_use]
    pub fn job(&self, access: Option<(&Credential, ScrapeAuthority<'_>)>) -> String {
        let mut lines = vec!["job_name: weft".to_owned(), "scrape_interval: 5s".to_owned()];
        // JSON is also YAML.
        if let Some((credential, authority)) = access {
            let (key, value) = match authority {
                ScrapeAuthority::File(name) => ("ca_file", Value::from(name)),
                ScrapeAuthority::Inline(text) => ("ca", Value::from(text)),
            };
            lines.extend([
                "scheme: https".to_owned(),
                format!("tls_config: {{server_name: {SERVER_NAME}, {key}: {value}}}"),
                format!(
                    "authorization: {{credentials: {}}}",
                    Value::from(credential.key().to_token())
                ),
            ]);
        }
        lines.push(format!(
            "static_configs: [{{targets: {}}}]",
            Value::from(self.addresses.clone())
        ));
        format!("  - {}\n", lines.join("\n    "))
    }
}

/// Returns the item of `scrape_configs` for adapters on servers without an agent.
#[must_use]
pub fn adapter_job(addresses: &[String]) -> String {
    let targets = Value::from(addresses);
    format!(
        "  - job_name: weft-adapter\n    scrape_interval: 5s\n    static_configs: [{{targets: {targets}}}]\n"
    )
}

impl Client {
    /// Asks the agents where they serve their metrics.
    ///
    /// # Errors
    /// `Refused` if the cluster is secure, and may have agents that accept no token.
    pub async fn scrape_targets(&self) -> Result<ScrapeTargets> {
        let map = self.map_without_volumes().await?;
        if !map.security.is_open() {
            map.require(Feature::PrivateMetrics)?;
        }
        let client = self.clone().with_timeout(INSPECT_TIMEOUT);
        let listen = async |node: &Node| client.inspect(&node.control_address).await.ok()?.metrics_listen();
        let found = join_all(Vec::from_iter(map.nodes.values().map(&listen))).await;
        let mut targets = ScrapeTargets::default();
        for (node, listen) in map.nodes.values().zip(found) {
            targets.add(node, listen);
        }
        Ok(targets)
    }
}

impl ScrapeTargets {
    fn add(&mut self, node: &Node, listen: Option<SocketAddr>) {
        let host = node.control_address.rsplit_once(':').map_or("", |(host, _)| host);
        let address = match listen {
            Some(listen) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
            Some(listen) => listen.to_string(),
            None => format!("{host}:{USUAL_PORT}"),
        };
        let is_remote = host_part(&node.control_address)
            .parse()
            .ok()
            .is_none_or(|ip: std::net::IpAddr| !ip.is_loopback());
        match listen {
            None => self.doubts.push(format!(
                "node {} does not say where it serves metrics; the job has {address}",
                node.name
            )),
            Some(listen) if listen.ip().is_loopback() && is_remote => self.doubts.push(format!(
                "node {} serves metrics only to its own machine; set metrics_listen in its configuration",
                node.name
            )),
            Some(_) => {}
        }
        self.addresses.push(address);
    }
}
