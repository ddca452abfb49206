//! The shipped alert rules in a real Prometheus that scrapes real agents.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};

use serde_json::{Value, json};
use weft_node::local_cluster::Agents;

use super::{truncate_drive, wait_until_ok, write};
use crate::common::{cluster, folder, volume_with};

/// A Prometheus server on loopback, which is killed when this is dropped.
struct Prometheus {
    process: Child,
    address: SocketAddr,
}

impl Prometheus {
    fn start(folder: &Path, agents: &Agents) -> Self {
        let targets: Vec<_> = agents
            .list
            .iter()
            .map(|agent| agent.config.metrics_listen)
            .collect();
        // JSON is YAML.
        let config = json!({
            "global": { "scrape_interval": "2s", "evaluation_interval": "2s" },
            "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboards/alerts/weft.yml")],
            "scrape_configs": [{ "job_name": "weft", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(folder.join("prometheus.yml"), config.to_string()).unwrap();
        let address = TcpListener::bind((targets[0].ip(), 0))
            .unwrap()
            .local_addr()
            .unwrap();
        let process = Command::new("prometheus")
            .current_dir(folder)
            .args([
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=prometheus",
                "--log.level=warn",
            ])
            .arg(format!("--web.listen-address={address}"))
            .spawn()
            .expect("prometheus is installed");
        Self { process, address }
    }

    fn get(&self, path: &str) -> Option<Value> {
        let mut stream = TcpStream::connect(self.address).ok()?;
        write!(stream, "GET /api/v1/{path} HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        serde_json::from_str(text.split_once("\r\n\r\n")?.1).ok()
    }

    /// Returns the alerts in `state`, each as its name and its summary.
    fn alerts(&self, state: &str) -> BTreeSet<String> {
        let reply = self.get("alerts").unwrap_or_default();
        let alerts = reply["data"]["alerts"].as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        alerts
            .filter(|alert| alert["state"] == state)
            .map(|alert| {
                format!(
                    "{}: {}",
                    text(&alert["labels"]["alertname"]),
                    text(&alert["annotations"]["summary"])
                )
            })
            .collect()
    }

    /// Waits until `holds` is true of the firing alerts, and prints them.
    #[track_caller]
    fn wait_until(&self, agents: &Agents, what: &str, holds: impl Fn(&BTreeSet<String>) -> bool) {
        let waited = agents.wait_until(what, |_| holds(&self.alerts("firing")));
        println!(
            "{what}\nfiring {:#?}\npending {:#?}",
            self.alerts("firing"),
            self.alerts("pending")
        );
        waited.unwrap();
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn has(alerts: &BTreeSet<String>, start: &str) -> bool {
    alerts.iter().any(|alert| alert.starts_with(start))
}

#[test]
#[ignore = ".ci/full alerts: needs prometheus"]
fn a_live_prometheus_raises_the_alerts() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "64MiB", "2+1");
    write(&agents, &subnqn, 64);
    wait_until_ok(&agents);
    let prometheus = Prometheus::start(folder.path(), &agents);
    prometheus.wait_until(&agents, "all is well", |firing| {
        let status = prometheus
            .get("query?query=weft_health_status")
            .unwrap_or_default();
        status["data"]["result"][0]["value"][1] == "0"
            && !has(firing, "WeftVolume")
            && !has(firing, "WeftDrive")
    });

    // With three nodes, 2+1 has nowhere to rebuild to, so the data stays exposed.
    truncate_drive(&agents, 2);
    prometheus.wait_until(&agents, "a drive has failed", |firing| {
        firing
            .iter()
            .filter(|alert| alert.starts_with("WeftDriveGone"))
            .count()
            == 2
            && has(&prometheus.alerts("pending"), "WeftVolumeCritical: volume v")
    });
    agents.kill(2).unwrap();
    prometheus.wait_until(&agents, "its agent no longer reports it", |firing| {
        let gone: Vec<_> = firing
            .iter()
            .filter(|alert| alert.starts_with("WeftDriveGone"))
            .collect();
        matches!(gone[..], [alert] if alert.ends_with("data is not rebuilt yet"))
    });

    truncate_drive(&agents, 1);
    prometheus.wait_until(&agents, "a second drive has failed", |firing| {
        has(firing, "WeftVolumeLost: volume v")
    });

    let follower = 1 - agents.leader().unwrap();
    agents.kill(follower).unwrap();
    prometheus.wait_until(&agents, "the leader is the only survivor", |firing| {
        has(firing, "WeftNoLeader")
    });
}
